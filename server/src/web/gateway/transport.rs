//! Calls to the member's own gRPC services, over HTTP/2 through a pipe in memory.
//!
//! Gateway calls follow the same path as network calls. So authentication, deadlines, cancellation, metrics and
//! slow-call logging need no second implementation.

use std::cell::RefCell;
use std::net::SocketAddr;

use http::header::{AUTHORIZATION, HeaderMap, HeaderName, HeaderValue};
use trilith_member::status::{self, Code, Status};

use super::services::Services;
use crate::grpc_client::{Connection, Receiver, Sender, Settings};
use crate::rpc::{self, Options, Stop};

/// Capacity of the pipe in each direction.
const PIPE_BYTES: usize = 64 << 10;

/// The prefix of headers that become metadata.
const METADATA_PREFIX: &str = "grpc-metadata-";
/// Header names that gRPC or HTTP/2 reserve. They are not forwarded as metadata.
const RESERVED: [&str; 15] = [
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
];

/// The calls of one client's connection. The pipe is opened with the first one.
#[derive(Debug)]
pub(super) struct Channel {
    pub(super) api: Services,
    /// The client's address, for the log.
    pub(super) remote: Option<SocketAddr>,
    pub(super) options: Options,
    pub(super) stop: Stop,
    pub(super) pipe: RefCell<Option<Connection>>,
}

impl Channel {
    /// Starts a call and returns its two halves. Dropping both cancels it.
    pub(super) async fn open(&self, path: &str, metadata: HeaderMap) -> Result<(Sender, Receiver), Status> {
        // Reconnect when the pipe has run out of stream ids.
        let pipe = self.pipe.borrow().clone().filter(Connection::is_usable);
        match pipe {
            Some(pipe) => pipe.open(path, metadata),
            None => self.connect().await?.open(path, metadata),
        }
    }

    async fn connect(&self) -> Result<Connection, Status> {
        let (ours, theirs) = tokio::io::duplex(PIPE_BYTES);
        let serving =
            rpc::serve_local(theirs, self.api.clone(), self.remote, self.options, self.stop.clone());
        tokio::task::spawn_local(serving);
        // The pipe breaks only when the server stops.
        let pipe =
            Connection::start(ours, None, Settings { lost: status::STOPPED, ..Settings::default() }).await?;
        *self.pipe.borrow_mut() = Some(pipe.clone());
        Ok(pipe)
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
            None if name == AUTHORIZATION => Some(AUTHORIZATION),
            _ => None,
        };
        if let Some(name) = name.filter(|_| value.to_str().is_ok()) {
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
