//! Serves plain HTTP: HTTP/1.1 connections, and non-gRPC requests on HTTP/2 connections.
//!
//! Memory per connection is bounded. HTTP/1.1 holds one request's headers and one response. HTTP/2 holds [`PAGES_MAX`]
//! pages, plus the JSON gateway calls that its account admits. Unused request bodies are discarded.

use std::cell::RefCell;
use std::future::poll_fn;
use std::net::SocketAddr;
use std::pin::{Pin, pin};
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use h2::server::SendResponse;
use h2::{Reason, SendStream};
use http::header::CONTENT_LENGTH;
use http::{HeaderValue, Method, Request, Response};
use hyper::body::{Body, Incoming};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use tokio::sync::{Semaphore, oneshot};
use tokio::time::timeout;
use trilith_rpc::holder::FREE_BYTES;
use trilith_rpc::lasting::LastingHolder;
use trilith_rpc::pool::{Pools, Reservation};
use trilith_rpc::status;

use super::blocked_output::{BlockedOutput, ChargedSocket, TLS_UNSENT_BYTES_MAX};
use super::half_close::{HalfClosable, HalfClose};
use super::{Client, Pages};
use crate::grpc::flow_control::poll_send;
use crate::grpc::server::{
    Call, ClientGone, Diversion, IdleTimer, Options, PlainAccount, PlainAdmission, PlainHttp, PlainRequest,
    Routes, Stop, head_bytes, no_such_method,
};
use crate::input_turns::InputTurns;
use crate::json_gateway::{self, DRAIN_TIMEOUT, RequestBody, ResponseBody};
use crate::rope::{Rope, guarded};
use crate::tls::Stream;

/// Buffer size per connection, which also limits the request headers.
const BUFFER_BYTES: usize = 64 << 10;
/// One byte less than hyper's initial buffer, which keeps the read buffer of an HTTP/1.1 connection small.
///
/// hyper doubles its buffer whenever a read fills it, and keeps that size while the connection is idle. Reads that
/// never fill the initial buffer prevent that.
const READ_BYTES_MAX: u64 = (8 << 10) - 1;
/// The limit for draining an unused HTTP/2 request body. Beyond it the stream is reset.
const BODY_BYTES_MAX: usize = 256 << 10;
/// Concurrent page requests per HTTP/2 connection. Further ones wait.
const PAGES_MAX: usize = 4;
/// Every part of a response waits for the next write of its connection. After this time, it counts as blocked.
const WRITE_DELAY_MAX: Duration = Duration::from_millis(100);

/// An HTTP-only port refuses all gRPC calls.
impl Routes for Pages {
    fn route(&self, path: &str, call: Call) {
        call.refuse(no_such_method(path));
    }

    fn diversion(&self) -> Option<&Diversion> {
        self.0.site.diversion()
    }

    fn pages(&self) -> Option<&dyn PlainHttp> {
        Some(self)
    }
}

impl PlainHttp for Pages {
    fn serve_http1(
        &self,
        mut stream: Stream,
        options: Options,
        idle: IdleTimer,
        stop: Stop,
    ) -> Pin<Box<dyn Future<Output = ()>>> {
        let pages = self.clone();
        Box::pin(async move {
            let holder = LastingHolder::new(&options.pools.connections, stream.peer_addr());
            let (output, eviction) = BlockedOutput::new(holder.clone(), options.pools, stream.peer_addr());
            tokio::select! {
                biased;
                () = serve_http1(stream, holder, output, pages, options, idle, stop) => {}
                () = eviction => {}
            }
        })
    }

    fn http2_handler(&self, stream: &mut Stream, options: Options, stop: Stop) -> Box<dyn Fn(PlainRequest)> {
        self.http2_handler_with(PlainAccount::new(options.pools, stream.peer_addr()), stream, options, stop)
    }

    fn http2_handler_with(
        &self,
        account: PlainAccount,
        stream: &mut Stream,
        options: Options,
        stop: Stop,
    ) -> Box<dyn Fn(PlainRequest)> {
        let plain_handler = Http2Handler::new(self.clone(), account, stream, options, stop);
        Box::new(move |request| plain_handler.respond(request))
    }
}

/// Serves an HTTP/1.1 connection until it closes. After `stop` or a half-close, only the current request is
/// completed.
async fn serve_http1(
    mut stream: Stream,
    holder: LastingHolder,
    output: BlockedOutput,
    pages: Pages,
    options: Options,
    idle: IdleTimer,
    stop: Stop,
) {
    stream.limit_unsent(TLS_UNSENT_BYTES_MAX);
    let client = Client::new(pages, holder, &mut stream, options, stop.clone());
    let (client, half_close) = (&client, &Arc::new(HalfClose::default()));
    let grown_buffer = RefCell::new(options.pools.connections.charge(0));
    let service = service_fn(move |request: Request<Incoming>| {
        let (head, body) = request.into_parts();
        charge_growth(&mut grown_buffer.borrow_mut(), head_bytes(&head));
        half_close.tolerate(client.is_short(&head));
        async move {
            // This closes the connection. Clients such as Patroni try another server after that, but not after a 503.
            if client.is_diverted(&head) {
                return Err("clients are diverted");
            }
            // hyper keeps the space of this future while the connection is idle.
            Ok(Box::pin(client.respond(head, &mut RequestBody::Http1(body))).await)
        }
    });

    stream.limit_reads(READ_BYTES_MAX);
    // In HTTP/1.1, all output is a response.
    stream.take_turns(InputTurns::new(options.pools, Arc::default()));
    let socket = ChargedSocket { socket: HalfClosable(stream, Arc::clone(half_close)), output };
    let serving = http1::Builder::new()
        .timer(idle)
        .header_read_timeout(options.idle_timeout)
        .max_buf_size(BUFFER_BYTES)
        .title_case_headers(true)
        .serve_connection(TokioIo::new(socket), service)
        .with_upgrades();

    let mut serving = pin!(serving);
    let ended = tokio::select! {
        ended = &mut serving => Some(ended),
        () = stop.wait_owned() => None,
        () = half_close.happened() => None,
    };
    let ended = match ended {
        Some(ended) => ended,
        None => {
            serving.as_mut().graceful_shutdown();
            serving.await
        }
    };
    if let Err(error) = ended {
        log::debug!(error:% = error; "HTTP/1.1 connection ended with an error");
    }

    // After an upgrade, hyper has handed the connection over.
    Box::pin(client.serve_websocket()).await;
}

/// hyper doubles its read buffer until a request's head fits, as with a large token, and keeps that size.
fn charge_growth(charge: &mut Reservation, head_bytes: usize) {
    if head_bytes as u64 > READ_BYTES_MAX {
        charge.resize(charge.bytes().max(head_bytes.next_power_of_two()));
    }
}

/// Serves pages and the JSON gateway on one HTTP/2 connection.
#[derive(Debug)]
struct Http2Handler {
    client: Rc<Client>,
    account: PlainAccount,
    permits: Rc<Semaphore>,
    pools: &'static Pools,
    remote: Option<SocketAddr>,
}

impl Http2Handler {
    fn new(
        pages: Pages,
        account: PlainAccount,
        stream: &mut Stream,
        options: Options,
        stop: Stop,
    ) -> Http2Handler {
        let mut client = Client::new(pages, account.lasting_holder(), stream, options, stop);
        if let Some(gateway) = &mut client.gateway {
            gateway.charge_to(account.lasting_holder());
        }

        Http2Handler {
            client: Rc::new(client),
            account,
            permits: Rc::new(Semaphore::new(PAGES_MAX)),
            pools: options.pools,
            remote: stream.peer_addr(),
        }
    }

    /// Starts a task for a request.
    fn respond(&self, request: PlainRequest) {
        let Some(admission) = self.account.admit(&request.head, self.client.purpose(&request.head)) else {
            return refuse(request.respond);
        };

        let (output, eviction) =
            BlockedOutput::of_holder(self.account.lasting_charge(), self.pools, self.remote);
        let PlainRequest { head, body, mut respond, .. } = request;
        let (client, permits) = (self.client.clone(), self.permits.clone());
        tokio::task::spawn_local(async move {
            let only_head = head.method == Method::HEAD;
            let len = head.headers.get(CONTENT_LENGTH).and_then(|len| len.to_str().ok()?.parse().ok());
            let mut body = RequestBody::Http2(body, len);

            let response = async {
                // Gateway calls need no permit: a long-lived stream must not block pages.
                let permit = if client.is_page(&head) { permits.acquire().await.ok() } else { None };
                (client.respond(head, &mut body).await, permit)
            };
            let (response, _permit) = tokio::select! {
                response = response => response,
                _ = poll_fn(|cx| respond.poll_reset(cx)) => return,
            };

            let Some((mut stream, response)) = send_head(respond, response, &body, only_head) else { return };
            tokio::select! {
                biased;
                // Sending fails only if the client is gone.
                _ = send_body(&mut stream, response, body, &admission, output) => {}
                () = eviction => stream.send_reset(Reason::CANCEL),
            }
        });
    }
}

/// Refuses a request for lack of memory. It starts no task, which would need memory too.
fn refuse(mut respond: SendResponse<Rope>) {
    let (head, body) = json_gateway::error_response(&status::TOO_MANY_REQUESTS).into_parts();
    // Sending fails only if the client is gone.
    let Ok(mut stream) = respond.send_response(Response::from_parts(head, ()), false) else { return };

    // h2 would keep the body for as long as the client's window is full. Dropping the stream resets it instead.
    stream.reserve_capacity(body.len());
    if stream.capacity() >= body.len() {
        let _ = stream.send_data(body.into(), true);
    }
}

/// Begins a response. None if nothing is left to send, or the client is gone.
fn send_head(
    mut respond: SendResponse<Rope>,
    response: Response<ResponseBody>,
    request: &RequestBody,
    only_head: bool,
) -> Option<(SendStream<Rope>, ResponseBody)> {
    let (mut head, mut body) = response.into_parts();
    if let Some(length) = body.size_hint().exact() {
        head.headers.insert(CONTENT_LENGTH, HeaderValue::from(length));
    }
    if only_head {
        body = ResponseBody::Whole(Bytes::new());
    }

    let ends = body.is_end_stream() && request.has_ended();
    let stream = respond.send_response(Response::from_parts(head, ()), ends).ok()?;
    (!ends).then_some((stream, body))
}

/// Sends a body under flow control, and drains the request before ending it. Otherwise h2 would reset the stream,
/// which curl reports as a failure.
///
/// h2 queues whatever the client's windows allow, however slowly the client reads. So each part stays charged, and
/// holds up the next one, until it is written.
async fn send_body(
    stream: &mut SendStream<Rope>,
    mut body: ResponseBody,
    request: RequestBody,
    admission: &PlainAdmission,
    mut output: BlockedOutput,
) -> Result<(), ClientGone> {
    let mut last_part = None;
    while let Some(part) = poll_fn(|cx| poll_part(stream, &mut body, cx)).await? {
        output.is_last_part = body.is_end_stream();
        // A larger part has a charge already.
        let memory = admission.charge_output(part.len().min(2 * FREE_BYTES));
        let (guard, written) = oneshot::channel();
        let mut part = guarded(part, (memory, guard));
        poll_fn(|cx| output.observe(poll_send(stream, &mut part, cx))).await.map_err(|_| ClientGone)?;
        drop(part);

        match output.is_last_part {
            // The end of the stream goes out in the same write.
            true => last_part = Some(written),
            false => wait_until_written(written, &mut output).await,
        }
    }

    // If the body is too long or too slow, h2 resets the stream anyway.
    let _ = timeout(DRAIN_TIMEOUT, drain(request)).await;
    stream.send_data(Rope::default(), true).map_err(|_| ClientGone)?;
    if let Some(written) = last_part {
        wait_until_written(written, &mut output).await;
    }
    Ok(())
}

/// Waits until h2 has dropped a part's guard.
async fn wait_until_written(mut written: oneshot::Receiver<()>, output: &mut BlockedOutput) {
    if timeout(WRITE_DELAY_MAX, &mut written).await.is_err() {
        let _ = poll_fn(|cx| output.observe(Pin::new(&mut written).poll(cx))).await;
    }
}

/// Polls for the next response chunk. Fails if either side resets the stream.
fn poll_part(
    stream: &mut SendStream<Rope>,
    body: &mut ResponseBody,
    cx: &mut Context<'_>,
) -> Poll<Result<Option<Bytes>, ClientGone>> {
    match Pin::new(body).poll_frame(cx).map(Option::transpose) {
        Poll::Ready(Ok(part)) => Poll::Ready(Ok(part.and_then(|part| part.into_data().ok()))),
        Poll::Ready(Err(_)) => {
            stream.send_reset(Reason::INTERNAL_ERROR);
            Poll::Ready(Err(ClientGone))
        }
        Poll::Pending => stream.poll_reset(cx).map(|_| Err(ClientGone)),
    }
}

/// Discards a request body, up to [`BODY_BYTES_MAX`].
async fn drain(mut request: RequestBody) {
    let mut skipped = 0;
    while skipped <= BODY_BYTES_MAX
        && let Ok(Some(part)) = request.next().await
    {
        skipped += part.len();
    }
}
