//! Opens the store and the log, and creates or restarts raft on them.
//!
//! The store is created before the log, so a directory with a log always has a store. A member is new if it has no
//! log, or a log without any commit or vote. Such a log has a term only if its member has joined a cluster.

use bytes::Bytes;
use trilith_engine::{Store, check_last_checkpoint, needs_conversion, read_buckets};
use trilith_proto::{ids, raftpb};
use trilith_raft::{FOUNDING_TERM, Node, RaftError, check_replay};
use trilith_state::apply::members::{self, Member};
use trilith_state::membership;
use trilith_wal::{Metadata, Replay, Wal};

use super::history::{self, Pairing, bind};
use super::{force_new, restore, stale_members, takeover};
use crate::config::{Config, Peer};
use crate::error::{Fatal, FileError, StartError};
use crate::maintenance::staged_store;
use crate::quarantine::Quarantine;
use crate::storage;

#[derive(Debug, Clone, Copy)]
pub(crate) struct Ids {
    pub(crate) member_id: u64,
    pub(crate) cluster_id: u64,
}

/// A member's durable state. Entries that the store lacks are not applied yet.
#[derive(Debug)]
pub(crate) struct Opened {
    pub(crate) node: Node,
    pub(crate) store: Store,
    pub(crate) ids: Ids,
}

/// Opens the member's files, or creates them on its first start.
pub(crate) fn open(config: &Config) -> Result<Opened, Fatal> {
    // Nothing is written before these checks, so a refused start leaves both directories as they were.
    let (disk, snap_dir, path) = (config.disk.as_ref(), config.snap_dir(), config.store_path());
    let pairing = history::check(disk, &config.data_dir, &config.log_dir())?;
    if let Some(quarantine) = Quarantine::find(disk, &snap_dir).filter(|_| !config.force_new_cluster) {
        return Err(quarantine.into());
    }

    if pairing == Pairing::AdoptsRestoredLog {
        bind::adopt_restored_log(config)?;
    }
    config.disk.create_dir_all(&snap_dir).map_err(FileError::at(&snap_dir))?;
    takeover::convert_if_needed(config)?;
    check_fallback_before_conversion(config)?;

    let store = match storage::open_store(config, &path) {
        // The store was not locked, so no running member needs these files. A conversion may fit without them.
        Err(error) if error.is_no_space() => {
            staged_store::remove_unstaged(config)?;
            storage::open_store(config, &path)?
        }
        opened => opened?,
    };
    let has_log = Wal::exists(config.disk.as_ref(), &config.log_dir());
    let mut opened = if has_log { restart(config, store)? } else { create(config, store)? };
    assert_eq!(opened.node.status().applied, opened.store.applied().0, "raft continues where the store ends");

    bind::complete(config, &mut opened.store)?;
    opened.node.log().reserve_second_segment();
    // After --force-new-cluster, this member's history is the cluster's.
    Quarantine::lift(disk, &snap_dir).map_err(FileError::at(&snap_dir))?;
    // A restore may have been killed after its last step.
    restore::unmark(disk, &config.data_dir)?;

    if config.lock_memory {
        opened.store.lock_in_memory().map_err(|error| StartError::LockMemory { store: path, error })?;
    }
    Ok(opened)
}

/// Fails if the store has an older format and a damaged last checkpoint, and the log cannot make up for that. The
/// conversion would keep only the previous checkpoint, but a salvage needs the pages of the last one.
fn check_fallback_before_conversion(config: &Config) -> Result<(), Fatal> {
    let options = storage::store_options(config, &config.store_path());
    // Opening the store reports any error.
    let is_old = needs_conversion(config.disk.as_ref(), &options.path).unwrap_or(false);
    if !is_old || check_last_checkpoint(&options).is_ok() {
        return Ok(());
    }

    let ((applied, applied_term), root) = read_buckets(&options)?;
    if !Wal::exists(config.disk.as_ref(), &config.log_dir()) {
        return require_empty_store(config);
    }
    let (_, replay) = storage::open_log(config, applied, 0)?;
    // The log continues a snapshot from the leader, which replaces this store.
    if staged_store::exists(config) && replay.snapshots.iter().any(|marker| marker.index() > applied) {
        return Ok(());
    }
    require_entries_of_last_checkpoint(config, applied, &replay)?;
    Ok(check_replay(replay, applied, applied_term, members::conf_state(root.view())?)?)
}

/// Fails if the store has fallen back to the checkpoint at `applied`, and the log ends before the damaged one. That
/// checkpoint was written after its entries were durable, so the log has lost them.
fn require_entries_of_last_checkpoint(config: &Config, applied: u64, replay: &Replay) -> Result<(), Fatal> {
    let checkpointed = storage::last_checkpoint_index(config)?;
    if checkpointed > applied.max(replay.last_index) {
        return Err(RaftError::Missing { applied: checkpointed, last: replay.last_index }.into());
    }
    Ok(())
}

/// Fails if a member without a log has applied entries.
fn require_empty_store(config: &Config) -> Result<(), Fatal> {
    let applied = storage::last_checkpoint_index(config)?;
    if applied == 0 {
        return Ok(());
    }
    Err(StartError::MissingLog { store: config.store_path(), applied, log_dir: config.log_dir() }.into())
}

/// Creates the log of a new member. Its store must be empty.
fn create(config: &Config, store: Store) -> Result<Opened, Fatal> {
    require_empty_store(config)?;

    let mut store = staged_store::recover(config, store, &[])?;
    let ids = initial_ids(config)?;
    membership::mark_verified(&mut store);
    bind::begin(config, &mut store)?;
    storage::limit_segments_of_new_log(config)?;
    let metadata = Metadata { node_id: ids.member_id, cluster_id: ids.cluster_id };
    let wal = Wal::create(storage::log_options(config), metadata)?;
    Ok(Opened { node: new_node(config, wal, Replay::default(), ids, config.existing)?, store, ids })
}

/// Restarts raft from an existing log.
fn restart(config: &Config, store: Store) -> Result<Opened, Fatal> {
    // Keep recent entries, so that this restart does not force a snapshot on a slightly lagging follower.
    let group = members::conf_state(store.view())?;
    let has_peers = group.voters.len() + group.learners.len() > 1;
    let history = if has_peers { config.catchup_entries } else { 0 };
    let (mut wal, mut replay) = storage::open_log(config, store.applied().0, history)?;

    // The log's snapshot markers decide whether a staged store replaces this one.
    let mut store = staged_store::recover(config, store, &replay.snapshots)?;
    let (applied, applied_term) = store.applied();
    require_entries_of_last_checkpoint(config, applied, &replay)?;
    let ids = Ids { member_id: replay.metadata.node_id, cluster_id: replay.metadata.cluster_id };

    if applied == 0 && was_never_used(&replay) {
        // A joining member got its id from the cluster before it created the log, and does not ask again.
        let found = ids.member_id;
        let expected = initial_ids(config).map(|ids| ids.member_id);
        let flags_say_so = config.existing || (config.may_join && expected.as_ref().ok() != Some(&found));
        let has_joined = replay.hard_state.term() > 0 || flags_say_so;
        if !has_joined {
            let expected = expected?;
            if found != expected {
                return Err(StartError::WrongMember { log_dir: config.log_dir(), found, expected }.into());
            }
        }
        return Ok(Opened { node: new_node(config, wal, replay, ids, has_joined)?, store, ids });
    }

    if stale_members::are_possible(&store)? {
        drop((wal, replay));
        stale_members::correct(config, &mut store)?;
        (wal, replay) = storage::open_log(config, applied, history)?;
    }
    if members::is_removed(store.view(), ids.member_id)? {
        return Err(StartError::Removed.into());
    }
    if config.force_new_cluster {
        force_new::remove_other_members(config, &mut wal, &mut replay, store.view(), store.applied())?;
    }

    hide_first_entry(&mut replay, applied);
    let conf_state = members::conf_state(store.view())?;
    let node =
        Node::restart(raft_config(config, ids.member_id), wal, replay, applied, applied_term, conf_state)?;
    Ok(Opened { node, store, ids })
}

/// Keeps raft from offering the whole log to a new member, which must get a snapshot instead: the data of a restored
/// store is in no entry. Once a later entry is applied, raft never offers the first one anyway.
fn hide_first_entry(replay: &mut Replay, applied: u64) {
    if applied == 1 && replay.after == 0 {
        replay.entries.retain(|entry| entry.index() > 1);
        replay.after = 1;
    }
}

/// Whether the member stopped between creating its log and writing the first batch.
fn was_never_used(replay: &Replay) -> bool {
    let state = &replay.hard_state;
    state.commit.unwrap_or(0) == 0 && state.vote.unwrap_or(0) == 0
}

/// Creates raft for the first start. All members of a new cluster begin with identical bootstrap entries. A joining
/// member begins with an empty log and an empty conf state.
fn new_node(config: &Config, mut wal: Wal, mut replay: Replay, ids: Ids, joins: bool) -> Result<Node, Fatal> {
    let raft = raft_config(config, ids.member_id);
    if joins {
        // The term records the join. Otherwise a restart with a founder's flags would found a cluster unasked.
        if replay.hard_state.term() == 0 {
            replay.hard_state =
                raftpb::HardState { term: Some(FOUNDING_TERM), vote: Some(0), commit: Some(0) };
            wal.append([], Some(&replay.hard_state), true);
            wal.flush()?;
        }
        return Ok(Node::restart(raft, wal, replay, 0, 0, raftpb::ConfState::default())?);
    }

    let members = initial_members(config);
    let peers: Vec<_> =
        members.iter().map(|member| (member.id, Bytes::from(members::encode(member)))).collect();
    Ok(Node::bootstrap(raft, wal, &peers)?)
}

fn raft_config(config: &Config, id: u64) -> trilith_raft::Config {
    trilith_raft::Config {
        id,
        election_ticks: config.election_ticks(),
        heartbeat_ticks: 1,
        pre_vote: config.pre_vote,
        seed: config.seed,
        tail_bytes: config.raft_tail_bytes,
    }
}

/// The members of --initial-cluster, as their bootstrap entries describe them.
fn initial_members(config: &Config) -> Vec<Member> {
    let member = |peer: &Peer| {
        let mut peer_urls = peer.peer_urls.clone();
        peer_urls.sort();
        let id = ids::member_id(&peer_urls, &config.initial_cluster_token, None);
        Member { id, peer_urls, name: peer.name.clone(), ..Default::default() }
    };
    config.initial_cluster.iter().map(member).collect()
}

/// The ids for the first start: derived from --initial-cluster, or assigned by the cluster that the member joins.
pub(super) fn initial_ids(config: &Config) -> Result<Ids, StartError> {
    if config.existing {
        let join = config.join.ok_or(StartError::UnknownMemberId)?;
        return Ok(Ids { member_id: join.member_id, cluster_id: join.cluster_id });
    }
    founder_ids(config)
}

/// The ids that this member has as a founder of --initial-cluster.
pub(crate) fn founder_ids(config: &Config) -> Result<Ids, StartError> {
    let members = initial_members(config);
    let Some(own) = members.iter().find(|member| member.name == config.name) else {
        return Err(StartError::NotInInitialCluster(config.name.clone()));
    };
    let mut ids: Vec<u64> = members.iter().map(|member| member.id).collect();
    ids.sort_unstable();
    Ok(Ids { member_id: own.id, cluster_id: ids::cluster_id(&ids) })
}
