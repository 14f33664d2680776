//! Receives the request messages of a call, and charges them to its connection as they arrive.
//!
//! No input stays in h2, which would hide it from the budget, and which closes a connection that has many small frames
//! waiting. Input that the handler is not ready for moves to the call's [`Inbox`]. The client gets new window only for
//! what the handler takes.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::fmt;
use std::future::poll_fn;
use std::pin::Pin;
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

/// A large message on its way. It outlasts a canceled read, as on a watch stream that delivers events meanwhile.
struct Upload {
    account: Rc<Account>,
    /// What it has last asked memory for.
    rest: Input,
    progress: Rc<Cell<Progress>>,
    eviction: Pin<Box<dyn Future<Output = ()>>>,
}

impl Upload {
    fn new(account: &Rc<Account>, rest: Input) -> Box<Upload> {
        let progress = Rc::new(Cell::new(Progress { moved_bytes: 0, held_bytes: 0 }));
        let (owner, latest) = (Rc::clone(account), Rc::clone(&progress));
        let eviction = Box::pin(async move {
            let progress = || match owner.intake.get() {
                Intake::Paused(_) => Progress { held_bytes: 0, ..latest.get() },
                Intake::Open | Intake::Refusing => latest.get(),
            };
            eviction(&owner.calls, progress).await;
        });
        Box::new(Upload { account: Rc::clone(account), rest, progress, eviction })
    }

    /// Ends the connection's pause, if that waits for this upload's memory.
    fn end_pause(&self) {
        if self.account.intake.get() == Intake::Paused(self.rest) {
            self.account.intake.set(Intake::Open);
        }
    }
}

impl Drop for Upload {
    fn drop(&mut self) {
        self.end_pause();
    }
}

impl fmt::Debug for Upload {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.rest.fmt(formatter)
    }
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
    upload: Option<Box<Upload>>,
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
        RequestReceiver { inbox, frames, account, admission, memory, upload: None, inflating: None }
    }

    /// Returns the next message, or `None` after the client's half-close. It stays charged until the next call.
    /// Cancel safe.
    pub(super) async fn next(&mut self) -> Result<Option<Bytes>, Status> {
        if self.inflating.is_none() {
            let received = self.receive().await;
            self.upload = None;
            let Some(message) = received? else { return Ok(None) };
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
                self.charge_upload()?;
            } else {
                self.memory.resize(self.frames.buffer_bytes());
            }

            match poll_fn(|cx| self.poll_chunk(cx)).await? {
                Some(chunk) => self.frames.push(chunk),
                None if self.frames.is_partial() => {
                    return Err(Status::new(Code::Internal, "unexpected EOF"));
                }
                None => return Ok(None),
            }
        }
    }

    /// Charges an incomplete large message. Pauses the connection or fails if the rest has no room.
    fn charge_upload(&mut self) -> Result<(), Status> {
        let (account, arrived) = (&self.account, self.frames.arrived_bytes());
        let (buffer, missing) = (self.frames.buffer_bytes(), self.frames.missing_bytes());
        // A message that has all of its buffer is no longer held back, so its copy counts as it arrives.
        let received = buffer + if missing == 0 { arrived } else { 0 };
        let rest = Input::Upload { received, missing };

        let upload = self.upload.get_or_insert_with(|| Upload::new(account, rest));
        upload.end_pause();
        upload.rest = rest;
        self.memory.resize(received.max(upload.progress.get().held_bytes));

        if missing > 0 && !account.accept(rest) {
            return Err(status::TOO_MANY_REQUESTS);
        }
        if missing > 0 && account.calls.budget().is_short() && account.has_room(rest) {
            // If all uploads grew side by side, the memory could run out before any has ended. So this one takes all
            // that it will need. A share is small enough to leave room for the copy.
            self.frames.reserve_rest();
            self.memory.resize(COPIES * self.frames.buffer_bytes());
        }
        upload.progress.set(Progress { moved_bytes: arrived, held_bytes: self.memory.bytes() });
        Ok(())
    }

    /// The next chunk, or `None` after the client's half-close. Fails if a stalled upload must give up its memory.
    fn poll_chunk(&mut self, cx: &mut Context<'_>) -> Poll<Result<Option<Bytes>, Status>> {
        match (self.inbox.borrow_mut().poll_chunk(cx), &mut self.upload) {
            (Poll::Pending, Some(upload)) => {
                upload.eviction.as_mut().poll(cx).map(|()| Err(status::TOO_MANY_REQUESTS))
            }
            (polled, _) => {
                polled.map(Option::transpose).map_err(|_| Status::new(Code::Canceled, "context canceled"))
            }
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
