//! `etcdctl console`: serves the web console on loopback, for browsers that have no certificate for the cluster.
//!
//! The page's JSON requests become gRPC calls with the tool's credentials. Any user of this machine can connect, so
//! every path must begin with a random token. Only the console's reads are forwarded.

use std::convert::Infallible;
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::{StreamExt, stream};
use http::{Method, Request, Response, StatusCode, header};
use http_body_util::combinators::UnsyncBoxBody;
use http_body_util::{BodyExt, Full, Limited, StreamBody};
use hyper::body::{Frame, Incoming};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use prost::Message;
use tokio::net::TcpListener;
use tonic::{Status, Streaming};
use trilith_gocompat::pflag::{Flag, Kind, flag};
use trilith_proto::etcdserverpb::{WatchRequest, WatchResponse};
use trilith_proto::trilithpb::OverviewRequest;

use super::Session;
use super::inspect::ask;
use crate::client::Client;
use crate::exit::Failure;
use crate::terminal::print_out;

pub(super) static CONSOLE_FLAGS: &[Flag] =
    &[flag("port", Kind::Int, "0", "Port on 127.0.0.1 (0: any free one)")];

const TOKEN_BYTES: usize = 16;
/// A request holds at most two keys, in base64.
const REQUEST_BYTES_MAX: usize = 4 << 20;
/// The pause after a failed accept, as when the process has run out of files.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

type Body = UnsyncBoxBody<Bytes, Infallible>;

pub(super) async fn console(session: &Session) -> Result<(), Failure> {
    let port = u16::try_from(session.flags.int("port")).ok().filter(|_| session.args().is_empty());
    let port =
        port.ok_or_else(|| Failure::bad_args("console takes no arguments, and a --port from 0 to 65535"))?;
    // Wrong credentials are reported here, where the user can change them.
    let client = session.connect().await?;
    ask(session, &client, "console", client.inspect().overview(OverviewRequest {})).await?;

    let cannot_listen =
        |error| Failure::error(format_args!("cannot listen on port {port}: {error}; choose another --port"));
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, port)).await.map_err(cannot_listen)?;
    let (address, secret) = (listener.local_addr().map_err(cannot_listen)?, Arc::new(secret_prefix()?));
    let url = format!("http://{address}{secret}{}", trilith_console::PATH);
    print_out(format!("The console is at {url}\nPress Ctrl-C to stop it.\n").as_bytes())?;

    loop {
        let Ok((socket, _)) = listener.accept().await else {
            tokio::time::sleep(ACCEPT_PAUSE).await;
            continue;
        };
        let (client, secret) = (client.clone(), Arc::clone(&secret));
        let service = service_fn(move |request| {
            let (client, secret) = (client.clone(), Arc::clone(&secret));
            async move { Ok::<_, Infallible>(Box::pin(respond(client, &secret, request)).await) }
        });
        // The timer closes connections that send no request.
        tokio::spawn(
            http1::Builder::new().timer(TokioTimer::new()).serve_connection(TokioIo::new(socket), service),
        );
    }
}

/// A slash and a random token.
fn secret_prefix() -> Result<String, Failure> {
    let mut token = [0; TOKEN_BYTES];
    let random = trilith_tls::cryptography().secure_random;
    random.fill(&mut token).map_err(|_| Failure::error("the system provides no random numbers"))?;
    Ok(format!("/{:032x}", u128::from_le_bytes(token)))
}

/// Removes the secret prefix, in a time that does not depend on how much of it matches.
fn strip_secret<'p>(path: &'p str, secret: &str) -> Option<&'p str> {
    let (given, rest) = path.split_at_checked(secret.len())?;
    let difference = given.bytes().zip(secret.bytes()).fold(0, |difference, (a, b)| difference | (a ^ b));
    (difference == 0).then_some(rest)
}

async fn respond(client: Client, secret: &str, request: Request<Incoming>) -> Response<Body> {
    let (head, body) = request.into_parts();
    let Some(path) = strip_secret(head.uri.path(), secret) else {
        return refusal(&Status::not_found("open the address that etcdctl console printed"));
    };
    if let Some(file) = trilith_console::file(path).filter(|_| head.method == Method::GET) {
        return file.map(whole);
    }
    let is_read = head.method == Method::POST && trilith_console::is_read(path);
    let Some(method) = trilith_json::method(path).filter(|_| is_read) else {
        let text = "etcdctl console forwards only the console's reads, with the credentials of its flags";
        return refusal(&Status::permission_denied(text));
    };
    forward(client, method, body)
        .await
        .map_or_else(|status| refusal(&status), |body| json(StatusCode::OK, body))
}

async fn forward(
    client: Client,
    method: &'static trilith_json::Method,
    body: Incoming,
) -> Result<Body, Status> {
    let invalid = |error: &dyn std::error::Error| Status::invalid_argument(error.to_string());
    let body = Limited::new(body, REQUEST_BYTES_MAX).collect().await.map_err(|error| invalid(&*error))?;
    let request = method.request(&body.to_bytes()).map_err(|error| invalid(&error))?;
    if !method.server_streams {
        return Ok(whole(transcode(method, &client.call_encoded(&method.path, &request).await?)?));
    }

    let request = WatchRequest::decode(request).map_err(|error| invalid(&error))?;
    // The page opens a new watch after a failure, so this one is not resumed.
    let (first, rest) = match open_watch(&client, request.clone()).await {
        Ok(opened) => opened,
        Err(status) => {
            // If the token has expired, the new connection logs in again.
            client.fail_over(status).await?;
            open_watch(&client, request).await?
        }
    };
    let lines = stream::iter([Ok(first)]).chain(rest).map(move |response| {
        let line = match response.and_then(|response| transcode(method, &response.encode_to_vec())) {
            Ok(result) => format!("{{\"result\":{result}}}\n"),
            Err(status) => format!("{{\"error\":{}}}\n", error_json(&status)),
        };
        Ok(Frame::data(Bytes::from(line)))
    });
    Ok(StreamBody::new(lines).boxed_unsync())
}

/// Returns the response that confirms a watch, and those that follow. A member refuses a token only in that response.
async fn open_watch(
    client: &Client,
    request: WatchRequest,
) -> Result<(WatchResponse, Streaming<WatchResponse>), Status> {
    let mut responses =
        client.watch().watch(stream::iter([request]).chain(stream::pending())).await?.into_inner();
    match responses.message().await? {
        Some(first) if first.canceled => Err(Status::permission_denied(first.cancel_reason)),
        Some(first) => Ok((first, responses)),
        None => Err(Status::unavailable("the member ended the stream")),
    }
}

fn transcode(method: &trilith_json::Method, mut response: &[u8]) -> Result<String, Status> {
    let mut json = Vec::new();
    let is_complete = method.response(response.len(), &mut json).write(&mut response, &mut json);
    let json = String::from_utf8(json).ok().filter(|_| is_complete == Ok(true));
    json.ok_or_else(|| Status::internal("the member's response cannot be decoded"))
}

fn error_json(status: &Status) -> String {
    serde_json::json!({ "code": status.code() as i32, "message": status.message() }).to_string()
}

/// The page reads the cause from the body, so one HTTP status serves all errors.
fn refusal(status: &Status) -> Response<Body> {
    json(StatusCode::BAD_REQUEST, whole(error_json(status)))
}

fn json(code: StatusCode, body: Body) -> Response<Body> {
    let response = Response::builder().status(code).header(header::CONTENT_TYPE, "application/json");
    response.header(header::X_CONTENT_TYPE_OPTIONS, "nosniff").body(body).expect("the headers are valid")
}

fn whole(text: String) -> Body {
    Full::from(text).boxed_unsync()
}
