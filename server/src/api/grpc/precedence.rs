//! Puts the events of a watch stream before new writes, for as long as the member is what delays them.
//!
//! While a stream sends a backlog, it admits fewer writes than it can send in a turn. It cannot tell a slow client
//! from a window update that the busy member has not read yet. So it keeps the limit while it waits for its client,
//! but only for as long as a fast client would take. A client that has read nothing gets no such time.

use std::cell::{Cell, RefCell};
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use tokio::time::{Instant, Sleep, sleep};
use trilith_member::core::WriteLimit;
use trilith_watch::Batch;

/// A smaller batch of synced watchers limits no writes.
const BACKLOG_BYTES_MIN: usize = 64 << 10;
/// The writes that a batch admits: an eighth of a round of catching up, shared among its watchers.
const WRITES_MAX: usize = 128;
const WRITES_MIN: usize = 32;
/// The pace of a fast client: 100 MB or 300,000 small events a second, which is the most that etcd sent on two cores.
const READ_NANOS_PER_BYTE: u64 = 10;
const WAIT_MAX: Duration = Duration::from_millis(100);
/// A limit ends if the member itself takes this long, as it may for a repair.
const WORK_MAX: Duration = Duration::from_secs(1);

/// When one fast client would have read the backlogs of all streams. They share the member's threads and network.
pub(super) type ReadBy = Arc<Mutex<Option<Instant>>>;

/// The claim of one stream to go before writes.
pub(super) struct Precedence<L = WriteLimit> {
    read_by: ReadBy,
    /// The mean size of a delivery in the current batch, and how many of them have gone to the client.
    delivery_bytes: Cell<usize>,
    sent_deliveries: Cell<usize>,
    limit: RefCell<Option<Limit<L>>>,
}

/// The limit on writes during one batch.
struct Limit<L> {
    _guard: L,
    expiry: Pin<Box<Sleep>>,
    began: Instant,
    /// How much of the previous batch was sent.
    read_bytes: usize,
    /// When the client's time ends. Set by the first wait for it.
    client_deadline: Option<Instant>,
}

impl<L> Precedence<L> {
    pub(super) fn new(read_by: ReadBy) -> Precedence<L> {
        let (delivery_bytes, sent_deliveries, limit) = Default::default();
        Precedence { read_by, delivery_bytes, sent_deliveries, limit }
    }

    /// Runs the stream's task, and ends each limit in time, whatever the task waits for.
    pub(super) async fn run<T>(&self, mut task: Pin<&mut impl Future<Output = T>>) -> T {
        poll_fn(|cx| {
            let polled = task.as_mut().poll(cx);
            self.limit.borrow_mut().take_if(|limit| limit.expiry.as_mut().poll(cx).is_ready());
            polled
        })
        .await
    }

    /// Replaces the limit of the previous batch, which has been written.
    pub(super) fn begin(&self, batch: &Batch, is_catching_up: bool, limit_writes: impl FnOnce(usize) -> L) {
        let read_bytes = self.sent_deliveries.take() * self.delivery_bytes.get();
        self.delivery_bytes.set(batch.bytes / batch.deliveries.len().max(1));
        // One revision is no backlog, however large it is.
        let keeps_up = (batch.bytes < BACKLOG_BYTES_MIN || batch.deliveries.len() == 1) && !is_catching_up;
        if batch.bytes == 0 || keeps_up {
            return self.end();
        }

        let _guard = limit_writes((WRITES_MAX / batch.watchers.max(1)).max(WRITES_MIN));
        let (expiry, began) = (Box::pin(sleep(WORK_MAX)), Instant::now());
        self.limit.replace(Some(Limit { _guard, expiry, began, read_bytes, client_deadline: None }));
    }

    /// Counts deliveries that go to the client. The others return to the stream, and earn the client no time.
    pub(super) fn count_sent(&self, deliveries: usize) {
        self.sent_deliveries.update(|sent| sent + deliveries);
    }

    /// Shortens the limit while a round reads the store. It may queue behind other reads, which writes do not delay.
    pub(super) fn wait_for_round(&self) {
        if let Some(Limit { expiry, .. }) = &mut *self.limit.borrow_mut() {
            let deadline = expiry.deadline().min(Instant::now() + WAIT_MAX);
            expiry.as_mut().reset(deadline);
        }
    }

    /// Runs a wait that depends on the client.
    pub(super) async fn wait_for_client<T>(&self, wait: impl Future<Output = T>) -> T {
        let now = Instant::now();
        self.limit.borrow_mut().take_if(|limit| limit.read_bytes == 0);
        if let Some(Limit { expiry, began, read_bytes, client_deadline, .. }) = &mut *self.limit.borrow_mut()
        {
            // A member that was slow to encode the batch is as slow to write it.
            let deadline = || now + (now - *began) + self.time_to_read(now, *read_bytes);
            expiry.as_mut().reset(*client_deadline.get_or_insert_with(deadline));
        }

        let output = wait.await;
        if let Some(limit) = &mut *self.limit.borrow_mut() {
            limit.expiry.as_mut().reset(Instant::now() + WORK_MAX);
        }
        output
    }

    /// The time that a fast client needs for these bytes, after those of other streams.
    fn time_to_read(&self, now: Instant, bytes: usize) -> Duration {
        let mut read_by = self.read_by.lock().unwrap_or_else(PoisonError::into_inner);
        let others = read_by.map_or(Duration::ZERO, |time| time - now);
        let time = (others + Duration::from_nanos(bytes as u64 * READ_NANOS_PER_BYTE)).min(WAIT_MAX);
        *read_by = Some(now + time);
        time
    }

    /// Ends the limit, because the stream has no backlog.
    pub(super) fn end(&self) {
        self.limit.take();
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use futures_util::FutureExt;
    use trilith_watch::{Delivery, Payload};

    use super::*;

    #[test]
    fn writes_wait_for_clients_only_in_proportion_to_what_they_have_read() {
        let (stream, now) = (Precedence::<()>::new(ReadBy::default()), Instant::now());
        let waits = [1_000_000, 500_000, 1 << 30].map(|bytes| stream.time_to_read(now, bytes).as_millis());
        assert_eq!(waits, [10, 15, WAIT_MAX.as_millis()]);
        assert_eq!(stream.time_to_read(now + WAIT_MAX, 100_000).as_millis(), 1);
    }

    #[tokio::test]
    async fn one_large_event_limits_no_writes() {
        let (stream, payload) =
            (Precedence::new(ReadBy::default()), Payload::Changes { revision: 2, changes: vec![] });
        let deliveries = vec![Delivery { watch_id: 0, prev_kv: false, fragment: false, payload }];
        stream.begin(&Batch { deliveries, bytes: 1 << 20, watchers: 0 }, false, |_| ());
        assert!(stream.limit.borrow().is_none());
    }

    #[tokio::test]
    async fn a_queued_round_shortens_the_limit() {
        let stream = Precedence::new(ReadBy::default());
        stream.begin(&Batch { deliveries: Vec::new(), bytes: 1000, watchers: 1 }, true, |_| ());
        stream.wait_for_round();
        assert!(stream.limit.take().unwrap().expiry.deadline() <= Instant::now() + WAIT_MAX);
    }

    #[tokio::test]
    async fn only_a_backlog_limits_writes_and_the_limit_ends_without_the_client() {
        let stream = Precedence::new(ReadBy::default());
        for (bytes, is_catching_up, limits) in
            [(0, true, false), (1000, false, false), (1000, true, true), (1 << 20, false, true)]
        {
            let (limit, ended) = tokio::sync::oneshot::channel::<()>();
            stream.begin(&Batch { deliveries: Vec::new(), bytes, watchers: 1 }, is_catching_up, |_| limit);
            assert_eq!(stream.limit.borrow().is_some(), limits);

            let mut wait = pin!(stream.wait_for_client(ended));
            // The client reads nothing of the batch before the last.
            stream.count_sent(usize::from(!limits));
            match bytes == 1 << 20 {
                true => assert!(wait.as_mut().now_or_never().is_some()),
                false => assert!(stream.run(wait).await.is_err()),
            }
        }
    }
}
