//! The HTTP/1.1 client for requests to members, with bounded response sizes and a small connection pool.
//!
//! It follows no redirects, and retries a request only when a pooled connection fails.

use std::io;
use std::pin::pin;
use std::sync::{Mutex, MutexGuard};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use http::request::Builder;
use http::response::Parts;
use http::{HeaderValue, Request, Response, header};
use hyper::body::{Body, Incoming};
use hyper::client::conn::http1;
use hyper_util::rt::TokioIo;
use tokio::sync::Semaphore;
use tokio::task::JoinHandle;
use tokio::time::{Instant, timeout};
use trilith_dns::HttpProxy;
use trilith_rpc::url::Url;

use crate::outbound::proxy_for_http;
pub use crate::payload::Payload;
use crate::tls::Connector;

/// etcd's default read and write timeout between peers.
pub const IO_TIMEOUT: Duration = Duration::from_secs(5);
/// etcd's dial timeout at the default election timeout.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
const ERROR_BODY_BYTES_MAX: usize = 4 << 10;

const CONCURRENT_CALLS_MAX: usize = 32;
/// Members close a connection that is idle for this long. If one still looks open then, its host may have died.
const IDLE_TIME_MAX: Duration = IO_TIMEOUT;

/// Why a request to a member has failed.
#[derive(Debug, thiserror::Error)]
pub enum RequestError {
    /// The list of URLs is empty.
    #[error("no peer URL is known")]
    NoUrls,
    /// The URL is invalid.
    #[error("{0}")]
    Url(String),
    /// Connecting failed.
    #[error("{url}: {error}")]
    Connect {
        /// The peer URL.
        url: String,
        /// What prevented the connection, such as a refused port or a failed TLS handshake.
        error: io::Error,
    },
    /// The connection broke, or the response is not valid HTTP.
    #[error("{url}: {error}")]
    Http {
        /// The peer URL.
        url: String,
        /// Tells a closed connection from a malformed response.
        error: hyper::Error,
    },
    /// The request timed out.
    #[error("{url}: request timed out")]
    Timeout {
        /// The peer URL.
        url: String,
    },
    /// The peer responded with an error status.
    #[error("{url}: {code} {text}")]
    Refused {
        /// The peer URL.
        url: String,
        /// HTTP status.
        code: u16,
        /// The response body.
        text: String,
    },
    /// The response is invalid.
    #[error("{url}: unexpected response: {what}")]
    Answer {
        /// The peer URL.
        url: String,
        /// What is wrong with it.
        what: String,
    },
}

/// Returns the next chunk of a body, skipping trailers, or `None` at its end.
pub async fn next_data(body: &mut Incoming) -> Result<Option<Bytes>, hyper::Error> {
    while let Some(frame) = std::future::poll_fn(|context| pin!(&mut *body).poll_frame(context)).await {
        if let Ok(data) = frame?.into_data() {
            return Ok(Some(data));
        }
    }
    Ok(None)
}

/// A connection to a member; it is closed when this is dropped.
#[derive(Debug)]
pub struct Connection {
    url: String,
    host: HeaderValue,
    proxy: Option<HttpProxy>,
    sender: http1::SendRequest<Payload>,
    driver: JoinHandle<()>,
}

impl Drop for Connection {
    fn drop(&mut self) {
        self.driver.abort();
    }
}

impl Connection {
    /// Connects within `limit`. Writes fail when they make no progress for `stall`.
    pub async fn open(
        dialer: &Connector,
        url: &str,
        limit: Duration,
        stall: Duration,
    ) -> Result<Connection, RequestError> {
        Connection::open_through(None, dialer, url, limit, stall).await
    }

    /// Like [`Connection::open`]. A `proxy` replaces the one that the environment selects.
    pub async fn open_through(
        proxy: Option<HttpProxy>,
        dialer: &Connector,
        url: &str,
        limit: Duration,
        stall: Duration,
    ) -> Result<Connection, RequestError> {
        let parsed = Url::parse(url).map_err(RequestError::Url)?;
        let connect = |error| RequestError::Connect { url: url.to_owned(), error };
        let proxy = proxy.or_else(|| proxy_for_http(&parsed).filter(|_| !dialer.is_direct));
        let stream = dialer.dial(&parsed, proxy.as_ref(), limit, stall).await.map_err(connect)?;

        let http = |error| RequestError::Http { url: url.to_owned(), error };
        let (sender, driving) = http1::handshake(TokioIo::new(stream)).await.map_err(http)?;
        let driver = tokio::spawn(async move {
            // The pending request reports the error.
            let _ = driving.await;
        });

        let host = parsed.host_port().and_then(|_| HeaderValue::from_str(&parsed.address).ok());
        let host = host.unwrap_or(HeaderValue::from_static("localhost"));
        Ok(Connection { url: url.to_owned(), host, proxy, sender, driver })
    }

    /// Sends a request and waits for the response headers.
    pub async fn send(
        &mut self,
        request: Builder,
        payload: Payload,
    ) -> Result<Response<Incoming>, RequestError> {
        let mut request: Request<Payload> =
            request.body(payload).map_err(|error| RequestError::Url(error.to_string()))?;
        request.headers_mut().insert(header::HOST, self.host.clone());
        if let Some(proxy) = &self.proxy {
            proxy.prepare(&mut request).map_err(|error| RequestError::Url(error.to_string()))?;
        }

        let http = |error| RequestError::Http { url: self.url.clone(), error };
        self.sender.ready().await.map_err(http)?;
        self.sender.send_request(request).await.map_err(http)
    }

    /// Whether no close has been observed yet.
    pub fn is_open(&self) -> bool {
        !self.sender.is_closed()
    }

    /// The URL that was dialed.
    pub fn url(&self) -> &str {
        &self.url
    }
}

/// Reads a whole response. Fails on an error status or a body of more than `max` bytes.
pub async fn read_response(
    url: &str,
    response: Response<Incoming>,
    max: usize,
) -> Result<(Parts, Bytes), RequestError> {
    let (head, mut body) = response.into_parts();
    let max = if head.status.is_success() { max } else { ERROR_BODY_BYTES_MAX };

    let mut read = BytesMut::new();
    let http = |error| RequestError::Http { url: url.to_owned(), error };
    while let Some(data) = next_data(&mut body).await.map_err(http)? {
        if read.len() + data.len() > max {
            return Err(RequestError::Answer { url: url.to_owned(), what: format!("more than {max} bytes") });
        }
        read.extend_from_slice(&data);
    }

    if !head.status.is_success() {
        let text = String::from_utf8_lossy(&read).trim_end().to_owned();
        return Err(RequestError::Refused { url: url.to_owned(), code: head.status.as_u16(), text });
    }
    Ok((head, read.freeze()))
}

async fn connect(dialer: &Connector, url: &str, limit: Duration) -> Result<Connection, RequestError> {
    Connection::open(dialer, url, limit.min(dialer.timeout(CONNECT_TIMEOUT)), dialer.timeout(IO_TIMEOUT))
        .await
}

/// Sends one request on a new connection.
pub async fn call(
    dialer: &Connector,
    url: &str,
    request: Builder,
    body: Bytes,
    limit: Duration,
    response_bytes_max: usize,
) -> Result<(Parts, Bytes), RequestError> {
    let exchange = async {
        let mut connection = connect(dialer, url, limit).await?;
        let response = connection.send(request, Payload::of(body)).await?;
        read_response(url, response, response_bytes_max).await
    };
    match timeout(limit, exchange).await {
        Ok(outcome) => outcome,
        Err(_) => Err(RequestError::Timeout { url: url.to_owned() }),
    }
}

/// Reuses connections for frequent requests, mostly to the leader, and limits their concurrency.
#[derive(Debug)]
pub struct Pool {
    permits: Semaphore,
    idle: Mutex<Vec<IdleConnection>>,
}

#[derive(Debug)]
struct IdleConnection {
    connection: Connection,
    since: Instant,
}

impl Default for Pool {
    fn default() -> Pool {
        Pool::new(CONCURRENT_CALLS_MAX)
    }
}

impl Pool {
    /// Creates a pool that makes up to `calls` requests at a time, each on its own connection.
    pub fn new(calls: usize) -> Pool {
        Pool { permits: Semaphore::new(calls), idle: Mutex::default() }
    }

    /// Sends one request. If the peer has closed the pooled connections, retries on a new one.
    pub async fn call(
        &self,
        dialer: &Connector,
        url: &str,
        request: impl Fn() -> Builder,
        body: Bytes,
        limit: Duration,
        response_bytes_max: usize,
    ) -> Result<(Parts, Bytes), RequestError> {
        let exchange = async {
            let _permit = self.permits.acquire().await.expect("never closed");
            while let Some(connection) = self.take_idle(url) {
                match self.exchange(connection, request(), body.clone(), response_bytes_max).await {
                    Err(RequestError::Http { .. }) => {}
                    outcome => return outcome,
                }
            }
            let connection = connect(dialer, url, limit).await?;
            self.exchange(connection, request(), body, response_bytes_max).await
        };
        match timeout(limit, exchange).await {
            Ok(outcome) => outcome,
            Err(_) => Err(RequestError::Timeout { url: url.to_owned() }),
        }
    }

    /// Closes the idle connections to a URL, so that the next call looks its host up again.
    pub fn close_idle(&self, url: &str) {
        self.idle().retain(|idle| idle.connection.url() != url);
    }

    /// Returns the connection to the pool if the response was read completely.
    async fn exchange(
        &self,
        mut connection: Connection,
        request: Builder,
        body: Bytes,
        response_bytes_max: usize,
    ) -> Result<(Parts, Bytes), RequestError> {
        let response = connection.send(request, Payload::of(body)).await?;
        let outcome = read_response(connection.url(), response, response_bytes_max).await;
        if matches!(outcome, Ok(_) | Err(RequestError::Refused { .. })) {
            self.idle().push(IdleConnection { connection, since: Instant::now() });
        }
        outcome
    }

    fn take_idle(&self, url: &str) -> Option<Connection> {
        let mut idle = self.idle();
        idle.retain(|idle| idle.connection.is_open() && idle.since.elapsed() < IDLE_TIME_MAX);
        let position = idle.iter().position(|idle| idle.connection.url() == url)?;
        Some(idle.swap_remove(position).connection)
    }

    fn idle(&self) -> MutexGuard<'_, Vec<IdleConnection>> {
        self.idle.lock().expect("no holder of this lock panics")
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpListener;
    use trilith_tls::Settings;

    use super::*;
    use crate::tls::Handshakes;

    /// Responds to each request with the number of its connection, and closes none.
    async fn serve(listener: TcpListener) {
        for number in 0..10 {
            let (mut socket, _) = listener.accept().await.unwrap();
            let response = format!("HTTP/1.1 200 OK\r\nContent-Length: 1\r\n\r\n{number}");
            tokio::spawn(async move {
                while socket.read(&mut [0; 1024]).await.is_ok_and(|len| len > 0) {
                    socket.write_all(response.as_bytes()).await.unwrap();
                }
            });
        }
    }

    #[tokio::test]
    async fn a_connection_is_not_reused_after_its_peer_should_have_closed_it() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        tokio::spawn(serve(listener));
        let dialer = Connector::new(Settings::default(), Handshakes::default());
        let pool = Pool::default();

        let mut connections = Vec::new();
        for idle_seconds in [0, 1, 5] {
            tokio::time::pause();
            tokio::time::advance(Duration::from_secs(idle_seconds)).await;
            tokio::time::resume();

            let call = pool.call(&dialer, &url, || Request::get("/"), Bytes::new(), 10 * IO_TIMEOUT, 1);
            connections.push(call.await.unwrap().1);
        }
        assert_eq!(connections, ["0", "0", "1"]);
    }
}
