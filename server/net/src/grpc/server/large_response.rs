//! Sends a large response within the budget.
//!
//! The response begins once its connection is within its share. Each chunk waits while the budget is full, and holds
//! its memory until h2 has written it. At most two chunks exist at a time. A client that stops reading loses its
//! stream only if stalled clients make the budget short.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::sync::Arc;

use bytes::{Buf, Bytes};
use h2::server::SendResponse;
use h2::{Reason, SendStream};
use trilith_rpc::lasting::is_scarce;
use trilith_rpc::pool::Reservation;
use trilith_rpc::status::{Code, Status};

use super::account::Account;
use super::backlog::Backlog;
use crate::overload::{self, Progress, eviction};
use crate::rope::Rope;

/// A chunk of more than twice this size is copied into pieces of this size. h2 keeps the piece that it is writing even
/// after a reset, and a slice would keep the whole chunk.
const PIECE_BYTES: usize = 32 << 10;
/// A chunk is charged in advance with at most this size or twice that of the chunk before, whatever it might take.
const ESTIMATE_BYTES_MAX: usize = 4 << 20;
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

/// One response on its way to the client.
#[derive(Debug)]
pub(super) struct LargeResponse {
    account: Rc<Account>,
    _download: Rc<()>,
    backlog: Arc<Backlog>,
    total_bytes: Cell<usize>,
    last_chunk_bytes: Cell<usize>,
    /// Set if the last reservation has overdrawn the budget.
    overdraft: RefCell<Option<Reservation>>,
}

impl LargeResponse {
    /// Begins a response that is already built.
    pub(super) fn of_built(account: &Rc<Account>) -> LargeResponse {
        LargeResponse {
            account: Rc::clone(account),
            _download: Rc::clone(&account.downloads),
            backlog: Arc::default(),
            total_bytes: Cell::new(0),
            last_chunk_bytes: Cell::new(0),
            overdraft: RefCell::new(None),
        }
    }

    /// Waits until the connection may have another response that holds up to `bytes` at a time, and until there is
    /// memory for that much. With `may_refuse`, fails if waiting does not help.
    pub(super) async fn begin(
        account: Rc<Account>,
        bytes: usize,
        may_refuse: bool,
    ) -> Result<(LargeResponse, Reservation), Status> {
        let large = LargeResponse::of_built(&account);
        let memory = async {
            let _turn = account.drained().await;
            large.reserve(bytes).await
        };
        let memory = if may_refuse { overload::wait(memory).await? } else { memory.await };
        Ok((large, memory))
    }

    async fn reserve(&self, bytes: usize) -> Reservation {
        let bytes = bytes.min(ESTIMATE_BYTES_MAX.max(2 * self.last_chunk_bytes.get()));
        let Account { responses, lasting, .. } = &*self.account;
        self.overdraft.take();

        // The calls of thousands of connections can fill the budget while all of them wait here.
        let reserve = async {
            tokio::select! {
                biased;
                memory = responses.reserve(bytes) => memory,
                overdraft = responses.budget().overdraft().reserve(bytes), if is_scarce(lasting.pool()) => {
                    self.overdraft.replace(Some(overdraft));
                    responses.charge(bytes)
                }
            }
        };
        self.account.in_turn(reserve).await
    }

    /// Waits until only the last chunk is left in h2, and until there is memory for another.
    pub(super) async fn next_chunk(&self, bytes: usize) -> Result<Reservation, Evicted> {
        self.unless_evicted(async {
            self.backlog.until(|held| held <= self.last_chunk_bytes.get()).await;
            self.reserve(bytes).await
        })
        .await
    }

    /// Hands a chunk to h2, which holds it with its memory until the client's window lets it go.
    pub(super) fn send(
        &self,
        stream: &mut SendStream<Rope>,
        chunk: &[Bytes],
        mut memory: Reservation,
    ) -> Result<(), h2::Error> {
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
        for rope in Rope::join(pieces) {
            let bytes = rope.remaining();
            stream.send_data(rope.guarded(self.backlog.add(bytes, memory.split(bytes))), false)?;
        }
        Ok(())
    }

    /// Waits until h2 has written everything. Resets the stream if its client has stalled and others need the memory.
    pub(super) async fn finish(&self, stream: &mut SendStream<Rope>) {
        if self.unless_evicted(self.backlog.until(|held| held == 0)).await.is_err() {
            stream.send_reset(EVICTED);
        }
    }

    async fn unless_evicted<F: Future>(&self, wait: F) -> Result<F::Output, Evicted> {
        let progress = || {
            let held_bytes = self.backlog.bytes();
            Progress { moved_bytes: self.total_bytes.get() - held_bytes, held_bytes }
        };
        tokio::select! {
            biased;
            output = wait => Ok(output),
            () = eviction(&self.account.responses, progress) => {
                log::warn!("ended a large response that its client does not read, because others need the memory");
                Err(Evicted)
            }
        }
    }
}
