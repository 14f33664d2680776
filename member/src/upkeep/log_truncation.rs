//! How much of raft's log stays for members that lag behind.
//!
//! Every so many entries the log is cut, so many entries behind what is applied (N5, I7): who needs older ones gets a
//! snapshot. While one is on its way, and until its receiver has caught up, nothing is cut (N6), or it would find the
//! entries after it gone and need another. What memory does not hold of the rest is read from the log, on a thread that
//! may block.

use std::collections::BTreeMap;
use std::time::Duration;

use trilith_proto::raftpb;
use trilith_wal::{EntryReader, WalError};

use crate::apply::members::Member;
use crate::core::Core;

/// N6: how long the log waits for a member that got a snapshot and needs what follows it, but takes nothing.
const PAUSE_AFTER_SNAPSHOT: Duration = Duration::from_secs(30);
/// How long a member may take from the arrival of a snapshot until it has caught up: some gigabytes take minutes, since that
/// spares the others. One that never does must not fill the disk with what is kept for it.
const CATCH_UP_MAX: Duration = Duration::from_secs(1800);
/// Bytes of entries that are read at a time.
const READ_BYTES: usize = 8 << 20;

/// Where the log was cut, and what keeps it from being cut again.
#[derive(Debug, Default)]
pub(crate) struct LogCut {
    /// What was applied at the last cut.
    at: u64,
    /// The newest entry that is cut off.
    cut: u64,
    /// Members that a snapshot is on its way to.
    snapshots: BTreeMap<u64, Sent>,
}

#[derive(Debug)]
struct Sent {
    /// The entry that it is of; 0 when it did not arrive, since nobody makes anything of it then.
    index: u64,
    arrived: Option<Duration>,
    /// When it arrived, or its receiver was first seen to have more entries than before.
    moved: Duration,
    /// The last entry that the receiver was known to have then.
    has: u64,
}

impl Sent {
    /// Whether the receiver, which has the entries up to `has`, is worth waiting for.
    fn is_awaited(&mut self, has: u64, now: Duration) -> bool {
        let Some(arrived) = self.arrived else { return true };
        if has > self.has {
            (self.moved, self.has) = (now, has);
        }
        let gets_on = has < self.index || now < self.moved + PAUSE_AFTER_SNAPSHOT;
        gets_on && now < arrived + CATCH_UP_MAX
    }
}

impl LogCut {
    pub(crate) fn snapshot_begins(&mut self, to: u64, index: u64) {
        self.snapshots.insert(to, Sent { index, arrived: None, moved: Duration::ZERO, has: 0 });
    }

    pub(crate) fn snapshot_sent(&mut self, to: u64, delivered: bool, now: Duration) {
        if let Some(sent) = self.snapshots.get_mut(&to) {
            (sent.arrived, sent.moved) = (Some(now), now);
            sent.index = if delivered { sent.index } else { 0 };
        }
    }

    /// Nobody waits for a snapshot who is no member.
    pub(crate) fn keep_members(&mut self, members: &[Member]) {
        self.snapshots.retain(|id, _| members.iter().any(|member| member.id == *id));
    }

    /// Whether the entries up to `cut` are kept for somebody. `progress`: the last entry that each member is known to have.
    fn is_held(&mut self, cut: u64, now: Duration, progress: impl FnOnce() -> Vec<(u64, u64)>) -> bool {
        if self.snapshots.is_empty() {
            return false;
        }
        let progress: BTreeMap<u64, u64> = progress().into_iter().collect();
        self.snapshots.retain(|id, sent| {
            let has = progress.get(id).copied().unwrap_or(u64::MAX);
            sent.arrived.is_none() || has < cut && sent.is_awaited(has, now)
        });
        !self.snapshots.is_empty()
    }
}

/// Entries to be read back, on a thread that may block. What comes of it goes to `Core::log_read`.
#[derive(Debug)]
pub struct LogRead(Option<EntryReader>);

impl LogRead {
    /// Reads them; None when they are not there any more.
    pub fn run(self) -> Result<Option<Vec<raftpb::Entry>>, WalError> {
        self.0.map(EntryReader::run).transpose()
    }
}

impl Core {
    /// Entries up to here are applied: cuts the log if that is due.
    pub(crate) fn cut_log(&mut self, applied: u64) {
        let node = &self.node;
        let cut = applied.saturating_sub(self.config.catchup_entries);
        if applied < self.cut.at + self.config.snapshot_count
            || self.cut.is_held(cut, self.now, || node.progress())
        {
            return;
        }
        self.node.compact(cut);
        (self.cut.at, self.cut.cut) = (applied, cut);
    }

    /// Up to which entry the log on the disk may be given up, when the store itself needs none up to `index`.
    pub(super) fn log_needed(&self, index: u64) -> u64 {
        let alone = self.is_lone_voter() && self.conf_state.learners.is_empty();
        if alone { index } else { index.min(self.cut.cut) }
    }

    /// Entries that a member needs and memory does not hold, if there are any and none are being read.
    pub fn begin_log_read(&mut self) -> Option<LogRead> {
        let fetch = self.node.begin_fetch()?;
        Some(LogRead(self.node.log().entry_reader(fetch.from, fetch.to, fetch.terms, READ_BYTES)))
    }

    /// Takes what was read back. Entries that cannot be read are gone for the others: they get a snapshot.
    pub fn log_read(&mut self, outcome: Result<Option<Vec<raftpb::Entry>>, WalError>) {
        let entries = outcome.unwrap_or_else(|error| {
            log::warn!(error:%; "failed to read old entries for a follower from the log; it gets a snapshot instead");
            None
        });
        self.node.fetched(entries);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Whether the entries up to `cut` are kept at `seconds`, when the member that got a snapshot has those up to `has`.
    fn held(log: &mut LogCut, seconds: u64, has: u64, cut: u64) -> bool {
        log.is_held(cut, Duration::from_secs(seconds), || vec![(1, cut + 100), (2, has)])
    }

    fn sent(delivered: bool) -> LogCut {
        let mut log = LogCut::default();
        log.snapshot_begins(2, 500);
        assert!(held(&mut log, 10_000, 0, 600), "it is on its way");
        log.snapshot_sent(2, delivered, Duration::from_secs(10_000));
        log
    }

    #[test]
    fn the_log_waits_until_a_member_that_got_a_snapshot_has_caught_up() {
        let mut log = sent(true);
        assert!(held(&mut log, 11_000, 0, 5000), "it makes a store of it");
        assert!(held(&mut log, 11_001, 500, 5000), "it has made one");
        assert!(held(&mut log, 11_029, 501, 5030));
        assert!(held(&mut log, 11_058, 4000, 5060));
        assert!(!held(&mut log, 11_060, 5061, 5061), "it needs nothing that is cut");
        assert!(!held(&mut log, 11_061, 0, 5062), "nobody is waited for any more");
    }

    #[test]
    fn the_log_waits_for_nobody_who_stands_still() {
        let mut log = sent(true);
        assert!(held(&mut log, 10_100, 700, 5000));
        assert!(held(&mut log, 10_129, 700, 5000));
        assert!(!held(&mut log, 10_130, 700, 5000));
        let mut log = sent(true);
        assert!(held(&mut log, 11_799, 0, 5000));
        assert!(!held(&mut log, 11_800, 0, 5000), "it makes no store");
        let mut log = sent(true);
        assert!((10_001..11_800).all(|at| held(&mut log, at, at, 2 * at)));
        assert!(!held(&mut log, 11_800, 11_800, 23_600), "it gets on, and never catches up");
        let mut log = sent(false);
        assert!(held(&mut log, 10_029, 0, 5000));
        assert!(!held(&mut log, 10_030, 0, 5000), "the snapshot did not arrive");
    }
}
