//! Chooses the lagging watchers for each round of catching up, and applies its result.
//!
//! A round does not wait for an empty queue, which a slow client of a busy watcher never has. Its deliveries follow
//! those that are queued, so neither kind of watcher waits for more than one backlog of the other.

use std::task::Waker;

use super::compaction::UncheckedCompactions;
use super::{State, Stream, Watcher};
use crate::allowance;
use crate::catchup::{Round, RoundResult, RoundWatcher};
use crate::delivery::{Delivery, Payload};

/// The maximum number of watchers in one round of catching up.
const ROUND_WATCHERS_MAX: usize = 512;
/// A round is chosen from at most this many watchers. Otherwise catching up would be quadratic in their number.
pub(super) const CANDIDATES_MAX: usize = 4 * ROUND_WATCHERS_MAX;
/// A lagging watcher counts as a replay once rounds have found this much for it. Its bytes in a round are multiplied
/// by the number of watchers with events, so a replay that is spread over many watchers counts too.
const REPLAY_BYTES_MIN: usize = 32 << 10;
/// While other watchers lag too, replays get one of this many rounds. Theirs fills the client's window for megabytes,
/// whereas the others take about a millisecond each.
const ROUNDS_PER_REPLAY: u64 = 32;

/// The next work of a stream's task.
#[derive(Debug)]
pub(crate) enum Work {
    None,
    Deliveries(Vec<Delivery>),
    Round(Round),
}

impl State {
    /// Returns the next work of a stream's task. No round may be running.
    pub(crate) fn take_work(&mut self, key: u64, waker: &Waker) -> Work {
        if let Some(round) = self.begin_round(key) {
            return Work::Round(round);
        }

        let queued = self.take_queue(key, waker);
        if queued.is_empty() { Work::None } else { Work::Deliveries(queued) }
    }

    fn begin_round(&mut self, key: u64) -> Option<Round> {
        let stream = self.streams.get_mut(&key).expect("a stream is closed only by the drop of its owner");
        if stream.lagging.is_empty() {
            return None;
        }

        // Queued deliveries may yet rewind their watcher, and a round must not begin ahead of that. Waiting for them
        // also keeps the results of rounds from piling up.
        stream.drop_canceled();
        let is_full = stream.queue_memory.bytes() >= allowance::queue(self.budget.limit());
        if is_full || stream.queue.iter().any(|delivery| stream.lagging.contains(&delivery.watch_id)) {
            return None;
        }

        let mut replays = Vec::new();
        let mut others = Vec::new();
        for id in stream.next_candidates(&self.unchecked) {
            let watcher = &stream.watchers[&id];
            let group = if watcher.replayed_bytes >= REPLAY_BYTES_MIN { &mut replays } else { &mut others };
            group.push((watcher.next, id));
        }

        // Replays take turns with the watchers that need little. Each group reads the history once for all its
        // members: a round begins with the oldest revision, and takes along the watchers that it reaches.
        stream.rounds += 1;
        let is_replays_turn = stream.rounds.is_multiple_of(ROUNDS_PER_REPLAY) && !replays.is_empty();
        let mut lagging =
            if is_replays_turn || others.is_empty() { stream.choose_replays(replays) } else { others };
        if lagging.is_empty() {
            return None;
        }
        lagging.sort_unstable();
        lagging.truncate(ROUND_WATCHERS_MAX);

        let watchers = lagging.into_iter().map(|(next, watch_id)| {
            let watcher = &stream.watchers[&watch_id];
            RoundWatcher {
                watch_id,
                serial: watcher.serial,
                next,
                selector: watcher.selector.clone(),
                prev_kv: watcher.prev_kv,
                fragment: watcher.fragment,
            }
        });
        Some(Round::new(watchers.collect(), stream.searched_entries))
    }

    /// Applies the result of a round. Watchers that have received everything published become synced. Returns the
    /// stream's queue, and then the changes found, except for watchers that ended during the round.
    pub(crate) fn finish_round(&mut self, key: u64, result: RoundResult) -> Vec<Delivery> {
        let published = self.revision;
        let stream = self.stream(key);
        let mut deliveries = stream.take_queue();
        stream.taken_memory.resize(stream.taken_memory.bytes() + result.bytes());

        let served = result.advances.iter().filter(|advance| !advance.deliveries.is_empty()).count();
        for advance in result.advances {
            let stream =
                self.streams.get_mut(&key).expect("a stream is closed only by the drop of its owner");
            let watch_id = advance.watch_id;
            // The client may have canceled the watcher during the round, and reused its id.
            let same = |watcher: &&mut Watcher| watcher.serial == advance.serial;
            let Some(watcher) = stream.watchers.get_mut(&watch_id).filter(same) else { continue };
            // The check of a compaction has moved the watcher on, or may yet do so.
            if advance.from < watcher.next || (advance.next.is_none() && self.unchecked.concern(watcher)) {
                continue;
            }

            let Some(next) = advance.next else {
                self.remove_watcher(key, watch_id);
                self.stream(key).compacted.insert(watch_id);
                deliveries.extend(advance.deliveries);
                continue;
            };

            assert!(stream.lagging.contains(&watch_id), "only a round makes a lagging watcher synced");
            assert_eq!(advance.from, watcher.next, "a watcher neither skips nor repeats a revision");
            assert!(next >= watcher.next, "a round never takes a watcher back");
            watcher.next = next;
            watcher.quiet &= advance.deliveries.is_empty();
            let found_bytes: usize = advance.deliveries.iter().map(Delivery::bytes).sum();
            let is_stored =
                advance.deliveries.iter().any(|found| matches!(found.payload, Payload::Stored { .. }));
            watcher.replayed_bytes += if is_stored { REPLAY_BYTES_MIN } else { found_bytes * served };
            if next > published {
                watcher.replayed_bytes = 0;
                stream.lagging.remove(&watch_id);
                self.synced.insert((key, watch_id), &watcher.selector.interval);
            }
            deliveries.extend(advance.deliveries);
        }

        let stream = self.stream(key);
        stream.searched_entries += result.searched_entries;
        if stream.lagging.is_empty() {
            stream.searched_entries = 0;
        }
        deliveries
    }
}

impl Stream {
    /// The ids of the lagging watchers from which the next round is chosen. If they are too many, they take turns in
    /// the order of their ids.
    pub(super) fn next_candidates(&mut self, unchecked: &UncheckedCompactions) -> Vec<i64> {
        let start = if self.lagging.len() > CANDIDATES_MAX { self.next_candidate } else { i64::MIN };
        let ids = self.lagging.range(start..).chain(self.lagging.range(..start)).copied();
        let ready = ids.filter(|id| !unchecked.concern(&self.watchers[id]));
        let candidates = Vec::from_iter(ready.take(CANDIDATES_MAX));
        if let Some(last) = candidates.last() {
            self.next_candidate = last.wrapping_add(1);
        }
        candidates
    }

    /// Chooses the replays of a round, from pairs of the next revision and the id. Every other round begins with the
    /// oldest. The rest begin with each of the later ones in turn, which would otherwise wait until the oldest has
    /// reached them. So the turns at most double the history that the stream reads.
    fn choose_replays(&mut self, mut replays: Vec<(i64, i64)>) -> Vec<(i64, i64)> {
        let Some(&(oldest, _)) = replays.iter().min() else { return replays };
        let later = Vec::from_iter(replays.iter().map(|&(next, _)| next).filter(|next| *next > oldest));

        self.replay_rounds += 1;
        if self.replay_rounds.is_multiple_of(2) && !later.is_empty() {
            let start = later[self.replay_rounds / 2 % later.len()];
            replays.retain(|&(next, _)| next >= start);
        }
        replays
    }
}
