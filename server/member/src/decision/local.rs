//! Finds what the data directory and the log directory hold.
//!
//! Only opening the files shows whether they are damaged. So an inspection opens a member that has data, which also
//! converts a database of etcd. It never creates a member.

use std::io;

use trilith_wal::inspect::Item;
use trilith_wal::repair::survey;
use trilith_wal::{Wal, WalError};

use crate::config::{Config, Join};
use crate::core::{Core, Handle};
use crate::error::Fatal;
use crate::quarantine::{Cause, Quarantine};
use crate::start::history;
use crate::start::repair::{StartupRepair, has_run_before};

/// What the directories hold.
#[derive(Debug)]
pub enum Local {
    /// No log, and no applied entry.
    Empty {
        /// A start was interrupted, or the log was lost before the first checkpoint.
        has_store: bool,
    },
    /// The ids that a cluster has assigned, but no entry.
    Unreached(Join),
    /// A store and a log that have opened.
    Intact,
    /// Files that are damaged, or lack entries that the member has acknowledged.
    Damaged {
        /// Why they do not open.
        error: Fatal,
        /// The files or the flags name another member.
        has_peers: bool,
        /// The member's ids, if a leader has found entries missing, and the files hold none at all.
        bare_ids: Option<Join>,
    },
    /// Files that do not open, for a reason that no peer can repair.
    Unusable(Fatal),
}

/// The facts about the directories, and what a start needs to act on them.
#[derive(Debug)]
pub struct Inspection {
    /// The input of the decision.
    pub local: Local,
    /// The member, if its files have opened. It has not taken a step.
    pub opened: Option<(Core, Handle)>,
    /// The plan for damaged files.
    pub repair: Option<StartupRepair>,
}

/// Whether the directories hold a log, or a store that has applied entries. Changes nothing.
pub fn has_files(config: &Config) -> bool {
    // A restore without --wal-dir leaves the log in the data directory.
    let log_dirs = [config.log_dir(), config.data_dir.join("member/wal")];
    log_dirs.iter().any(|dir| Wal::exists(&*config.disk, dir)) || has_run_before(config)
}

/// Examines the directories. Blocks while it reads the log.
pub fn inspect(config: &Config) -> Inspection {
    let disk = &*config.disk;
    if !has_files(config) && Quarantine::find(disk, &config.snap_dir()).is_none() {
        let local = match history::check(disk, &config.data_dir, &config.log_dir()) {
            Ok(_) if history::has_blank_database(disk, &config.snap_dir()) => {
                Local::Empty { has_store: false }
            }
            Ok(_) => Local::Empty { has_store: disk.exists(&config.store_path()) },
            Err(error) => Local::Unusable(error),
        };
        return Inspection { local, opened: None, repair: None };
    }

    match Core::open(config.clone()) {
        Ok((core, handle)) => {
            let status = handle.status();
            let ids = Join { cluster_id: status.cluster_id, member_id: status.member_id };
            let local = if is_unreached(&handle) { Local::Unreached(ids) } else { Local::Intact };
            Inspection { local, opened: Some((core, handle)), repair: None }
        }
        Err(error) => {
            let repair = StartupRepair::diagnose(&error, config);
            let local = match &repair {
                Some(repair) => {
                    let bare_ids = repair.bare_ids().filter(|_| matches!(error, Fatal::Quarantine(_)));
                    Local::Damaged { error, has_peers: repair.has_peers(), bare_ids }
                }
                None => Local::Unusable(error),
            };
            Inspection { local, opened: None, repair }
        }
    }
}

/// Whether this member has an id, but has never received an entry. It then knows no peer, and can only be dialed.
pub fn is_unreached(handle: &Handle) -> bool {
    let status = handle.status();
    status.last_index == 0 && status.applied == 0 && status.leader == 0
}

/// Records that a store without entries has lost its log, so that the next inspection finds it damaged.
///
/// # Errors
/// The record could not be written, so the member must stop.
pub fn record_lost_log(config: &Config) -> Result<(), Quarantine> {
    let reason = "the cluster knows it, but it has no log";
    let quarantine = Quarantine::impose(&*config.disk, &config.snap_dir(), Cause::LostEntries, reason);
    if config.disk.exists(&quarantine.marker) { Ok(()) } else { Err(quarantine) }
}

/// Deletes a log without entries. The next inspection finds no data.
///
/// # Errors
/// A file cannot be deleted, or data has appeared since the inspection.
pub fn forget_id(config: &Config) -> io::Result<()> {
    let disk = &*config.disk;
    let log_dir = config.log_dir();
    let mut has_entries = false;
    match survey(disk, &log_dir, |item| has_entries |= matches!(item, Item::Entry(_))) {
        // The caller holds the lock if the inspection has opened the member.
        Ok(_) | Err(WalError::Locked { .. }) => {}
        Err(error) => return Err(io::Error::other(error)),
    }
    if has_entries || has_run_before(config) {
        return Err(io::Error::other("data has appeared; start the member again when the data is complete"));
    }

    Quarantine::lift(disk, &config.snap_dir())?;
    for path in disk.list(&log_dir)?.iter().rev() {
        if path.extension().is_some_and(|extension| extension == "wal") {
            disk.remove(path)?;
        }
    }
    disk.sync_dir(&log_dir)
}
