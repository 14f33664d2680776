//! `snapshot restore`: creates a data directory from a snapshot, or from a copy of etcd's database or Trilith's store.
//!
//! Keys with their history, leases, alarms and users come from the snapshot. The membership and the log are new. The
//! log has a committed entry for each member, and a snapshot record that says that the store contains these entries.
//!
//! The store is created first, and gets its new membership in a single checkpoint. An interrupted restore is harmless:
//! no member starts with a store that has no log.

use std::path::{Path, PathBuf};

use prost::Message;
use trilith_engine::bolt::{BoltError, Import, Kind};
use trilith_engine::{Store, StoreError, TreeId};
use trilith_proto::{raftpb, walpb};
use trilith_wal::{EntryRef, Metadata, Wal};

use super::cluster::Cluster;
use super::files::{
    MEMORY_BYTES, disk, import_with_progress, kind, open_store, path_error, read_store, save_as_bolt,
};
use super::wal::log_options;
use crate::exit::Failure;
use crate::flags::Flags;
use crate::gotext::quote;
use crate::terminal::column_info as info;

const CALLER: &str = "snapshot/v3_snapshot.go";
/// etcd's error text for a snapshot without a hash.
const HASH_MISSING: &str = "snapshot missing hash but --skip-hash-check=false";
/// The Raft term of the log's first entries.
const TERM: u64 = 1;

/// The member that a restore creates.
pub(super) struct Destination {
    cluster: Cluster,
    data_dir: PathBuf,
    wal_dir: PathBuf,
}

impl Destination {
    /// Checks the flags, and that the directories are unused. Creates nothing.
    pub(super) fn new(flags: &Flags) -> Result<Destination, Failure> {
        check_bump(flags)?;
        let advertised: Vec<String> =
            flags.text("initial-advertise-peer-urls").split(',').map(str::to_owned).collect();
        let cluster = Cluster::new(
            flags.text("name"),
            flags.text("initial-cluster"),
            flags.text("initial-cluster-token"),
            &advertised,
        )?;
        let data_dir = match flags.text("data-dir") {
            "" => PathBuf::from(format!("{}.etcd", flags.text("name"))),
            given => PathBuf::from(given),
        };
        let wal_dir = match flags.text("wal-dir") {
            "" => data_dir.join("member/wal"),
            given => PathBuf::from(given),
        };
        let quoted = |path: &Path| quote(path.as_os_str().as_encoded_bytes());
        if data_dir.exists() && !is_empty(&data_dir) {
            let path = quoted(&data_dir);
            return Err(Failure::error(format_args!("data-dir {path} not empty or could not be read")));
        }
        if wal_dir.exists() {
            return Err(Failure::error(format_args!("wal-dir {} exists", quoted(&wal_dir))));
        }
        Ok(Destination { cluster, data_dir, wal_dir })
    }

    pub(super) fn snap_dir(&self) -> PathBuf {
        self.data_dir.join("member/snap")
    }
}

pub(super) fn check_bump(flags: &Flags) -> Result<(), Failure> {
    if (flags.int("bump-revision") > 0) != flags.bool("mark-compacted") {
        return Err(Failure::bad_args("--mark-compacted required if --revision-bump > 0"));
    }
    Ok(())
}

pub(super) fn restore(snapshot: &Path, flags: &Flags) -> Result<(), Failure> {
    let destination = Destination::new(flags)?;
    let snap_dir = destination.snap_dir();
    let Destination { cluster, data_dir, wal_dir } = destination;
    let log_step = |message| {
        info(CALLER, message, |line| {
            line.text("path", &snapshot.display().to_string());
            line.text("wal-dir", &wal_dir.display().to_string());
            line.text("data-dir", &data_dir.display().to_string());
            line.text("snap-dir", &snap_dir.display().to_string());
            line.plain("initial-memory-map-size", flags.int("initial-memory-map-size"));
        });
    };
    log_step("restoring snapshot");
    std::fs::File::open(snapshot).map_err(|error| path_error("open", snapshot, &error))?;
    disk().create_dir_all(&snap_dir).map_err(|error| path_error("mkdir", &snap_dir, &error))?;
    let db = snap_dir.join("db");
    if let Err(failure) = create_store(snapshot, &db, flags) {
        // Removes the new directories if they are empty: the next attempt refuses existing ones.
        for dir in [&snap_dir, &data_dir.join("member"), &data_dir] {
            let _ = std::fs::remove_dir(dir);
        }
        return Err(failure);
    }
    let mut store = open_store(&db)?;
    replace_membership(&mut store, &cluster).map_err(Failure::error)?;
    drop(store);
    log_members(&cluster);
    create_log(wal_dir.clone(), &cluster)?;
    log_step("restored snapshot");
    Ok(())
}

/// Logs the new members with etcd's message, which scripts wait for.
fn log_members(cluster: &Cluster) {
    for member in &cluster.members {
        info("membership/cluster.go", "added member", |line| {
            line.text("cluster-id", &format!("{:x}", cluster.id));
            line.text("local-member-id", "0");
            line.text("added-peer-id", &format!("{:x}", member.id));
            line.texts_set("added-peer-peer-urls", &member.peer_urls);
            line.plain("added-peer-is-learner", false);
        });
    }
}

fn is_empty(dir: &Path) -> bool {
    let from_disk_check =
        |path: &PathBuf| trilith_wal::disk_check::FILES.iter().any(|name| path.ends_with(name));
    disk().list(dir).is_ok_and(|paths| paths.iter().all(from_disk_check))
}

/// Creates the store from a snapshot. A copy of a Trilith store is first converted to a snapshot. Like a copy of
/// etcd's database, it has no hash, so it needs `--skip-hash-check`.
fn create_store(snapshot: &Path, db: &Path, flags: &Flags) -> Result<(), Failure> {
    if kind(snapshot)? != Kind::Store {
        return import_bolt(snapshot, db, flags);
    }
    if !flags.bool("skip-hash-check") {
        return Err(Failure::error(HASH_MISSING));
    }
    let store = read_store(snapshot)?;
    if store.applied().0 == 0 {
        return Err(Failure::error(format_args!(
            "{} is empty: its member stopped before the first checkpoint, so its data is only in its log, member/wal",
            snapshot.display()
        )));
    }
    let exported = db.with_file_name("db.exported");
    let created = save_as_bolt(&store, &exported).and_then(|()| import_bolt(&exported, db, flags));
    // A leftover file does no harm: members ignore it.
    let _ = disk().remove(&exported);
    created
}

pub(super) fn import_bolt(snapshot: &Path, db: &Path, flags: &Flags) -> Result<(), Failure> {
    let bump = u64::try_from(flags.int("bump-revision")).expect("the flag is unsigned");
    let options = Import {
        disk: disk(),
        from: snapshot.to_owned(),
        to: db.to_owned(),
        skip_hash_check: flags.bool("skip-hash-check"),
        bump_revision: if flags.bool("mark-compacted") { bump } else { 0 },
        memory: MEMORY_BYTES,
    };
    let imported = import_with_progress(&options).map_err(|error| match error {
        BoltError::HashMissing { .. } => Failure::error(HASH_MISSING),
        error => Failure::error(error),
    })?;
    for bucket in imported.skipped_buckets {
        info(CALLER, "skipped an unknown bucket", |line| line.text("bucket", &bucket));
    }
    Ok(())
}

/// Replaces the store's membership, and sets its applied index to the last entry of the new log.
fn replace_membership(store: &mut Store, cluster: &Cluster) -> Result<(), StoreError> {
    store.clear(TreeId::Members)?;
    store.clear(TreeId::MembersRemoved)?;
    for member in &cluster.members {
        store.insert(TreeId::Members, format!("{:x}", member.id).as_bytes(), &member.json())?;
    }
    store.insert(TreeId::Meta, b"confState", &cluster.conf_state_json())?;
    store.set_applied(cluster.members.len() as u64, TERM);
    store.publish();
    let job = store.begin_checkpoint().expect("no other checkpoint is running, and none has failed");
    store.finish_checkpoint(job.run()?).map(|_| ())
}

/// Creates the log: a committed entry for each member, and a snapshot record for the store.
fn create_log(dir: PathBuf, cluster: &Cluster) -> Result<(), Failure> {
    let parent = dir.parent().unwrap_or(Path::new("."));
    disk().create_dir_all(parent).map_err(|error| path_error("mkdir", parent, &error))?;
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
                context: Some(member.json().into()),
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
