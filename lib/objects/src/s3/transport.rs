//! HTTP for S3 and for the sources of credentials.
//!
//! Timeouts measure progress, so a transfer may take any time while it moves. Error responses repeat keys and tokens;
//! only their status and error code leave this file.
//!
//! An upload shows progress only when the connection accepts more bytes. Buffers on the way hold megabytes, which a
//! slow link drains unseen. So the stall timeout of an upload begins when the slowest supported link would have sent
//! them. The kernel ends a connection that accepts nothing sooner than that.

use std::convert::Infallible;
use std::error::Error;
use std::io::{self, ErrorKind};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::pin::pin;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::{StreamExt, stream};
use http::header::CONTENT_LENGTH;
use http::{Method, StatusCode};
use http_body_util::{BodyExt, StreamBody};
use hyper::body::Frame;
use object_store::ClientOptions;
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpResponse, HttpResponseBody,
    HttpService,
};
use reqwest::{Body, Client, Response, Url};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

/// An upload makes progress whenever the connection accepts this much.
const FRAME_BYTES: usize = 32 << 10;
/// The slowest supported link sends this much in one stall timeout: 8.7 KB/s with the default.
const SLOWEST_BYTES_PER_TIMEOUT: u32 = 128 << 10;
/// The most bytes that are assumed to be in buffers. Linux's send buffer grows to 4 MiB by default.
const MAX_BUFFERED_BYTES: usize = 8 << 20;
/// How long the kernel keeps a connection whose peer acknowledges nothing, or keeps its window closed.
const TCP_TIMEOUT: Duration = Duration::from_secs(60);
/// The limit for a response other than an object. A page of 1,000 names needs far less.
const MAX_DOCUMENT_BYTES: usize = 8 << 20;
/// For how many more stall timeouts a server may stay silent while it joins the parts of an upload.
const COMPLETION_TIMEOUT_FACTOR: u32 = 20;

/// The HTTP clients for one set of trusted CAs.
#[derive(Debug)]
struct Clients {
    tls: trilith_tls::Configs,
    /// Obeys `HTTPS_PROXY`, `HTTP_PROXY` and `NO_PROXY`.
    proxied: Client,
    direct: Client,
}

impl Clients {
    fn new(tls: trilith_tls::Configs, endpoint: &Url, stall_timeout: Duration) -> io::Result<Clients> {
        let builder = || {
            Client::builder()
                .tls_backend_preconfigured((*tls.client).clone())
                .user_agent(concat!("trilith/", env!("CARGO_PKG_VERSION")))
                .http1_only()
                // reqwest races IPv6 and IPv4. It divides this time among the addresses of each.
                .connect_timeout(stall_timeout)
                .tcp_user_timeout(TCP_TIMEOUT)
                // A redirect would carry the session token to another host.
                .redirect(reqwest::redirect::Policy::none())
        };

        let proxied = builder().build().map_err(io::Error::other)?;
        let mut direct = builder().no_proxy();
        // Such names mean this machine (RFC 6761), but not every resolver knows that.
        if let Some(host) = endpoint.domain().filter(|host| host.ends_with(".localhost")) {
            direct = direct
                .resolve_to_addrs(host, &[(Ipv4Addr::LOCALHOST, 0).into(), (Ipv6Addr::LOCALHOST, 0).into()]);
        }
        let direct = direct.build().map_err(io::Error::other)?;
        Ok(Clients { tls, proxied, direct })
    }
}

#[derive(Debug, Clone)]
pub(super) struct Transport {
    source: Arc<trilith_tls::Source>,
    endpoint: Url,
    clients: Arc<Mutex<Clients>>,
    is_direct: bool,
    stall_timeout: Duration,
    /// The number of requests whose stall timeout has not begun yet.
    draining: Arc<AtomicU64>,
}

/// Counts a request in `Transport::draining` until it is dropped.
struct Draining<'a>(&'a AtomicU64);

impl Drop for Draining<'_> {
    fn drop(&mut self) {
        let before = self.0.fetch_sub(1, Ordering::Relaxed);
        assert!(before > 0, "a request is subtracted only after it was counted");
    }
}

impl Transport {
    /// Trusts the CAs in `ca_file`, or the system's if it is empty.
    pub(super) fn new(ca_file: &str, endpoint: &Url, stall_timeout: Duration) -> io::Result<Transport> {
        let settings = trilith_tls::Settings { trusted_ca_file: ca_file.into(), ..Default::default() };
        let source = trilith_tls::Source::open(settings)
            .map_err(|error| io::Error::other(format!("cannot use AWS_CA_BUNDLE: {error}")))?;
        let clients = Clients::new(source.current(Instant::now()), endpoint, stall_timeout)?;
        Ok(Transport {
            source: Arc::new(source),
            endpoint: endpoint.clone(),
            clients: Arc::new(Mutex::new(clients)),
            is_direct: false,
            stall_timeout,
            draining: Arc::default(),
        })
    }

    /// The client for a URL. A client's CAs are fixed, so a changed file needs new clients.
    fn client(&self, url: &Url) -> Client {
        let mut clients = self.clients.lock().unwrap_or_else(PoisonError::into_inner);
        let tls = self.source.current(Instant::now());
        if !Arc::ptr_eq(&tls.client, &clients.tls.client)
            && let Ok(renewed) = Clients::new(tls, &self.endpoint, self.stall_timeout)
        {
            *clients = renewed;
        }
        if self.is_direct || is_loopback(url) { clients.direct.clone() } else { clients.proxied.clone() }
    }

    /// Whether an upload may still be on its way, or the server may still be joining its parts.
    pub(super) fn is_sending(&self) -> bool {
        self.draining.load(Ordering::Relaxed) > 0
    }

    /// Waits for a time in which a healthy request may show no progress, and then for the stall timeout.
    async fn stall(&self, unseen: Duration) {
        if !unseen.is_zero() {
            self.draining.fetch_add(1, Ordering::Relaxed);
            let _draining = Draining(&self.draining);
            sleep(unseen).await;
        }
        sleep(self.stall_timeout).await;
    }

    /// A transport that never uses a proxy.
    pub(super) fn direct(&self) -> Transport {
        Transport { is_direct: true, ..self.clone() }
    }

    /// Sends a request once, and returns the body of a successful response.
    pub(super) async fn fetch(&self, request: http::request::Builder, body: &str) -> io::Result<String> {
        let request = request.body(body.to_owned().into()).map_err(io::Error::other)?;
        let exchange = async { self.document(&mut self.send(request).await?).await };
        let bytes = exchange.await.map_err(|error| cause(&error))?;
        Ok(String::from_utf8_lossy(&bytes).trim().to_owned())
    }

    /// Waits for the head of a successful response.
    async fn send(&self, request: HttpRequest) -> Result<Response, HttpError> {
        let (mut head, body) = request.into_parts();
        let url = Url::parse(&head.uri.to_string())
            .map_err(|_| permanent(ErrorKind::InvalidInput, "invalid URL"))?;
        let completes =
            head.method == Method::POST && url.query().is_some_and(|query| query.contains("uploadId"));
        let joining = self.stall_timeout * if completes { COMPLETION_TIMEOUT_FACTOR } else { 0 };
        let mut request = self.client(&url).request(head.method.clone(), url);

        // The offset of the last frame that the connection has accepted.
        let (progress, mut offset) = watch::channel(0);
        if matches!(head.method, Method::PUT | Method::POST) {
            let bytes = body.collect().await?.to_bytes();
            head.headers.insert(CONTENT_LENGTH, bytes.len().into());
            request = request.body(reporting_body(bytes, progress.clone()));
        }

        // Each accepted frame restarts the timer.
        let mut sending = pin!(request.headers(head.headers).send());
        let mut response = loop {
            let buffered = MAX_BUFFERED_BYTES.min(*offset.borrow_and_update()) as u32;
            let unseen = joining + self.stall_timeout * buffered / SLOWEST_BYTES_PER_TIMEOUT;
            tokio::select! {
                biased;
                response = &mut sending => break response.map_err(broken)?,
                Ok(()) = offset.changed() => {}
                () = self.stall(unseen) => return Err(stalled(unseen + self.stall_timeout)),
            }
        };

        if response.status().is_success() {
            return Ok(response);
        }
        // The response to HEAD has no body with an error code.
        if head.method == Method::HEAD && response.status() == StatusCode::NOT_FOUND {
            return Err(permanent(ErrorKind::NotFound, "the server answered 404 Not Found"));
        }
        Err(error_of_response(response.status(), &self.document(&mut response).await.unwrap_or_default()))
    }

    async fn chunk(&self, response: &mut Response) -> Result<Option<Bytes>, HttpError> {
        let chunk = timeout(self.stall_timeout, response.chunk()).await;
        chunk.map_err(|_| stalled(self.stall_timeout))?.map_err(broken)
    }

    async fn document(&self, response: &mut Response) -> Result<Vec<u8>, HttpError> {
        let mut document = Vec::new();
        while let Some(chunk) = self.chunk(response).await? {
            if document.len() + chunk.len() > MAX_DOCUMENT_BYTES {
                return Err(permanent(ErrorKind::Other, "the response is too long"));
            }
            document.extend_from_slice(&chunk);
        }
        Ok(document)
    }
}

#[async_trait::async_trait]
impl HttpService for Transport {
    async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let is_download = request.method() == Method::GET && request.uri().query().is_none();
        let mut response = self.send(request).await?;
        let (status, headers) = (response.status(), response.headers().clone());
        let mut converted = HttpResponse::new(if is_download {
            let frames =
                stream::try_unfold((self.clone(), response), |(transport, mut response)| async move {
                    let chunk = transport.chunk(&mut response).await?;
                    Ok(chunk.map(|chunk| (Frame::data(chunk), (transport, response))))
                });
            HttpResponseBody::new(StreamBody::new(frames))
        } else {
            let document = self.document(&mut response).await?;
            // The completion of an upload can fail after its status was sent.
            if element(&String::from_utf8_lossy(&document), "Code").is_some() {
                return Err(error_of_response(status, &document));
            }
            document.into()
        });

        (*converted.status_mut(), *converted.headers_mut()) = (status, headers);
        Ok(converted)
    }
}

impl HttpConnector for Transport {
    fn connect(&self, _: &ClientOptions) -> object_store::Result<HttpClient> {
        Ok(HttpClient::new(self.clone()))
    }
}

fn is_loopback(url: &Url) -> bool {
    let host = url.host_str().unwrap_or_default().trim_matches(['[', ']']);
    host.rsplit('.').next() == Some("localhost")
        || host.parse::<IpAddr>().is_ok_and(|address| address.is_loopback())
}

fn reporting_body(bytes: Bytes, progress: watch::Sender<usize>) -> Body {
    Body::wrap(StreamBody::new(stream::iter((0..bytes.len()).step_by(FRAME_BYTES)).map(move |at| {
        progress.send_replace(at);
        Ok::<_, Infallible>(Frame::data(bytes.slice(at..bytes.len().min(at + FRAME_BYTES))))
    })))
}

/// The raw text of the first XML element of this name.
pub(super) fn element<'a>(xml: &'a str, name: &str) -> Option<&'a str> {
    Some(xml.split_once(&format!("<{name}>"))?.1.split_once('<')?.0.trim())
}

/// An error after which object_store repeats the request. All our requests are safe to repeat.
fn transient(kind: ErrorKind, text: &str) -> HttpError {
    HttpError::new(HttpErrorKind::Request, io::Error::new(kind, text))
}

fn permanent(kind: ErrorKind, text: &str) -> HttpError {
    HttpError::new(HttpErrorKind::Unknown, io::Error::new(kind, text))
}

fn stalled(limit: Duration) -> HttpError {
    transient(ErrorKind::TimedOut, &format!("the request made no progress for {limit:?}"))
}

fn broken(error: reqwest::Error) -> HttpError {
    let server = error.url().map_or("the server", Url::authority).to_owned();
    let cause = sources(&error.without_url()).last().map(ToString::to_string).unwrap_or_default();
    let advice = if cause.contains("certificate") { "; AWS_CA_BUNDLE names the trusted CAs" } else { "" };
    transient(ErrorKind::Other, &format!("the connection to {server} failed: {cause}{advice}"))
}

/// Decides from the status and the error code whether the request is repeated, and adds advice.
fn error_of_response(status: StatusCode, body: &[u8]) -> HttpError {
    let body = String::from_utf8_lossy(body);
    let is_word = |code: &&str| code.len() <= 64 && code.chars().all(|c| c.is_ascii_alphanumeric());
    let code = element(&body, "Code").filter(is_word).or(status.canonical_reason()).unwrap_or_default();
    let text = |advice: &str| format!("the server answered {} {code}{advice}", status.as_u16());
    match (status.as_u16(), code) {
        (200 | 408 | 429 | 500.., _) | (_, "RequestTimeout") => transient(ErrorKind::Other, &text("")),
        (_, "NoSuchKey") => permanent(ErrorKind::NotFound, &text("")),
        (_, "NoSuchBucket") => permanent(ErrorKind::Other, &text("; create the bucket first")),
        (_, "RequestTimeTooSkewed") => permanent(ErrorKind::Other, &text("; set this machine's clock")),
        (300..=399, _) | (_, "AuthorizationHeaderMalformed" | "IllegalLocationConstraintException") => {
            permanent(ErrorKind::Other, &text("; check AWS_REGION and AWS_ENDPOINT_URL"))
        }
        (401 | 403, _) => {
            permanent(ErrorKind::PermissionDenied, &text("; check the credentials and their permissions"))
        }
        _ => permanent(ErrorKind::Other, &text("")),
    }
}

fn sources<'a>(error: &'a (dyn Error + 'static)) -> impl Iterator<Item = &'a (dyn Error + 'static)> {
    std::iter::successors(Some(error), |&error| error.source())
}

/// Finds our own error beneath those of object_store. Its parsers' errors are dropped: they may quote the response.
pub(super) fn cause(error: &(dyn Error + 'static)) -> io::Error {
    if let Some(object_store::Error::InvalidPath { source }) = error.downcast_ref() {
        return io::Error::other(format!("unusable object name: {:?}", source.to_string()));
    }
    let own = sources(error).find_map(|error| error.downcast_ref::<io::Error>());
    own.map_or_else(malformed, |error| io::Error::new(error.kind(), error.to_string()))
}

pub(super) fn malformed() -> io::Error {
    io::Error::other("the response does not follow the S3 protocol; check AWS_ENDPOINT_URL")
}
