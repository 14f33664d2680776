//! Bounds the memory of large v3 responses, and of the JSON that is made of them.
//!
//! A request reserves memory before it reads a response, whose length gRPC sends first. If the pool has no room,
//! requests take turns: one at a time may hold memory outside the pool. That one never waits for memory, so requests
//! that read several responses cannot wait for each other forever.

use std::sync::Arc;

use trilith_net::http::v2::{ClientInfo, FREE_BYTES, Lasting, Memory};
use trilith_rpc::pool::{Pool, Reservation};
use trilith_rpc::status::{Code, Status};

/// The memory for each byte of a response: the message, its nodes and their JSON.
const BYTES_PER_RESPONSE_BYTE: usize = 4;
/// However small the pool is, a request may read this many messages of the largest size.
const MESSAGES_MIN: usize = 4;

/// The memory of one request.
#[derive(Debug)]
pub(crate) struct Holding {
    memory: Memory,
    /// A pool of one: the right to hold memory outside the real pool.
    overflow: Arc<Pool>,
    limit: usize,
    /// The length of the responses that the request holds.
    bytes: usize,
    /// The length that `reservations` suffice for.
    covered: usize,
    reservations: Vec<Lasting>,
    permit: Option<Reservation>,
}

impl Holding {
    pub(crate) fn new(client: &ClientInfo, overflow: Arc<Pool>) -> Holding {
        let limit = client.memory.lasting_limit().max(MESSAGES_MIN * client.options.receive_limit);
        let memory = client.memory.clone();
        Holding {
            memory,
            overflow,
            limit,
            bytes: 0,
            covered: FREE_BYTES,
            reservations: Vec::new(),
            permit: None,
        }
    }

    /// Waits until the request may hold another response of `len` bytes.
    pub(crate) async fn add(&mut self, len: usize) -> Result<(), Status> {
        self.bytes += len;
        if self.bytes > self.limit {
            let message = format!("the response exceeds {} bytes; read a smaller directory", self.limit);
            return Err(Status { code: Code::OutOfRange, message: message.into() });
        }
        if self.bytes <= self.covered || self.permit.is_some() {
            return Ok(());
        }

        match self.memory.try_reserve_lasting((self.bytes - self.covered) * BYTES_PER_RESPONSE_BYTE) {
            Some(reservation) => {
                self.reservations.push(reservation);
                self.covered = self.bytes;
            }
            None => self.permit = Some(self.overflow.reserve(1).await),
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
        (self.bytes, self.covered, self.permit) = (0, FREE_BYTES, None);
        self.reservations.clear();
    }

    /// Keeps only the memory for a finished body of `len` bytes. Returns false if there is none.
    pub(crate) fn keep_body(&mut self, len: usize) -> bool {
        self.reservations.clear();
        if let Some(reservation) = self.memory.try_reserve_lasting(len) {
            self.reservations.push(reservation);
            self.permit = None;
        }
        self.is_overflowing() || !self.reservations.is_empty()
    }

    /// Whether other requests may be waiting for this one.
    pub(crate) fn is_overflowing(&self) -> bool {
        self.permit.is_some()
    }

    /// Whether any request waits for memory.
    pub(crate) fn is_short(&self) -> bool {
        self.overflow.try_reserve(0).is_none()
    }
}
