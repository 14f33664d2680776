//! Receives the request messages of a call, and charges them to its connection as they arrive.
//!
//! No input stays in h2, which would hide it from the budget, and which closes a connection that has many small frames
//! waiting. Input that the handler is not ready for moves to the call's [`Inbox`]. The client gets new window only for
//! what the handler takes.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::future::poll_fn;
use std::rc::Rc;
use std::task::{Context, Poll, ready};

use bytes::{Buf, Bytes};
use h2::RecvStream;
use tokio::task::JoinSet;
use trilith_process::runtime::Tokio;
use trilith_rpc::blocking;
use trilith_rpc::holder::FREE_BYTES;
use trilith_rpc::pool::Reservation;
use trilith_rpc::status::{self, Code, Status};

use super::account::{Account, Admission, Input, Intake};
use super::gzip;
use crate::grpc::frame::Frames;
use crate::overload::{self, Progress, eviction};

/// A request is held twice: as received, and encoded for the log.
const COPIES: usize = 2;

/// The input of a stream that its handler has not taken.
#[derive(Debug)]
pub(super) struct Inbox {
    body: RecvStream,
    account: Rc<Account>,
    unread: VecDeque<u8>,
    _memory: Option<Reservation>,
}

impl Inbox {
    /// Takes over the input that h2 holds. Fails if there is no memory for it.
    fn gather(&mut self, cx: &mut Context<'_>) -> Result<(), Status> {
        let before = self.unread.capacity();
        // h2 reports an end or an error again when the handler reads.
        while let Poll::Ready(Some(Ok(chunk))) = self.body.poll_data(cx) {
            self.unread.extend(&chunk[..]);
        }

        let calls = &self.account.calls;
        if self.unread.capacity() > before {
            self._memory = Some(calls.charge(self.unread.capacity()));
            // Only the stream's own input counts: a watch must not end because of its connection's other calls.
            if !calls.may_receive(calls.held(), self.unread.len()) {
                return Err(status::TOO_MANY_REQUESTS);
            }
        }
        Ok(())
    }

    /// The next chunk, or `None` after the client's half-close.
    fn poll_chunk(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Bytes, h2::Error>>> {
        let chunk = if self.unread.is_empty() {
            (self.unread, self._memory) = Default::default();
            let Some(chunk) = ready!(self.body.poll_data(cx)?) else { return Poll::Ready(None) };
            chunk
        } else {
            self.unread.copy_to_bytes(self.unread.len().min(FREE_BYTES))
        };
        // Fails only on a closed stream, which the next read reports.
        let _ = self.body.flow_control().release_capacity(chunk.len());
        Poll::Ready(Some(Ok(chunk)))
    }
}

/// Passes on the result of a poll of a handler. If the handler waits, first moves the call's input to its inbox.
pub(super) fn gathering<T>(
    polled: Poll<Result<T, Status>>,
    inbox: &RefCell<Inbox>,
    cx: &mut Context<'_>,
) -> Poll<Result<T, Status>> {
    if polled.is_pending() {
        inbox.borrow_mut().gather(cx)?;
    }
    polled
}

/// The request messages of a call.
#[derive(Debug)]
pub(super) struct RequestReceiver {
    pub(super) inbox: Rc<RefCell<Inbox>>,
    frames: Frames,
    account: Rc<Account>,
    admission: Admission,
    /// The incomplete message, or else the last one.
    memory: Reservation,
    /// The task that inflates a message. It runs by itself, so that a handler which stops polling does not block the
    /// budget's queue.
    inflating: Option<JoinSet<Result<(Bytes, Reservation), Status>>>,
}

impl RequestReceiver {
    pub(super) fn new(
        body: RecvStream,
        frames: Frames,
        account: Rc<Account>,
        admission: Admission,
    ) -> RequestReceiver {
        let inbox = Inbox { body, account: Rc::clone(&account), unread: VecDeque::new(), _memory: None };
        let (inbox, memory) = (Rc::new(inbox.into()), account.calls.charge(0));
        RequestReceiver { inbox, frames, account, admission, memory, inflating: None }
    }

    /// Returns the next message, or `None` after the client's half-close. It stays charged until the next call.
    /// Cancel safe.
    pub(super) async fn next(&mut self) -> Result<Option<Bytes>, Status> {
        if self.inflating.is_none() {
            let Some(message) = self.receive().await? else { return Ok(None) };
            let plain = match self.frames.is_compressed() {
                true => self.begin_inflating(message)?,
                false => Some(message),
            };
            if let Some(plain) = plain {
                self.memory.resize(COPIES * plain.len());
                return Ok(Some(plain));
            }
        }

        let joined = self.inflating.get_or_insert_default().join_next().await;
        self.inflating = None;
        let (message, memory) = joined.ok_or(status::CANCELED)?.map_err(Status::internal)??;
        self.memory = memory;
        Ok(Some(message))
    }

    /// Discards all input, and returns what is left of the call's memory.
    pub(super) fn close(self) -> Admission {
        self.admission
    }

    /// Returns the next message as the client has sent it. Cancel safe.
    async fn receive(&mut self) -> Result<Option<Bytes>, Status> {
        loop {
            if let Some(message) = self.frames.take()? {
                return Ok(Some(message));
            }
            if self.frames.buffer_bytes() + self.frames.missing_bytes() > FREE_BYTES {
                return Box::pin(self.receive_large()).await.map(Some);
            }
            self.memory.resize(self.frames.buffer_bytes());
            if self.read().await?.is_none() {
                return Ok(None);
            }
        }
    }

    /// Receives the rest of a large message. Fails if the budget is short, and the message has no room or its client
    /// stalls. Cancel safe.
    async fn receive_large(&mut self) -> Result<Bytes, Status> {
        let (account, moved, held) = (Rc::clone(&self.account), Cell::new(0), Cell::new(0));
        let receive = async {
            loop {
                let missing = self.frames.missing_bytes();
                // A message that has all of its buffer is no longer held back, so its copy counts from then on.
                let received = self.frames.buffer_bytes() * if missing == 0 { COPIES } else { 1 };
                self.memory.resize(received);
                held.set(received);

                let rest = Input::Upload { received, missing };
                if missing > 0 && !account.accept(rest) {
                    return Err(status::TOO_MANY_REQUESTS);
                }
                if missing > 0 && account.calls.budget().is_short() && account.has_room(rest) {
                    // If all uploads grew side by side, the memory could run out before any has ended.
                    self.frames.reserve_rest();
                    continue;
                }

                moved.set(moved.get() + self.read().await?.unwrap_or(0));
                if let Some(message) = self.frames.take()? {
                    return Ok(message);
                }
            }
        };

        let progress = || {
            let is_paused = matches!(account.intake.get(), Intake::Paused(_));
            Progress { moved_bytes: moved.get(), held_bytes: if is_paused { 0 } else { held.get() } }
        };
        tokio::select! {
            biased;
            received = receive => received,
            () = eviction(&account.calls, progress) => Err(status::TOO_MANY_REQUESTS),
        }
    }

    /// Reads a chunk, and returns its length; `None` after the client's half-close. Cancel safe.
    async fn read(&mut self) -> Result<Option<usize>, Status> {
        match poll_fn(|cx| self.inbox.borrow_mut().poll_chunk(cx)).await {
            Some(Ok(chunk)) => {
                let len = chunk.len();
                self.frames.push(chunk);
                Ok(Some(len))
            }
            Some(Err(_)) => Err(Status::new(Code::Canceled, "context canceled")),
            None if self.frames.is_partial() => Err(Status::new(Code::Internal, "unexpected EOF")),
            None => Ok(None),
        }
    }

    /// Inflates a small message at once. For any other, starts the task and returns `None`.
    fn begin_inflating(&mut self, message: Bytes) -> Result<Option<Bytes>, Status> {
        let (account, limit) = (Rc::clone(&self.account), self.frames.limit());
        if let Some(plain) = gzip::inflate_if_small(&message, limit.min(FREE_BYTES))? {
            return Ok(Some(plain));
        }

        self.memory.resize(message.len());
        self.inflating.insert(JoinSet::new()).spawn_local(async move {
            // Like a long read, the job is charged in advance.
            let _permit = account.long_reads.acquire().await;
            let reserve = account.calls.reserve(gzip::inflated_bytes_max(message.len(), limit));
            let mut memory = overload::wait(account.in_turn(reserve)).await?;
            // The job owns the memory, because it outlasts a canceled call.
            let job = move || {
                let plain = gzip::inflate(&message, limit)?;
                memory.resize(COPIES * plain.len());
                Ok((plain, memory))
            };
            blocking::run(&Tokio, job).await
        });
        Ok(None)
    }
}
