//! The audit log: decides which calls get a line, and queues the lines for a thread that the embedding runs.
//!
//! A call never waits for that thread. A line that does not fit into the queue is lost, and counted.

mod line;

use std::cell::RefCell;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Condvar, Mutex, PoisonError};
use std::time::Duration;

use prost::Message;
use trilith_proto::etcdserverpb::LeaseRevokeRequest;

pub(super) use self::line::{Effect, Record};
use self::line::{Line, Outcome};
use super::caller::{CallerName, Origin};
use super::lock;
use super::methods::{Class, LEASE_EXPIRY};
use crate::status::Status;

/// About 30,000 lines.
const QUEUE_BYTES_MAX: usize = 8 << 20;

thread_local!(static LINE: RefCell<Line> = RefCell::default());

#[derive(Debug, Default)]
struct Queue {
    /// Whole lines, each with its line break.
    text: Vec<u8>,
    /// The writer has taken lines, and has not asked for more yet.
    is_writing: bool,
}

/// The lines of the audit log on their way to its file. Any thread may add lines, and one takes them.
#[derive(Debug, Default)]
pub struct Audit {
    logs_reads: bool,
    queue: Mutex<Queue>,
    /// Signals that the queue is no longer empty.
    filled: Condvar,
    /// Signals that all lines are written or lost.
    drained: Condvar,
    lost: AtomicU64,
}

impl Audit {
    /// Without `logs_reads`, a read gets a line only if it is denied.
    pub fn new(logs_reads: bool) -> Audit {
        Audit { logs_reads, ..Audit::default() }
    }

    pub(super) fn write(&self, record: &Record<'_>) {
        let outcome = record.outcome();
        if record.class != Class::Read || self.logs_reads || outcome == Outcome::Denied {
            LINE.with_borrow_mut(|line| self.push(line.of_call(record, outcome).as_bytes()));
        }
    }

    /// Records the leader's attempt to revoke an expired lease, unless it certainly had no effect.
    pub fn lease_expired(&self, id: i64, status: &Status, revision: i64) {
        let request = LeaseRevokeRequest { id }.encode_to_vec().into();
        let record = Record {
            caller: &CallerName::new(String::new(), Origin::default()),
            method: &LEASE_EXPIRY,
            class: Class::Write,
            request: Some(&request),
            response: &[],
            status,
            effect: &Effect { revision, ..Effect::default() },
        };
        if matches!(record.outcome(), Outcome::Ok | Outcome::Unknown) {
            self.write(&record);
        }
    }

    fn push(&self, line: &[u8]) {
        let mut queue = lock(&self.queue);
        if queue.text.len() + line.len() > QUEUE_BYTES_MAX {
            return self.count_lost(1);
        }

        let writer_is_idle = queue.text.is_empty() && !queue.is_writing;
        queue.text.extend_from_slice(line);
        drop(queue);
        if writer_is_idle {
            self.filled.notify_one();
        }
    }

    /// Replaces `lines` by the queued ones. Waits for at most `timeout` while there are none.
    pub fn take(&self, lines: &mut Vec<u8>, timeout: Duration) {
        let mut queue = lock(&self.queue);
        queue.is_writing = false;
        if queue.text.is_empty() {
            self.drained.notify_all();
        }

        let waited = self.filled.wait_timeout_while(queue, timeout, |queue| queue.text.is_empty());
        let (mut queue, _) = waited.unwrap_or_else(PoisonError::into_inner);
        queue.is_writing = true;
        lines.clear();
        std::mem::swap(&mut queue.text, lines);
    }

    /// Waits until the writer is done with all lines, for at most `timeout`.
    pub fn flush(&self, timeout: Duration) {
        let is_busy = |queue: &mut Queue| queue.is_writing || !queue.text.is_empty();
        // The caller ends the process either way.
        drop(self.drained.wait_timeout_while(lock(&self.queue), timeout, is_busy));
    }

    /// Counts lines that will never reach the file.
    pub fn count_lost(&self, lines: u64) {
        self.lost.fetch_add(lines, Ordering::Relaxed);
    }

    /// The number of lines lost since the start.
    pub fn lost(&self) -> u64 {
        self.lost.load(Ordering::Relaxed)
    }
}

/// The line that stands in the file for lost ones.
pub fn lost_line(count: u64) -> String {
    Line::default().of_loss(count).to_owned()
}
