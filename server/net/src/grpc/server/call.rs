//! One call: reads request messages from an h2 stream, writes responses and the status.
//!
//! A handler is dropped at its next wait when the client cancels, the connection dies or the deadline passes.

use std::cell::RefCell;
use std::future::{Future, poll_fn};
use std::net::SocketAddr;
use std::pin::{Pin, pin};
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use h2::RecvStream;
use h2::server::SendResponse;
use http::header::USER_AGENT;
use http::uri::PathAndQuery;
use http::{HeaderMap, StatusCode};
use prost::Message;
use tokio::time::{Instant, Sleep};
use trilith_process::runtime::Tokio;
use trilith_rpc::activity::{self, LastCaller, Observation, Observe, Origin};
use trilith_rpc::blocking;
use trilith_rpc::credentials::Caller;
use trilith_rpc::lasting::LastingHolder;
use trilith_rpc::response::{Body, Parts, Response};
use trilith_rpc::scope::Scope;
use trilith_rpc::slow_call;
use trilith_rpc::status::{self, Code, Status};
use trilith_telemetry::metrics::Stopwatch;

use super::account::Account;
use super::call_log::CallLog;
use super::class::{Class, lasting_bytes};
use super::gateway_holder::{GatewayHolder, unless_evicted};
use super::handlers::NewHandlers;
use super::large_response::{LONG_READ_BYTES, LargeResponse};
use super::outgoing::{Outgoing, Responses, finish, reserve_chunk};
use super::plain_request::PlainRequest;
use super::receiver::{RequestReceiver, gathering};
use super::unary::Execution;
use super::wire;
use super::{Options, Stop};
use crate::grpc::frame::{Frames, HEADER_BYTES};
use crate::grpc::metrics::{CallMetrics, CallRecorder};
use crate::grpc::tracing;
use crate::rope::Rope;

/// The memory to reserve for a part of a unary response until its size is known, unless the part before was larger.
const PART_BYTES: usize = 512 << 10;

/// State shared by the calls of a connection. Each open call holds a reference.
#[derive(Debug)]
pub(super) struct Connection {
    /// The common name of the client's certificate, with `--client-cert-auth`.
    pub(super) common_name: Option<Arc<str>>,
    /// The client's address; `None` on a unix socket.
    pub(super) remote: Option<SocketAddr>,
    /// The server's address. Set only when tracing is enabled.
    pub(super) local_addr: Option<SocketAddr>,
    /// Largest request message, in bytes.
    pub(super) receive_limit: usize,
    /// A unary call that takes longer is logged.
    pub(super) slow_call: Duration,
    pub(super) stop: Stop,
    pub(super) account: Rc<Account>,
    pub(super) last_caller: RefCell<LastCaller>,
    pub(super) new_handlers: NewHandlers,
}

impl Connection {
    /// A connection without a certificate.
    pub(super) fn new(options: &Options, remote: Option<SocketAddr>, stop: Stop) -> Connection {
        let Options { receive_limit, slow_call, pools, .. } = *options;
        Connection {
            common_name: None,
            remote,
            local_addr: None,
            receive_limit,
            slow_call,
            stop,
            account: Account::new(pools, remote),
            last_caller: RefCell::default(),
            new_handlers: NewHandlers::default(),
        }
    }
}

/// A call that waits for its handler.
#[derive(Debug)]
pub struct Call {
    headers: HeaderMap,
    requests: Requests,
    respond: SendResponse<Rope>,
    deadline: Option<Instant>,
    class: Class,
    /// The common name of a client of the JSON gateway. It is shown to operators, and authenticates nobody.
    gateway_common_name: Option<Arc<str>>,
    gateway_holder: GatewayHolder,
    observation: Observation,
}

/// The request messages of a call.
#[derive(Debug)]
pub struct Requests {
    receiver: RequestReceiver,
    connection: Rc<Connection>,
    /// The client's address, for the log.
    remote: Option<SocketAddr>,
    recorder: CallRecorder,
    call_log: Option<Box<CallLog>>,
}

impl Requests {
    /// Returns the next encoded message, or `None` after the client's half-close. Cancel safe.
    pub async fn next_bytes(&mut self) -> Result<Option<Bytes>, Status> {
        Ok(self.receive().await?.inspect(|message| activity::note_received(message.len())))
    }

    async fn receive(&mut self) -> Result<Option<Bytes>, Status> {
        let message = self.receiver.next().await?;
        Ok(message.inspect(|message| self.recorder.received(message.len())))
    }

    /// Returns the next message, or `None` after the client's half-close. Cancel safe.
    pub async fn next<M: Message + Default>(&mut self) -> Result<Option<M>, Status> {
        match self.next_bytes().await? {
            Some(bytes) => decode(bytes).map(Some),
            None => Ok(None),
        }
    }

    /// Reads the request of a call without client streaming.
    pub async fn single(&mut self) -> Result<Bytes, Status> {
        let missing = || Status::new(Code::Internal, "no request message before the end of the stream");
        let request = self.receive().await?.ok_or_else(missing)?;
        self.receiver.keep_request(request)
    }

    fn log_outcome(&mut self, status: &Status) {
        activity::note_end(status);
        if let Some(mut log) = self.call_log.take() {
            log.code = status.code;
        }
    }

    /// Records a unary call in its trace span, and logs it if it was slow.
    fn log(&self, request: Bytes, took: Duration, response: Option<&Body>) {
        let (remote, slow_call) = (self.remote, self.connection.slow_call);
        if let Some(method) = self.recorder.method() {
            if let Some(span) = self.recorder.span().filter(|_| response.is_some()) {
                span.add_operation(method, request.clone(), took);
            }
            slow_call::Call { method, remote, request, took, expected: slow_call }.log(response);
        }
    }
}

fn decode<M: Message + Default>(bytes: Bytes) -> Result<M, Status> {
    M::decode(bytes).map_err(|error| Status {
        code: Code::Internal,
        message: format!("grpc: error unmarshalling request: {error}").into(),
    })
}

/// Sends a large unary response in parts, encoding the next part while one is sent.
///
/// The deadline applies until the first part is ready. As in gRPC's own servers, a client whose deadline passes later
/// cancels the call, and the call counts as successful.
async fn send_parts(
    respond: SendResponse<Rope>,
    parts: Box<dyn Parts>,
    (account, execution): (Rc<Account>, Execution),
    mut deadline: Deadline,
    mut recorder: CallRecorder,
) {
    let outgoing = RefCell::new(Outgoing::new(respond));
    let poll_gone = |cx: &mut Context<'_>| outgoing.borrow_mut().poll_gone(cx);
    let message_bytes = parts.message_len();
    let position_bytes = parts.held_bytes();
    let part_bytes = (PART_BYTES + parts.item_bytes_max()).min(HEADER_BYTES + message_bytes as usize);

    // Until the first part is ready, nothing is sent, and a failure is an ordinary status.
    let waiter = execution.waiter();
    let first = {
        let first = pin!(async {
            let _permit;
            // What was reserved before the response was measured is too little for a very large value.
            let (mut large, memory) = match execution.memory.filter(|_| part_bytes <= LONG_READ_BYTES) {
                Some(reserved) => *reserved,
                None => {
                    // As one of the responses, the position could be what the wait is for.
                    let _position = account.calls.charge(position_bytes);
                    // Only a few lists of a connection at a time begin the wait that can time out.
                    _permit = account.long_reads.acquire().await.ok();
                    let bytes = part_bytes.max(LONG_READ_BYTES.min(message_bytes as usize));
                    LargeResponse::begin(Rc::clone(&account), bytes, waiter).await?
                }
            };
            large.charge_position(position_bytes);
            outgoing.borrow_mut().large = Some(Rc::new(large));
            Ok((next_part(&account, parts).await?, memory))
        });
        let first = pin!(crate::overload::unless_root_is_costly(account.responses.budget(), first));
        run_cancelable(first, &mut deadline, poll_gone).await
    };
    let ((mut part, mut rest), mut memory) = match first {
        Some(Ok(first)) => first,
        Some(Err(status)) => {
            let status = super::unary::failure_of(waiter, status);
            recorder.end(&status);
            return outgoing.borrow_mut().finish(Err(status));
        }
        None => return,
    };

    recorder.sent(message_bytes as usize);
    let outcome = {
        let sending = pin!(async {
            let mut unsent = HEADER_BYTES as u64 + message_bytes;
            while !part.is_empty() {
                let len: usize = part.iter().map(Bytes::len).sum();
                unsent = unsent.saturating_sub(len as u64);
                if outgoing.borrow_mut().send_chunk(&std::mem::take(&mut part), memory).is_err()
                    || unsent == 0
                {
                    break;
                }
                memory = reserve_chunk(&outgoing, part_bytes.max(len)).await?;
                (part, rest) = next_part(&account, rest).await?;
            }
            Ok(())
        });
        let sending = pin!(crate::overload::unless_root_is_costly(account.responses.budget(), sending));
        run_cancelable(sending, &mut None, poll_gone).await
    };

    recorder.end(outcome.as_ref().map_or(&status::OK, status_of));
    if let Some(outcome) = outcome {
        finish(&outgoing, outcome).await;
    }
}

fn status_of<T>(outcome: &Result<T, Status>) -> &Status {
    outcome.as_ref().err().unwrap_or(&status::OK)
}

/// Reads the chunks of the next part. Empty after the last one.
async fn next_part(
    account: &Account,
    mut parts: Box<dyn Parts>,
) -> Result<(Vec<Bytes>, Box<dyn Parts>), Status> {
    let read = blocking::read(&Tokio, move || {
        let (mut part, mut len) = (Vec::new(), 0);
        while len <= parts.batch_bytes()
            && let Some(chunk) = parts.next().transpose()?
        {
            len += chunk.len();
            part.push(chunk);
        }
        Ok((part, parts))
    });
    account.in_turn(pin!(read)).await
}

type Deadline = Option<Pin<Box<Sleep>>>;

fn timer(deadline: Option<Instant>) -> Deadline {
    deadline.map(|deadline| Box::pin(tokio::time::sleep_until(deadline)))
}

/// Fails if the deadline has passed. A timer would tell only after the runtime's next turn.
fn check_deadline(deadline: Option<Instant>) -> Result<(), Status> {
    if deadline.is_some_and(|deadline| deadline <= Instant::now()) {
        Err(status::DEADLINE_EXCEEDED)
    } else {
        Ok(())
    }
}

/// Drives `work` until it is done (`Some`), the deadline passes (`Some` error) or the client is gone (`None`).
///
/// The caller pins `work`, because a future that is moved into another one is stored twice.
async fn run_cancelable<T>(
    mut work: Pin<&mut impl Future<Output = Result<T, Status>>>,
    deadline: &mut Deadline,
    mut poll_gone: impl FnMut(&mut Context<'_>) -> Poll<()>,
) -> Option<Result<T, Status>> {
    poll_fn(|cx| {
        // No work is done for a call that has ended while it waited. A client whose deadline has passed cancels.
        if let Some(deadline) = deadline {
            if poll_gone(cx).is_ready() {
                return Poll::Ready(None);
            }
            if deadline.is_elapsed() {
                return Poll::Ready(Some(Err(status::DEADLINE_EXCEEDED)));
            }
        }

        if let Poll::Ready(outcome) = work.as_mut().poll(cx) {
            return Poll::Ready(Some(outcome));
        }
        match deadline {
            Some(deadline) => deadline.as_mut().poll(cx).map(|()| Some(Err(status::DEADLINE_EXCEEDED))),
            None => poll_gone(cx).map(|()| None),
        }
    })
    .await
}

/// Runs a call with its observation. It takes a closure, because a future that is moved into another one is stored
/// twice.
#[expect(clippy::manual_async_fn, reason = "an async function would also store its arguments twice")]
fn observed<F: Future<Output = ()>>(
    mut observation: Observation,
    call: impl FnOnce() -> F,
) -> impl Future<Output = ()> {
    async move {
        let mut call = pin!(call());
        poll_fn(|cx| observation.enter(|| call.as_mut().poll(cx))).await;
    }
}

impl Call {
    /// Validates and admits a request. Returns its path and the call, or None if it was refused for lack of memory.
    pub(super) fn accept(
        request: http::Request<RecvStream>,
        mut respond: SendResponse<Rope>,
        connection: &Rc<Connection>,
    ) -> Result<Option<(PathAndQuery, Call)>, Box<PlainRequest>> {
        let Connection { account, receive_limit, .. } = &**connection;
        // Nothing scans a pipe for the ends of its streams, and the gateway always reads it.
        if !account.is_local.get() {
            account.tables.stream_accepted();
        }

        let (mut head, body) = request.into_parts();
        let (timeout, is_gzip) = match wire::check_request(&head) {
            Ok(checked) => checked,
            Err(invalid) => return Err(Box::new(PlainRequest { head, body, respond, invalid })),
        };

        if is_gzip {
            // Handlers get inflated messages, and the proxy passes them on with these headers.
            head.headers.remove(wire::GRPC_ENCODING);
        }

        let path = head.uri.into_parts().path_and_query.unwrap_or(PathAndQuery::from_static("/"));
        let class = Class::of(path.path());
        let header_bytes: usize = head.headers.values().map(|value| value.len()).sum();
        account.tables.record_headers(header_bytes);
        let admission = match lasting_bytes(path.path()) {
            Some(bytes) => account.admit_lasting(bytes + header_bytes, class == Class::Urgent),
            None => account.admit(header_bytes, class == Class::Urgent),
        };
        let Some(admission) = admission else {
            // Fails only if the client is gone.
            let _ =
                respond.send_response(wire::trailers_only(StatusCode::OK, &status::TOO_MANY_REQUESTS), true);
            return Ok(None);
        };

        let frames = Frames::new(*receive_limit).allow_compressed(is_gzip);
        let requests = Requests {
            receiver: RequestReceiver::new(body, frames, Rc::clone(account), admission),
            connection: Rc::clone(connection),
            remote: connection.remote,
            recorder: CallRecorder::default(),
            call_log: None,
        };
        let deadline = timeout.and_then(|timeout| Instant::now().checked_add(timeout));
        let (headers, (gateway_common_name, observation)) = (head.headers, Default::default());
        Ok(Some((
            path,
            Call {
                headers,
                requests,
                respond,
                deadline,
                class,
                gateway_common_name,
                gateway_holder: GatewayHolder::new(),
                observation,
            },
        )))
    }

    /// Starts metrics and tracing for the call.
    pub fn count(&mut self, calls: &Arc<CallMetrics>, path: &str) {
        self.requests.recorder = CallRecorder::begin(calls, path);
        if tracing::is_on() {
            self.requests.recorder.trace(&self.headers, self.requests.connection.local_addr);
        }
    }

    /// Lets a member observe the call, for its lists of callers and slow requests, and for its audit log.
    pub fn observe(&mut self, server: &impl Observe, path: &str) {
        let connection = &self.requests.connection;
        let origin = Origin {
            address: self.requests.remote,
            common_name: connection
                .common_name
                .as_ref()
                .or(self.gateway_common_name.as_ref())
                .map_or("", |name| name),
            agent: self.headers.get(USER_AGENT).map_or(&[], |agent| agent.as_bytes()),
        };
        self.observation = server.observe(path, origin, &mut connection.last_caller.borrow_mut());
    }

    /// Records the client's API version in the metrics.
    pub fn count_version(&self) {
        self.requests.recorder.count_version(&self.headers);
    }

    /// The holder of what this call makes the server keep, such as watchers and leases.
    pub fn lasting_holder(&self) -> LastingHolder {
        let account = &self.requests.connection.account;
        if account.is_local.get() {
            return self.gateway_holder.get(account.lasting.pool(), self.requests.remote);
        }
        account.lasting.clone()
    }

    /// The client's metadata.
    pub fn headers(&self) -> &HeaderMap {
        &self.headers
    }

    /// Takes the client's metadata out of the call.
    pub fn take_headers(&mut self) -> HeaderMap {
        std::mem::take(&mut self.headers)
    }

    /// Names the client on whose behalf the JSON gateway makes the call.
    pub(crate) fn set_client(&mut self, remote: Option<SocketAddr>, common_name: Option<Arc<str>>) {
        (self.requests.remote, self.gateway_common_name) = (remote, common_name);
    }

    /// Makes a gateway call share the holder of its client's connection.
    pub(crate) fn set_connection_holder(&mut self, holder: LastingHolder) {
        self.gateway_holder = GatewayHolder::OfConnection(holder);
    }

    /// Makes the client of a gateway call pay for a request that stays. Returns whether this is such a call.
    fn charge_gateway_client(&mut self) -> bool {
        let is_charged =
            self.requests.connection.account.is_local.get() && self.requests.receiver.is_lasting();
        self.requests.receiver.gateway_client = is_charged.then(|| self.lasting_holder());
        is_charged
    }

    /// Logs the call's start and end. Call this after [`Call::count`].
    pub fn log(&mut self) {
        let (method, remote) = (self.requests.recorder.method(), self.requests.remote);
        self.requests.call_log = Some(Box::new(CallLog::begin(method, remote)));
    }

    /// Returns the client's credentials: its token, and its certificate's common name with `--client-cert-auth`. The
    /// common name is ignored for calls through a gRPC gateway, where it identifies the gateway.
    pub fn caller(&self) -> Caller {
        let headers = &self.headers;
        let token = headers.get("token").or_else(|| headers.get("authorization"));
        let token = token.map(|token| String::from_utf8_lossy(token.as_bytes()));
        let common_name = self.requests.connection.common_name.clone();
        let common_name = common_name.filter(|_| !headers.contains_key("grpcgateway-accept"));
        Caller::new(token.as_deref(), common_name)
    }

    /// Refuses the call. A unary request is read first, so that the metrics count it.
    pub fn refuse(mut self, status: Status) {
        if self.requests.recorder.is_unary() {
            return self.unary(async move |()| Err(status));
        }
        self.observation.enter(|| self.requests.log_outcome(&status));
        self.requests.recorder.end(&status);
        let _ = self.respond.send_response(wire::trailers_only(StatusCode::OK, &status), true);
    }

    /// Starts a task that passes the call to `route` after a wait. Its input is charged meanwhile, and a call that is
    /// canceled ends at once.
    pub fn defer(mut self, wait: impl Future<Output = ()> + 'static, route: impl FnOnce(Call) + 'static) {
        tokio::task::spawn_local(async move {
            let inbox = Rc::clone(&self.requests.receiver.inbox);
            let mut wait = pin!(wait);
            let wait = pin!(poll_fn(|cx| gathering(wait.as_mut().poll(cx).map(Ok), &inbox, cx)));

            match run_cancelable(wait, &mut None, |cx| self.respond.poll_reset(cx).map(|_| ())).await {
                Some(Ok(())) => route(self),
                Some(Err(status)) => self.refuse(status),
                None => {}
            }
        });
    }

    /// Starts a call with one request and one response.
    pub fn unary<M, F>(self, handler: impl FnOnce(M) -> F + 'static)
    where
        M: Message + Default,
        F: Future<Output = Result<Response, Status>>,
    {
        self.start_unary(handler);
    }

    /// Like [`Call::unary`], for a response that may be sent in parts.
    pub fn unary_in_parts<M, F>(self, handler: impl FnOnce(M) -> F + 'static)
    where
        M: Message + Default,
        F: Future<Output = Result<Body, Status>>,
    {
        self.start_unary(handler);
    }

    /// Starts a unary call: reads the request, runs the handler, and sends its response or status.
    fn start_unary<M, F, B>(mut self, handler: impl FnOnce(M) -> F + 'static)
    where
        M: Message + Default,
        F: Future<Output = Result<B, Status>>,
        B: Into<Body>,
    {
        let mut eviction = if self.charge_gateway_client() { self.gateway_holder.eviction() } else { None };
        let Call { mut requests, mut respond, deadline, class, observation, .. } = self;
        let connection = Rc::clone(&requests.connection);
        let call = observed(observation, move || async move {
            let account = Rc::clone(&requests.connection.account);
            let (mut timer, mut execution) = (timer(deadline), Execution::new(&account));
            let mut started = None;

            let outcome = {
                let inbox = Rc::clone(&requests.receiver.inbox);
                let mut work = pin!(async {
                    let request = requests.single().await?;
                    // The handler may have to wait, and its connection must not go on to send ever more.
                    let _decoded = execution.charge_decoding(&account, class, &request)?;
                    let handler = pin!(async {
                        check_deadline(deadline)?;
                        let message = decode(request.clone())?;
                        let stopwatch = Stopwatch::start();
                        activity::note_start(&request, stopwatch);
                        started = Some((request, stopwatch));
                        handler(message).await
                    });
                    let body = execution.run(&account, class, handler).await?.into();
                    if let Body::Whole(whole) = &body {
                        execution.check(&account, whole)?;
                    }
                    Ok(body)
                });
                let work = pin!(poll_fn(|cx| {
                    unless_evicted(gathering(work.as_mut().poll(cx), &inbox, cx), &mut eviction, cx)
                }));
                run_cancelable(work, &mut timer, |cx| respond.poll_reset(cx).map(|_| ())).await
            };

            if let Some((request, mut stopwatch)) = started {
                let response = outcome.as_ref().and_then(|outcome| outcome.as_ref().ok());
                requests.log(request, stopwatch.lap(), response);
                activity::note_response(
                    outcome.as_ref().map_or(Err(&status::CANCELED), Result::as_ref),
                    stopwatch,
                );
            }
            let Some(outcome) = outcome else { return };
            requests.log_outcome(status_of(&outcome));
            let mut recorder = std::mem::take(&mut requests.recorder);
            // A client that reads slowly must not hold the memory of requests.
            let _admission = requests.receiver.close();

            match outcome {
                Ok(Body::Parts(parts)) => {
                    Box::pin(send_parts(respond, parts, (account, execution), timer, recorder)).await;
                }
                Ok(Body::Whole(whole)) => {
                    recorder.sent(whole.0.len() - HEADER_BYTES);
                    recorder.end(&status::OK);
                    if let Some(sending) = execution.send(&account, &mut respond, whole) {
                        sending.await;
                    }
                }
                Err(status) => {
                    recorder.end(&status);
                    // Fails only if the client is gone.
                    let _ = respond.send_response(wire::trailers_only(StatusCode::OK, &status), true);
                }
            }
        });
        connection.new_handlers.start(Box::pin(call));
    }

    /// Starts a task for a call with one request and any number of responses.
    pub fn server_streaming<M: Message + Default>(
        self,
        handler: impl AsyncFnOnce(M, &mut Responses) -> Result<(), Status> + 'static,
    ) {
        let deadline = self.deadline;
        self.streaming(async move |requests: &mut Requests, responses: &mut Responses| {
            let request = requests.single().await?;
            activity::note_start(&request, Stopwatch::start());
            let request = decode(request)?;
            check_deadline(deadline)?;
            handler(request, responses).await
        });
    }

    /// Starts a task for a bidirectional stream. At shutdown it ends with etcd's "server stopped" error, unless
    /// the method is unary.
    pub fn streaming(
        mut self,
        handler: impl AsyncFnOnce(&mut Requests, &mut Responses) -> Result<(), Status> + 'static,
    ) {
        self.charge_gateway_client();
        let mut eviction = self.gateway_holder.eviction();
        let Call { mut requests, respond, deadline, observation, .. } = self;
        tokio::task::spawn_local(observed(observation, move || async move {
            let outgoing = Rc::new(RefCell::new(Outgoing::new(respond)));
            let account = Rc::clone(&requests.connection.account);
            let mut scope = Scope::new(account.id);
            let mut responses = Responses::new(Rc::clone(&outgoing), requests.recorder.sending(), account);

            let outcome = {
                let inbox = Rc::clone(&requests.receiver.inbox);
                let is_unary = requests.recorder.is_unary();
                let mut stopped = pin!(requests.connection.stop.wait_owned());
                let mut work = pin!(handler(&mut requests, &mut responses));
                let work_or_stop = pin!(poll_fn(|cx| {
                    let polled = gathering(scope.enter(|| work.as_mut().poll(cx)), &inbox, cx);
                    let polled = unless_evicted(polled, &mut eviction, cx);
                    if polled.is_ready() || is_unary {
                        return polled;
                    }
                    stopped.as_mut().poll(cx).map(|()| Err(status::STOPPED))
                }));
                let mut deadline = timer(deadline);
                run_cancelable(work_or_stop, &mut deadline, |cx| outgoing.borrow_mut().poll_gone(cx)).await
            };

            if let Some(outcome) = outcome {
                requests.log_outcome(status_of(&outcome));
                requests.recorder.end(status_of(&outcome));
                let _admission = requests.receiver.close();
                finish(&outgoing, outcome).await;
            }
        }));
    }
}
