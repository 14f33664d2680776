//! The first start on a data directory of etcd: its database becomes a store, its log stays.
//!
//! The store is made beside the database, and gets the database's name when it is durable and fits the log. The database
//! stays under another name. A stop at any point leaves etcd's directory as it was, or a complete store that only has to
//! be renamed, which the next start does. What cannot be converted is found before anything is renamed.
//!
//! The member goes on as the one that etcd ran: the same ids, log, term and vote. So it may replace a member of a running
//! cluster. Entries that the database does not hold yet are applied like any others, once they are known to be committed;
//! until then a new leader may replace them.

use std::path::{Path, PathBuf};

use trilith_disk::Open;
use trilith_engine::bolt::{BoltFile, Import, Imported, Kind, import, kind_of};
use trilith_engine::{Store, StoreError};
use trilith_proto::raftpb;
use trilith_wal::{Replay, Wal};

use super::boot::{log_options, open_log};
use super::old_members::OldMembers;
use crate::apply::members;
use crate::config::Config;
use crate::core::install::stored_snapshot;
use crate::error::Fatal;

/// The store while it is made, and until it takes the database's place.
const NEW: &str = "db.trilith";
/// What the database is called afterwards.
const KEPT: &str = "db.etcd";

/// Converts the database at `path` to a store if it is one of etcd.
pub(super) fn adopt(config: &Config, path: &Path, wal_dir: &Path) -> Result<(), Fatal> {
    let disk = config.disk.as_ref();
    let failed = |error: std::io::Error| Fatal::Boot(format!("{}: {error}", path.display()));
    let new = path.with_file_name(NEW);
    if !disk.exists(path) {
        if disk.exists(&new) {
            log::info!(
                "finishing the conversion of etcd's database, which was interrupted before its last step"
            );
            rename(config, &new, path).map_err(failed)?;
        }
        return Ok(());
    }
    if kind_of(disk, path).map_err(failed)? != Kind::Bolt {
        return Ok(());
    }
    // Held until the end: a running etcd has it.
    let database = disk.open(path, Open::ReadOnly).map_err(failed)?;
    database.lock().map_err(failed)?;
    let kept = kept_name(config, path);
    log::info!(
        database:% = path.display(), "kept-as":% = kept.display();
        "converting etcd's database to Trilith's format; the original is kept"
    );
    let made = make(config, path, &new, wal_dir);
    if made.is_err() && disk.exists(&new) {
        // The error tells more than a file that cannot be removed.
        let _ = disk.remove(&new);
    }
    let (applied, revision) =
        made.map_err(|why| Fatal::Boot(format!("{} cannot be taken over: {why}", path.display())))?;
    rename(config, path, &kept).map_err(failed)?;
    rename(config, &new, path).map_err(failed)?;
    log::info!(
        revision, "applied-index" = applied;
        "converted etcd's database"
    );
    Ok(())
}

fn rename(config: &Config, from: &Path, to: &Path) -> std::io::Result<()> {
    config.disk.rename(from, to)?;
    config.disk.sync_dir(to.parent().unwrap_or(Path::new(".")))
}

/// A name that nothing has yet: no database is ever written over.
fn kept_name(config: &Config, path: &Path) -> PathBuf {
    let names = (1..).map(|n| if n == 1 { KEPT.to_owned() } else { format!("{KEPT}.{n}") });
    let mut paths = names.map(|name| path.with_file_name(name));
    paths.find(|path| !config.disk.exists(path)).expect("the numbers do not end")
}

fn text(error: impl ToString) -> String {
    error.to_string()
}

/// The log of the directory, and the database that it goes on behind.
struct Found {
    log: Wal,
    replay: Replay,
    database: PathBuf,
    old_members: OldMembers,
}

/// Makes the store; the entry applied last and the revision.
fn make(config: &Config, database: &Path, to: &Path, wal_dir: &Path) -> Result<(u64, i64), String> {
    let disk = config.disk.as_ref();
    if disk.exists(to) {
        disk.remove(to).map_err(|error| format!("{}: {error}", to.display()))?;
    }
    let Found { log, replay, database, old_members } = find(config, database, wal_dir)?;
    let Imported { applied: (applied, noted_term), revision, .. } = convert(config, database.clone(), to)?;
    if applied < replay.after {
        let (database, after) = (database.display(), replay.after);
        return Err(format!("{database} ends at entry {applied}, and the log goes on behind entry {after}"));
    }
    let mut store = Store::open(trilith_engine::Options {
        path: to.to_owned(),
        disk: config.disk.clone(),
        map: config.map,
        dirty_bytes_max: config.memory_budget / 4,
        compress: config.compress_values,
    })
    .map_err(text)?;
    // From 3.6 on etcd itself reads its members from the database.
    if members::storage_version(store.view()).map_err(text)?.is_none() {
        old_members.carry_on(&mut store, &log, &replay, applied, config.max_learners)?;
    }
    drop(log);
    let term = term_of(&replay, applied).or(Some(noted_term).filter(|term| *term > 0));
    let term = term.ok_or_else(|| format!("the log does not hold entry {applied}, which it applied last"))?;
    let own = replay.metadata.node_id;
    if members::is_removed(store.view(), own).map_err(text)? {
        return Err(format!(
            "member {own:x} was removed from the cluster; add it again, with an empty data directory"
        ));
    }
    if applied > 0 && members::list(store.view()).map_err(text)?.is_empty() {
        return Err("it names no member".to_owned());
    }
    complete(&mut store, (applied, term)).map_err(text)?;
    Ok((applied, revision))
}

/// Opens the log and finds the database that belongs to it: where etcd was stopped after the log got the mark of a leader's
/// snapshot, that is the snapshot's, which has not taken the old one's place yet.
fn find(config: &Config, database: &Path, wal_dir: &Path) -> Result<Found, String> {
    let (disk, snap_dir) = (config.disk.as_ref(), config.snap_dir());
    if !Wal::exists(disk, wal_dir) {
        return Err(format!("there is no log in {}", wal_dir.display()));
    }
    let (applied, _) = BoltFile::open(disk, database).and_then(|file| file.applied()).map_err(text)?;
    let old_members = OldMembers::find(disk, &snap_dir, applied)?;
    let history = applied - old_members.index;
    let (log, replay) = open_log(log_options(config, wal_dir.to_owned()), applied, history).map_err(text)?;
    let after = replay.after;
    if after <= applied {
        return Ok(Found { log, replay, database: database.to_owned(), old_members });
    }
    let received = stored_snapshot(&snap_dir, after);
    if !disk.exists(&received) {
        let received = received.display();
        return Err(format!(
            "the log goes on behind a snapshot of entry {after}, the database ends at entry {applied}, and {received} is missing"
        ));
    }
    log::info!(database:% = received.display();
        "etcd was stopped while it installed a snapshot; converting the snapshot's database instead");
    let old_members = OldMembers::find(disk, &snap_dir, after)?;
    Ok(Found { log, replay, database: received, old_members })
}

fn convert(config: &Config, from: PathBuf, to: &Path) -> Result<Imported, String> {
    let options = Import {
        disk: config.disk.clone(),
        from,
        to: to.to_owned(),
        skip_hash_check: true,
        bump_revision: 0,
        memory: config.memory_budget / 4,
    };
    let mut tenth = 0;
    import(&options, &mut |done, total| {
        let now = done * 10 / total.max(1);
        if now > tenth {
            tenth = now;
            log::info!("converting etcd's database: {}%", now * 10);
        }
    })
    .map_err(text)
}

/// The log has it. etcd before 3.5 does not note it in the database, where one of another cluster may stand.
fn term_of(replay: &Replay, applied: u64) -> Option<u64> {
    let entry = replay.entries.iter().find(|entry| entry.index == Some(applied)).and_then(|entry| entry.term);
    let mark = || replay.snapshots.iter().find(|mark| mark.index == Some(applied))?.term;
    if applied == 0 { Some(0) } else { entry.or_else(mark) }
}

/// Notes what etcd does not keep in its database, or not in each of its versions, and makes the store durable.
fn complete(store: &mut Store, applied: (u64, u64)) -> Result<(), StoreError> {
    let (learners, voters): (Vec<_>, Vec<_>) =
        members::list(store.view())?.into_iter().partition(|member| member.is_learner);
    let ids = |members: Vec<members::Member>| members.iter().map(|member| member.id).collect();
    let conf_state = raftpb::ConfState {
        voters: ids(voters),
        learners: ids(learners),
        auto_leave: Some(false),
        ..Default::default()
    };
    members::put_conf_state(store, &conf_state)?;
    store.set_applied(applied.0, applied.1);
    store.publish();
    let job = store.begin_checkpoint().expect("no other checkpoint is running, and none has failed");
    store.finish_checkpoint(job.run()?).map(drop)
}
