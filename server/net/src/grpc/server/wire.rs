//! gRPC's HTTP/2 headers and trailers: status, message, timeout and content type.

use std::time::Duration;

use http::header::{CONTENT_TYPE, HeaderMap, HeaderName, HeaderValue};
use http::{Method, Response, StatusCode, request};
use trilith_rpc::status::{Code, Status};

use crate::error_text::shortened;
use crate::percent;

const GRPC_STATUS: HeaderName = HeaderName::from_static("grpc-status");
const GRPC_MESSAGE: HeaderName = HeaderName::from_static("grpc-message");
pub(super) const GRPC_ENCODING: HeaderName = HeaderName::from_static("grpc-encoding");
const GRPC_CONTENT: HeaderValue = HeaderValue::from_static("application/grpc");

/// The HTTP and gRPC statuses for a request that is not a valid call.
pub(super) struct InvalidCall {
    pub(super) http: StatusCode,
    pub(super) status: Status,
}

/// Checks the method, content type and encoding. Returns the client's timeout, and whether it may use gzip.
pub(super) fn check_request(parts: &request::Parts) -> Result<(Option<Duration>, bool), InvalidCall> {
    let refuse = |http, code, message: String| {
        Err(InvalidCall { http, status: Status { code, message: message.into() } })
    };

    if parts.method != Method::POST {
        let message =
            format!("Received a HEADERS frame with :method {:?} which should be POST", parts.method.as_str());
        return refuse(StatusCode::METHOD_NOT_ALLOWED, Code::Internal, message);
    }
    if !is_grpc(&parts.headers) {
        let content = parts.headers.get(CONTENT_TYPE).map_or(&b""[..], HeaderValue::as_bytes);
        let message = format!("invalid gRPC request content-type {:?}", String::from_utf8_lossy(content));
        return refuse(StatusCode::UNSUPPORTED_MEDIA_TYPE, Code::InvalidArgument, message);
    }

    let is_gzip = match parts.headers.get(GRPC_ENCODING).map(HeaderValue::as_bytes) {
        None | Some(b"" | b"identity") => false,
        Some(b"gzip") => true,
        Some(other) => {
            let name = String::from_utf8_lossy(other);
            let message = format!("grpc: Decompressor is not installed for grpc-encoding {name:?}");
            return refuse(StatusCode::OK, Code::Unimplemented, message);
        }
    };

    match parts.headers.get("grpc-timeout") {
        None => Ok((None, is_gzip)),
        Some(value) => match parse_timeout(value.as_bytes()) {
            Some(timeout) => Ok((Some(timeout), is_gzip)),
            None => {
                let message =
                    format!("malformed grpc-timeout: {:?}", String::from_utf8_lossy(value.as_bytes()));
                refuse(StatusCode::BAD_REQUEST, Code::Internal, message)
            }
        },
    }
}

/// Whether a request has gRPC's content type.
pub(super) fn is_grpc(headers: &HeaderMap) -> bool {
    headers.get(CONTENT_TYPE).is_some_and(|value| is_grpc_content(value.as_bytes()))
}

/// `application/grpc`, alone or with a `+` or `;` suffix.
fn is_grpc_content(value: &[u8]) -> bool {
    let base = b"application/grpc";
    value.len() >= base.len()
        && value[..base.len()].eq_ignore_ascii_case(base)
        && matches!(value.get(base.len()), None | Some(b'+' | b';'))
}

/// Parses `grpc-timeout`: up to eight digits and a unit.
fn parse_timeout(value: &[u8]) -> Option<Duration> {
    let (unit, digits) = value.split_last()?;
    if digits.is_empty() || digits.len() > 8 || !digits.iter().all(u8::is_ascii_digit) {
        return None;
    }
    let count = digits.iter().fold(0u64, |n, digit| n * 10 + u64::from(digit - b'0'));
    Some(match unit {
        b'H' => Duration::from_secs(count * 3600),
        b'M' => Duration::from_secs(count * 60),
        b'S' => Duration::from_secs(count),
        b'm' => Duration::from_millis(count),
        b'u' => Duration::from_micros(count),
        b'n' => Duration::from_nanos(count),
        _ => return None,
    })
}

/// The headers of a response with messages.
pub(super) fn head() -> Response<()> {
    relayed(single_header(CONTENT_TYPE, GRPC_CONTENT))
}

/// A map without a capacity would allocate room for six headers.
fn single_header(name: HeaderName, value: HeaderValue) -> HeaderMap {
    let mut headers = HeaderMap::with_capacity(1);
    headers.insert(name, value);
    headers
}

/// A response with these headers, such as another server's.
pub(super) fn relayed(headers: HeaderMap) -> Response<()> {
    let mut response = Response::new(());
    *response.headers_mut() = headers;
    response
}

/// A Trailers-Only response: headers and status in one frame.
pub(super) fn trailers_only(http: StatusCode, status: &Status) -> Response<()> {
    let mut response = head();
    *response.status_mut() = http;
    put_status(response.headers_mut(), status);
    response
}

/// The trailers of a successful call.
pub(super) fn ok_trailers() -> HeaderMap {
    single_header(GRPC_STATUS, HeaderValue::from_static("0"))
}

/// The trailers of a call that failed after its headers were sent.
pub(super) fn trailers(status: &Status) -> HeaderMap {
    let mut trailers = HeaderMap::new();
    put_status(&mut trailers, status);
    trailers
}

fn put_status(headers: &mut HeaderMap, status: &Status) {
    headers.insert(GRPC_STATUS, HeaderValue::from(status.code as u16));
    if let Ok(message) = HeaderValue::from_str(&percent::encode(&shortened(&status.message))) {
        headers.insert(GRPC_MESSAGE, message);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timeouts() {
        assert_eq!(parse_timeout(b"5S"), Some(Duration::from_secs(5)));
        assert_eq!(parse_timeout(b"99999999H"), Some(Duration::from_secs(99_999_999 * 3600)));
        assert_eq!(parse_timeout(b"20m"), Some(Duration::from_millis(20)));
        for bad in [&b""[..], b"S", b"5", b"123456789S", b"-1S", b"5x"] {
            assert_eq!(parse_timeout(bad), None, "{bad:?}");
        }
    }

    #[test]
    fn content_types() {
        for good in ["application/grpc", "application/grpc+proto", "application/grpc;x=y", "Application/GRPC"]
        {
            assert!(is_grpc_content(good.as_bytes()), "{good}");
        }
        for bad in ["", "application/grpcx", "application/json", "application/grp"] {
            assert!(!is_grpc_content(bad.as_bytes()), "{bad}");
        }
    }
}
