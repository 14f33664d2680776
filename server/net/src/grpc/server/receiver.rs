//! Receives the request messages of a call within the memory for requests.
//!
//! A small message fits the stream's narrow window, and is charged to the connection. A large one gets its window only
//! when its memory is reserved. Received bytes leave h2 at once even while it waits, so that waiting streams never
//! exhaust the connection's window.
//!
//! A compressed message that is not small once inflated counts as large. It reserves the most that it can inflate to
//! in one step, because requests that held memory while they waited for more could block each other.

use std::cell::Cell;
use std::future::poll_fn;
use std::pin::pin;
use std::rc::Rc;

use bytes::Bytes;
use h2::RecvStream;
use tokio::task::JoinHandle;
use trilith_process::runtime::Tokio;
use trilith_rpc::blocking;
use trilith_rpc::pool::Reservation;
use trilith_rpc::scope::Scope;
use trilith_rpc::status::{self, Code, Status};

use super::account::{Account, Charge};
use super::gzip;
use super::timeouts::{Progress, eviction};
use super::windows::{Credit, NARROW_BYTES, WIDE_BYTES, Windows};
use crate::grpc::frame::{Frames, HEADER_BYTES};

/// A request is held twice: as received, and encoded for the log.
const COPIES: usize = 2;

/// The memory of a large request: the connection's share, and the pool's.
type Admission = [Reservation; 2];

/// Waits for the memory of a large request of `len` bytes.
async fn admit(account: &Account, len: usize, may_refuse: bool) -> Result<Admission, Status> {
    let pool = &account.pools.requests;
    let mut reserve = pin!(async {
        [account.own_requests().reserve(COPIES * len).await, pool.reserve(COPIES * len).await]
    });
    let reserve = poll_fn(|cx| Scope::new(account.id).enter(|| reserve.as_mut().poll(cx)));
    if may_refuse { account.memory_queue.wait(reserve).await } else { Ok(reserve.await) }
}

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
        let len = self.plain_bytes_max(len);

        let admission = tokio::select! {
            biased;
            admission = admit(&account, len, may_refuse) => admission?,
            message = self.receive_unasked(may_refuse) => return Ok((message?, None)),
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

    /// The most that the current message of `len` bytes takes, also once it is inflated.
    fn plain_bytes_max(&self, len: usize) -> usize {
        if self.frames.is_compressed() { gzip::inflated_bytes_max(len, self.frames.limit()) } else { len }
    }

    /// Inflates the message that has just arrived, if it is compressed, and shrinks its admission to the result.
    async fn inflate(
        &self,
        (message, admission): (Bytes, Option<Admission>),
        may_refuse: bool,
    ) -> Result<(Bytes, Option<Admission>), Status> {
        if !self.frames.is_compressed() {
            return Ok((message, admission));
        }
        let mut admission = match admission {
            Some(admission) => admission,
            None => {
                let _waiting = self.account.charge(message.len());
                admit(&self.account, self.plain_bytes_max(message.len()), may_refuse).await?
            }
        };

        // The job owns the admission, because it outlasts a canceled call.
        let limit = self.frames.limit();
        let job = move || {
            let inflated = gzip::inflate(&message, limit)?;
            admission.iter_mut().for_each(|memory| memory.resize(COPIES * inflated.len()));
            Ok((inflated, Some(admission)))
        };
        blocking::run(&Tokio, job).await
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

/// A message that needs an admission.
#[derive(Debug)]
enum Large {
    /// Its header has arrived, with this length.
    Announced(usize),
    /// All of it has arrived, but it may be large once it is inflated.
    Compressed(Bytes),
}

/// The task that receives a large message. It runs by itself, so that a handler which stops polling does not block the
/// pool's queue.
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
pub(super) struct RequestReceiver {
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

impl RequestReceiver {
    pub(super) fn new(
        body: RecvStream,
        frames: Frames,
        (account, windows): (Rc<Account>, Rc<Windows>),
        charge: Charge,
        is_lasting: bool,
    ) -> RequestReceiver {
        let credit = Credit::new();
        let source = Some(Source { body, frames, account, windows, credit, owed_bytes: 0 });
        RequestReceiver {
            source,
            large: None,
            last_large: None,
            call_bytes: charge.bytes(),
            charge,
            is_lasting,
        }
    }

    /// Returns the next message, or `None` after the client's half-close. Its memory stays accounted for until the
    /// next call. With `may_refuse`, fails if waiting for memory does not help. Cancel safe.
    pub(super) async fn next(&mut self, may_refuse: bool) -> Result<Option<Bytes>, Status> {
        self.release_message();
        while let Some(source) = &mut self.source {
            if let Some(mut message) = source.frames.take()? {
                if source.frames.is_compressed() {
                    match gzip::inflate_if_small(&message, source.frames.limit().min(NARROW_BYTES))? {
                        Some(inflated) => message = inflated,
                        None => {
                            self.begin_large(Large::Compressed(message), may_refuse);
                            break;
                        }
                    }
                }
                self.charge.resize(self.call_bytes + COPIES * message.len());
                return Ok(Some(message));
            }

            match source.frames.awaited_len() {
                Some(len) if HEADER_BYTES + len > NARROW_BYTES => {
                    self.begin_large(Large::Announced(len), may_refuse)
                }
                _ => {
                    self.charge.resize(self.call_bytes + source.frames.buffer_bytes());
                    source.refill();
                    if !source.read().await? {
                        return Ok(None);
                    }
                }
            }
        }

        // A task has taken the source to receive a large message, and returns both.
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

    fn begin_large(&mut self, large: Large, may_refuse: bool) {
        let Some(mut source) = self.source.take() else { return };
        let keeps_admission = may_refuse && !self.is_lasting;
        self.charge.resize(self.call_bytes);
        self.large = Some(LargeMessage(tokio::task::spawn_local(async move {
            let receive = async {
                let arrived = match large {
                    Large::Announced(len) => source.receive_large(len, may_refuse).await?,
                    Large::Compressed(message) => (message, None),
                };
                source.inflate(arrived, may_refuse).await
            };
            let received = receive.await.map(|(message, admission)| {
                let admission = admission.filter(|_| keeps_admission);
                let charge = admission.is_none().then(|| source.account.charge(COPIES * message.len()));
                Received { message, _admission: admission, _charge: charge }
            });
            Box::new((source, received))
        })));
    }
}
