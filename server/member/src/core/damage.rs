//! The core's state while its store is damaged: the requests and committed entries that wait for the repair, and the
//! CORRUPT alarm. The repair itself is in `maintenance::repair`.
//!
//! A response whose entry was rolled back is withheld until that entry is applied again and published.

use std::io;
use std::path::PathBuf;
use std::time::Duration;

use tokio::sync::oneshot;
use trilith_disk::Open;
use trilith_rpc::status::{self, Code, Status};

use super::proposals::Announcement;
use super::timer::Timer;
use crate::answers::{AnswerQueue, respond};
use crate::config::Config;
use crate::storage;

/// How long a request waits for repairs before its client is told to try elsewhere.
const MAX_REPAIR_WAIT: Duration = Duration::from_secs(2);
/// A leader that applies nothing tries to hand over once in this many election timeouts.
const HAND_OVER_INTERVAL_TIMEOUTS: u32 = 3;
/// How often a compaction that met damage starts over while the repair goes on.
const COMPACTION_RETRY_INTERVAL: Duration = Duration::from_secs(10);

/// Everything that the core keeps only because its store may be damaged.
#[derive(Debug)]
pub(super) struct DamageState {
    pub(super) alarm: DamageAlarm,
    stall: Option<Stall>,
    waiting_requests: Vec<RepairWait>,
    compaction_retry: Timer,
    hand_over_timer: Timer,
    /// The target of the last leadership transfer.
    last_successor: u64,
}

/// An entry has met damage, and its batch was rolled back. The stall ends when that entry is published.
#[derive(Debug, Default)]
struct Stall {
    /// The failed entry. The ones before it are applied again, and published without it.
    index: u64,
    since: Duration,
    /// The damaged page. No entry is applied while this is set.
    awaited_page: Option<u64>,
    /// Responses to the entries up to `withheld_index`. They stay correct, because applying is deterministic, but must
    /// wait until those entries are published.
    withheld: AnswerQueue,
    withheld_index: u64,
}

impl DamageState {
    pub(super) fn load(config: &Config) -> DamageState {
        DamageState {
            alarm: DamageAlarm::load(config),
            stall: None,
            waiting_requests: Vec::new(),
            compaction_retry: Timer::default(),
            hand_over_timer: Timer::default(),
            last_successor: 0,
        }
    }

    /// Whether a committed entry has met damage and is not published yet.
    pub(super) fn is_stalled(&self) -> bool {
        self.stall.is_some()
    }

    /// Whether the stall has lasted for at least `time`.
    pub(super) fn is_stalled_for(&self, time: Duration, now: Duration) -> bool {
        self.stall.as_ref().is_some_and(|stall| now >= stall.since + time)
    }

    /// Whether the entry at `index` is the one that has met damage.
    pub(super) fn is_stalled_at(&self, index: u64) -> bool {
        self.stall.as_ref().is_some_and(|stall| stall.index == index)
    }

    /// The damaged page that committed entries wait for.
    pub(super) fn awaited_page(&self) -> Option<u64> {
        self.stall.as_ref()?.awaited_page
    }

    /// Records that the entry at `index` has met damage in `page`. If the rollback has also undone earlier entries,
    /// up to `last_undone`, this withholds the queued responses.
    pub(super) fn stall_at(
        &mut self,
        now: Duration,
        index: u64,
        page: u64,
        last_undone: Option<u64>,
        responses: &mut AnswerQueue,
    ) {
        let stall = self.stall.get_or_insert_with(|| Stall { since: now, ..Stall::default() });

        // The earlier entries need no repair, so they are applied again at once. The queue pauses only when the failed
        // entry is the first of its batch.
        (stall.index, stall.awaited_page) = (index, last_undone.is_none().then_some(page));
        if let Some(last_undone) = last_undone {
            assert!(last_undone < index, "a batch ends with the entry that fails");
            stall.withheld_index = stall.withheld_index.max(last_undone);
            stall.withheld.append(responses);
        }
    }

    /// Records that all entries up to `index` are published, and releases the responses that waited for them.
    pub(super) fn entries_published(&mut self, index: u64, responses: &mut AnswerQueue) {
        let Some(stall) = &mut self.stall else { return };
        if index >= stall.withheld_index {
            responses.append(&mut stall.withheld);
            self.stall.take_if(|stall| index >= stall.index);
        }
    }

    /// Lets the stalled entry try again, unless its page is still damaged.
    pub(super) fn resume_entries(&mut self, is_damaged: impl FnOnce(u64) -> bool) {
        if let Some(stall) = &mut self.stall {
            stall.awaited_page.take_if(|page| !is_damaged(*page));
        }
    }

    /// Fails the withheld responses if the stall began at or before `cutoff`.
    pub(super) fn expire_responses(&mut self, cutoff: Duration) {
        if let Some(stall) = self.stall.as_mut().filter(|stall| stall.since <= cutoff) {
            stall.withheld.fail_all(&status::TIMEOUT);
        }
    }

    pub(super) fn enqueue_requests(&mut self, requests: &mut Vec<RepairWait>) {
        self.waiting_requests.append(requests);
    }

    /// Fails the waiting requests with `error`. Without one, each tries again unless it has waited too long.
    pub(super) fn wake_requests(&mut self, now: Duration, error: Option<Code>) {
        for RepairWait { since, responder } in self.waiting_requests.drain(..) {
            let timeout = (now >= since + MAX_REPAIR_WAIT).then_some(Code::Unavailable);
            respond(responder, error.or(timeout).map_or(Ok(()), Err));
        }
    }

    /// Returns whether a blocked compaction should start over now, and if so restarts the timer.
    pub(super) fn take_compaction_retry(&mut self, now: Duration) -> bool {
        self.compaction_retry.fire(now, COMPACTION_RETRY_INTERVAL)
    }

    /// Returns the target of a leadership transfer, if one is due. The candidates take turns, since one of them may be
    /// damaged as well.
    pub(super) fn next_successor(
        &mut self,
        now: Duration,
        election_timeout: Duration,
        candidates: impl FnOnce() -> Vec<u64>,
    ) -> Option<u64> {
        if !self.hand_over_timer.fire(now, HAND_OVER_INTERVAL_TIMEOUTS * election_timeout) {
            return None;
        }
        self.last_successor = candidates().into_iter().min_by_key(|&id| (id <= self.last_successor, id))?;
        Some(self.last_successor)
    }
}

/// A request that has met damage.
#[derive(Debug)]
pub(super) struct RepairWait {
    /// When the request first met damage.
    pub(super) since: Duration,
    /// Receives Ok if the request should try again, or the code to fail with.
    pub(super) responder: oneshot::Sender<Result<(), Code>>,
}

/// A damaged peer's request for a snapshot.
#[derive(Debug)]
pub(super) struct StoreRequest {
    pub(super) from: u64,
    /// The peer's applied index. An older snapshot would take it back in time.
    pub(super) min_index: u64,
    pub(super) responder: oneshot::Sender<Result<(), Status>>,
}

/// Remembers that this member raised CORRUPT for damage, so that it never disarms an alarm with another cause. The
/// record is an empty file, because the store may be unable to take a write.
#[derive(Debug)]
pub(super) struct DamageAlarm {
    is_raised: bool,
    /// The state of the proposal that disarms the alarm.
    pub(super) disarm: Announcement,
}

fn marker(config: &Config) -> PathBuf {
    config.snap_dir().join("db.damaged")
}

impl DamageAlarm {
    fn load(config: &Config) -> DamageAlarm {
        DamageAlarm { is_raised: config.disk.exists(&marker(config)), disarm: Announcement::Done }
    }

    pub(super) fn is_raised(&self) -> bool {
        self.is_raised
    }

    pub(super) fn set_raised(&mut self, is_raised: bool, config: &Config) {
        if std::mem::replace(&mut self.is_raised, is_raised) == is_raised {
            return;
        }

        let (disk, path) = (config.disk.as_ref(), marker(config));
        let changed: io::Result<()> = match is_raised {
            true => disk.open(&path, Open::OpenOrCreate).map(drop),
            false => storage::remove_if_exists(disk, &path).map_err(|failed| failed.error),
        };
        if let Err(error) = changed.and_then(|()| disk.sync_dir(&config.snap_dir())) {
            log::warn!(error:%, path:% = path.display();
                "failed to record the cause of the CORRUPT alarm; check 'etcdctl alarm list' after a restart");
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use trilith_disk::sim::SimDisk;

    use super::*;

    fn intact() -> DamageState {
        DamageState::load(&Config::new(
            "data".into(),
            Arc::new(SimDisk::new()),
            &trilith_rpc::runtime::Inline,
        ))
    }

    #[test]
    fn a_response_is_withheld_until_its_entry_is_published_again() {
        let (mut damage, mut responses) = (intact(), AnswerQueue::default());
        let (responder, mut response) = oneshot::channel();
        responses.push(responder.into(), Err(status::NO_SPACE));
        damage.stall_at(Duration::ZERO, 10, 77, Some(9), &mut responses);
        assert_eq!(damage.awaited_page(), None, "the earlier entries need no repair");

        for (index, is_sent) in [(8, false), (9, true)] {
            damage.entries_published(index, &mut responses);
            responses.send_all();
            assert_eq!(response.try_recv().is_ok(), is_sent, "{index}");
        }

        damage.stall_at(Duration::ZERO, 10, 77, None, &mut responses);
        damage.resume_entries(|_| true);
        assert_eq!(damage.awaited_page(), Some(77));
        damage.resume_entries(|_| false);
        assert!(damage.awaited_page().is_none() && damage.is_stalled_at(10));
        damage.entries_published(10, &mut responses);
        assert!(!damage.is_stalled());
    }

    #[test]
    fn successors_take_turns() {
        let mut damage = intact();
        let successors = [0, 2, 3, 6]
            .map(|at| damage.next_successor(Duration::from_secs(at), Duration::from_secs(1), || vec![4, 7]));
        assert_eq!(successors, [Some(4), None, Some(7), Some(4)]);
    }
}
