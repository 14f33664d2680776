//! Receives the request messages of a call, and charges them to its connection as they arrive.
//!
//! No input stays in h2, which would hide it from the budget, and which closes a connection that has many small frames
//! waiting. Input that the handler is not ready for moves to the call's [`Inbox`]. The client gets new window only for
//! what the handler takes, and none while its upload waits for memory.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::fmt;
use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::rc::Rc;
use std::sync::atomic::Ordering::Relaxed;
use std::task::{Context, Poll, ready};

use bytes::{Buf, Bytes};
use h2::RecvStream;
use tokio::task::JoinSet;
use trilith_process::runtime::Tokio;
use trilith_rpc::blocking;
use trilith_rpc::holder::{FREE_BYTES, Holder};
use trilith_rpc::lasting::LastingHolder;
use trilith_rpc::pool::Reservation;
use trilith_rpc::status::{self, Code, Status};

use super::account::{Account, Admission, Input};
use super::gzip;
use super::uploads::NARROW_WINDOW_BYTES;
use crate::grpc::frame::Frames;
use crate::overload::{self, Progress, eviction};

/// A request is held twice: as received, and encoded for the log.
const COPIES: usize = 2;
/// A request up to this size can arrive without a grant, so only a pause of its connection holds such requests back.
const SMALL_BYTES_MAX: usize = 2 * NARROW_WINDOW_BYTES;
/// Within the budget divided by this, an upload gets its whole buffer at once. Growing it takes a tenth of the CPU of
/// a put of 1 MB.
const IDLE_DIVISOR: usize = 32;
/// A client sends its streams in turn. So the input of the others counts as an upload's progress, up to this much.
const ROUND_BYTES_MAX: usize = 16 << 20;
/// A stream with at most this much input that its handler does not take is never evicted for it.
const KEPT_UNREAD_BYTES_MAX: usize = 1 << 10;

/// Input that a handler does not take, usually because the client does not read the responses.
struct StalledInput {
    bytes: Rc<Cell<usize>>,
    /// Completes when others need its memory.
    eviction: Pin<Box<dyn Future<Output = ()>>>,
}

impl StalledInput {
    fn new(account: &Account) -> StalledInput {
        let bytes = Rc::new(Cell::new(0));
        let latest = Rc::clone(&bytes);
        // Only the stream's own input counts, so it is compared with other stalled transfers by itself.
        let alone = Holder::new(account.calls.budget());
        let progress = move || Progress { moved_bytes: 0, held_bytes: latest.get() };
        StalledInput { bytes, eviction: Box::pin(async move { eviction(&alone, progress).await }) }
    }
}

impl fmt::Debug for StalledInput {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.bytes.fmt(formatter)
    }
}

/// The input of a stream that its handler has not taken.
#[derive(Debug)]
pub(super) struct Inbox {
    body: RecvStream,
    account: Rc<Account>,
    unread: VecDeque<u8>,
    _memory: Option<Reservation>,
    /// The size of the last chunk, until the client gets new window for it.
    taken_bytes: usize,
    /// This stream's part of the connection's withheld bytes.
    withheld_bytes: usize,
    /// Set from when input is left unread until the handler takes some.
    stalled: Option<StalledInput>,
}

impl Inbox {
    fn stream(&self) -> u32 {
        self.body.stream_id().as_u32()
    }

    /// Takes over the input that h2 holds. Fails if there is no memory for it.
    fn gather(&mut self, cx: &mut Context<'_>) -> Result<(), Status> {
        let before = self.unread.capacity();
        // h2 reports an end or an error again when the handler reads.
        while let Poll::Ready(Some(Ok(chunk))) = self.body.poll_data(cx) {
            if self.unread.len() + chunk.len() > self.unread.capacity() {
                // Doubling would waste memory just when it is short.
                self.unread.reserve_exact(chunk.len().max(self.unread.len() / 4));
            }
            self.unread.extend(&chunk[..]);
            self.account.input_bytes.update(|bytes| bytes.wrapping_add(chunk.len()));
        }
        // Requests in gRPC have no trailers, but h2 would keep any that a client sends.
        let _ = self.body.poll_trailers(cx);

        if self.poll_eviction(cx).is_ready() {
            log::warn!("ended a stream whose requests pile up, because others need the memory");
            return Err(status::TOO_MANY_REQUESTS);
        }
        if !self.withhold(self.taken_bytes + self.unread.len()) {
            return Ok(());
        }

        let Account { calls, uploads, .. } = &*self.account;
        let has_room = if uploads.is_waiting(self.stream()) {
            self._memory = Some(uploads.incomplete.charge(self.unread.capacity()));
            self.account.accept_waiting(self.withheld_bytes)
        } else {
            self._memory = Some(calls.charge(self.unread.capacity()));
            // Only the stream's own input counts: a watch must not end because of its connection's other calls.
            self.unread.capacity() == before || calls.may_receive(calls.held(), self.unread.len())
        };
        if has_room { Ok(()) } else { Err(status::TOO_MANY_REQUESTS) }
    }

    /// Ready if the unread input must give way. An upload that waits for memory has its own rules.
    fn poll_eviction(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        if self.unread.len() <= KEPT_UNREAD_BYTES_MAX || self.account.uploads.is_waiting(self.stream()) {
            self.stalled = None;
            return Poll::Pending;
        }

        let stalled = self.stalled.get_or_insert_with(|| StalledInput::new(&self.account));
        stalled.bytes.set(self.unread.capacity());
        stalled.eviction.as_mut().poll(cx)
    }

    /// Sets the withheld bytes. Returns whether they have grown.
    fn withhold(&mut self, bytes: usize) -> bool {
        let (uploads, before) = (&self.account.uploads, std::mem::replace(&mut self.withheld_bytes, bytes));
        uploads.withheld_bytes.update(|total| total + bytes - before);
        if bytes > before {
            uploads.connection.wake();
        }
        bytes > before
    }

    /// Gives the client new window for the last chunk.
    fn release(&mut self) {
        if self.taken_bytes > 0 {
            // Fails only on a closed stream, which the next read reports.
            let _ = self.body.flow_control().release_capacity(std::mem::take(&mut self.taken_bytes));
            self.withhold(self.unread.len());
        }
    }

    /// The next chunk, or `None` after the client's half-close.
    fn poll_chunk(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Bytes, h2::Error>>> {
        self.release();
        let chunk = if self.unread.is_empty() {
            let Some(chunk) = ready!(self.body.poll_data(cx)?) else { return Poll::Ready(None) };
            self.account.input_bytes.update(|bytes| bytes.wrapping_add(chunk.len()));
            chunk
        } else {
            self.unread.copy_to_bytes(self.unread.len().min(NARROW_WINDOW_BYTES))
        };
        if self.unread.is_empty() {
            (self.unread, self._memory) = Default::default();
        }
        self.taken_bytes = chunk.len();
        self.stalled = None;
        Poll::Ready(Some(Ok(chunk)))
    }
}

impl Drop for Inbox {
    fn drop(&mut self) {
        // h2 would keep the window until the response has been sent.
        self.taken_bytes += std::mem::take(&mut self.unread).len();
        self.release();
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
    stream: u32,
    memory: Reservation,
    arrived_bytes: usize,
    /// Has the connection's input at the time of the upload's last frame.
    progress: Rc<Cell<Progress>>,
    eviction: Pin<Box<dyn Future<Output = ()>>>,
}

impl Upload {
    fn new(account: &Rc<Account>, stream: u32) -> Box<Upload> {
        let progress = Rc::new(Cell::new(Progress { moved_bytes: 0, held_bytes: 0 }));
        let (owner, latest) = (Rc::clone(account), Rc::clone(&progress));
        let eviction = Box::pin(async move {
            let progress = || {
                let Progress { moved_bytes, held_bytes } = latest.get();
                Progress {
                    moved_bytes: owner.input_bytes.get().min(moved_bytes.saturating_add(ROUND_BYTES_MAX)),
                    held_bytes: if owner.is_unread() { 0 } else { held_bytes },
                }
            };
            eviction(&owner.uploads.incomplete, progress).await;
        });
        let memory = account.uploads.incomplete.charge(0);
        Box::new(Upload { account: Rc::clone(account), stream, memory, arrived_bytes: 0, progress, eviction })
    }

    /// Charges the incomplete message. Ready once it has room for another frame.
    fn poll_room(&mut self, frames: &mut Frames, cx: &mut Context<'_>) -> Poll<Result<(), Status>> {
        let (account, arrived) = (&self.account, frames.arrived_bytes());
        let (buffer, missing) = (frames.buffer_bytes(), frames.missing_bytes());
        // A message that has all of its buffer is no longer held back, so its copy counts as it arrives.
        let held_bytes = buffer + if missing == 0 { arrived } else { 0 };
        self.memory.resize(held_bytes);
        let has_moved = std::mem::replace(&mut self.arrived_bytes, arrived) != arrived;
        let moved_bytes = if has_moved { account.input_bytes.get() } else { self.progress.get().moved_bytes };
        self.progress.set(Progress { moved_bytes, held_bytes });
        account.last_input.set(Input::Upload);
        if account.is_local.get() || arrived < NARROW_WINDOW_BYTES {
            return Poll::Ready(Ok(()));
        }

        let must_grow = missing > 0 && arrived + NARROW_WINDOW_BYTES > buffer;
        let rest_bytes = COPIES * (buffer + missing) - held_bytes;
        ready!(account.uploads.poll_continue(self.stream, rest_bytes, must_grow, cx))?;
        if !must_grow {
            return Poll::Ready(Ok(()));
        }
        // With a spare frame, a client that sends a few bytes cannot ask for grant after grant.
        let budget = account.calls.budget();
        let is_idle = budget.used() + missing <= budget.limit() / IDLE_DIVISOR;
        frames.reserve(if is_idle { buffer + missing } else { 2 * NARROW_WINDOW_BYTES });
        self.poll_room(frames, cx)
    }
}

impl Drop for Upload {
    fn drop(&mut self) {
        self.account.uploads.remove(self.stream);
    }
}

impl fmt::Debug for Upload {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.progress.fmt(formatter)
    }
}

/// The request messages of a call.
#[derive(Debug)]
pub(super) struct RequestReceiver {
    pub(super) inbox: Rc<RefCell<Inbox>>,
    frames: Frames,
    account: Rc<Account>,
    admission: Admission,
    /// Pays for a request that stays, in place of the connection.
    pub(super) gateway_client: Option<LastingHolder>,
    /// An incomplete small message, or else the last one.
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
        let inbox = Inbox {
            body,
            account: Rc::clone(&account),
            unread: VecDeque::new(),
            _memory: None,
            taken_bytes: 0,
            withheld_bytes: 0,
            stalled: None,
        };
        let (inbox, memory) = (Rc::new(inbox.into()), account.calls.charge(0));
        RequestReceiver {
            inbox,
            frames,
            account,
            admission,
            gateway_client: None,
            memory,
            upload: None,
            inflating: None,
        }
    }

    /// Returns the next message, or `None` after the client's half-close. It stays charged until the next call.
    /// Cancel safe.
    pub(super) async fn next(&mut self) -> Result<Option<Bytes>, Status> {
        if self.inflating.is_none() {
            let received = self.receive().await;
            // It stays charged until the message is.
            let _upload = self.upload.take();
            self.inbox.borrow_mut().release();
            let Some(message) = received? else { return Ok(None) };
            if message.len() > SMALL_BYTES_MAX && !self.account.is_local.get() {
                self.memory = self.account.uploads.complete.charge(0);
            } else {
                self.account.count_as_small(&mut self.admission);
            }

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

    /// Whether the call stays open for as long as its client likes.
    pub(super) fn is_lasting(&self) -> bool {
        self.admission.is_lasting
    }

    /// Marks the last message as the call's only request. If the call may wait for any time, as for a lock, the
    /// request becomes lasting memory. Fails if that has no room.
    pub(super) fn keep_request(&mut self, request: Bytes) -> Result<Bytes, Status> {
        if !self.admission.is_lasting {
            return Ok(request);
        }

        let bytes = self.memory.bytes();
        let holder = self.gateway_client.as_ref().unwrap_or(&self.account.lasting);
        if !holder.admits(bytes) {
            return Err(status::TOO_MANY_REQUESTS);
        }
        self.memory = holder.charge(bytes);
        // A slice would keep the connection's read buffer.
        Ok(Bytes::copy_from_slice(&request))
    }

    /// Discards all input, and returns what is left of the call's memory.
    pub(super) fn close(self) -> Admission {
        self.admission
    }

    /// Returns the next message as the client has sent it. Cancel safe.
    async fn receive(&mut self) -> Result<Option<Bytes>, Status> {
        if self.memory.bytes() > SMALL_BYTES_MAX {
            // The last message was charged to the uploads.
            self.memory = self.account.calls.charge(0);
        }
        loop {
            if let Some(message) = self.frames.take()? {
                return Ok(Some(message));
            }
            let message_bytes = self.frames.buffer_bytes() + self.frames.missing_bytes();
            if !self.admission.is_lasting && self.account.must_refuse(message_bytes, self.upload.is_none()) {
                return Err(status::TOO_MANY_REQUESTS);
            }

            if message_bytes > FREE_BYTES {
                self.memory.resize(0);
                let upload = self
                    .upload
                    .get_or_insert_with(|| Upload::new(&self.account, self.inbox.borrow().stream()));
                poll_fn(|cx| upload.poll_room(&mut self.frames, cx)).await?;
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

    /// The next chunk, or `None` after the client's half-close. Fails if a stalled upload must give up its memory.
    fn poll_chunk(&mut self, cx: &mut Context<'_>) -> Poll<Result<Option<Bytes>, Status>> {
        let polled = self.inbox.borrow_mut().poll_chunk(cx);
        if self.frames.is_partial() {
            self.account.tables.call_state.awaits_input.store(polled.is_pending(), Relaxed);
        }

        match (polled, &mut self.upload) {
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
            let _permit = account.long_reads.acquire().await;
            // Each attempt waits for all that the request will take. The first is enough unless the message has
            // several parts.
            let mut bytes = gzip::stated_bytes(&message).min(limit);
            loop {
                let memory =
                    overload::wait(account.in_turn(pin!(account.calls.reserve(COPIES * bytes)))).await?;
                let message = message.clone();
                // The job owns the memory, because it outlasts a canceled call.
                let job = move || Ok((gzip::inflate(&message, bytes)?, memory));
                match account.in_turn(pin!(blocking::compute(&Tokio, job))).await? {
                    (Some(plain), mut memory) => {
                        memory.resize(COPIES * plain.len());
                        return Ok((plain, memory));
                    }
                    (None, _) if bytes == limit => return Err(gzip::too_large(limit)),
                    (None, _) => bytes = bytes.max(FREE_BYTES).saturating_mul(4).min(limit),
                }
            }
        });
        Ok(None)
    }
}
