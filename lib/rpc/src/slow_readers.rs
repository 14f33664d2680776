//! Chooses which slow readers give way when the old states that they read take too much memory.
//!
//! A list, or a watch response that has outlasted a compaction, pins the unwritten changes of its root. Roots share
//! most of those, so no size can be charged to a client. The process measures their sum, and evicts the oldest.

use std::collections::BTreeMap;
use std::fmt;
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::Poll;
use std::time::Duration;

use tokio::sync::oneshot;
use trilith_telemetry::metrics::Stopwatch;

use crate::status::{Code, Status};

/// The error of an evicted read. etcd's client repeats a read after this code.
pub const EVICTED: Status =
    Status::new(Code::Unavailable, "trilith: memory is short, and this read has taken too long");
/// One step evicts this fraction of the readers, by their number or by their age.
const STEP_DIVISOR: u32 = 4;

/// The readers that pin an old root, in the order of their age.
#[derive(Debug, Default, Clone)]
pub struct SlowReaders(Arc<Mutex<State>>);

#[derive(Default)]
struct State {
    next_serial: u64,
    entries: BTreeMap<u64, Entry>,
}

struct Entry {
    age: Stopwatch,
    /// Makes the reader release its root.
    evict: Box<dyn FnOnce() + Send>,
}

impl fmt::Debug for State {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(self.entries.keys()).finish()
    }
}

/// One of the [`SlowReaders`], until it is dropped.
#[derive(Debug)]
pub struct SlowReader {
    readers: SlowReaders,
    serial: u64,
}

impl SlowReaders {
    fn lock(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Adds a reader, as the youngest. `evict` must make it release its root.
    pub fn add(&self, evict: impl FnOnce() + Send + 'static) -> SlowReader {
        let mut state = self.lock();
        let serial = state.next_serial;
        state.next_serial += 1;
        state.entries.insert(serial, Entry { age: Stopwatch::start(), evict: Box::new(evict) });
        SlowReader { readers: self.clone(), serial }
    }

    /// Runs a read that holds a root of its own. Fails if it is evicted, and the caller then drops the read.
    pub async fn unless_evicted<T>(
        &self,
        mut read: Pin<&mut impl Future<Output = Result<T, Status>>>,
    ) -> Result<T, Status> {
        // Most reads never wait, and then take no lock.
        if let Poll::Ready(outcome) = poll_fn(|cx| Poll::Ready(read.as_mut().poll(cx))).await {
            return outcome;
        }

        let (sender, mut evicted) = oneshot::channel::<()>();
        let _reader = self.add(move || drop(sender));
        poll_fn(|cx| match read.as_mut().poll(cx) {
            Poll::Pending => Pin::new(&mut evicted).poll(cx).map(|_| Err(EVICTED)),
            ready => ready,
        })
        .await
    }

    /// Evicts the oldest of the readers that have reached an age, and returns their number. The caller repeats this
    /// until they have freed enough.
    pub fn evict_oldest(&self, age_min: Duration) -> usize {
        let mut state = self.lock();
        let ages = state.entries.values().map(|entry| entry.age.elapsed());
        let count = step_size(&Vec::from_iter(ages.take_while(|age| *age >= age_min)));
        let evicted = Vec::from_iter((0..count).filter_map(|_| state.entries.pop_first()));

        // An eviction may drop its reader, which takes the lock.
        drop(state);
        for (_, entry) in evicted {
            (entry.evict)();
        }
        count
    }
}

/// How many readers one step evicts. `ages` begins with the oldest.
///
/// Only the end of the last reader frees a root. Thousands of readers from one burst share theirs, so they go
/// together. A few very old readers may share one too, so a fraction of the number goes in any case.
fn step_size(ages: &[Duration]) -> usize {
    let Some(&oldest) = ages.first() else { return 0 };
    let age_min = oldest - oldest / STEP_DIVISOR;
    let by_age = ages.iter().take_while(|age| **age >= age_min).count();
    let by_number = ages.len().div_ceil(STEP_DIVISOR as usize);
    by_age.max(by_number)
}

impl Drop for SlowReader {
    fn drop(&mut self) {
        self.readers.lock().entries.remove(&self.serial);
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use super::*;

    #[test]
    fn readers_that_are_left_are_evicted_oldest_first() {
        let readers = SlowReaders::default();
        let (sender, evicted) = mpsc::channel();
        let add = |number: u32| {
            let sender = sender.clone();
            readers.add(move || sender.send(number).unwrap())
        };
        let mut all = Vec::from_iter((0..9).map(add));
        all.remove(1);
        assert_eq!(readers.evict_oldest(Duration::from_secs(3600)), 0);

        while readers.evict_oldest(Duration::ZERO) > 0 {}
        assert_eq!(Vec::from_iter(evicted.try_iter()), [0, 2, 3, 4, 5, 6, 7, 8]);
    }

    #[test]
    fn a_step_takes_a_quarter_of_the_readers_or_of_their_time_span() {
        let step =
            |seconds: &[u64]| step_size(&Vec::from_iter(seconds.iter().copied().map(Duration::from_secs)));
        assert_eq!(step(&[]), 0);
        assert_eq!(step(&[40, 29, 20, 10]), 1);
        assert_eq!(step(&[40, 40, 40, 39, 39, 30, 29, 10]), 6);
        assert_eq!(step(&[3600, 900, 9, 8, 7, 6, 5, 4, 3]), 3);
    }
}
