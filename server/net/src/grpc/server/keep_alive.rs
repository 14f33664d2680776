//! Serves LeaseKeepAlive streams, for a member and for the proxy.
//!
//! Clients put all their leases on one stream, and each renewal takes a round trip to a quorum. So a renewal starts as
//! soon as its request arrives. Responses keep the order of the requests, unless a renewal is stuck: a client gives up
//! a lease whose response is late.
//!
//! A stream may always have one renewal. It starts another only while it is within its share of the budget.

use std::collections::BTreeMap;
use std::pin::pin;
use std::time::Duration;

use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};
use tokio::task::coop::unconstrained;
use tokio::time::{Instant, sleep_until};
use trilith_proto::etcdserverpb::LeaseKeepAliveRequest;
use trilith_rpc::holder::Holder;
use trilith_rpc::response::Response;
use trilith_rpc::status::Status;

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
        // Renewals are urgent, so they do not pay for their connection's other calls.
        let holder = Holder::new(responses.account.calls.budget());
        let mut memory = holder.charge(0);
        let bytes = |running: usize, finished: &Finished| {
            running * (size_of::<F>() + self.renewal_bytes) + finished.outcomes.len() * RESPONSE_BYTES
        };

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
                    memory.resize(bytes(running.len(), &finished));
                };
                if sent.is_err() {
                    return Ok(());
                }
            }

            memory.resize(bytes(running.len(), &finished));
            let pending = running.len() + finished.outcomes.len();
            let has_room = pending == 0 || (pending < PENDING_REQUESTS_MAX && holder.may_keep(0));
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
