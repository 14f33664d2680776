//! Receives the request messages of a call within the memory for requests.
//!
//! A small message fits the stream's narrow window, and is charged to the connection. A large one gets its window only
//! when its memory is reserved. Received bytes leave h2 at once even while it waits, so that waiting streams never
//! exhaust the connection's window.

use std::cell::Cell;
use std::future::poll_fn;
use std::pin::pin;
use std::rc::Rc;

use bytes::Bytes;
use h2::RecvStream;
use tokio::task::JoinHandle;
use trilith_member::pool::Reservation;
use trilith_member::scope::Scope;
use trilith_member::status::{self, Code, Status};

use super::account::{Account, Charge};
use super::patience::{Progress, eviction};
use super::windows::{Credit, NARROW_BYTES, WIDE_BYTES, Windows};
use crate::grpc_frame::{Frames, HEADER_BYTES};

/// A request is held twice: as received, and encoded for the log.
const COPIES: usize = 2;

/// The memory of a large request: the connection's share, and the pool's.
type Admission = [Reservation; 2];

/// The receiving side of a stream.
#[derive(Debug)]
struct Source {
    body: RecvStream,
    frames: Frames,
    account: Rc<Account>,
    windows: Rc<Windows>,
    credit: Credit,
    /// Received bytes for which the client has got no new window.
    owed_bytes: usize,
}

impl Source {
    /// Reads a chunk. Returns false after the client's half-close. Cancel safe.
    async fn read(&mut self) -> Result<bool, Status> {
        match self.body.data().await {
            Some(Ok(chunk)) => {
                // Fails only on a closed stream, which the next read reports.
                let _ = self.body.flow_control().release_capacity(chunk.len());
                self.owed_bytes += chunk.len();
                self.frames.push(chunk);
                Ok(true)
            }
            Some(Err(_)) => Err(Status::new(Code::Canceled, "context canceled")),
            None if self.frames.is_partial() => Err(Status::new(Code::Internal, "unexpected EOF")),
            None => Ok(false),
        }
    }

    /// Restores the narrow window once half of it is used.
    fn refill(&mut self) {
        if self.windows.is_padded.get() {
            self.credit.grant(&self.windows, &self.body, WIDE_BYTES);
        } else if self.owed_bytes >= NARROW_BYTES / 2 {
            self.credit.grant(&self.windows, &self.body, std::mem::take(&mut self.owed_bytes));
        }
    }

    /// Receives the rest of a large message. It has no admission if the client could send it without one.
    async fn receive_large(
        &mut self,
        len: usize,
        may_refuse: bool,
    ) -> Result<(Bytes, Option<Admission>), Status> {
        let account = Rc::clone(&self.account);
        let (_transfer, pool) = (account.begin_transfer(), &account.pools.requests);
        let admission = {
            let mut reserve = pin!(async {
                [account.own_requests().reserve(COPIES * len).await, pool.reserve(COPIES * len).await]
            });
            let reserve = poll_fn(|cx| Scope::new(account.id).enter(|| reserve.as_mut().poll(cx)));
            let admitted =
                async { if may_refuse { account.patience.wait(reserve).await } else { Ok(reserve.await) } };
            tokio::select! {
                biased;
                admission = admitted => admission?,
                message = self.receive_unasked(may_refuse) => return Ok((message?, None)),
            }
        };

        let missing = self.frames.reserve_rest();
        self.credit.grant(
            &self.windows,
            &self.body,
            if self.windows.is_padded.get() { WIDE_BYTES } else { missing },
        );
        let owed_before = self.owed_bytes;
        let moved_bytes = Cell::new(0);
        let receive = async {
            loop {
                self.read().await?;
                moved_bytes.set(self.owed_bytes - owed_before);
                if let Some(message) = self.frames.take()? {
                    self.owed_bytes -= missing;
                    return Ok((message, Some(admission)));
                }
            }
        };
        let progress = || Progress { moved_bytes: moved_bytes.get(), held_bytes: COPIES * len };
        tokio::select! {
            biased;
            received = receive => received,
            () = eviction(pool, progress) => Err(status::TOO_MANY_REQUESTS),
        }
    }

    /// Takes what arrives of a large message that has no admission yet. Cancel safe.
    async fn receive_unasked(&mut self, may_refuse: bool) -> Result<Bytes, Status> {
        let mut charge = self.account.charge(0);
        loop {
            charge.resize(self.frames.buffer_bytes());
            if may_refuse && self.account.is_over() {
                return Err(status::TOO_MANY_REQUESTS);
            }
            self.read().await?;
            if let Some(message) = self.frames.take()? {
                return Ok(message);
            }
        }
    }
}

/// The task that receives a large message. A handler that stops polling so blocks no queue.
#[derive(Debug)]
struct LargeMessage(JoinHandle<Box<(Source, Result<Received, Status>)>>);

impl Drop for LargeMessage {
    fn drop(&mut self) {
        self.0.abort();
    }
}

/// A large message with its memory.
#[derive(Debug)]
struct Received {
    message: Bytes,
    _admission: Option<Admission>,
    _charge: Option<Charge>,
}

/// The request messages of a call.
#[derive(Debug)]
pub(super) struct Inflow {
    /// None while `large` has it.
    source: Option<Source>,
    large: Option<LargeMessage>,
    /// The memory of the last message, if that was large.
    last_large: Option<Box<Received>>,
    /// The call itself, and its last small message.
    charge: Charge,
    call_bytes: usize,
    /// The call may stay open for long, so its request must not keep the admission that other requests wait for.
    is_lasting: bool,
}

impl Inflow {
    pub(super) fn new(
        body: RecvStream,
        receive_limit: usize,
        (account, windows): (Rc<Account>, Rc<Windows>),
        charge: Charge,
        is_lasting: bool,
    ) -> Inflow {
        let (credit, frames) = (Credit::new(), Frames::new(receive_limit));
        let source = Some(Source { body, frames, account, windows, credit, owed_bytes: 0 });
        Inflow { source, large: None, last_large: None, call_bytes: charge.bytes(), charge, is_lasting }
    }

    /// Returns the next message, or `None` after the client's half-close. Its memory stays accounted for until the
    /// next call. With `may_refuse`, fails if waiting for memory does not help. Cancel safe.
    pub(super) async fn next(&mut self, may_refuse: bool) -> Result<Option<Bytes>, Status> {
        self.release_message();
        while let Some(source) = &mut self.source {
            if let Some(message) = source.frames.take()? {
                self.charge.resize(self.call_bytes + COPIES * message.len());
                return Ok(Some(message));
            }
            match source.frames.awaited_len() {
                Some(len) if HEADER_BYTES + len > NARROW_BYTES => self.begin_large(len, may_refuse),
                _ => {
                    self.charge.resize(self.call_bytes + source.frames.buffer_bytes());
                    source.refill();
                    if !source.read().await? {
                        return Ok(None);
                    }
                }
            }
        }

        let Some(LargeMessage(task)) = &mut self.large else { return Err(status::CANCELED) };
        let joined = task.await;
        self.large = None;
        let (source, received) = *joined.map_err(Status::internal)?;
        self.source = Some(source);
        Ok(Some(self.last_large.insert(Box::new(received?)).message.clone()))
    }

    /// Returns the memory of the last message, if that was large.
    pub(super) fn release_message(&mut self) {
        self.last_large = None;
    }

    fn begin_large(&mut self, len: usize, may_refuse: bool) {
        let Some(mut source) = self.source.take() else { return };
        let keeps_admission = may_refuse && !self.is_lasting;
        self.charge.resize(self.call_bytes);
        self.large = Some(LargeMessage(tokio::task::spawn_local(async move {
            let received = source.receive_large(len, may_refuse).await.map(|(message, admission)| {
                let admission = admission.filter(|_| keeps_admission);
                let charge = admission.is_none().then(|| source.account.charge(COPIES * len));
                Received { message, _admission: admission, _charge: charge }
            });
            Box::new((source, received))
        })));
    }
}
