//! Keeps a member out of its cluster after it has learned that its data is not the cluster's.
//!
//! The evidence does not last: a new leader no longer knows what the member has acknowledged, and a compaction removes
//! the revisions that differ. A restarted member would then vote without entries that it has promised to keep, or let
//! a snapshot replace the only copy of acknowledged writes. So the cause is recorded in a file beside the store.

use std::fmt::Display;
use std::io;
use std::path::{Path, PathBuf};

use trilith_disk::{Disk, Open};

/// A longer file was not written by a member, and is not read to its end.
const REASON_BYTES_MAX: u64 = 1024;

/// What is wrong with the member's data.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Cause {
    /// It differs from the cluster's. Only the operator can decide which history counts.
    Diverged,
    /// It lacks entries that the member has acknowledged. A repair from a peer ends the quarantine.
    LostEntries,
}

impl Cause {
    const ALL: [Cause; 2] = [Cause::Diverged, Cause::LostEntries];

    fn marker(self, snap_dir: &Path) -> PathBuf {
        snap_dir.join(match self {
            Cause::Diverged => "db.diverged",
            Cause::LostEntries => "db.incomplete",
        })
    }
}

/// Why a member must not run on its data directory.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Quarantine {
    /// Whether the data has diverged or lacks entries.
    pub cause: Cause,
    /// The file that records it.
    pub marker: PathBuf,
    reason: String,
}

impl Quarantine {
    /// Records the quarantine durably. If that fails, the member still stops.
    pub fn impose(disk: &dyn Disk, snap_dir: &Path, cause: Cause, reason: impl Display) -> Quarantine {
        let (marker, reason) = (cause.marker(snap_dir), reason.to_string());
        let record = || {
            let file = disk.open(&marker, Open::OpenOrCreate)?;
            // An empty file is enough, and a full disk may have room for no more.
            disk.sync_dir(snap_dir)?;
            file.write_all_at(format!("{reason}\n").as_bytes(), 0)?;
            file.sync_data()
        };
        if let Err(error) = record() {
            log::warn!(error:%, path:% = marker.display(); "failed to record why this member stops");
        }
        Quarantine { cause, marker, reason }
    }

    /// Returns the recorded quarantine, if there is one.
    pub fn find(disk: &dyn Disk, snap_dir: &Path) -> Option<Quarantine> {
        let cause = Cause::ALL.into_iter().find(|cause| disk.exists(&cause.marker(snap_dir)))?;
        let marker = cause.marker(snap_dir);
        let reason = read_line(disk, &marker).ok().filter(|line| !line.is_empty());
        Some(Quarantine {
            cause,
            marker,
            reason: reason.unwrap_or_else(|| "no reason was recorded".to_owned()),
        })
    }

    /// Ends the quarantine: durably removes the files of all causes.
    pub(crate) fn lift(disk: &dyn Disk, snap_dir: &Path) -> io::Result<()> {
        for marker in Cause::ALL.map(|cause| cause.marker(snap_dir)).iter().filter(|path| disk.exists(path)) {
            disk.remove(marker)?;
            disk.sync_dir(snap_dir)?;
        }
        Ok(())
    }
}

fn read_line(disk: &dyn Disk, path: &Path) -> io::Result<String> {
    let file = disk.open(path, Open::ReadOnly)?;
    let mut bytes = vec![0; file.len()?.min(REASON_BYTES_MAX) as usize];
    file.read_exact_at(&mut bytes, 0)?;
    Ok(String::from_utf8_lossy(&bytes).chars().take_while(|char| !char.is_control()).collect())
}

impl Display for Quarantine {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let (reason, marker) = (&self.reason, self.marker.display());
        match self.cause {
            Cause::Diverged => write!(
                f,
                "this member's data differs from its cluster's: {reason}. It may hold the only copy of acknowledged \
                 writes, so it keeps its files, and does not start while {marker} exists. Keep a copy of the data \
                 directory. Then either remove this member and add it again with an empty directory, or stop the \
                 other members and continue from this one with --force-new-cluster"
            ),
            Cause::LostEntries => write!(
                f,
                "this member has lost log entries that it had acknowledged: {reason}. It does not vote while \
                 {marker} exists, which a repair from a peer removes"
            ),
        }
    }
}

impl std::error::Error for Quarantine {}
