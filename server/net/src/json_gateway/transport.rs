//! Calls to the member's own gRPC services, over HTTP/2 through a pipe in memory.
//!
//! Gateway calls follow the same path as network calls. So authentication, deadlines, cancellation, metrics and
//! slow-call logging need no second implementation.
//!
//! A pipe takes about 45 KiB, so the connections of a thread share a few. A call gets a pipe of its own while there
//! are enough, because the services take each pipe for one client.

use std::cell::Cell;
use std::collections::HashMap;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, PoisonError, Weak};
use std::thread::{self, ThreadId};
use std::time::Duration;

use http::header::{AUTHORIZATION, HeaderMap, HeaderName, HeaderValue, USER_AGENT};
use tokio::time::sleep;
use trilith_rpc::holder::FREE_BYTES;
use trilith_rpc::status::{self, Code, Status};

use super::services::{CLIENT_ADDRESS, CLIENT_COMMON_NAME, CLIENT_HOLDER, Services};
use super::shared_holders::SharedHolder;
use crate::grpc::client::{Connection, Receiver, Sender, Settings};
use crate::grpc::server::{self, Options, Routes, Stop};

/// Capacity of the pipe in each direction.
const PIPE_BYTES: usize = 32 << 10;
/// The number of pipes per thread. Further calls share them.
const PIPES_MAX: usize = 64;
const IDLE_CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// The prefix of headers that become metadata.
const METADATA_PREFIX: &str = "grpc-metadata-";
/// Header names that gRPC, HTTP/2 or the gateway reserve. They are not forwarded as metadata.
const RESERVED: [&str; 18] = [
    "connection",
    "content-length",
    "content-type",
    "grpc-encoding",
    "grpc-message",
    "grpc-message-type",
    "grpc-status",
    "grpc-timeout",
    "host",
    "keep-alive",
    "proxy-connection",
    "te",
    "transfer-encoding",
    "upgrade",
    "user-agent",
    "x-forwarded-common-name",
    "x-forwarded-for",
    "x-forwarded-holder",
];

/// A client's address, and the common name of its certificate.
pub(crate) type ClientName = (Option<SocketAddr>, Option<Arc<str>>);

/// The pipes of one thread. The lock keeps a burst of calls from opening one each.
type ThreadPipes = Arc<tokio::sync::Mutex<Vec<Connection>>>;

/// The pipes of all threads.
#[derive(Debug)]
pub(crate) struct Pipes {
    api: Services,
    by_thread: Mutex<HashMap<ThreadId, ThreadPipes>>,
}

impl Pipes {
    pub(crate) fn new(routes: impl Routes + Sync) -> Pipes {
        Pipes { api: Services::new(routes), by_thread: Mutex::default() }
    }

    /// Returns the channel of a connection that the current thread serves.
    pub(crate) fn channel(&self, (remote, common_name): ClientName, options: Options, stop: Stop) -> Channel {
        let mut by_thread = self.by_thread.lock().unwrap_or_else(PoisonError::into_inner);
        Channel {
            api: self.api.clone(),
            remote: remote.and_then(|remote| remote.to_string().try_into().ok()),
            common_name: common_name
                .and_then(|name| name.replace(char::is_control, "\u{fffd}").try_into().ok()),
            // This limit applies to each client's connection, and a pipe serves many.
            options: Options { max_concurrent_streams: u32::MAX, ..options },
            stop,
            pipes: Arc::clone(by_thread.entry(thread::current().id()).or_default()),
            last_pipe: Cell::new(0),
            holder: None,
        }
    }
}

/// The calls of one client's connection.
#[derive(Debug)]
pub(crate) struct Channel {
    api: Services,
    /// The client's address, for the log.
    remote: Option<HeaderValue>,
    common_name: Option<HeaderValue>,
    options: Options,
    stop: Stop,
    pipes: ThreadPipes,
    /// The position of the pipe that the previous call used.
    last_pipe: Cell<usize>,
    /// None for HTTP/1.1, where the call stands for its connection.
    pub(super) holder: Option<SharedHolder>,
}

impl Channel {
    /// Starts a call and returns its two halves. Dropping both cancels it.
    pub(crate) async fn open(
        &self,
        path: &str,
        mut metadata: HeaderMap,
    ) -> Result<(Sender, Receiver), Status> {
        if let Some(remote) = &self.remote {
            metadata.insert(CLIENT_ADDRESS, remote.clone());
        }
        if let Some(name) = &self.common_name {
            metadata.insert(CLIENT_COMMON_NAME, name.clone());
        }
        if let Some(holder) = &self.holder {
            metadata.insert(CLIENT_HOLDER, holder.id.into());
        }

        let mut pipes = self.pipes.lock().await;
        let position = self.choose(&pipes);
        match pipes.get_mut(position) {
            Some(pipe) if pipe.is_usable() => {}
            // The pipe has run out of stream ids. Its open calls keep it alive.
            Some(pipe) => *pipe = self.connect().await?,
            None => {
                pipes.push(self.connect().await?);
                if pipes.len() == 1 {
                    tokio::task::spawn_local(close_idle_pipes(Arc::downgrade(&self.pipes)));
                }
            }
        }
        self.last_pipe.set(position);
        pipes[position].open(path, metadata)
    }

    /// Returns the position of an idle pipe, preferably the previous one; or else of a new one, or the least busy one.
    fn choose(&self, pipes: &[Connection]) -> usize {
        let calls = |position: usize| pipes.get(position).map_or(0, Connection::open_calls);
        if pipes.get(self.last_pipe.get()).is_some_and(|pipe| pipe.open_calls() == 0) {
            return self.last_pipe.get();
        }
        (0..PIPES_MAX.min(pipes.len() + 1)).min_by_key(|position| calls(*position)).unwrap_or(0)
    }

    async fn connect(&self) -> Result<Connection, Status> {
        let (ours, theirs) = tokio::io::duplex(PIPE_BYTES);
        let serving = server::serve_local(theirs, self.api.clone(), None, self.options, self.stop.clone());
        tokio::task::spawn_local(serving);
        // The pipe breaks only when the server stops. It has no latency, so a small window costs little.
        let settings =
            Settings { lost: status::STOPPED, window_bytes: FREE_BYTES as u32, ..Settings::default() };
        Connection::start(ours, None, settings).await
    }
}

/// Returns when no pipe is left. Only its end frees the tables that a pipe has grown for its clients.
async fn close_idle_pipes(pipes: Weak<tokio::sync::Mutex<Vec<Connection>>>) {
    loop {
        sleep(IDLE_CHECK_INTERVAL).await;
        let Some(pipes) = pipes.upgrade() else { return };
        let mut pipes = pipes.lock().await;
        pipes.retain(|pipe| pipe.open_calls() > 0);
        if pipes.is_empty() {
            return;
        }
    }
}

/// Builds the gRPC request headers from those HTTP headers that grpc-gateway forwards and the member uses.
pub(super) fn metadata(headers: &HeaderMap) -> Result<HeaderMap, Status> {
    let mut metadata = HeaderMap::new();
    // Makes a member behind the gRPC proxy ignore the name in the proxy's certificate.
    metadata.insert("grpcgateway-accept", HeaderValue::from_static("*/*"));

    for (name, value) in headers {
        let name = match name.as_str().strip_prefix(METADATA_PREFIX) {
            Some(name) if !RESERVED.contains(&name) => HeaderName::from_bytes(name.as_bytes()).ok(),
            None if name == AUTHORIZATION || name == USER_AGENT => Some(name.clone()),
            _ => None,
        };
        if let Some(name) = name.filter(|name| name == USER_AGENT || value.to_str().is_ok()) {
            metadata.append(name, value.clone());
        }
    }

    if let Some(timeout) = headers.get("grpc-timeout").filter(|timeout| !timeout.is_empty()) {
        let text = String::from_utf8_lossy(timeout.as_bytes());
        let Some(nanoseconds) = nanoseconds(&text) else {
            let message = format!("invalid grpc-timeout: {text}").into();
            return Err(Status { code: Code::InvalidArgument, message });
        };
        match nanoseconds {
            ..0 => return Err(status::DEADLINE_EXCEEDED),
            // grpc-gateway treats zero as no deadline.
            0 => {}
            1.. => drop(metadata.insert("grpc-timeout", timeout_of(nanoseconds))),
        }
    }
    Ok(metadata)
}

/// gRPC's units of time in nanoseconds, the smallest first.
const UNITS: [(char, i128); 6] = [
    ('n', 1),
    ('u', 1_000),
    ('m', 1_000_000),
    ('S', 1_000_000_000),
    ('M', 60_000_000_000),
    ('H', 3_600_000_000_000),
];

/// Parses Grpc-Timeout as grpc-gateway does: an optional sign, any number of digits and a unit.
fn nanoseconds(text: &str) -> Option<i128> {
    let (at, last) = text.char_indices().next_back()?;
    let (_, unit) = UNITS.iter().find(|(name, _)| *name == last)?;
    let count: i64 = text[..at].parse().ok()?;
    Some(i128::from(count) * unit)
}

/// Formats a gRPC timeout: at most eight digits, rounded up.
fn timeout_of(nanoseconds: i128) -> HeaderValue {
    const COUNT_MAX: i128 = 99_999_999;
    let counts = UNITS.iter().map(|(name, unit)| (name, (nanoseconds + unit - 1) / unit));
    let fitting = counts.clone().find(|(_, count)| *count <= COUNT_MAX);
    let (name, count) = fitting.unwrap_or((&'H', COUNT_MAX));
    HeaderValue::try_from(format!("{count}{name}")).expect("digits and a letter are a valid header value")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn metadata(headers: &[(&'static str, &'static str)]) -> Result<Vec<String>, Status> {
        let headers = headers
            .iter()
            .map(|(name, value)| (HeaderName::from_static(name), HeaderValue::from_static(value)))
            .collect();
        let metadata = super::metadata(&headers)?;
        let text =
            |(name, value): (&HeaderName, &HeaderValue)| format!("{name}: {}", value.to_str().unwrap());
        Ok(metadata.iter().map(text).skip(1).collect())
    }

    #[test]
    fn headers_become_metadata() {
        let headers = [
            ("accept", "*/*"),
            ("authorization", "t"),
            ("grpc-metadata-hasleader", "true"),
            ("grpc-metadata-content-length", "7"),
            ("grpc-metadata-x-forwarded-for", "127.0.0.9:9"),
            ("grpc-metadata-x-forwarded-common-name", "root"),
            ("grpc-metadata-", "x"),
        ];
        assert_eq!(metadata(&headers).unwrap(), ["authorization: t", "hasleader: true"]);
    }

    #[test]
    fn timeouts_are_those_of_the_gateway() {
        for (given, passed) in [
            ("5S", "5000000u"),
            ("20m", "20000000n"),
            ("+1n", "1n"),
            ("123456789012S", "34293553H"),
            ("9223372036854775807H", "99999999H"),
        ] {
            assert_eq!(metadata(&[("grpc-timeout", given)]).unwrap(), [format!("grpc-timeout: {passed}")]);
        }
        for none in ["", "0S"] {
            assert!(metadata(&[("grpc-timeout", none)]).unwrap().is_empty());
        }
        for bad in ["S", "5", "5x", "x5S", "99999999999999999999S"] {
            let status = metadata(&[("grpc-timeout", bad)]).unwrap_err();
            assert_eq!(status.message, format!("invalid grpc-timeout: {bad}"));
        }
        assert_eq!(metadata(&[("grpc-timeout", "-1S")]).unwrap_err(), status::DEADLINE_EXCEEDED);
    }
}
