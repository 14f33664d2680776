//! Serves LeaseKeepAlive streams, for a member and for the proxy.
//!
//! Clients put all their leases on one stream, and each renewal takes a round trip to a quorum. So a renewal starts as
//! soon as its request arrives. Responses keep the order of the requests, unless a renewal is stuck: a client gives up
//! a lease whose response is late.
//!
//! A stream may always have one renewal. It starts another only while it is within its share of the budget. The
//! smallest shares of thousands of streams exceed the budget, so those have a common limit too.

use std::collections::BTreeMap;
use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};
use tokio::task::coop::unconstrained;
use tokio::time::{Instant, sleep_until};
use trilith_proto::etcdserverpb::LeaseKeepAliveRequest;
use trilith_rpc::holder::Holder;
use trilith_rpc::lasting;
use trilith_rpc::pool::Reservation;
use trilith_rpc::response::Response;
use trilith_rpc::status::Status;

use super::account::Account;
use super::call::Requests;
use super::outgoing::Responses;

/// The most requests of a stream that have no response yet. At 100 ms each, that allows 40,000 renewals per second.
const PENDING_REQUESTS_MAX: usize = 4096;
/// The estimated memory of a response that waits for its turn.
const RESPONSE_BYTES: usize = 256;
/// A response waits at least this long for earlier ones, and then asks at this interval whether it may overtake them.
const OVERTAKE_INTERVAL: Duration = Duration::from_millis(50);
/// The most that slow renewals extend that wait.
const LOAD_ALLOWANCE_MAX: Duration = Duration::from_secs(3);

type Outcome = Result<Response, Status>;

/// The keep-alive streams of a server.
#[derive(Debug, Clone)]
pub struct KeepAliveStreams {
    renewal_bytes: usize,
}

impl KeepAliveStreams {
    /// Each renewal in progress is charged with `renewal_bytes` besides its future.
    pub fn of(renewal_bytes: usize) -> KeepAliveStreams {
        KeepAliveStreams { renewal_bytes }
    }

    /// Like [`KeepAliveStreams::of`].
    #[deprecated(note = "renewals count against the budget; use `of`")]
    pub fn new(_memory_bytes: usize, renewal_bytes: usize) -> KeepAliveStreams {
        KeepAliveStreams::of(renewal_bytes)
    }

    /// Serves a stream until the client has half-closed it and has all responses.
    ///
    /// `renew` gets each request, or the error that ends the requests. `may_overtake` gets the time for which a
    /// response has waited for earlier ones, beyond what the current load explains.
    ///
    /// # Errors
    /// The first error of `renew`, in the place of its response.
    pub async fn serve<F: Future<Output = Outcome>>(
        &self,
        requests: &mut Requests,
        responses: &mut Responses,
        renew: impl Fn(Result<LeaseKeepAliveRequest, Status>) -> F,
        may_overtake: impl Fn(Duration) -> bool,
    ) -> Result<(), Status> {
        let (mut running, mut finished) = (FuturesUnordered::new(), Finished::default());
        let (mut is_reading, mut received) = (true, 0);
        let mut memory = StreamMemory::new(&responses.account, size_of::<F>() + self.renewal_bytes);

        loop {
            while let Some(outcome) = finished.pop(&may_overtake) {
                // Renewals finish even if the client does not read, which frees most of their memory.
                let mut sending = pin!(responses.send(outcome?));
                let sent = loop {
                    tokio::select! {
                        biased;
                        sent = &mut sending => break sent,
                        Some(renewal) = unconstrained(running.next()) => finished.push(renewal),
                    }
                    memory.resize(running.len(), finished.outcomes.len());
                };
                if sent.is_err() {
                    return Ok(());
                }
            }

            memory.resize(running.len(), finished.outcomes.len());
            let pending = running.len() + finished.outcomes.len();
            let has_room = pending == 0 || (pending < PENDING_REQUESTS_MAX && memory.has_room());
            let pause = async { sleep_until(Instant::now() + OVERTAKE_INTERVAL).await };

            // Requests come first, so that those which arrive together start together, and share a round.
            tokio::select! {
                biased;
                request = requests.next::<LeaseKeepAliveRequest>(), if is_reading && has_room => {
                    is_reading = matches!(request, Ok(Some(_)));
                    if let Some(request) = request.transpose() {
                        let began = Instant::now();
                        running.push(Box::pin(renew(request)).map(move |outcome| (received, began, outcome)));
                        received += 1;
                    }
                }
                // Once the task's budget is spent, every renewal that is ready would be polled in vain.
                Some(renewal) = unconstrained(running.next()) => finished.push(renewal),
                () = pause, if !finished.outcomes.is_empty() => {}
                else => return Ok(()),
            }
        }
    }
}

/// What a stream is charged for its renewals.
struct StreamMemory {
    account: Rc<Account>,
    renewal_bytes: usize,
    /// Renewals are urgent, so they do not pay for their connection's other calls.
    holder: Holder,
    all: Reservation,
    further: Reservation,
}

impl StreamMemory {
    fn new(account: &Rc<Account>, renewal_bytes: usize) -> StreamMemory {
        let budget = account.calls.budget();
        let holder = Holder::new(budget);
        StreamMemory {
            account: Rc::clone(account),
            renewal_bytes,
            all: holder.charge(0),
            further: budget.further_renewals().charge(0),
            holder,
        }
    }

    fn resize(&mut self, running: usize, finished: usize) {
        self.all.resize(running * self.renewal_bytes + finished * RESPONSE_BYTES);
        // Unsent responses stay for as long as their client likes, so they must not use up the limit of the others.
        self.further.resize(running.saturating_sub(1) * self.renewal_bytes);
    }

    /// Whether the stream may start a renewal beside its pending ones. Among thousands, it may hold as much of their
    /// common limit as is still free, so that no stream takes it all.
    fn has_room(&self) -> bool {
        let is_crowded = lasting::is_scarce(self.account.lasting.pool());
        let free_bytes = self.holder.budget().further_renewals().headroom();
        self.holder.may_keep(0) && (!is_crowded || self.further.bytes() < free_bytes)
    }
}

/// The responses that are not sent yet.
#[derive(Default)]
struct Finished {
    /// By the position of their request, each with the time at which it was ready.
    outcomes: BTreeMap<u64, (Instant, Outcome)>,
    /// The position whose turn it is. All earlier ones are sent or overtaken.
    next: u64,
    /// The longest time that a renewal has taken since `outcomes` was last empty.
    slowest: Duration,
}

impl Finished {
    fn push(&mut self, (position, began, outcome): (u64, Instant, Outcome)) {
        let earlier = if self.outcomes.is_empty() { Duration::ZERO } else { self.slowest };
        self.slowest = earlier.max(began.elapsed());
        self.outcomes.insert(position, (Instant::now(), outcome));
    }

    /// Takes a response that may be sent now.
    fn pop(&mut self, may_overtake: impl Fn(Duration) -> bool) -> Option<Outcome> {
        let first = self.outcomes.first_entry()?;
        if *first.key() > self.next {
            // A renewal that takes two rounds, while all are slow, is not stuck.
            let allowance = (2 * self.slowest).min(LOAD_ALLOWANCE_MAX);
            let waited = first.get().0.elapsed();
            if waited < OVERTAKE_INTERVAL || !may_overtake(waited.saturating_sub(allowance)) {
                return None;
            }
        }
        self.next = self.next.max(first.key() + 1);
        Some(first.remove().1)
    }
}

#[cfg(test)]
mod tests {
    use trilith_rpc::pool::Pools;

    use super::*;

    /// Starts as many renewals of 1 KiB on a new stream as it may.
    fn busy_stream(pools: &Pools) -> StreamMemory {
        let mut memory = StreamMemory::new(&Account::new(pools, None), 1 << 10);
        for running in 1..=PENDING_REQUESTS_MAX {
            memory.resize(running, 0);
            if !memory.has_room() {
                break;
            }
        }
        memory
    }

    #[test]
    fn the_renewals_of_thousands_of_streams_stay_within_the_smallest_budget() {
        let pools = Pools::new(256 << 20);
        pools.fit(256 << 20, 64 << 20);
        let _connections = pools.connections.charge(150 << 20);

        let streams = Vec::from_iter((0..4096).map(|_| busy_stream(&pools)));
        let renewals = |stream: usize| streams[stream].all.bytes() >> 10;
        assert_eq!([renewals(0), renewals(1), renewals(4095)], [2881, 1441, 1]);
        assert_eq!([pools.budget().used() >> 20, pools.budget().limit() >> 20], [9, 20]);
    }

    #[test]
    fn streams_that_do_not_read_leave_the_common_limit_to_the_others() {
        let pools = Pools::new(256 << 20);
        let _connections = pools.connections.charge(50 << 20);
        let mut stalled = Vec::from_iter((0..30).map(|_| busy_stream(&pools)));
        stalled.iter_mut().for_each(|stream| stream.resize(0, PENDING_REQUESTS_MAX));

        assert_eq!(busy_stream(&pools).all.bytes() >> 10, PENDING_REQUESTS_MAX);
    }
}
