//! Runs the handler of a unary call, and sends its response, within the budget.
//!
//! A handler builds a small response without asking for memory. So reads pause while their connection has too many
//! responses left to send, or all connections together have. A long read starts only once the largest response that it
//! builds in one piece has memory.

use std::future::poll_fn;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::task::Poll;

use h2::SendStream;
use h2::server::SendResponse;
use tokio::sync::SemaphorePermit;
use trilith_rpc::lasting;
use trilith_rpc::pool::{Pool, Reservation};
use trilith_rpc::response::Response;
use trilith_rpc::scope::Scope;
use trilith_rpc::slow_readers;
use trilith_rpc::status::{self, Code, Status};

use super::account::Account;
use super::backlog::Backlog;
use super::class::Class;
use super::large_response::{EVICTED, LONG_READ_BYTES, LargeResponse, Waiter};
use super::tables::Slots;
use super::txn_size::TxnSize;
use super::wire;
use crate::overload::{self, Progress, eviction};
use crate::rope::Rope;

/// A response up to this size goes to h2 in one piece, and is never reset.
const SMALL_RESPONSE_BYTES_MAX: usize = 128 << 10;
/// A response is never dropped if it is at most this long.
const KEPT_RESPONSE_BYTES_MAX: usize = 4 << 10;
/// The charge for a call covers a decoded transaction of this size.
const COVERED_TXN_BYTES_MAX: usize = 2 << 10;
/// The memory for each operation of a transaction whose response is sent in parts. Nested gets and puts with `prev_kv`
/// were measured to take less.
const POSITION_BYTES_PER_OPERATION: usize = 1 << 10;
/// A decoded transaction may take the budget divided by this.
const TXN_DIVISOR: usize = 10;

const RESPONSE_DROPPED: Status = Status::new(
    Code::ResourceExhausted,
    "trilith: the request was applied, but its response was dropped for lack of memory; read responses faster",
);

/// The status for a call that has failed. An evicted write must not look like a read, which has had no effect.
pub(super) fn failure_of(waiter: Waiter, status: Status) -> Status {
    if waiter == Waiter::Write && status == slow_readers::EVICTED { RESPONSE_DROPPED } else { status }
}

/// Whether the budget is exceeded by a quarter, which is about the room that the process leaves for that, or whether
/// the process is nearly out of memory.
fn is_overdrawn(budget: &Pool) -> bool {
    budget.used() / 5 > budget.limit() / 4 || lasting::is_critical(budget)
}

/// Whether a call may go on to build its response now.
fn may_respond(account: &Account, class: Class) -> bool {
    match class {
        Class::Urgent => true,
        Class::Put => !account.responses.is_over(),
        Class::Transaction | Class::Ordinary => account.has_room_for_response(),
    }
}

/// The state of a unary call's handler.
#[derive(Debug)]
pub(super) struct Execution {
    scope: Scope,
    /// The memory for the long read in progress, or for its response.
    pub(super) memory: Option<Box<(LargeResponse, Reservation)>>,
    /// The number of operations, if the call is a transaction that is charged for them. Otherwise 0.
    operations: usize,
}

impl Execution {
    pub(super) fn new(account: &Account) -> Execution {
        Execution { scope: Scope::new(account.id), memory: None, operations: 0 }
    }

    /// Charges the memory that a request takes once it is decoded, if that is much more than its size.
    pub(super) fn charge_decoding(
        &mut self,
        account: &Account,
        class: Class,
        request: &[u8],
    ) -> Result<Option<Reservation>, Status> {
        if class != Class::Transaction {
            return Ok(None);
        }
        let budget = account.calls.budget();
        let size = TxnSize::of(request, budget.limit() / TXN_DIVISOR).ok_or(status::TOO_MANY_OPS)?;
        if size.allocated_bytes <= COVERED_TXN_BYTES_MAX {
            return Ok(None);
        }

        // A pause cannot stop the requests of calls whose headers were admitted earlier.
        if is_overdrawn(budget) && !account.calls.has_room(size.allocated_bytes) {
            return Err(status::TOO_MANY_REQUESTS);
        }
        self.operations = size.operations;
        Ok(Some(account.calls.charge(size.allocated_bytes)))
    }

    pub(super) fn waiter(&self) -> Waiter {
        if self.scope.has_written {
            Waiter::Write
        } else if self.operations > 0 {
            Waiter::LargeTransaction
        } else {
            Waiter::Read
        }
    }

    /// Drives a handler. An urgent one never pauses.
    pub(super) async fn run<T>(
        &mut self,
        account: &Rc<Account>,
        class: Class,
        mut handler: Pin<&mut impl Future<Output = Result<T, Status>>>,
    ) -> Result<T, Status> {
        let (mut is_new, mut permit) = (true, None);
        loop {
            // Yields `None` if the handler must wait: for the memory of a long read, or for the client to read.
            let finished = poll_fn(|cx| {
                let may_pause = is_new || (self.scope.may_pause && self.memory.is_none());
                if may_pause && !may_respond(account, class) {
                    return Poll::Ready(None);
                }

                is_new = false;
                self.scope.defers_long_reads = self.memory.is_none();
                match self.scope.enter(|| handler.as_mut().poll(cx)) {
                    Poll::Ready(outcome) => return Poll::Ready(Some(outcome)),
                    Poll::Pending if !self.scope.is_in_long_read => drop((self.memory.take(), permit.take())),
                    Poll::Pending if self.memory.is_none() => return Poll::Ready(None),
                    Poll::Pending => {}
                }
                Poll::Pending
            });

            if let Some(outcome) = finished.await {
                return outcome.map_err(|status| failure_of(self.waiter(), status));
            }

            let waiter = self.waiter();
            // Each function that took this future by value would store it again, in each of thousands of calls.
            let waiting = Box::pin(self.wait(account, &mut permit));
            let waited = match is_new {
                true => waiting.await,
                // The handler may hold a root, and notices no eviction while it is not polled.
                false => Box::pin(overload::unless_root_is_costly(account.responses.budget(), waiting)).await,
            };
            waited.map_err(|status| failure_of(waiter, status))?;
        }
    }

    /// Waits until the handler may be polled again: for the memory of its long read, or for its client to read.
    async fn wait<'a>(
        &mut self,
        account: &'a Rc<Account>,
        permit: &mut Option<SemaphorePermit<'a>>,
    ) -> Result<(), Status> {
        if self.scope.is_in_long_read {
            if permit.is_none() {
                *permit = account.long_reads.acquire().await.ok();
            }
            let bytes = LONG_READ_BYTES + self.operations * POSITION_BYTES_PER_OPERATION;
            self.memory =
                Some(Box::new(LargeResponse::begin(Rc::clone(account), bytes, self.waiter()).await?));
        } else if self.scope.has_written {
            drop(account.drained().await);
        } else {
            account.drained_unless_stalled().await?;
        }
        Ok(())
    }

    /// Fails if a response must be dropped, because it has not waited for memory and there is none.
    ///
    /// A write cannot wait, since the size of its response is not known before it is applied. A read has waited for
    /// room for a small response. But its response may be large after all, as a list of users can be, or its
    /// connection may have used up its share while the handler waited for something else.
    pub(super) fn check(&self, account: &Account, response: &Response) -> Result<(), Status> {
        let bytes = response.0.len();
        if bytes <= KEPT_RESPONSE_BYTES_MAX || self.memory.is_some() {
            return Ok(());
        }

        let budget = account.responses.budget();
        // A single response may exceed the whole budget.
        let is_large_and_not_alone = bytes > SMALL_RESPONSE_BYTES_MAX && budget.small_responses().used() > 0;

        if !is_overdrawn(budget) || account.responses.has_room(bytes) {
            Ok(())
        } else if self.scope.has_written {
            Err(RESPONSE_DROPPED)
        } else if is_large_and_not_alone || account.responses.is_over() {
            Err(status::TOO_MANY_REQUESTS)
        } else {
            Ok(())
        }
    }

    /// Hands a whole response to h2. Returns a future if the response must be tracked until it is sent.
    pub(super) fn send(
        self,
        account: &Rc<Account>,
        respond: &mut SendResponse<Rope>,
        response: Response,
    ) -> Option<Pin<Box<impl Future<Output = ()> + use<>>>> {
        // Sending fails only if the client is gone.
        let mut stream = respond.send_response(wire::head(), false).ok()?;
        let len = response.0.len();
        let tracked = if len > SMALL_RESPONSE_BYTES_MAX { Some((len, 1)) } else { account.sample(len) };
        let Some((bytes, responses)) = tracked else {
            let _ = stream
                .send_data(response.0.into(), false)
                .and_then(|()| stream.send_trailers(wire::ok_trailers()));
            return None;
        };

        // While an earlier response is unsent, those since then are likely to wait in h2 too. Their calls have ended.
        let queued =
            account.tables.add_responses(if account.responses.held() > 0 { responses - 1 } else { 0 });
        let memory = account.responses.charge(bytes);
        let total = account.responses.budget().small_responses().charge(bytes.min(SMALL_RESPONSE_BYTES_MAX));
        Some(Box::pin(send_tracked(Rc::clone(account), stream, response, memory, (queued, total))))
    }
}

/// Sends a response, and keeps its memory charged until h2 has written it.
async fn send_tracked(
    account: Rc<Account>,
    mut stream: SendStream<Rope>,
    response: Response,
    memory: Reservation,
    _counts: (Slots, Reservation),
) {
    if response.0.len() > SMALL_RESPONSE_BYTES_MAX {
        let large = LargeResponse::of_built(&account);
        let _ = large
            .send(&mut stream, &[response.0], memory)
            .and_then(|()| stream.send_trailers(wire::ok_trailers()));
        return large.finish(&mut stream).await;
    }

    let (backlog, held_bytes) = (Arc::<Backlog>::default(), memory.bytes());
    let unsent = account.responses.budget().unsent_responses().charge(held_bytes);
    let rope = Rope::from(response.0).guarded((backlog.add(held_bytes, memory), unsent));
    let _ = stream.send_data(rope, false).and_then(|()| stream.send_trailers(wire::ok_trailers()));
    let progress = || Progress {
        moved_bytes: account.sent_bytes.get(),
        held_bytes: if account.awaits_turn() { 0 } else { held_bytes },
    };
    tokio::select! {
        biased;
        () = backlog.until(|held| held == 0) => account.sent_bytes.update(|sent| sent.wrapping_add(held_bytes)),
        () = eviction(&account.responses, progress) => match account.is_local.get() {
            // The clients of the JSON gateway share its connections. Each stream there has one response.
            true => stream.send_reset(EVICTED),
            // The charge also stands for untracked responses, which only the end of the connection frees.
            false => account.evicted.notify_one(),
        },
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;
    use std::time::Duration;

    use prost::Message;
    use tokio::time::timeout;
    use trilith_proto::etcdserverpb::{RequestOp, TxnRequest};
    use trilith_rpc::holder::FREE_BYTES;
    use trilith_rpc::pool::Pools;

    use super::*;

    #[test]
    fn a_short_transaction_is_charged_for_its_decoded_operations() {
        let account = Account::new(&Pools::new(256 << 20), None);
        let charged_bytes = |operations| {
            let txn = TxnRequest { success: vec![RequestOp::default(); operations], ..Default::default() };
            let memory =
                Execution::new(&account).charge_decoding(&account, Class::Transaction, &txn.encode_to_vec());
            memory.map(|memory| memory.map_or(0, |memory| memory.bytes()))
        };
        assert_eq!([2, 100].map(charged_bytes), [Ok(0), Ok(128 * size_of::<RequestOp>())]);

        let _others = account.calls.budget().charge(2 * account.calls.budget().limit());
        assert_eq!([2, 100, 200].map(charged_bytes), [Ok(0), Ok(FREE_BYTES), Err(status::TOO_MANY_REQUESTS)]);
    }

    #[tokio::test(start_paused = true)]
    async fn a_write_that_waits_for_the_memory_of_its_response_can_be_evicted() {
        let pools = Pools::new(256 << 20);
        let budget = pools.budget();
        let account = Account::new(&pools, None);
        let _others = [budget.charge(budget.limit()), budget.unsent_responses().charge(budget.limit())];
        let handler = pin!(async {
            trilith_rpc::scope::note_write();
            trilith_rpc::blocking::read(&trilith_rpc::runtime::Inline, || Ok(())).await
        });

        let mut execution = Execution::new(&account);
        let mut call = pin!(execution.run(&account, Class::Put, handler));
        assert!(timeout(Duration::from_secs(60), call.as_mut()).await.is_err());
        assert_eq!(budget.slow_readers().evict_oldest(Duration::ZERO), 1);
        assert_eq!(call.await, Err(RESPONSE_DROPPED));
    }

    #[test]
    fn a_call_that_waits_for_memory_keeps_little_beyond_its_charge() {
        let pools = Pools::new(256 << 20);
        let account = Account::new(&pools, None);
        let mut execution = Execution::new(&account);
        let mut permit = None;

        let waiting = Box::pin(execution.wait(&account, &mut permit));
        let bytes =
            size_of_val(&*waiting) + size_of_val(&overload::unless_root_is_costly(pools.budget(), waiting));
        assert!(bytes <= 1536, "the wait takes {bytes} bytes");

        let handler = pin!(async { Ok(()) });
        let bytes = size_of_val(&execution.run(&account, Class::Ordinary, handler));
        assert!(bytes <= 256, "a call that does not wait takes {bytes} bytes");
    }

    #[test]
    fn a_put_waits_only_for_the_responses_of_its_own_connection() {
        let pools = Pools::new(256 << 20);
        let account = Account::new(&pools, None);
        let verdicts = || [Class::Put, Class::Ordinary].map(|class| may_respond(&account, class));

        let _others = pools.budget().small_responses().charge(pools.budget().limit() + 1);
        assert_eq!(verdicts(), [true, false]);
        let _own = account.responses.charge(pools.budget().limit());
        assert_eq!(verdicts(), [false, false]);
    }

    #[test]
    fn an_overdrawn_budget_drops_even_the_first_large_response_to_a_write() {
        let pools = Pools::new(256 << 20);
        let account = Account::new(&pools, None);
        let mut execution = Execution::new(&account);
        execution.scope.has_written = true;
        let check = |bytes| execution.check(&account, &Response(vec![0; bytes].into()));

        let _full = pools.budget().charge(pools.budget().limit());
        assert_eq!(check(1_000_000), Ok(()));

        let _overdraft = pools.budget().charge(pools.budget().limit());
        assert_eq!(check(1_000_000), Err(RESPONSE_DROPPED));
        assert_eq!(check(10_000), Ok(()));
    }

    #[test]
    fn an_overdrawn_budget_refuses_a_read_that_had_no_room_for_its_response() {
        let pools = Pools::new(256 << 20);
        let account = Account::new(&pools, None);
        let execution = Execution::new(&account);
        let check = |bytes| execution.check(&account, &Response(vec![0; bytes].into()));

        let _others = pools.budget().charge(2 * pools.budget().limit());
        assert_eq!(check(1_000_000), Ok(()));

        let _other_response = pools.budget().small_responses().charge(SMALL_RESPONSE_BYTES_MAX);
        assert_eq!(check(100_000), Ok(()));
        assert_eq!(check(1_000_000), Err(status::TOO_MANY_REQUESTS));

        let _unsent = account.responses.charge(1_000_000);
        assert_eq!(check(100_000), Err(status::TOO_MANY_REQUESTS));
        assert_eq!(check(1000), Ok(()));
    }
}
