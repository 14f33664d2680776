//! Parses the endpoints that a client dials, in the forms that etcd's client accepts.

use trilith_rpc::url::Url;

/// Parses a URL or `host:port`. The latter uses TLS if `secure` is set. An empty host means this machine.
pub fn parse(endpoint: &str, secure: bool) -> Result<Url, String> {
    Url::parse(&split(endpoint.trim(), secure).to_string())
}

/// Like [`parse`], but validates neither the scheme nor the address.
pub fn split(endpoint: &str, secure: bool) -> Url {
    // Three slashes (`unix:///run/a`) make an absolute path. Paths also follow a single colon.
    let (scheme, rest) = match (endpoint.split_once("://"), endpoint.split_once(':')) {
        (Some(parts), _) | (None, Some(parts @ ("unix" | "unixs", _))) => parts,
        _ => (if secure { "https" } else { "http" }, endpoint),
    };

    let scheme = scheme.to_ascii_lowercase();
    match scheme.as_str() {
        // As in etcd's client, only `http` turns configured TLS off.
        "unix" if secure => Url { scheme: "unixs".to_owned(), address: rest.to_owned() },
        "unix" | "unixs" => Url { scheme, address: rest.to_owned() },
        _ => {
            let address = rest.split(['/', '?', '#']).next().unwrap_or_default();
            let host = if address.starts_with(':') { "127.0.0.1" } else { "" };
            Url { scheme, address: format!("{host}{address}") }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn endpoints_use_configured_tls_unless_their_scheme_decides() {
        for (endpoint, plain, secure) in [
            (" a:1", "http://a:1", "https://a:1"),
            ("[::1]:1", "http://[::1]:1", "https://[::1]:1"),
            (":1", "http://127.0.0.1:1", "https://127.0.0.1:1"),
            ("http://:1", "http://127.0.0.1:1", "http://127.0.0.1:1"),
            ("HTTP://a:1/", "http://a:1", "http://a:1"),
            ("https://a:1/v3?x", "https://a:1", "https://a:1"),
            ("unix:a", "unix://a", "unixs://a"),
            ("unixs:///a", "unixs:///a", "unixs:///a"),
        ] {
            assert_eq!([false, true].map(|tls| parse(endpoint, tls).unwrap().to_string()), [plain, secure]);
        }
        assert!(["", "a", ":", "::1", "ftp://a:1"].iter().all(|endpoint| parse(endpoint, false).is_err()));
    }
}
