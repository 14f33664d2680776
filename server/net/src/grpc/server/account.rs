//! The memory that one connection's calls hold, and the decision to admit a call, pause the connection or refuse.
//!
//! A call exists before the server can decide on it, so it is charged and never waits. A connection that holds more
//! than its share of a short budget is not read until its calls have ended. That cannot help if those calls need more
//! input from the client. New calls are then refused. Large requests wait by themselves (`uploads.rs`).

use std::cell::Cell;
use std::future::poll_fn;
use std::net::SocketAddr;
use std::pin::{Pin, pin};
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use tokio::sync::{Mutex, MutexGuard, Notify, Semaphore};
use trilith_rpc::blocking::CONNECTION_THREADS_MAX;
use trilith_rpc::holder::Holder;
use trilith_rpc::lasting::{self, LastingHolder};
use trilith_rpc::pool::{Pool, Pools, Reservation};
use trilith_rpc::scope::Scope;
use trilith_rpc::status::Status;

use super::share::Share;
use super::tables::{Slots, Tables};
use super::uploads::{NARROW_WINDOW_BYTES, Uploads};
use crate::input_turns::FREE_INPUT_BYTES;
use crate::overload;
use crate::stream_output::StreamOutput;

/// The memory of a call beside its messages: its task, its stream in h2, and its proposal or read request.
const CALL_BYTES: usize = 4 << 10;
/// Urgent calls that a connection may have beyond its share.
const URGENT_CALLS_MAX: usize = 32;

/// The memory that h2 needs for a queued response, beside the message.
const RESPONSE_OVERHEAD_BYTES: usize = 1 << 10;
/// Tracking a response until it is sent has a cost. So only one small response per this many bytes is tracked, and
/// it is charged for the untracked ones before it.
const SAMPLE_BYTES: usize = 32 << 10;
/// The same for one of thousands of connections, whose untracked responses add up.
const CROWDED_SAMPLE_BYTES: usize = 4 << 10;

/// The input for which a connection needs memory.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Input {
    Call,
    /// The rest of a large message.
    Upload,
}

/// Whether the server takes input from a connection that is over its share.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Intake {
    Open,
    /// The socket is not read until this input has room.
    Paused(Input),
    /// A pause has not helped.
    Refusing,
}

#[derive(Debug)]
pub(super) struct Account {
    /// Names the connection in queues.
    pub(super) id: u64,
    /// Calls and their small requests, which stop growing when the socket is not read.
    pub(super) calls: Holder,
    pub(super) uploads: Rc<Uploads>,
    /// Unsent responses, which stop growing when no handler runs. If both were one holder, the calls that wait for
    /// its share could be what exceeds it.
    pub(super) responses: Holder,
    pub(super) stream_output: Arc<StreamOutput>,
    /// What stays for as long as the client likes, such as its watch streams.
    pub(super) lasting: LastingHolder,
    pub(super) tables: Rc<Tables>,
    /// A proxy's open reads. A client may need a unary call before it reads on in a stream, so those never wait for
    /// streams.
    pub(super) unary_share: Rc<Share>,
    pub(super) stream_share: Rc<Share>,
    /// The client is in this process. It already holds its uploads, and frees them only by sending them.
    pub(super) is_local: Cell<bool>,
    pub(super) intake: Cell<Intake>,
    pub(super) last_input: Cell<Input>,
    /// The total of the requests that have arrived.
    pub(super) input_bytes: Cell<usize>,
    /// A long read is charged for its response in advance. Those beyond the connection's threads queue here first.
    pub(super) long_reads: Semaphore,
    /// The total of the small responses that have been written.
    pub(super) sent_bytes: Cell<usize>,
    /// Closes the connection.
    pub(super) evicted: Notify,
    /// Each large response in progress has a clone. It ends only if the client's window updates are read.
    pub(super) downloads: Rc<()>,
    /// Each urgent call beyond the connection's share has a clone.
    exempt_calls: Rc<()>,
    /// Each urgent call has a clone.
    urgent_calls: Rc<()>,
    /// Each call that has received a small request has a clone.
    small_calls: Rc<()>,
    /// Each other call has a clone: it has an upload, or no request yet.
    upload_calls: Rc<()>,
    unsampled_bytes: Cell<usize>,
    unsampled_responses: Cell<usize>,
    /// The handlers that wait until the client has read its responses.
    queue: Mutex<()>,
}

/// The memory of a call, without its messages. Dropping it returns the memory.
#[derive(Debug)]
pub(super) struct Admission {
    _memory: Reservation,
    _slots: Slots,
    /// Set if the call counts among [`Pool::further_calls`].
    _further_call: Option<Reservation>,
    _exemption: Option<Rc<()>>,
    _urgency: Option<Rc<()>>,
    _kind: Rc<()>,
    /// The call stays open for as long as its client likes.
    pub(super) is_lasting: bool,
}

impl Account {
    pub(super) fn new(pools: &Pools, remote: Option<SocketAddr>) -> Rc<Account> {
        static NEXT_ID: AtomicU64 = AtomicU64::new(1);
        let id = NEXT_ID.fetch_add(1, Ordering::Relaxed);
        let budget = pools.budget();
        let lasting = LastingHolder::new(&pools.connections, remote);
        Rc::new(Account {
            id,
            uploads: Uploads::new(id, budget),
            calls: Holder::new(budget),
            responses: Holder::new(budget),
            stream_output: Arc::default(),
            tables: Tables::new(&lasting),
            lasting,
            unary_share: Rc::default(),
            stream_share: Rc::default(),
            is_local: Cell::new(false),
            intake: Cell::new(Intake::Open),
            last_input: Cell::new(Input::Call),
            input_bytes: Cell::new(0),
            long_reads: Semaphore::new(CONNECTION_THREADS_MAX),
            sent_bytes: Cell::new(0),
            evicted: Notify::new(),
            downloads: Rc::default(),
            exempt_calls: Rc::default(),
            urgent_calls: Rc::default(),
            small_calls: Rc::default(),
            upload_calls: Rc::default(),
            unsampled_bytes: Cell::new(0),
            unsampled_responses: Cell::new(0),
            queue: Mutex::default(),
        })
    }

    pub(super) fn has_room(&self, input: Input) -> bool {
        match input {
            // A pause does not end calls that need more input, so those get a larger share.
            Input::Call => {
                !self.calls.is_over()
                    || (self.mostly_uploads()
                        && (self.calls.may_keep(0) || self.calls.held() < self.uploads.incomplete.held()))
            }
            Input::Upload => !self.uploads.are_blocked(),
        }
    }

    /// Whether an incomplete request of this size must be refused. The process may be about to run out of memory, or a
    /// new request may have held up lease renewals for too long.
    pub(super) fn must_refuse(&self, request_bytes: usize, is_new: bool) -> bool {
        let is_late = || is_new && self.tables.call_state.is_late.swap(false, Ordering::Relaxed);
        request_bytes > FREE_INPUT_BYTES && (lasting::is_critical(self.lasting.pool()) || is_late())
    }

    /// Whether the server itself keeps the client's input waiting. That time never counts as a stall of the client.
    pub(super) fn is_unread(&self) -> bool {
        matches!(self.intake.get(), Intake::Paused(_)) || self.awaits_turn()
    }

    /// Whether the socket is not read until the connection has its turn. Its window updates then wait too.
    pub(super) fn awaits_turn(&self) -> bool {
        self.tables.call_state.awaits_turn.load(Ordering::Relaxed)
    }

    fn mostly_uploads(&self) -> bool {
        Rc::strong_count(&self.upload_calls) > Rc::strong_count(&self.small_calls)
    }

    /// Whether a pause may last until the uploads of other connections have ended. It must not on a connection
    /// that mostly has watches and small calls: its pings would go unanswered.
    pub(super) fn may_pause_long(&self, input: Input) -> bool {
        let fits_full_budget = self.calls.held() < self.calls.budget().turn_bytes_max() / 2;
        !self.has_urgent_call() && self.mostly_uploads() && (input == Input::Upload || fits_full_budget)
    }

    /// Whether a pause may delay lease renewals.
    fn has_urgent_call(&self) -> bool {
        Rc::strong_count(&self.urgent_calls) > 1
    }

    /// Records that a call has received a small request.
    pub(super) fn count_as_small(&self, admission: &mut Admission) {
        admission._kind = Rc::clone(&self.small_calls);
    }

    /// Whether the calls are likely to end while the socket is not read.
    pub(super) fn can_pause(&self) -> bool {
        Rc::strong_count(&self.downloads) == 1
    }

    /// Pauses the connection if a call has no room. Returns false if it must be refused instead.
    fn accept_call(&self) -> bool {
        self.last_input.set(Input::Call);
        if self.has_room(Input::Call) {
            self.intake.set(Intake::Open);
        } else if self.intake.get() == Intake::Refusing || !self.can_pause() {
            return false;
        } else {
            self.intake.set(Intake::Paused(Input::Call));
            // The pause does not stop the calls that were read with this one, on each of thousands of connections.
            return !self.calls.budget().has_outrun_measurement();
        }
        true
    }

    /// Pauses the connection if no window stops a waiting upload, which has `withheld_bytes` of input. Returns false
    /// if the upload must be refused.
    pub(super) fn accept_waiting(&self, withheld_bytes: usize) -> bool {
        // Otherwise the connection is read on, to find all uploads of the next batch.
        let is_alone =
            Rc::strong_count(&self.upload_calls) <= 2 && self.mostly_uploads() && !self.has_urgent_call();
        if (is_alone || withheld_bytes > NARROW_WINDOW_BYTES) && self.intake.get() == Intake::Open {
            self.intake.set(Intake::Paused(Input::Upload));
        }

        let (budget, uploads) = (self.calls.budget(), &self.uploads);
        let is_stuck = self.intake.get() == Intake::Refusing
            && uploads.are_blocked()
            && (uploads.complete.is_over() || budget.headroom() == 0);
        let is_overdrawn = budget.used() / 3 > budget.limit() / 2;
        !is_stuck && (!is_overdrawn || uploads.incomplete.held() <= 4 * NARROW_WINDOW_BYTES)
    }

    /// The limit that applies to a new call beside the connection's share. The smallest shares of thousands of
    /// connections exceed the budget, and a pause cannot help: clients send the headers of several calls first.
    fn further_calls(&self) -> Option<&Arc<Pool>> {
        let is_counted =
            self.tables.call_state.has_calls.load(Ordering::Relaxed) && self.is_one_of_thousands();
        is_counted.then(|| self.calls.budget().further_calls())
    }

    fn is_one_of_thousands(&self) -> bool {
        !self.is_local.get() && lasting::is_scarce(self.lasting.pool())
    }

    /// Charges a new call. None if it must be refused.
    pub(super) fn admit(&self, header_bytes: usize, is_urgent: bool) -> Option<Admission> {
        let further_calls = self.further_calls();
        let is_sole_urgent_call = is_urgent && further_calls.is_none();
        if lasting::is_critical(self.lasting.pool()) && !is_sole_urgent_call {
            return None;
        }
        if further_calls.is_some_and(|calls| calls.used() >= calls.limit()) {
            return None;
        }

        let _further_call = further_calls.map(|calls| calls.charge(1));
        let _memory = match further_calls.is_none() && self.is_one_of_thousands() {
            // Every connection may have one call. Together those could fill the budget, and all wait for room in it.
            true => self.lasting.pool().charge(CALL_BYTES + header_bytes),
            false => self.calls.charge(CALL_BYTES + header_bytes),
        };
        let is_exempt =
            is_urgent && self.calls.is_over() && Rc::strong_count(&self.exempt_calls) <= URGENT_CALLS_MAX;
        let _exemption = is_exempt.then(|| Rc::clone(&self.exempt_calls));
        let _urgency = is_urgent.then(|| Rc::clone(&self.urgent_calls));
        let _kind = Rc::clone(&self.upload_calls);
        let _slots = self.tables.add_call();
        (is_exempt || self.accept_call()).then_some(Admission {
            _memory,
            _slots,
            _further_call,
            _exemption,
            _urgency,
            _kind,
            is_lasting: false,
        })
    }

    /// Like [`Account::admit`], for a call that stays open. No pause could help, so it is refused at once.
    pub(super) fn admit_lasting(&self, bytes: usize, is_urgent: bool) -> Option<Admission> {
        if is_urgent {
            self.tables.call_state.renews_leases.store(true, Ordering::Relaxed);
        }

        // A client that leaks watchers must not lose its leases too. A proxy has many streams for its clients' leases,
        // so each is judged only beside the others.
        let is_admitted = match Rc::strong_count(&self.urgent_calls) - 1 {
            _ if !is_urgent => self.lasting.admits(bytes),
            0 => true,
            others => self.lasting.admits_beside(others * bytes, bytes),
        };
        is_admitted.then(|| Admission {
            _memory: self.lasting.charge(bytes),
            _slots: self.tables.add_stream(),
            _further_call: None,
            _exemption: None,
            _urgency: is_urgent.then(|| Rc::clone(&self.urgent_calls)),
            _kind: Rc::clone(&self.small_calls),
            is_lasting: true,
        })
    }

    /// Counts a small response. If it is to be tracked until it is sent, returns the bytes to charge for it, and the
    /// number of responses that it stands for.
    pub(super) fn sample(&self, response_bytes: usize) -> Option<(usize, usize)> {
        self.unsampled_responses.update(|count| count + 1);
        self.unsampled_bytes.update(|bytes| bytes + response_bytes + RESPONSE_OVERHEAD_BYTES);
        let bytes = self.unsampled_bytes.get();
        (bytes >= SAMPLE_BYTES || (bytes >= CROWDED_SAMPLE_BYTES && self.is_one_of_thousands()))
            .then(|| (self.unsampled_bytes.take(), self.unsampled_responses.take()))
    }

    /// Whether a read may build its response now. Each connection may have one however short memory is, so the
    /// responses of all have a limit too. One connection exceeds its share long before it could reach that.
    ///
    /// A response that meets a full socket moves to the connection's buffers, which are lasting memory. So reads also
    /// wait while that is exhausted, which lasts until some connections are closed. A sole call does not: it may
    /// itself be charged there, and one response seldom fills a socket.
    pub(super) fn has_room_for_response(&self) -> bool {
        let all_responses = self.responses.budget().small_responses();
        let lasting = self.lasting.pool();
        !self.responses.is_over()
            && all_responses.used() <= all_responses.limit()
            && (lasting.headroom() > 0 || !self.tables.has_several_calls())
            && !lasting::is_critical(lasting)
            && !self.awaits_measurement()
    }

    /// Whether a pool that is under load has grown too much since the process was last measured.
    fn awaits_measurement(&self) -> bool {
        let budget = self.responses.budget();
        let lasting = self.lasting.pool();
        (budget.is_short() && budget.has_outrun_measurement())
            || (lasting::is_scarce(lasting) && lasting.has_outrun_measurement())
    }

    /// Waits until there is room for a response. The next waiter goes on when the result is dropped, so that
    /// it sees the response of this one.
    pub(super) async fn drained(&self) -> MutexGuard<'_, ()> {
        let turn = self.queue.lock().await;
        overload::until(|| self.has_room_for_response()).await;
        turn
    }

    /// Like [`Account::drained`], for a call that has had no effect. Fails if the client reads no small response for
    /// long: it may be waiting for this call, while the waiting calls keep the budget short.
    pub(super) async fn drained_unless_stalled(&self) -> Result<(), Status> {
        let mut drained = pin!(self.drained());
        loop {
            let sent_before = self.sent_bytes.get();
            match overload::wait(drained.as_mut()).await {
                Ok(_turn) => return Ok(()),
                Err(refusal) if self.sent_bytes.get() == sent_before => return Err(refusal),
                Err(_) => {}
            }
        }
    }

    /// Runs work that queues in the connection's name.
    pub(super) async fn in_turn<F: Future>(&self, mut work: Pin<&mut F>) -> F::Output {
        poll_fn(|cx| Scope::new(self.id).enter(|| work.as_mut().poll(cx))).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_call_of_each_of_thousands_of_connections_leaves_the_budget_to_their_uploads() {
        let pools = Pools::new(256 << 20);
        pools.fit(256 << 20, 64 << 20);
        let _connections = pools.connections.charge(128 << 20);

        let accounts = Vec::from_iter((0..5120).map(|_| Account::new(&pools, None)));
        let _calls = Vec::from_iter(accounts.iter().map(|account| account.admit(0, false).unwrap()));
        assert_eq!([pools.connections.used() >> 20, pools.budget().used()], [148, 0]);
    }

    #[test]
    fn a_burst_that_has_outrun_the_measurement_gets_no_calls_beyond_its_share() {
        let pools = Pools::new(256 << 20);
        pools.budget().allow_growth(70 << 20);

        let accounts = Vec::from_iter((0..600).map(|_| Account::new(&pools, None)));
        let get = |account: &Account| {
            let mut call = account.admit(0, false)?;
            account.count_as_small(&mut call);
            Some(call)
        };
        let burst = |account: &Rc<Account>| Vec::from_iter((0..64).filter_map(|_| get(account)));
        let calls = Vec::from_iter(accounts.iter().map(burst));
        assert_eq!([calls[0].len(), calls[599].len()], [64, 4], "a small holder is never refused");
        // The shares end with the overdraft, at 90 MiB. All calls would take 150.
        assert_eq!(pools.budget().used() >> 20, 92);

        assert!(!accounts[599].has_room_for_response());
        pools.budget().allow_growth(0);
        assert!(accounts[599].has_room_for_response());
    }

    #[test]
    fn reads_wait_for_a_measurement_once_full_sockets_have_taken_what_the_last_one_allowed() {
        let pools = Pools::new(256 << 20);
        let account = Account::new(&pools, None);
        let _connections = pools.connections.charge(100 << 20);
        pools.connections.allow_growth(10 << 20);

        let mut buffers = pools.connections.charge(10 << 20);
        assert!(account.has_room_for_response());
        buffers.resize(11 << 20);
        assert!(!account.has_room_for_response());
    }

    #[tokio::test(start_paused = true)]
    async fn a_call_does_not_wait_forever_for_a_client_that_does_not_read() {
        let pools = Pools::new(256 << 20);
        let account = Account::new(&pools, None);
        let _unread = account.responses.charge(pools.budget().limit());
        let start = tokio::time::Instant::now();
        let read_once = async { account.sent_bytes.set(1) };

        let (waited, ()) = tokio::join!(biased; account.drained_unless_stalled(), read_once);
        assert_eq!(waited, Err(trilith_rpc::status::TOO_MANY_REQUESTS));
        assert_eq!(start.elapsed().as_secs(), 20);
    }

    #[test]
    fn reads_wait_while_no_memory_is_left_for_the_buffers_of_full_sockets() {
        let pools = Pools::new(256 << 20);
        let account = Account::new(&pools, None);
        let mut calls = vec![account.admit(0, false).unwrap(), account.admit(0, false).unwrap()];
        let mut others = pools.connections.charge(pools.connections.limit());
        assert!(account.has_room_for_response());

        lasting::set_critical(&pools.connections, true);
        assert!(!account.has_room_for_response());
        lasting::set_critical(&pools.connections, false);

        others.resize(2 * pools.connections.limit());
        assert!(!account.has_room_for_response());
        calls.pop();
        assert!(account.has_room_for_response());
    }

    #[test]
    fn thousands_of_connections_leave_little_untracked() {
        let pools = Pools::new(256 << 20);
        assert_eq!(Account::new(&pools, None).sample(10_000), None);

        let _others = pools.connections.charge(pools.connections.limit() / 2);
        let account = Account::new(&pools, None);
        assert_eq!([100, 10_000].map(|bytes| account.sample(bytes)), [None, Some((12_148, 2))]);
    }

    #[test]
    fn a_connection_with_too_many_watchers_still_gets_streams_for_renewals() {
        let pools = Pools::new(256 << 20);
        let account = Account::new(&pools, None);
        let _watchers = account.lasting.charge(pools.connections.limit() / 8 * 7);
        assert!(account.admit_lasting(8 << 10, false).is_none());

        let renewals = Vec::from_iter((0..100).map_while(|_| account.admit_lasting(5 << 10, true)));
        assert_eq!(renewals.len(), 100);
    }
}
