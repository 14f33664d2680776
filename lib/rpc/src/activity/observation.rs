//! Follows one call from its arrival to its end, and reports it exactly once.
//!
//! The transport makes an [`Observation`] current for each poll of a call's task. The functions of this file add to
//! the current one, and do nothing outside of a call. A call is counted and audited as soon as its outcome is known,
//! so a client that does not read its response cannot delay that.

use std::cell::RefCell;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use prost::Message;
use trilith_proto::etcdserverpb::WatchCreateRequest;
use trilith_proto::trilithpb::SlowRequest;
use trilith_telemetry::log_value::unix_time;
use trilith_telemetry::metrics::Stopwatch;

use super::audit::{Effect, Record};
use super::caller::CallerName;
use super::methods::{Class, Length, Method};
use super::phases::{Phase, Timeline};
use super::slow::Breakdown;
use super::top::{Counts, Traffic};
use super::trace::{self, Step};
use super::{Activity, TRACE_THRESHOLD, clipped};
use crate::response::{Body, FRAME_HEADER_BYTES};
use crate::status::{self, Code, Status};

/// A response up to this size is handed to the transport at once, so its call has no time of sending.
const SMALL_RESPONSE_BYTES_MAX: u64 = 64 << 10;
/// The list of slow requests cuts off longer keys.
const SLOW_KEY_BYTES_MAX: usize = 1 << 10;
/// Of a larger response to a watcher, `top` samples this many events. Counting each would slow the fan-out.
const SAMPLED_EVENTS_MAX: usize = 8;

thread_local!(static CURRENT: RefCell<Option<Call>> = const { RefCell::new(None) });

/// Observes the calls of one caller on one connection.
#[derive(Debug)]
pub struct Observer {
    /// Receives the outcome of each call.
    pub activity: Arc<Activity>,
    /// The name under which the calls are counted.
    pub caller: Arc<CallerName>,
}

/// The observation of a call. Dropping it ends the call, as canceled if it has no outcome yet. The default value
/// observes nothing.
#[derive(Debug, Default)]
pub struct Observation(Option<Call>);

#[derive(Debug)]
struct Call {
    observer: Rc<Observer>,
    method: &'static Method,
    timeline: Timeline,
    /// The request, from the start of the handler until the outcome.
    request: Option<Bytes>,
    /// The id and the entry of the proposal that the handler waits for.
    proposal: Option<(u64, Bytes)>,
    effect: Effect,
    /// The messages of a stream that are not counted yet.
    uncounted: Counts,
    sent_bytes: u64,
    has_outcome: bool,
    has_trace: bool,
    /// Set with the outcome if the call is slow, or may become slow while its response is sent.
    slow: Option<Box<SlowRequest>>,
}

impl Observation {
    /// Begins to observe a call of the method at this path. Calls of unknown methods are not observed.
    pub fn begin(observer: Rc<Observer>, path: &str) -> Observation {
        Observation(Method::find(path).map(|method| Call {
            observer,
            method,
            timeline: Timeline::start(),
            request: None,
            proposal: None,
            effect: Effect::default(),
            uncounted: Counts::default(),
            sent_bytes: 0,
            has_outcome: false,
            has_trace: false,
            slow: None,
        }))
    }

    /// Runs one poll of the call's task.
    #[inline]
    pub fn enter<T>(&mut self, poll: impl FnOnce() -> T) -> T {
        self.swap();
        let polled = poll();
        self.swap();
        if let Some(call) = self.0.as_mut().filter(|call| call.uncounted != Counts::default()) {
            let counts = std::mem::take(&mut call.uncounted);
            call.count(Stopwatch::start(), counts, false);
        }
        polled
    }

    fn swap(&mut self) {
        CURRENT.with_borrow_mut(|current| std::mem::swap(current, &mut self.0));
    }
}

impl Drop for Observation {
    fn drop(&mut self) {
        let Some(call) = &mut self.0 else { return };
        if !call.has_outcome {
            call.conclude(Stopwatch::start(), &status::CANCELED, None);
        }
        if let Some(request) = call.slow.take() {
            call.report_if_slow(*request);
        }
    }
}

impl Call {
    fn count(&self, now: Stopwatch, counts: Counts, has_latency: bool) {
        let Observer { activity, caller } = &*self.observer;
        let request = self.request.as_deref().unwrap_or_default();
        let took = has_latency.then(|| self.timeline.total());
        activity.top.add(now, &Traffic { caller, method: self.method, request, counts, took });
    }

    /// Counts and audits the call, once its outcome is known.
    fn conclude(&mut self, now: Stopwatch, status: &Status, body: Option<&Body>) {
        self.has_outcome = true;
        self.timeline.enter(Phase::Send, now);
        let (method, class) = (self.method, self.method.class(self.request.as_deref()));
        let received_bytes = self.request.as_ref().map_or(0, |request| request.len() as u64);
        let sent_bytes = body.map_or(0, Body::message_len);

        if method.length != Length::Stream {
            let (reads, writes) = if class.mutates() { (0, 1) } else { (1, 0) };
            let mut counts = Counts { reads, writes, received_bytes, sent_bytes };
            counts += std::mem::take(&mut self.uncounted);
            self.count(now, counts, method.length == Length::Short);
        }

        let Observer { activity, caller } = &*self.observer;
        if let Some(audit) = &activity.audit {
            let response = match body {
                Some(Body::Whole(reply)) => &reply.0[FRAME_HEADER_BYTES..],
                _ => &[],
            };
            // Each watcher of a stream has its own line, so the stream itself counts as a read.
            let class = if method.length == Length::Stream { Class::Read } else { class };
            let (request, effect) = (self.request.as_ref(), &self.effect);
            audit.write(&Record { caller, method, class, request, response, status, effect });
        }

        let may_be_slow = self.timeline.total() > activity.slow.breakdown_threshold()
            || sent_bytes > SMALL_RESPONSE_BYTES_MAX;
        if may_be_slow && method.length == Length::Short {
            let mut first = None;
            method.keys(self.request.as_deref().unwrap_or_default(), |key, end| {
                _ = first.get_or_insert((key, end))
            });
            let (key, range_end) = first.unwrap_or_default();
            self.slow = Some(Box::new(SlowRequest {
                method: method.name().to_owned(),
                key: Bytes::copy_from_slice(clipped(key, SLOW_KEY_BYTES_MAX)),
                range_end: Bytes::copy_from_slice(clipped(range_end, SLOW_KEY_BYTES_MAX)),
                received_bytes,
                sent_bytes: sent_bytes + self.sent_bytes,
                outcome: if status.code == Code::Ok { "OK".to_owned() } else { format!("{:?}", status.code) },
                ..SlowRequest::default()
            }));
        }

        // A client that reads slowly must not hold the memory of its request.
        (self.request, self.proposal) = (None, None);
    }

    fn report_if_slow(&mut self, request: SlowRequest) {
        self.timeline.enter(Phase::Send, Stopwatch::start());
        let (Observer { activity, caller }, total) = (&*self.observer, self.timeline.total());
        let micros = self.timeline.micros();

        // A handler traces only the time until it responds. A list is read and sent after that.
        let is_list = request.method == "KV/RangeStream" || request.sent_bytes > SMALL_RESPONSE_BYTES_MAX;
        if is_list && total > TRACE_THRESHOLD && !self.has_trace {
            trace::log_list(&request, caller, micros);
        }
        if total <= activity.slow.threshold {
            return;
        }

        let [queue_micros, log_micros, quorum_micros, apply_micros, disk_read_micros, send_micros] = micros;
        activity.slow.add(SlowRequest {
            start_unix_millis: unix_time().saturating_sub(total).as_millis() as i64,
            caller: Some(caller.to_proto()),
            total_micros: micros.iter().sum(),
            queue_micros,
            log_micros,
            quorum_micros,
            apply_micros,
            disk_read_micros,
            send_micros,
            ..request
        });
    }
}

fn with_call<T>(note: impl FnOnce(&mut Call) -> T) -> Option<T> {
    CURRENT.with_borrow_mut(|call| call.as_mut().map(note))
}

/// The caller of the current call.
pub fn current_caller() -> Option<Arc<CallerName>> {
    with_call(|call| Arc::clone(&call.observer.caller))
}

/// Notes that the handler of a call with one request starts. The request must be small enough to be decoded.
pub fn note_start(request: &Bytes, now: Stopwatch) {
    with_call(|call| {
        call.request = Some(request.clone());
        call.timeline.enter(Phase::Apply, now);
    });
}

/// Notes the outcome of a unary call, before its response is sent.
pub fn note_response(outcome: Result<&Body, &Status>, now: Stopwatch) {
    with_call(|call| call.conclude(now, outcome.err().unwrap_or(&status::OK), outcome.ok()));
}

/// Notes the status of a call, unless its outcome is known already.
pub fn note_end(status: &Status) {
    with_call(|call| {
        if !call.has_outcome {
            call.conclude(Stopwatch::start(), status, None);
        }
    });
}

/// Notes a message of a stream of requests.
pub fn note_received(bytes: usize) {
    with_call(|call| {
        call.uncounted += Counts { reads: 1, received_bytes: bytes as u64, ..Counts::default() }
    });
}

/// Notes a message of a stream of responses.
pub fn note_sent(bytes: usize) {
    with_call(|call| {
        call.uncounted.sent_bytes += bytes as u64;
        call.sent_bytes += bytes as u64;
        // The observer of an election is audited when it learns something, since it may never end.
        if call.method.length == Length::Lasting
            && !call.has_outcome
            && call.method.class(None) == Class::Watch
        {
            call.conclude(Stopwatch::start(), &status::OK, None);
        }
    });
}

/// Divides the bytes of a watcher's responses among the keys of their events. `describe` gives the key and the size
/// of an event.
pub fn note_events<E>(now: Stopwatch, bytes: usize, events: &[E], describe: impl Fn(&E) -> (&[u8], usize)) {
    let stride = events.len().div_ceil(SAMPLED_EVENTS_MAX).max(1);
    let sample = || events.iter().step_by(stride).map(&describe);
    let total = sample().map(|(_, size)| size as u64).sum::<u64>().max(1);
    let share = |size: usize| Counts { sent_bytes: bytes as u64 * size as u64 / total, ..Counts::default() };
    with_call(|call| {
        call.observer.activity.top.add_to_keys(now, sample().map(|(key, size)| (key, share(size))))
    });
}

/// Logs a trace, which is then the only one of the current call. `detail` has fields of the form `name:value; `.
/// `only_long` omits steps that took no significant part of the time.
pub fn log_trace(operation: &str, detail: &str, steps: &[Step], only_long: bool) {
    with_call(|call| call.has_trace = true);
    trace::log(operation, detail, steps, only_long);
}

/// Counts and audits a new watcher of the current stream, with its revision or the reason for its refusal.
pub fn note_watch(request: &WatchCreateRequest, created: Result<i64, &'static str>) {
    with_call(|call| {
        let Observer { activity, caller } = &*call.observer;
        let counts = Counts { reads: 1, received_bytes: request.encoded_len() as u64, ..Counts::default() };
        activity.top.add_to_keys(Stopwatch::start(), [(&*request.key, counts)].into_iter());

        let Some(audit) = &activity.audit else { return };
        audit.write(&Record {
            caller,
            method: call.method,
            class: Class::Watch,
            request: Some(&request.encode_to_vec().into()),
            response: &[],
            status: &created.map_or_else(|reason| Status::new(Code::Unknown, reason), |_| status::OK.clone()),
            effect: &Effect { revision: created.unwrap_or(0), ..Effect::default() },
        });
    });
}

/// Begins a phase, and returns the previous one.
pub fn enter_phase(phase: Phase) -> Phase {
    with_call(|call| call.timeline.enter(phase, Stopwatch::start())).unwrap_or(phase)
}

/// Like [`enter_phase`], for a caller that has just read the clock.
pub fn enter_phase_at(phase: Phase, now: Stopwatch) {
    with_call(|call| call.timeline.enter(phase, now));
}

/// Counts a part of the current phase under another one.
pub fn move_time(to: Phase, time: Duration) {
    with_call(|call| call.timeline.move_time(to, time));
}

/// Notes the revision that the handler reads.
pub fn note_revision(revision: i64) {
    with_call(|call| call.effect.revision = revision);
}

/// Notes the id and the entry of a proposal.
pub fn note_proposal(id: u64, data: &Bytes) {
    with_call(|call| call.proposal = Some((id, data.clone())));
}

/// Notes that the proposal was applied. A response that is not encoded yet must give its revision and branches.
pub fn note_applied(revision: i64, branches: Vec<bool>) {
    with_call(|call| call.effect = Effect { is_applied: true, revision, branches });
}

/// Ends the wait for a proposal. If it was slow, divides the wait into phases, and returns the core's breakdown with
/// the entry. `rest` chooses the phase for the time that the core does not explain.
pub fn end_proposal(now: Stopwatch, rest: Phase) -> Option<(Breakdown, Bytes)> {
    with_call(|call| {
        let (slow, mut left) = (&call.observer.activity.slow, call.timeline.in_phase(now));
        let is_slow = call.timeline.total() + left > slow.breakdown_threshold();
        let proposal = call.proposal.take().filter(|_| is_slow);
        let found = proposal.and_then(|(id, data)| Some((slow.breakdown(id)?, data)));

        if let Some((Breakdown { log, quorum, earlier, apply, .. }, _)) = found {
            for (phase, time) in [(Phase::Apply, earlier + apply), (Phase::Log, log), (Phase::Quorum, quorum)]
            {
                call.timeline.move_time(phase, time.min(left));
                left = left.saturating_sub(time);
            }
        }
        call.timeline.move_time(rest, left);
        call.timeline.enter(Phase::Apply, now);
        found
    })?
}
