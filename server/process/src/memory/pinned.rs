//! Ends slow readers before the old roots that they pin exhaust the memory.
//!
//! No client is charged for those roots, so no admission limits them. They grow with each write, and a fast writer
//! can fill any limit between two periodic measurements. So the writer measures too, whenever they have grown.
//!
//! Readers end before any call is refused or any connection is closed, which would free none of what they pin.

use std::sync::atomic::Ordering;
use std::time::Duration;

use super::{CODE_BYTES, EDGE_DIVISOR, LIMIT, POOLS, is_nearly_exhausted, pinned_bytes, system, to_usize};

/// The writer measures whenever the pinned memory has grown by the limit divided by this.
const GROWTH_DIVISOR: usize = 128;
/// The limit divided by this is left for what is written until evicted readers have released their roots.
const WRITER_DIVISOR: usize = 8;
/// Younger readers soon end by themselves.
const READER_AGE_MIN: Duration = Duration::from_secs(2);
/// The same, when memory is nearly exhausted.
const URGENT_READER_AGE_MIN: Duration = Duration::from_millis(100);

/// Follows the pinned memory on behalf of the store's writer.
#[derive(Debug, Default)]
pub struct PinnedMemory {
    /// The smallest value since the writer's last measurement.
    baseline_bytes: usize,
}

impl PinnedMemory {
    /// Ends slow readers if the writes since the last call have made them too costly. It is cheap unless the pinned
    /// memory has grown.
    pub fn check(&mut self) {
        let limit = LIMIT.load(Ordering::Relaxed);
        let pinned = pinned_bytes();
        if !self.has_grown(limit, pinned) || !is_large(limit, pinned) {
            return;
        }

        // Readers that pin little are unlikely to be the cause of a shortage, so they stay longer.
        let margin = pinned.min(limit / WRITER_DIVISOR);
        let used = to_usize(system::unreclaimable().unwrap_or(0));
        if is_nearly_exhausted(limit, used + margin) {
            evict(Duration::ZERO);
        }
    }

    fn has_grown(&mut self, limit: usize, pinned: usize) -> bool {
        let has_grown = pinned > self.baseline_bytes + limit / GROWTH_DIVISOR;
        if has_grown || pinned < self.baseline_bytes {
            self.baseline_bytes = pinned;
        }
        has_grown
    }
}

/// Ends slow readers if the process, which uses `used` bytes, needs their memory.
pub(super) fn evict_after_measurement(limit: usize, used: usize) {
    if is_large(limit, pinned_bytes())
        && let Some(age_min) = reader_age_min(limit, used)
    {
        evict(age_min);
    }
}

fn is_large(limit: usize, pinned: usize) -> bool {
    pinned > limit / EDGE_DIVISOR
}

/// The age from which readers end. None while the process has enough memory, since a large transaction can exceed the
/// store's budget too.
fn reader_age_min(limit: usize, used: usize) -> Option<Duration> {
    if is_nearly_exhausted(limit, used) {
        Some(URGENT_READER_AGE_MIN)
    } else {
        (used + CODE_BYTES > limit / 4 * 3).then_some(READER_AGE_MIN)
    }
}

fn evict(age_min: Duration) {
    let readers = POOLS.budget().slow_readers().evict_oldest(age_min);
    if readers > 0 {
        log::warn!(
            readers;
            "ended the oldest slow reads, because the old data that they pin takes too much memory; \
             check for clients that read slowly or list too often, or raise the memory limit"
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LIMIT_BYTES: usize = 256 << 20;

    #[test]
    fn slow_readers_end_only_if_they_pin_much() {
        assert_eq!([8, 9].map(|pinned: usize| is_large(LIMIT_BYTES, pinned << 20)), [false, true]);
    }

    #[test]
    fn slow_readers_end_once_memory_is_short_and_lose_their_grace_before_calls_are_refused() {
        let age_millis = |used: usize| reader_age_min(LIMIT_BYTES, used << 20).map(|age| age.as_millis());
        assert_eq!([176, 177, 224, 225].map(age_millis), [None, Some(2000), Some(2000), Some(100)]);
    }

    #[test]
    fn the_writer_measures_after_each_growth_from_the_lowest_point() {
        let mut memory = PinnedMemory::default();
        let sizes = [1, 2, 3, 4, 5, 6, 6, 1, 3, 4];
        let measured = sizes.into_iter().filter(|pinned| memory.has_grown(LIMIT_BYTES, pinned << 20));
        assert_eq!(Vec::from_iter(measured), [3, 6, 4]);
    }
}
