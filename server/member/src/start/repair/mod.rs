//! Repairs a data directory that cannot be opened or has lost entries, with entries or a whole store from a peer.
//!
//! # Why raft stays safe
//!
//! A damaged log may have lost entries that this member acknowledged, and a vote that it cast. So while the member is
//! down, the others commit a new entry, the *barrier*, in that entry's own term T. The member returns with all entries
//! up to the barrier, and counts its vote in T as cast.
//!
//! - No leader of a term above T existed before the barrier: one of its voters would have refused the barrier. So the
//!   member has acknowledged entries only to leaders of terms up to T.
//! - The leader of T has all of those entries that can ever commit, and appended the barrier after them. So the new
//!   log keeps every promise of the old one.
//! - The member never votes again in a term up to T.
//! - A lost vote in a later term went to a candidate whose log lacks the barrier. The quorum that stored the barrier
//!   had not voted in that term, and now refuses this candidate. So a second vote cannot produce a second leader.
//!
//! # Crashes
//!
//! The store and the log change only when everything has arrived. The log is then replaced atomically, and a new store
//! follows as in a snapshot installation. A directory that is still damaged after a crash is simply repaired again.

mod diagnosis;

use tokio::sync::oneshot;
use trilith_engine::Header;
use trilith_proto::raftpb::{Entry, HardState, SnapshotMetadata};
use trilith_proto::walpb;
use trilith_state::apply::members::Member;
use trilith_wal::repair::{self, NewLog};
use trilith_wal::{Metadata, WalError};

use self::diagnosis::Diagnosis;
use crate::config::{Config, Join};
use crate::error::{Fatal, FileError, InstallError};
use crate::maintenance::staged_store;
use crate::quarantine::Quarantine;
use crate::start::history::{bind, has_blank_database};
use crate::storage;

/// The name under which a replaced store is kept.
const OLD_STORE_NAME: &str = "db.broken";

/// Committed entries from a peer's log.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Entries {
    /// The term of the entry that they follow.
    #[prost(uint64, tag = "1")]
    pub previous_term: u64,
    /// Consecutive entries. Empty if the peer no longer has them.
    #[prost(message, repeated, tag = "2")]
    pub entries: Vec<Entry>,
}

/// Requests to the member at a peer URL. It must refuse `ids` unless they name another member of its own cluster.
#[allow(async_fn_in_trait, reason = "a repair stays on one thread")]
pub trait Peers {
    /// Returns the id of the peer's cluster, and its members.
    async fn members(&self, url: &str) -> Result<(u64, Vec<Member>), String>;
    /// Has the peer commit a barrier, and returns its index.
    async fn barrier(&self, url: &str, ids: Join) -> Result<u64, String>;
    /// Returns some entries from `after + 1` on.
    async fn entries(&self, url: &str, ids: Join, after: u64) -> Result<Entries, String>;
    /// Saves the peer's store as the database of a received snapshot, and returns its position.
    async fn store(&self, url: &str, ids: Join) -> Result<SnapshotMetadata, String>;
}

/// What a repair has fetched.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fetched {
    /// Only entries. The member keeps its store.
    Entries,
    /// A whole store.
    Store,
}

/// Why a repair from one peer has failed.
#[derive(Debug, thiserror::Error)]
enum AttemptError {
    #[error("{0}")]
    Peer(String),
    #[error("its cluster has no member with this member's name and URLs")]
    NotAMember,
    #[error("its history differs from this member's at entry {0}")]
    OtherHistory(u64),
    #[error(transparent)]
    Install(#[from] InstallError),
    #[error(transparent)]
    File(#[from] FileError),
    #[error(transparent)]
    Wal(#[from] WalError),
}

/// A pending repair. The member must stay down until it is complete or dropped.
#[derive(Debug)]
pub struct StartupRepair {
    config: Config,
    diagnosis: Diagnosis,
    /// Set once the cluster has shown that this member has diverged. Further barriers would hide the evidence.
    divergence: Option<String>,
}

impl StartupRepair {
    /// Plans a repair after `Core::open` has failed. None if the error is not damage, or the member has no peers.
    pub fn after(error: &Fatal, config: &Config) -> Option<StartupRepair> {
        if config.force_new_cluster {
            return None;
        }
        let repair = StartupRepair::diagnose(error, config).filter(StartupRepair::has_peers)?;
        repair.announce(error);
        Some(repair)
    }

    /// Examines the files after `Core::open` has failed. None if the error is not damage.
    pub(crate) fn diagnose(error: &Fatal, config: &Config) -> Option<StartupRepair> {
        let diagnosis = Diagnosis::read(config, error)?;
        Some(StartupRepair { config: config.clone(), diagnosis, divergence: None })
    }

    /// Whether the files or the flags name another member.
    pub(crate) fn has_peers(&self) -> bool {
        !self.diagnosis.peer_urls.is_empty()
    }

    /// Whether the member has founded an empty cluster in place of its lost data, and has received no entry since.
    pub fn replaces_founding(&self) -> bool {
        self.diagnosis.has_only_founding
    }

    /// The member's ids, if they are all that its files hold.
    pub(crate) fn bare_ids(&self) -> Option<Join> {
        let is_bare = self.diagnosis.usable_store.is_some() && self.diagnosis.committed == 0;
        self.diagnosis.ids.filter(|_| is_bare && !self.diagnosis.has_entries)
    }

    /// Logs and counts the damage. Call it once, before the first attempt.
    pub fn announce(&self, error: &Fatal) {
        log::warn!(error:%; "the data directory is damaged; repairing it from a peer");
        self.config.metrics.damaged_files.inc();
    }

    /// Tries each peer once. The error says why each of them could not help.
    pub async fn attempt(&mut self, peers: &impl Peers) -> Result<Fetched, String> {
        if let Some(reason) = &self.divergence {
            return Err(reason.clone());
        }

        let mut reasons = Vec::new();
        for url in &self.diagnosis.peer_urls {
            match self
                .repair_from(peers, url)
                .await
                .and_then(|fetched| self.lift_quarantine().map(|()| fetched))
            {
                Ok(fetched) => {
                    let source = if fetched == Fetched::Store { "store" } else { "entries" };
                    log::info!(peer = url.as_str(), source; "repaired the data directory from a peer");
                    return Ok(fetched);
                }
                Err(error @ AttemptError::OtherHistory(_)) => {
                    return Err(self.divergence.insert(format!("{url}: {error}")).clone());
                }
                Err(AttemptError::Peer(reason)) if reason.starts_with(url) => reasons.push(reason),
                Err(error) => reasons.push(format!("{url}: {error}")),
            }
        }
        Err(reasons.join("; "))
    }

    fn lift_quarantine(&self) -> Result<(), AttemptError> {
        let snap_dir = self.config.snap_dir();
        Ok(Quarantine::lift(&*self.config.disk, &snap_dir).map_err(FileError::at(&snap_dir))?)
    }

    /// Repairs the directory from one peer: with its entries if the member's store is usable, and else with its store.
    async fn repair_from(&self, peers: &impl Peers, url: &str) -> Result<Fetched, AttemptError> {
        let ids = match self.diagnosis.ids {
            Some(ids) => ids,
            None => {
                let (cluster_id, members) = peers.members(url).await.map_err(AttemptError::Peer)?;
                self.diagnosis.identify(&self.config, cluster_id, &members).ok_or(AttemptError::NotAMember)?
            }
        };

        // A new entry of the same history follows everything that this member knows to be committed.
        let barrier = peers.barrier(url, ids).await.map_err(AttemptError::Peer)?;
        if barrier <= self.diagnosis.committed {
            return Err(AttemptError::OtherHistory(barrier));
        }

        if let Some(store) = &self.diagnosis.usable_store
            && let Some(entries) = self.fetch_entries(peers, url, ids, store, barrier).await?
        {
            self.replace_log(ids, store, entries)?;
            return Ok(Fetched::Entries);
        }

        // A start that finds damage has not cleaned up, and the new store may need that space.
        staged_store::remove_leftovers(&self.config)?;
        let path = self.config.store_path();
        let old_path = path.with_file_name(OLD_STORE_NAME);
        if self.config.disk.exists(&path) {
            // The damaged store is about to take the place of the one from the previous repair.
            storage::remove_if_exists(&*self.config.disk, &old_path)?;
        }

        let store = peers.store(url, ids).await.map_err(AttemptError::Peer)?;
        let (config, position) = (self.config.clone(), store.clone());
        let (done, built) = oneshot::channel();
        self.config
            .runtime
            .spawn_recovery(Box::new(move || drop(done.send(staged_store::build(&config, &position, &[])))));
        built.await.map_err(|_| AttemptError::Peer("the import of its store was aborted".into()))??;
        if store.index() < barrier {
            staged_store::discard(&self.config)?;
            return Err(AttemptError::Peer("it has restarted and is catching up".into()));
        }

        // The log goes first: a staged store may replace the current one only once the log has its marker.
        self.replace_log(ids, &store, Vec::new())?;
        storage::rename(&self.config, &path, &old_path)?;
        staged_store::activate(&self.config)?;
        Ok(Fetched::Store)
    }

    /// Returns the entries from the store's position to at least the barrier. None if the peer no longer has them, or
    /// they exceed a quarter of the memory budget.
    async fn fetch_entries(
        &self,
        peers: &impl Peers,
        url: &str,
        ids: Join,
        store: &SnapshotMetadata,
        barrier: u64,
    ) -> Result<Option<Vec<Entry>>, AttemptError> {
        // The intact committed entries of this member's own log need not be fetched.
        let own = repair::committed_entries(&*self.config.disk, &self.config.log_dir(), store.index());
        let (mut entries, mut bytes) = (own.unwrap_or_default(), 0);
        loop {
            let (index, term) = end_of(store, &entries);
            if keeps_all_promises(index, barrier) {
                return Ok(Some(entries));
            }

            let mut more = peers.entries(url, ids, index).await.map_err(AttemptError::Peer)?;
            bytes += more.entries.iter().map(|entry| size_of::<Entry>() + entry.data().len()).sum::<usize>();
            if more.entries.is_empty() {
                return Ok(None);
            }

            let is_consecutive = more.entries.iter().zip(index + 1..).all(|(entry, at)| entry.index() == at);
            if more.previous_term != term || !is_consecutive {
                return Err(AttemptError::OtherHistory(index));
            }
            if bytes > self.config.memory_budget / 4 {
                return Ok(None);
            }
            entries.append(&mut more.entries);
        }
    }

    /// Replaces the log with one that continues from `store` with these committed entries.
    fn replace_log(&self, ids: Join, store: &SnapshotMetadata, entries: Vec<Entry>) -> Result<(), WalError> {
        let (commit, term) = end_of(store, &entries);
        let SnapshotMetadata { index, term: store_term, conf_state } = store.clone();
        let log = NewLog {
            metadata: Metadata { node_id: ids.member_id, cluster_id: ids.cluster_id },
            marker: walpb::Snapshot { index, term: store_term, conf_state },
            entries,
            // The vote counts as cast, since the damaged log may have lost one.
            hard_state: HardState { term: Some(term), vote: Some(ids.member_id), commit: Some(commit) },
        };
        bind::label_lost_log(&self.config)?;
        log.replace(&*self.config.disk, &self.config.log_dir(), self.diagnosis.log_is_damaged)
    }
}

/// Whether the store shows that the member has run before. Without a log, it then needs a repair and not a first
/// start.
pub fn has_run_before(config: &Config) -> bool {
    let path = config.store_path();
    let is_empty = |header: Option<Header>| header.is_some_and(|header| header.applied.0 == 0);
    config.disk.exists(&path)
        && !Header::read(&*config.disk, &path).is_ok_and(is_empty)
        && !has_blank_database(&*config.disk, &config.snap_dir())
}

/// Whether a log that ends at `index` has every entry that this member may have acknowledged.
fn keeps_all_promises(index: u64, barrier: u64) -> bool {
    trilith_failpoint::plant!("bugTruncateAtDamage", index > 0);
    index >= barrier
}

/// The index and term at which a log with these entries ends.
fn end_of(store: &SnapshotMetadata, entries: &[Entry]) -> (u64, u64) {
    entries.last().map_or((store.index(), store.term()), |last| (last.index(), last.term()))
}
