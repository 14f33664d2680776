//! Schedules long reads: which of them have a thread, and which of those may run.
//!
//! A read in progress has a thread, whose stack is its state. It runs only while it has one of a few slots, and offers
//! that to the others after each slice. Connections take turns for both. No caller takes part in this, since one that
//! is not being polled, such as the watch stream of a stalled client, would keep its turn.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Mutex, MutexGuard, PoisonError, mpsc};
use std::thread::{self, ThreadId};
use std::time::Duration;

use trilith_disk::turns::Turns;

use crate::runtime::Runtime;

/// The reads that run at a time. They must leave processors to the core.
pub(super) const RUNNING_MAX: usize = 4;
/// The reads in progress, each with a thread and its buffers.
const THREADS_MAX: usize = 64;
/// Beyond this many threads, only a connection that has none gets one.
pub(super) const SHARED_THREADS_MAX: usize = 32;
/// The threads that one connection may have, so that it leaves some to the others.
pub const CONNECTION_THREADS_MAX: usize = 8;

type Work = Box<dyn FnOnce() + Send>;

pub(super) struct ReadQueue {
    spawn: fn(&dyn Runtime, Work),
    threads_max: usize,
    state: Mutex<State>,
}

struct State {
    /// For each connection: the number of its reads that have or await a thread, and its further reads.
    connections: BTreeMap<u64, (usize, VecDeque<Work>)>,
    /// The threads that have a read.
    threads: usize,
    /// Those that wait for one, with the connection and the work. The last is taken first, so that spare ones end.
    idle_threads: Vec<(ThreadId, mpsc::Sender<(u64, Work)>)>,
    awaiting_thread: Turns<(u64, Work)>,
    running: usize,
    /// Dropping a sender hands a slot to its read.
    awaiting_slot: Turns<mpsc::Sender<()>>,
}

impl State {
    /// Records the end of a read, and admits the next one of its connection.
    fn finish(&mut self, connection: u64) {
        let (admitted, backlog) = self.connections.get_mut(&connection).expect("the read was admitted");
        match backlog.pop_front() {
            Some(work) => _ = self.awaiting_thread.push(connection, 1, (connection, work)),
            None if *admitted == 1 => _ = self.connections.remove(&connection),
            None => *admitted -= 1,
        }
    }
}

impl ReadQueue {
    pub(super) const fn new(spawn: fn(&dyn Runtime, Work)) -> ReadQueue {
        let state = State {
            connections: BTreeMap::new(),
            threads: 0,
            idle_threads: Vec::new(),
            awaiting_thread: Turns::new(),
            running: 0,
            awaiting_slot: Turns::new(),
        };
        ReadQueue { spawn, threads_max: THREADS_MAX, state: Mutex::new(state) }
    }

    /// A queue of reads that end within about a slice. More threads would only wait, and each keeps its own heap.
    pub(super) const fn of_short_reads(spawn: fn(&dyn Runtime, Work)) -> ReadQueue {
        let mut queue = ReadQueue::new(spawn);
        queue.threads_max = CONNECTION_THREADS_MAX;
        queue
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Runs a read once it has a thread and a slot. Returns whether it has a thread at once.
    pub(super) fn push(&'static self, runtime: &dyn Runtime, connection: u64, work: Work) -> bool {
        let mut state = self.state();
        let share = if state.threads < SHARED_THREADS_MAX { CONNECTION_THREADS_MAX } else { 1 };
        let (admitted, backlog) = state.connections.entry(connection).or_default();
        if *admitted >= share {
            backlog.push_back(work);
            return false;
        }
        *admitted += 1;
        if state.threads == self.threads_max {
            state.awaiting_thread.push(connection, 1, (connection, work));
            return false;
        }

        state.threads += 1;
        if let Some((_, idle)) = state.idle_threads.pop() {
            idle.send((connection, work)).expect("an idle thread leaves the list before it ends");
            return true;
        }

        drop(state);
        let thread = Thread { queue: self, connection: Some(connection), has_slot: false };
        let idle_timeout = runtime.read_thread_idle_timeout();
        (self.spawn)(runtime, Box::new(move || thread.drain(work, idle_timeout)));
        true
    }

    /// Ends the calling thread's read, and finds its next one.
    fn finish_and_take_next(&self, connection: u64, idle_timeout: Duration) -> Option<(u64, Work)> {
        // Becomes idle under the same lock, so that no read is queued in between.
        let mut state = self.state();
        state.finish(connection);
        if let Some(next) = state.awaiting_thread.pop() {
            return Some(next);
        }
        state.threads -= 1;
        if idle_timeout.is_zero() {
            return None;
        }

        let id = thread::current().id();
        let (sender, handed) = mpsc::channel();
        state.idle_threads.push((id, sender));
        drop(state);
        handed.recv_timeout(idle_timeout).ok().or_else(|| {
            self.state().idle_threads.retain(|(idle, _)| *idle != id);
            // A read may have come after the timeout.
            handed.try_recv().ok()
        })
    }

    /// Lets the reads whose turn it is run first. The calling read must have a slot.
    pub(super) fn take_turns(&self, connection: u64) {
        self.release_slot();
        self.acquire_slot(connection);
    }

    fn acquire_slot(&self, connection: u64) {
        let mut state = self.state();
        if state.running < RUNNING_MAX {
            state.running += 1;
            return;
        }
        let (sender, granted) = mpsc::channel();
        state.awaiting_slot.push(connection, 1, sender);
        drop(state);
        _ = granted.recv();
    }

    fn release_slot(&self) {
        let mut state = self.state();
        if state.awaiting_slot.pop().is_none() {
            state.running -= 1;
        }
    }
}

/// A thread's share of the queue. It is returned even if a read panics, or the runtime never starts the thread.
struct Thread {
    queue: &'static ReadQueue,
    /// The connection of its read. None after the last read.
    connection: Option<u64>,
    has_slot: bool,
}

impl Thread {
    /// Runs a read, and then further ones, until none has come for `idle_timeout`.
    fn drain(mut self, work: Work, idle_timeout: Duration) {
        let mut next = self.connection.zip(Some(work));
        while let Some((connection, work)) = next {
            self.queue.acquire_slot(connection);
            self.has_slot = true;
            work();
            self.has_slot = false;
            self.queue.release_slot();

            next = self.queue.finish_and_take_next(connection, idle_timeout);
            self.connection = next.as_ref().map(|(connection, _)| *connection);
        }
    }
}

impl Drop for Thread {
    fn drop(&mut self) {
        if self.has_slot {
            self.queue.release_slot();
        }
        if let Some(connection) = self.connection {
            let mut state = self.queue.state();
            state.finish(connection);
            state.threads -= 1;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;

    use super::*;
    use crate::runtime::{Inline, Task};

    #[test]
    fn queued_reads_run_in_order_without_their_callers() {
        static QUEUE: ReadQueue = ReadQueue::new(|runtime, work| runtime.spawn_blocking(work));
        QUEUE.state().threads = THREADS_MAX - 1;
        let (sender, finished) = mpsc::channel();
        let first = move || {
            for n in 1..20 {
                let sender = sender.clone();
                QUEUE.push(&Inline, 1, Box::new(move || sender.send(n).unwrap()));
            }
            sender.send(0).unwrap();
        };
        QUEUE.push(&Inline, 1, Box::new(first));
        assert!(finished.try_iter().eq(0..20));
        let state = QUEUE.state();
        assert_eq!((state.threads, state.running, state.connections.len()), (THREADS_MAX - 1, 0, 0));
    }

    #[derive(Debug)]
    struct Lingering;

    impl Runtime for Lingering {
        fn spawn_blocking(&self, work: Work) {
            thread::spawn(work);
        }

        fn read_thread_idle_timeout(&self) -> Duration {
            Duration::from_secs(60)
        }

        fn spawn(&self, _: Task) {}

        fn timer(&self, after: Duration) -> Task {
            Inline.timer(after)
        }
    }

    #[test]
    fn a_burst_of_short_reads_uses_no_more_threads_than_the_queue_has() {
        static QUEUE: ReadQueue = ReadQueue::of_short_reads(|runtime, work| runtime.spawn_blocking(work));
        let (sender, finished) = mpsc::channel();
        let mut threads = HashSet::new();
        for connection in 0..1000 {
            let sender = sender.clone();
            QUEUE.push(
                &Lingering,
                connection,
                Box::new(move || sender.send(thread::current().id()).unwrap()),
            );
            threads.insert(finished.recv().unwrap());
        }
        assert!(threads.len() <= QUEUE.threads_max, "{} threads", threads.len());
    }
}
