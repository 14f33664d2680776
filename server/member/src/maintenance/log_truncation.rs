//! Decides how much of raft's log is retained for lagging followers.
//!
//! Every --snapshot-count entries, the log is truncated to the last --snapshot-catchup-entries. A follower that needs
//! older entries gets a snapshot. Truncation pauses until that follower has caught up; otherwise the entries after its
//! snapshot would be gone, and it would need another one.
//!
//! The log is also bounded in bytes. Segments beyond --max-wals are released as soon as both checkpoints are past
//! them, unless such a follower needs them. On a full disk, the oldest segment goes even then.

use std::collections::BTreeMap;
use std::time::Duration;

use trilith_engine::Store;
use trilith_raft::{FOUNDING_TERM, Node, RaftError};
use trilith_state::apply::members::Member;

/// An empty follower gets a snapshot in place of a longer log, as from etcd 3.6 and later. A replay leads it through
/// old memberships: it may be a majority in one of them, and it judges old changes by today's flags.
const REPLAYED_ENTRIES_MAX: u64 = 100;
/// How long truncation waits for a follower that has installed its snapshot but makes no progress.
const MAX_STALL_TIME: Duration = Duration::from_secs(30);
/// How long a follower may take to catch up after the transfer. Installing gigabytes can take minutes.
/// The limit keeps a follower that never catches up from filling the leader's disk.
const MAX_CATCH_UP_TIME: Duration = Duration::from_secs(1800);

#[derive(Debug, Default)]
pub(crate) struct LogTruncation {
    interval_entries: u64,
    retained_entries: u64,
    /// The applied index at the last truncation.
    last_applied: u64,
    truncated_index: u64,
    /// The index of the last checkpoint that was logged.
    logged_index: u64,
    /// The members that were sent a snapshot, by id.
    receivers: BTreeMap<u64, Receiver>,
    /// The index up to which the log is released once the checkpoints allow it.
    release_goal: u64,
}

/// A follower that was sent a snapshot.
#[derive(Debug)]
struct Receiver {
    snapshot_index: u64,
    /// Pauses the truncation, until the follower has the entries that it would drop.
    entry_pin: Option<Pin>,
    /// Retains segments, until the follower has reached the newest one.
    segment_pin: Option<Pin>,
}

/// Holds a part of the log for as long as a follower makes progress.
#[derive(Debug, Default, Clone, Copy)]
struct Pin {
    /// The snapshot's index, or 0 after a failed transfer, since no installation follows.
    installing_index: u64,
    /// When the transfer ended.
    sent_at: Option<Duration>,
    /// The follower's last known entry, and when it advanced or the transfer ended.
    matched: u64,
    progressed_at: Duration,
}

impl Pin {
    /// Records the follower's progress. Returns whether it is still worth waiting for.
    fn is_catching_up(&mut self, matched: u64, now: Duration) -> bool {
        let Some(sent_at) = self.sent_at else { return true };
        if matched > self.matched {
            (self.progressed_at, self.matched) = (now, matched);
        }
        let is_installing = matched < self.installing_index;
        (is_installing || now < self.progressed_at + MAX_STALL_TIME) && now < sent_at + MAX_CATCH_UP_TIME
    }
}

impl LogTruncation {
    pub(super) fn new(interval_entries: u64, retained_entries: u64) -> LogTruncation {
        LogTruncation { interval_entries, retained_entries, ..LogTruncation::default() }
    }

    pub(crate) fn truncate_if_due(&mut self, now: Duration, applied: u64, node: &mut Node) {
        let index = applied.saturating_sub(self.retained_entries);
        if applied > REPLAYED_ENTRIES_MAX && self.truncated_index < REPLAYED_ENTRIES_MAX {
            truncate_beginning(node, index);
        }

        if applied < self.last_applied + self.interval_entries
            || self.is_pinned(index, now, || node.progress())
        {
            return;
        }

        let truncated_index = node.compact(index);
        assert!(truncated_index >= self.truncated_index, "the start of the log only moves forward");
        (self.last_applied, self.truncated_index) = (applied, truncated_index);
    }

    /// Releases the segments beyond `max_wals`, and at least one if the disk `lacks_space`.
    pub(super) fn release_surplus(
        &mut self,
        now: Duration,
        store: &Store,
        node: &mut Node,
        max_wals: usize,
        lacks_space: bool,
    ) -> Result<(), RaftError> {
        let (needed, log) = (self.oldest_needed(now, node), node.log());
        let Some(second) = log.index_to_retain(log.retained_segments() - 1) else {
            self.release_goal = 0;
            return Ok(());
        };

        let by_limit =
            log.index_to_retain(max_wals).filter(|_| max_wals > 0).map_or(0, |index| index.min(needed));
        let goal = self.release_goal.max(by_limit).max(if lacks_space { second } else { 0 });
        self.release_goal = if goal >= second { goal } else { 0 };

        // A restart may fall back to the previous checkpoint, and then needs the segment with its last applied entry.
        // That may be the only entry of the newest segment, while the next one waits for the release.
        let index = goal.min(store.checkpoint_info().previous_applied_index);
        if index >= second { node.release_segments(index) } else { Ok(()) }
    }

    /// Whether only checkpoints are missing for a release.
    pub(super) fn wants_checkpoint(&self, store: &Store) -> bool {
        store.checkpoint_info().previous_applied_index < self.release_goal
            && self.release_goal <= store.applied().0
    }

    /// The oldest entry that the receiver of a snapshot still needs.
    fn oldest_needed(&mut self, now: Duration, node: &Node) -> u64 {
        let mut oldest = u64::MAX;
        for (&id, Receiver { snapshot_index, segment_pin, .. }) in &mut self.receivers {
            let Some(pin) = segment_pin else { continue };
            let matched = matched_index(&node.progress(), id);
            let newest_segment = node.log().index_to_retain(1).unwrap_or(0);

            match matched < newest_segment.max(*snapshot_index) && pin.is_catching_up(matched, now) {
                true => oldest = oldest.min(matched.max(*snapshot_index)),
                false => *segment_pin = None,
            }
        }
        oldest
    }

    /// Logs one checkpoint in --snapshot-count entries, as etcd logs the snapshots that they replace.
    pub(crate) fn log_checkpoint(&mut self, index: u64) {
        if index.saturating_sub(self.logged_index) > self.interval_entries {
            self.logged_index = index;
            log::info!("snapshot-index" = index; "saved snapshot to disk");
        }
    }

    /// The newest entry that followers can no longer get.
    pub(crate) fn truncated_index(&self) -> u64 {
        self.truncated_index
    }

    pub(crate) fn snapshot_started(&mut self, to: u64, snapshot_index: u64) {
        let pin = Some(Pin { installing_index: snapshot_index, ..Pin::default() });
        self.receivers.insert(to, Receiver { snapshot_index, entry_pin: pin, segment_pin: pin });
    }

    pub(crate) fn snapshot_sent(&mut self, to: u64, delivered: bool, now: Duration) {
        let Some(receiver) = self.receivers.get_mut(&to) else { return };
        for pin in receiver.entry_pin.iter_mut().chain(&mut receiver.segment_pin) {
            (pin.sent_at, pin.progressed_at) = (Some(now), now);
            if !delivered {
                pin.installing_index = 0;
            }
        }
    }

    /// Stops waiting for followers that have left the cluster.
    pub(crate) fn retain_members(&mut self, members: &[Member]) {
        self.receivers.retain(|id, _| members.iter().any(|member| member.id == *id));
    }

    /// Whether a snapshot's receiver still needs entries up to `index`. `progress` returns each member's last entry.
    fn is_pinned(&mut self, index: u64, now: Duration, progress: impl Fn() -> Vec<(u64, u64)>) -> bool {
        for (&id, receiver) in &mut self.receivers {
            receiver.entry_pin.take_if(|pin| {
                let matched = matched_index(&progress(), id);
                pin.sent_at.is_some() && (matched >= index || !pin.is_catching_up(matched, now))
            });
        }
        self.receivers.values().any(|receiver| receiver.entry_pin.is_some())
    }
}

/// Drops the first entries of the log, so that an empty follower gets a snapshot.
///
/// A late founder has its own founding entries, and needs the first leader's entry next. As in etcd, that entry stays
/// until `unretained` reaches it. A snapshot's receiver needs only later entries, so pins do not apply.
fn truncate_beginning(node: &mut Node, unretained: u64) {
    let is_of_leader = |index: &u64| node.term_of(*index) > Some(FOUNDING_TERM);
    let first_of_leader = (1..=unretained.min(REPLAYED_ENTRIES_MAX)).find(is_of_leader);
    node.compact(first_of_leader.unwrap_or(1));
}

/// A member's last entry. A member that raft does not track needs no entries.
fn matched_index(progress: &[(u64, u64)], id: u64) -> u64 {
    progress.iter().find(|(other, _)| *other == id).map_or(u64::MAX, |(_, matched)| *matched)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Whether entries up to `index` are retained at a time when the receiver has those up to `matched`.
    fn pinned(log: &mut LogTruncation, seconds: u64, matched: u64, index: u64) -> bool {
        log.is_pinned(index, Duration::from_secs(seconds), || vec![(1, index + 100), (2, matched)])
    }

    fn sent(delivered: bool) -> LogTruncation {
        let mut log = LogTruncation::default();
        log.snapshot_started(2, 500);
        assert!(pinned(&mut log, 10_000, 0, 600), "the snapshot is in flight");
        log.snapshot_sent(2, delivered, Duration::from_secs(10_000));
        log
    }

    #[test]
    fn the_log_waits_until_a_member_that_got_a_snapshot_has_caught_up() {
        let mut log = sent(true);
        assert!(pinned(&mut log, 11_000, 0, 5000), "the follower is installing it");
        assert!(pinned(&mut log, 11_001, 500, 5000), "the follower has installed it");
        assert!(pinned(&mut log, 11_029, 501, 5030));
        assert!(pinned(&mut log, 11_058, 4000, 5060));
        assert!(!pinned(&mut log, 11_060, 5061, 5061), "the follower has caught up");
        assert!(!pinned(&mut log, 11_061, 0, 5062), "the follower is no longer tracked");
    }

    #[test]
    fn the_log_does_not_wait_for_a_stalled_follower() {
        let mut log = sent(true);
        assert!(pinned(&mut log, 10_100, 700, 5000));
        assert!(pinned(&mut log, 10_129, 700, 5000));
        assert!(!pinned(&mut log, 10_130, 700, 5000));
        let mut log = sent(true);
        assert!(pinned(&mut log, 11_799, 0, 5000));
        assert!(!pinned(&mut log, 11_800, 0, 5000), "the installation never ends");
        let mut log = sent(true);
        assert!((10_001..11_800).all(|at| pinned(&mut log, at, at, 2 * at)));
        assert!(!pinned(&mut log, 11_800, 11_800, 23_600), "it advances but never catches up");
        let mut log = sent(false);
        assert!(pinned(&mut log, 10_029, 0, 5000));
        assert!(!pinned(&mut log, 10_030, 0, 5000), "the snapshot did not arrive");
    }
}
