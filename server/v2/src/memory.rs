//! Bounds the memory of large v3 responses, and of the JSON that is made of them.
//!
//! While memory is short, requests take turns. The one that has the turn is charged only for its finished body: a
//! member needs room in the same budget to send it the responses. It never waits again, so requests that read several
//! responses cannot wait for each other forever.

use std::sync::Arc;

use tokio::sync::{Mutex, OwnedMutexGuard};
use trilith_net::http::v2::ClientInfo;
use trilith_net::overload;
use trilith_rpc::holder::{FREE_BYTES, Holder};
use trilith_rpc::pool::Reservation;
use trilith_rpc::status::{Code, Status};

/// The memory for each byte of a response: the message, its nodes and their JSON.
const BYTES_PER_RESPONSE_BYTE: usize = 4;
/// However small the budget is, a request may read this many messages of the largest size.
const MESSAGES_MIN: usize = 4;

/// The memory of one request.
#[derive(Debug)]
pub(crate) struct Holding {
    holder: Holder,
    memory: Reservation,
    limit: usize,
    /// The length of the responses that the request holds.
    bytes: usize,
    turns: Arc<Mutex<()>>,
    turn: Option<OwnedMutexGuard<()>>,
}

impl Holding {
    pub(crate) fn new(client: &ClientInfo, turns: Arc<Mutex<()>>) -> Holding {
        let limit = client.memory.lasting_limit() / BYTES_PER_RESPONSE_BYTE;
        let limit = limit.max(MESSAGES_MIN * client.options.receive_limit);
        let holder = client.memory.holder().clone();
        Holding { memory: holder.charge(0), holder, limit, bytes: 0, turns, turn: None }
    }

    /// Waits until the request may hold another response of `len` bytes.
    pub(crate) async fn add(&mut self, len: usize) -> Result<(), Status> {
        self.bytes += len;
        if self.bytes > self.limit {
            let message = format!("the response exceeds {} bytes; read a smaller directory", self.limit);
            return Err(Status { code: Code::OutOfRange, message: message.into() });
        }
        let (charged, needed) = (self.memory.bytes(), self.bytes * BYTES_PER_RESPONSE_BYTE);
        if self.bytes <= FREE_BYTES || needed <= charged || self.turn.is_some() {
            return Ok(());
        }

        self.memory.resize(needed);
        let budget = self.holder.budget();
        if budget.is_short() {
            self.memory.resize(charged);
            let turn = Arc::clone(&self.turns).lock_owned().await;
            // The bodies of earlier turns may have overdrawn the budget.
            Box::pin(overload::wait(overload::until(|| budget.headroom() > 0))).await?;
            self.turn = Some(turn);
        }
        Ok(())
    }

    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Records that responses of this length have been dropped. Their memory serves the next ones.
    pub(crate) fn remove(&mut self, len: usize) {
        self.bytes = self.bytes.checked_sub(len).expect("a request drops only responses that it holds");
    }

    /// Returns all memory, because all responses have been dropped.
    pub(crate) fn clear(&mut self) {
        (self.bytes, self.turn) = (0, None);
        self.memory.resize(0);
    }

    /// Whether other requests may be waiting for this one.
    pub(crate) fn is_overflowing(&self) -> bool {
        self.turn.is_some()
    }
}
