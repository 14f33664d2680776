//! `snapshot restore`: creates a data directory from a snapshot, or from a copy of etcd's database or Trilith's store.
//!
//! Keys with their history, leases, alarms and users come from the snapshot. The membership and the log are new. The
//! log has a committed entry for each member, and a snapshot record that says that the store contains these entries.
//!
//! The store gets its final name only with its new membership and history id, and the log is created last. So no
//! member starts from an interrupted restore, whichever log it finds.

use std::hash::{BuildHasher, RandomState};
use std::path::{Path, PathBuf};
use std::time::Duration;

use prost::Message;
use serde_json::json;
use tokio::time::timeout;
use trilith_disk::Open;
use trilith_engine::bolt::{BoltError, Import, Kind};
use trilith_engine::{Store, StoreError};
use trilith_gocompat::pflag::FlagSet;
use trilith_gocompat::quote;
use trilith_member::history::{self, RESTORING_STORE_NAME};
use trilith_net::socket::Socket;
use trilith_proto::{raftpb, walpb};
use trilith_rpc::url::Url;
use trilith_state::apply::members;
use trilith_state::membership;
use trilith_wal::label::{Label, Origin};
use trilith_wal::{EntryRef, Metadata, Wal};

use super::cluster::Cluster;
use super::files::{
    disk, import_options, import_with_progress, kind, open_bolt, open_store, path_error, read_store,
    save_as_bolt,
};
use super::wal::log_options;
use crate::exit::Failure;
use crate::terminal::{column_info as info, print_err};

const CALLER: &str = "snapshot/v3_snapshot.go";
/// etcd's error text for a snapshot without a hash.
const HASH_MISSING: &str = "snapshot missing hash but --skip-hash-check=false";
/// The directory that a new file system has at its root.
const LOST_AND_FOUND: &str = "lost+found";
/// The Raft term of the log's first entries.
const TERM: u64 = 1;
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

/// The member that a restore creates.
pub(super) struct Destination {
    pub(super) cluster: Cluster,
    data_dir: PathBuf,
    wal_dir: PathBuf,
}

impl Destination {
    fn parse(flags: &FlagSet) -> Result<Destination, Failure> {
        check_bump(flags)?;
        let advertised: Vec<String> =
            flags.string("initial-advertise-peer-urls").split(',').map(str::to_owned).collect();
        let cluster = Cluster::new(
            flags.string("name"),
            flags.string("initial-cluster"),
            flags.string("initial-cluster-token"),
            &advertised,
        )?;

        let data_dir = match flags.string("data-dir") {
            "" => PathBuf::from(format!("{}.etcd", flags.string("name"))),
            given => PathBuf::from(given),
        };
        let wal_dir = match flags.string("wal-dir") {
            "" => data_dir.join("member/wal"),
            given => PathBuf::from(given),
        };
        Ok(Destination { cluster, data_dir, wal_dir })
    }

    /// Checks the flags, and that the directories are unused. Creates nothing.
    pub(super) fn new(flags: &FlagSet) -> Result<Destination, Failure> {
        let Destination { cluster, data_dir, wal_dir } = Destination::parse(flags)?;
        let quoted = |path: &Path| quote(path.as_os_str().as_encoded_bytes());
        if let Some(link) = [&data_dir, &wal_dir].into_iter().find(|dir| dir.is_symlink() && !dir.exists()) {
            return Err(Failure::error(format_args!(
                "{} is a symbolic link whose target is missing; mount or create the target",
                quoted(link)
            )));
        }
        if data_dir.exists() && !is_empty(&data_dir, &wal_dir) {
            let path = quoted(&data_dir);
            return Err(Failure::error(format_args!("data-dir {path} not empty or could not be read")));
        }
        if wal_dir.exists() && !is_empty(&wal_dir, &wal_dir) {
            return Err(Failure::error(format_args!("wal-dir {} exists", quoted(&wal_dir))));
        }

        Ok(Destination { cluster, data_dir, wal_dir })
    }

    pub(super) fn snap_dir(&self) -> PathBuf {
        self.data_dir.join("member/snap")
    }
}

/// Whether `--if-needed` skips this restore. A running majority has its data, so an empty member has to join it: a
/// second restore of that member would begin another history.
pub(super) fn is_skipped(flags: &FlagSet) -> Result<bool, Failure> {
    if !flags.bool("if-needed") {
        return Ok(false);
    }
    let member = Destination::parse(flags)?;
    let reason = if member.snap_dir().join("db").exists() {
        "this member has data"
    } else if running_peers(&member.cluster)?.count() > member.cluster.members.len() / 2 {
        "most members are running; start this one with --trilith-join"
    } else {
        remove_interrupted(&member);
        return Ok(false);
    };
    print_err(format_args!("Not restoring: {reason}"));
    Ok(true)
}

/// Removes the files of a restore that was killed, since `--if-needed` runs unattended. Whatever remains makes the
/// next restore fail with its own error.
fn remove_interrupted(member: &Destination) {
    let snap_dir = member.snap_dir();
    for path in disk().list(&snap_dir).unwrap_or_default() {
        if path.file_name().is_some_and(|name| name.to_string_lossy().starts_with(RESTORING_STORE_NAME)) {
            let _ = disk().remove(&path);
        }
    }
    for dir in [snap_dir, member.data_dir.join("member")] {
        let _ = std::fs::remove_dir(dir);
    }
}

/// A peer URL of each other member that accepts connections. Nothing is sent, so TLS needs no certificate.
pub(super) fn running_peers(cluster: &Cluster) -> Result<impl Iterator<Item = &str>, Failure> {
    let runtime =
        tokio::runtime::Builder::new_current_thread().enable_all().build().map_err(Failure::error)?;
    let accepts = move |url: Url| {
        runtime.block_on(async { timeout(CONNECT_TIMEOUT, Socket::connect(&url, None)).await? })
    };

    let others = cluster.members.iter().filter(|member| member.id != cluster.own);
    Ok(others.filter_map(move |member| {
        let mut urls = member.peer_urls.iter().map(String::as_str);
        urls.find(|url| Url::parse(url).is_ok_and(|url| accepts(url).is_ok()))
    }))
}

pub(super) fn check_bump(flags: &FlagSet) -> Result<(), Failure> {
    if (flags.int("bump-revision") > 0) != flags.bool("mark-compacted") {
        return Err(Failure::bad_args("--mark-compacted required if --revision-bump > 0"));
    }
    Ok(())
}

/// The value of `--bump-revision`.
pub(super) fn requested_bump(flags: &FlagSet) -> u64 {
    u64::try_from(flags.int("bump-revision")).expect("the flag is unsigned")
}

/// Runs `snapshot restore`. A snapshot cannot tell which revisions came after it, so the user has to compare.
pub(super) fn restore(snapshot: &Path, flags: &FlagSet, bump: u64) -> Result<(), Failure> {
    let revision = create_member(snapshot, flags, bump)?;
    let message = "if clients have seen a higher revision than the restored one, restart them, or restore again with \
                   --mark-compacted and a --bump-revision that exceeds the difference";
    info(CALLER, message, json!({"revision": revision}));
    Ok(())
}

/// Creates the data directory and the log, with the revision raised by `bump`. Returns the revision.
pub(super) fn create_member(snapshot: &Path, flags: &FlagSet, bump: u64) -> Result<i64, Failure> {
    let destination = Destination::new(flags)?;
    let snap_dir = destination.snap_dir();
    let Destination { cluster, data_dir, wal_dir } = destination;
    let log_step = |message| {
        info(
            CALLER,
            message,
            json!({
                "path": snapshot.display().to_string(),
                "wal-dir": wal_dir.display().to_string(),
                "data-dir": data_dir.display().to_string(),
                "snap-dir": snap_dir.display().to_string(),
                "initial-memory-map-size": flags.int("initial-memory-map-size"),
            }),
        );
    };
    log_step("restoring snapshot");
    disk().open(snapshot, Open::ReadOnly).map_err(|error| path_error("open", snapshot, &error))?;
    disk().create_dir_all(&snap_dir).map_err(|error| path_error("mkdir", &snap_dir, &error))?;
    let (staged, db) = (snap_dir.join(RESTORING_STORE_NAME), snap_dir.join("db"));
    if let Err(failure) = create_store(snapshot, &staged, flags, bump) {
        // Removes the new directories if they are empty: the next attempt refuses existing ones.
        for dir in [&snap_dir, &data_dir.join("member"), &data_dir] {
            let _ = std::fs::remove_dir(dir);
        }
        return Err(failure);
    }

    let history = RandomState::new().hash_one(std::process::id()).max(1);
    let mut store = open_store(&staged)?;
    replace_membership(&mut store, &cluster)?;
    history::set_id(&mut store, history)?;
    let revision = store.view().revision();
    drop(store);
    let renamed = disk().rename(&staged, &db).and_then(|()| disk().sync_dir(&snap_dir));
    renamed.map_err(|error| path_error("rename", &staged, &error))?;

    log_members(&cluster);
    super::owner::pair_log(&wal_dir, &db);
    create_log(wal_dir.clone(), &cluster, history)?;
    log_step("restored snapshot");
    Ok(revision)
}

/// Logs the new members with etcd's message, which scripts wait for.
fn log_members(cluster: &Cluster) {
    for member in &cluster.members {
        info(
            "membership/cluster.go",
            "added member",
            json!({
                "cluster-id": format!("{:x}", cluster.id),
                "local-member-id": "0",
                "added-peer-id": format!("{:x}", member.id),
                "added-peer-peer-urls": member.peer_urls,
                "added-peer-is-learner": false,
            }),
        );
    }
}

/// Whether a directory holds no more than a new volume, the files of a disk check, and the way to the log directory,
/// which may be mounted or linked there.
fn is_empty(dir: &Path, wal_dir: &Path) -> bool {
    let leads_to_log = |path: &Path| {
        let resolve = [|path: &Path| std::path::absolute(path), |path: &Path| path.canonicalize()];
        resolve.iter().any(|resolve| match (resolve(wal_dir), resolve(path), resolve(dir)) {
            (Ok(wal_dir), Ok(path), Ok(dir)) => wal_dir.starts_with(&path) && !dir.starts_with(&path),
            _ => false,
        })
    };
    let is_expected = |path: &PathBuf| {
        trilith_wal::disk_check::FILES.iter().any(|name| path.ends_with(name))
            || path.ends_with(LOST_AND_FOUND)
            || (leads_to_log(path) && is_empty(path, wal_dir))
    };
    disk().list(dir).is_ok_and(|paths| paths.iter().all(is_expected))
}

/// Creates the store from a snapshot. A copy of a Trilith store is first converted to a snapshot. Like a copy of
/// etcd's database, it has no hash, so it needs `--skip-hash-check`.
fn create_store(snapshot: &Path, db: &Path, flags: &FlagSet, bump: u64) -> Result<(), Failure> {
    if kind(snapshot)? != Kind::Store {
        return import_bolt(snapshot, db, flags, bump);
    }
    if !flags.bool("skip-hash-check") {
        return Err(Failure::error(HASH_MISSING));
    }

    // Each reference has the checksum of its page. So a copy that mixes two checkpoints fails here or in the export.
    let with_advice = |failure: Failure| {
        Failure::error(format_args!(
            "{}\nIf this file was copied while its member was writing, copy it again, or use 'etcdctl snapshot save'",
            failure.text
        ))
    };
    let store = read_store(snapshot).map_err(with_advice)?;
    if store.applied().0 == 0 {
        return Err(Failure::error(format_args!(
            "{} is empty: its member stopped before the first checkpoint, so its data is only in its log, member/wal",
            snapshot.display()
        )));
    }

    let exported = db.with_extension("restore.exported");
    let created = save_as_bolt(&store, &exported)
        .map_err(with_advice)
        .and_then(|()| import_bolt(&exported, db, flags, bump));
    // A leftover file does no harm: members ignore it.
    let _ = disk().remove(&exported);
    created?;

    print_err(format_args!(
        "{} is a member's store at revision {}. If the member was writing or had crashed, later revisions are missing",
        snapshot.display(),
        store.view().revision()
    ));
    Ok(())
}

pub(super) fn import_bolt(snapshot: &Path, db: &Path, flags: &FlagSet, bump: u64) -> Result<(), Failure> {
    let options =
        Import { skip_hash_check: flags.bool("skip-hash-check"), bump_revision: bump, ..import_options(db) };
    let imported = open_bolt(snapshot).and_then(|file| import_with_progress(&file, &options));
    let imported = imported.map_err(|error| match error {
        BoltError::HashMissing { .. } => Failure::error(HASH_MISSING),
        error => Failure::error(error),
    })?;
    for bucket in imported.skipped_buckets {
        info(CALLER, "skipped an unknown bucket", json!({"bucket": bucket}));
    }
    Ok(())
}

/// Replaces the store's membership, and sets its applied index to the last entry of the new log.
fn replace_membership(store: &mut Store, cluster: &Cluster) -> Result<(), StoreError> {
    membership::replace(store, &cluster.members)?;
    store.set_applied(cluster.members.len() as u64, TERM);
    Ok(())
}

/// Creates the log: a committed entry for each member, and a snapshot record for the store.
fn create_log(dir: PathBuf, cluster: &Cluster, history: u64) -> Result<(), Failure> {
    disk().create_dir_all(&dir).map_err(|error| path_error("mkdir", &dir, &error))?;
    Label { history, origin: Origin::Restored, is_pending: false }.write(&*disk(), &dir)?;

    let owner = Metadata { node_id: cluster.own, cluster_id: cluster.id };
    let mut log = Wal::create(log_options(dir), owner).map_err(Failure::error)?;
    let changes: Vec<Vec<u8>> = cluster
        .members
        .iter()
        .map(|member| {
            raftpb::ConfChange {
                id: None,
                r#type: Some(raftpb::ConfChangeType::ConfChangeAddNode as i32),
                node_id: Some(member.id),
                context: Some(members::encode(member).into()),
            }
            .encode_to_vec()
        })
        .collect();
    let entries = (1..).zip(&changes).map(|(index, data)| EntryRef {
        kind: raftpb::EntryType::EntryConfChange,
        term: TERM,
        index,
        data,
    });
    let commit = changes.len() as u64;
    let vote = cluster.members.first().map(|member| member.id);
    log.append(entries, Some(&raftpb::HardState { term: Some(TERM), vote, commit: Some(commit) }), true);
    log.append_snapshot(&walpb::Snapshot {
        index: Some(commit),
        term: Some(TERM),
        conf_state: Some(cluster.conf_state()),
    });
    log.flush().map(|_| ()).map_err(Failure::error)
}
