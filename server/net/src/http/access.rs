//! Restricts plain HTTP by host name and origin: `--host-whitelist` and `--cors`.
//!
//! Both protect members from pages in browsers. A page of another site can make a browser send requests to a member on
//! the user's machine, but cannot read the responses without the headers of `--cors`. With DNS rebinding (the page's
//! own host name then resolves to the member) it could read them, so without TLS a member may accept only the names in
//! `--host-whitelist`.

use http::header::{self, HeaderName, HeaderValue};
use http::request::Parts;
use http::{Response, StatusCode};

use super::text::error;

/// An allowlist of names.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Allowlist(Vec<String>);

impl Allowlist {
    /// Allows only these names. An empty list, or one that contains `*`, allows every name.
    pub fn new(names: Vec<String>) -> Allowlist {
        Allowlist(if names.iter().any(|name| name == "*") { Vec::new() } else { names })
    }

    fn allows_all(&self) -> bool {
        self.0.is_empty()
    }

    fn has(&self, name: &str) -> bool {
        self.allows_all() || self.0.iter().any(|other| other == name)
    }
}

/// The hosts and origins that HTTP requests may have.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Access {
    /// --host-whitelist: allowed values of the Host header in requests without TLS.
    pub hosts: Allowlist,
    /// --cors: origins whose scripts may read responses.
    pub origins: Allowlist,
}

/// Returns an error response if a request without TLS names a host that is not allowed.
pub(super) fn refuse_host(access: &Access, head: &Parts, secure: bool) -> Option<Response<String>> {
    let named = head.uri.authority().map(|authority| authority.as_str());
    let named = named.or_else(|| head.headers.get(header::HOST)?.to_str().ok());
    let host = host_of(named.unwrap_or_default());
    if secure || access.hosts.has(host) {
        return None;
    }
    log::warn!(host; "rejecting HTTP request to prevent DNS rebinding attacks");
    let text = format!(
        "The host name {host:?} is not allowed.\n\n\
         To prevent DNS rebinding, HTTP without TLS is served only for the names in --host-whitelist. \
         Either add this name:\n\n    etcd --host-whitelist {host:?}\n\n\
         or use https."
    );
    Some(error(StatusCode::MISDIRECTED_REQUEST, &text))
}

/// Adds the CORS headers if the request's origin is allowed.
pub(super) fn allow_origin<B>(access: &Access, head: &Parts, response: &mut Response<B>) {
    let any_origin = HeaderValue::from_static("*");
    let requested = head.headers.get(header::ORIGIN);
    let origin = match requested {
        _ if access.origins.allows_all() => &any_origin,
        Some(origin) if origin.to_str().is_ok_and(|origin| access.origins.has(origin)) => origin,
        _ => return,
    };
    let mut add = |name: HeaderName, value: HeaderValue| response.headers_mut().insert(name, value);
    add(header::ACCESS_CONTROL_ALLOW_METHODS, HeaderValue::from_static("POST, GET, OPTIONS, PUT, DELETE"));
    add(header::ACCESS_CONTROL_ALLOW_ORIGIN, origin.clone());
    add(
        header::ACCESS_CONTROL_ALLOW_HEADERS,
        HeaderValue::from_static("accept, content-type, authorization"),
    );
}

/// Strips the port and brackets. Input that is not `host:port` is returned unchanged.
fn host_of(named: &str) -> &str {
    let Some((host, _port)) = named.rsplit_once(':') else { return named };
    match host.strip_prefix('[').and_then(|host| host.strip_suffix(']')) {
        Some(address) => address,
        None if host.contains([':', '[', ']']) => named,
        None => host,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hosts_without_their_ports() {
        for (named, host) in [
            ("localhost:2379", "localhost"),
            ("localhost", "localhost"),
            ("[::1]:2379", "::1"),
            ("[::1]", "[::1]"),
            ("a:b:1", "a:b:1"),
            ("", ""),
        ] {
            assert_eq!(host_of(named), host);
        }
    }
}
