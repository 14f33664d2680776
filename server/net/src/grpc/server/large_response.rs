//! Sends a large response within the budget.
//!
//! The response begins once its connection is within its share. Each chunk waits while the budget is full, and holds
//! its memory until h2 has written it. At most two chunks exist at a time. A client that stops reading loses its
//! stream only if stalled clients make the budget short.

use std::cell::{Cell, OnceCell, RefCell};
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Buf, Bytes};
use h2::server::SendResponse;
use h2::{Reason, SendStream};
use tokio::time::timeout;
use trilith_rpc::lasting::is_scarce;
use trilith_rpc::pool::{Pool, Reservation};
use trilith_rpc::status::{Code, Status};

use super::account::Account;
use super::backlog::Backlog;
use crate::overload::{self, Progress, eviction};
use crate::rope::Rope;

/// The memory for a long read: a whole response, or two chunks of a longer one.
pub(super) const LONG_READ_BYTES: usize = 1 << 20;
/// A chunk of more than twice this size is copied into pieces of this size. h2 keeps the piece that it is writing even
/// after a reset, and a slice would keep the whole chunk.
const PIECE_BYTES: usize = 32 << 10;
/// A response gives up its part of the overdraft if its client takes this long for a chunk. If it must be evicted,
/// that has happened by then.
const OVERDRAFT_STALL_MAX: Duration = Duration::from_secs(2);
/// Resets the stream of a stalled client. gRPC reports it as ResourceExhausted, which clients do not retry.
pub(super) const EVICTED: Reason = Reason::ENHANCE_YOUR_CALM;

/// The client has stalled, and its stream must be reset with [`EVICTED`].
#[derive(Debug)]
pub(super) struct Evicted;

impl Evicted {
    /// Resets the stream, and returns the call's status.
    pub(super) fn reset(self, respond: &mut SendResponse<Rope>) -> Status {
        respond.send_reset(EVICTED);
        Status::new(Code::ResourceExhausted, "trilith: the client does not read its response")
    }
}

/// The kind of call that waits for the memory of its response.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Waiter {
    Read,
    /// A transaction that has not written, and is charged for its many operations.
    LargeTransaction,
    /// The call has had an effect, so it cannot be refused.
    Write,
}

/// Whether the budget is short because of responses. Those return their memory without an overdraft, which would only
/// add to them: their clients read them, or are evicted once they hold a quarter of the budget.
fn is_filled_by_responses(budget: &Pool) -> bool {
    budget.is_short() && budget.unsent_responses().used() > budget.limit() / 8 * 3
}

/// One response on its way to the client.
#[derive(Debug)]
pub(super) struct LargeResponse {
    account: Rc<Account>,
    waiter: Waiter,
    /// Set by the first chunk. Until then the response needs no window update, so its connection may pause.
    download: OnceCell<Rc<()>>,
    backlog: Arc<Backlog>,
    total_bytes: Cell<usize>,
    last_chunk_bytes: Cell<usize>,
    /// What the response keeps between its chunks. A transaction's position may be many times as large as those.
    position: Reservation,
    /// Set if the last reservation has overdrawn the budget.
    overdraft: RefCell<Option<Reservation>>,
}

impl LargeResponse {
    /// Begins a response that is already built.
    pub(super) fn of_built(account: &Rc<Account>) -> LargeResponse {
        LargeResponse {
            account: Rc::clone(account),
            waiter: Waiter::Read,
            download: OnceCell::new(),
            backlog: Arc::default(),
            total_bytes: Cell::new(0),
            last_chunk_bytes: Cell::new(0),
            position: account.responses.charge(0),
            overdraft: RefCell::new(None),
        }
    }

    /// Waits until the connection may have another response that holds up to `bytes` at a time, and until there is
    /// memory for that much. Except for a write, fails if waiting does not help.
    pub(super) async fn begin(
        account: Rc<Account>,
        bytes: usize,
        waiter: Waiter,
    ) -> Result<(LargeResponse, Reservation), Status> {
        let large = LargeResponse { waiter, ..LargeResponse::of_built(&account) };
        let memory = {
            let memory = pin!(async {
                let _turn = account.drained().await;
                large.reserve(bytes).await
            });
            if waiter == Waiter::Write { memory.await } else { overload::wait(memory).await? }
        };
        Ok((large, memory))
    }

    /// Charges the memory that the response keeps until its end.
    pub(super) fn charge_position(&mut self, bytes: usize) {
        self.position.resize(bytes);
    }

    async fn reserve(&self, bytes: usize) -> Reservation {
        let Account { responses, lasting, .. } = &*self.account;
        // A transaction holds much between its chunks, so a few must finish instead of all taking turns.
        if self.waiter != Waiter::Read && self.overdraft.borrow().is_some() {
            return responses.charge(bytes);
        }
        self.overdraft.take();

        // The calls that wait here may themselves have filled the budget: those of thousands of connections, large
        // transactions, or writes, whose wait never times out.
        let may_overdraw = self.waiter != Waiter::Read || is_scarce(lasting.pool());
        // A turn in the budget's queue waits for only a part of so much, so several could exceed the budget at once.
        let budget = responses.budget();
        let fits = bytes <= budget.turn_bytes_max() || budget.used() + bytes <= budget.limit();
        let reserve = pin!(async {
            let overdraw = async {
                let overdraft = budget.overdraft().reserve(bytes).await;
                overload::until(|| !is_filled_by_responses(budget)).await;
                overdraft
            };
            tokio::select! {
                biased;
                memory = responses.reserve(bytes), if fits || !may_overdraw => memory,
                overdraft = overdraw, if may_overdraw => {
                    self.overdraft.replace(Some(overdraft));
                    responses.charge(bytes)
                }
            }
        });
        self.account.in_turn(reserve).await
    }

    /// Waits until only the last chunk is left in h2, and until there is memory for another.
    pub(super) async fn next_chunk(&self, bytes: usize) -> Result<Reservation, Evicted> {
        self.unless_evicted(pin!(async {
            let mut written = pin!(self.backlog.until(|held| held <= self.last_chunk_bytes.get()));
            if timeout(OVERDRAFT_STALL_MAX, written.as_mut()).await.is_err() {
                self.overdraft.take();
                written.await;
            }
            self.reserve(bytes).await
        }))
        .await
    }

    /// Hands a chunk to h2, which holds it with its memory until the client's window lets it go.
    pub(super) fn send(
        &self,
        stream: &mut SendStream<Rope>,
        chunk: &[Bytes],
        mut memory: Reservation,
    ) -> Result<(), h2::Error> {
        self.download.get_or_init(|| Rc::clone(&self.account.downloads));
        let len = chunk.iter().map(Bytes::len).sum();
        self.total_bytes.update(|total| total + len);
        self.last_chunk_bytes.set(len);
        memory.resize(len);

        let pieces = chunk.iter().flat_map(|part| {
            let pieces =
                part.chunks(if part.len() <= 2 * PIECE_BYTES { 2 * PIECE_BYTES } else { PIECE_BYTES });
            pieces.map(
                |piece| if piece.len() == part.len() { part.clone() } else { Bytes::copy_from_slice(piece) },
            )
        });
        let unsent = self.account.responses.budget().unsent_responses();
        for rope in Rope::join(pieces) {
            let bytes = rope.remaining();
            let unwritten = self.backlog.add(bytes, memory.split(bytes));
            stream.send_data(rope.guarded((unwritten, unsent.charge(bytes))), false)?;
        }
        Ok(())
    }

    /// Waits until h2 has written everything. Resets the stream if its client has stalled and others need the memory.
    pub(super) async fn finish(&self, stream: &mut SendStream<Rope>) {
        self.overdraft.take();
        if self.unless_evicted(self.backlog.until(|held| held == 0)).await.is_err() {
            stream.send_reset(EVICTED);
        }
    }

    fn progress(&self) -> Progress {
        let unwritten_bytes = self.backlog.bytes();
        let written_bytes = self.total_bytes.get() - unwritten_bytes;
        let position_bytes = self.position.bytes();
        let awaits_client = unwritten_bytes > 0 && !self.account.awaits_turn();
        Progress {
            // A response that holds as much as several lists must move as fast as they do together.
            moved_bytes: written_bytes / (1 + position_bytes / LONG_READ_BYTES),
            held_bytes: if awaits_client { unwritten_bytes + position_bytes } else { 0 },
        }
    }

    async fn unless_evicted<F: Future>(&self, wait: F) -> Result<F::Output, Evicted> {
        tokio::select! {
            biased;
            output = wait => Ok(output),
            () = eviction(&self.account.responses, || self.progress()) => {
                log::warn!("ended a large response that its client does not read, because others need the memory");
                Err(Evicted)
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;
    use trilith_rpc::pool::Pools;

    use super::*;

    #[tokio::test]
    async fn a_connection_may_pause_while_its_response_is_built() {
        let account = Account::new(&Pools::new(256 << 20), None);
        let _response = LargeResponse::begin(Rc::clone(&account), 1 << 20, Waiter::Read).await.unwrap();
        assert!(account.can_pause());
    }

    #[tokio::test]
    async fn only_one_huge_transaction_exceeds_the_budget() {
        let pools = Pools::new(256 << 20);
        let _calls = pools.budget().charge(pools.budget().limit() / 2);
        let begin =
            |_| LargeResponse::begin(Account::new(&pools, None), 50 << 20, Waiter::Write).now_or_never();
        assert_eq!(Vec::from_iter((0..3).filter_map(begin)).len(), 1);
    }

    #[tokio::test(start_paused = true)]
    async fn nothing_overdraws_a_budget_that_unsent_responses_fill() {
        let pools = Pools::new(256 << 20);
        let _full = pools.budget().charge(pools.budget().limit());
        let unsent = pools.budget().unsent_responses().charge(pools.budget().limit() / 2);
        let mut write = pin!(LargeResponse::begin(Account::new(&pools, None), 1 << 20, Waiter::Write));
        assert!(timeout(Duration::from_secs(60), write.as_mut()).await.is_err());

        drop(unsent);
        assert!(write.await.is_ok());
    }

    #[tokio::test]
    async fn transactions_and_writes_finish_although_their_calls_fill_the_budget() {
        let pools = Pools::new(256 << 20);
        let _calls = pools.budget().charge(pools.budget().limit());
        let begin = |waiter| LargeResponse::begin(Account::new(&pools, None), 1 << 20, waiter).now_or_never();
        assert!(begin(Waiter::Read).is_none());

        let waiters = [Waiter::Write, Waiter::LargeTransaction].repeat(20);
        let begun = Vec::from_iter(waiters.into_iter().filter_map(begin).map(Result::unwrap));
        assert_eq!(begun.len(), 10);

        // Their further chunks do not queue behind responses that have yet to begin.
        let mut queued = pin!(LargeResponse::begin(Account::new(&pools, None), 1 << 20, Waiter::Write));
        assert!(queued.as_mut().now_or_never().is_none());
        assert!(begun.iter().all(|(response, _)| response.next_chunk(1 << 20).now_or_never().is_some()));
    }
}
