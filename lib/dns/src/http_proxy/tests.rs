//! Which proxy a target gets, and what the proxy receives.

use std::pin::pin;
use std::task::{Context, Poll, Waker};

use super::Protocol::{Grpc, Http, Https};
use super::*;

fn select(variables: &[(&str, &str)], protocol: Protocol, host: &str) -> Option<HttpProxy> {
    let lookup = |name: &str| variables.iter().find(|row| row.0 == name).map(|row| row.1.to_owned());
    Settings::read(lookup).select(protocol, host, 2379)
}

/// The proxies for gRPC, HTTP and HTTPS.
fn addresses(variables: &[(&str, &str)]) -> [String; 3] {
    let address = |protocol| select(variables, protocol, "a.test").map(|proxy| proxy.address);
    [Grpc, Http, Https].map(|protocol| address(protocol).unwrap_or_default())
}

#[test]
fn each_protocol_has_its_variable() {
    assert_eq!(addresses(&[]), ["", "", ""]);
    assert_eq!(addresses(&[("HTTP_PROXY", "http://p:1/")]), ["", "p:1", ""]);
    assert_eq!(addresses(&[("HTTPS_PROXY", "p:1"), ("https_proxy", "q:2")]), ["p:1", "", "p:1"]);
    assert_eq!(addresses(&[("HTTP_PROXY", ""), ("http_proxy", "HTTP://[::1]:2")]), ["", "[::1]:2", ""]);
    assert_eq!(addresses(&[("HTTPS_PROXY", "http://p")]), ["p:443", "", "p:80"]);
    assert_eq!(addresses(&[("HTTPS_PROXY", "https://p:1"), ("HTTP_PROXY", "socks5://p:1")]), ["p:1", "", ""]);
    assert_eq!(addresses(&[("HTTPS_PROXY", "http://p:x"), ("HTTP_PROXY", "http://")]), ["", "", ""]);
}

#[test]
fn this_machine_and_the_hosts_in_no_proxy_are_reached_directly() {
    for (list, direct, proxied) in [
        (
            "",
            &["localhost", "127.0.0.1", "127.9.9.9", "::1", "::ffff:127.0.0.1", ""][..],
            &["0.0.0.0", "a"][..],
        ),
        ("a,*", &["b", "192.0.2.1"], &[]),
        ("b , A.test,,", &["a.test", "x.A.test", "b"], &["aa.test", "test", "a.test.x"]),
        (".a.test,*.b.test", &["x.a.test", "x.b.test"], &["a.test", "b.test"]),
        ("a:2379,b:1,c:x,:2379", &["a"], &["b", "c"]),
        ("192.0.2.1,192.0.2.2:1,2.3", &["192.0.2.1"], &["192.0.2.2", "192.0.2.3"]),
        ("192.0.2.9/25,192.0.2.200/33", &["192.0.2.127"], &["192.0.2.128", "192.0.2.200", "a"]),
        (
            "2001:db8::/48,2001:db8:1::1,[2001:db8:1::2]:2379",
            &["2001:db8::5", "2001:db8:1::2"],
            &["2001:db8:1::3"],
        ),
        ("0.0.0.0/0", &["192.0.2.1"], &["2001:db8::1"]),
    ] {
        let is_direct = |host| select(&[("HTTPS_PROXY", "p:1"), ("no_proxy", list)], Grpc, host).is_none();
        direct.iter().for_each(|host| assert!(is_direct(host), "{host} with {list:?}"));
        proxied.iter().for_each(|host| assert!(!is_direct(host), "{host} with {list:?}"));
    }
}

const WITH_CREDENTIALS: &[(&str, &str)] = &[("HTTPS_PROXY", "u:p%40@p:1"), ("HTTP_PROXY", "u:p%40@p:1")];

/// Returns the request for a tunnel and the bytes that remain of the response, or the error.
fn tunnel(host: &str, response: &[u8]) -> Result<(String, Vec<u8>), String> {
    let proxy = select(WITH_CREDENTIALS, Grpc, host).unwrap();
    let connecting = pin!(proxy.connect(async { Ok(tokio::io::join(response, Vec::<u8>::new())) }));
    let Poll::Ready(socket) = connecting.poll(&mut Context::from_waker(Waker::noop())) else {
        panic!("blocked")
    };
    let (rest, request) = socket.map_err(|error| error.to_string())?.into_inner();
    Ok((String::from_utf8(request).unwrap(), rest.to_vec()))
}

#[test]
fn a_tunnel_begins_right_after_the_response() {
    let request = "CONNECT [2001:db8::1]:2379 HTTP/1.1\r\nHost: [2001:db8::1]:2379\r\n\
                   Proxy-Authorization: Basic dTpwQA==\r\n\r\n";
    for response in [&b"HTTP/1.1 200 OK\r\nVia: p\r\n\r\nrest"[..], b"HTTP/1.0 200\n\nrest"] {
        assert_eq!(tunnel("2001:db8::1", response), Ok((request.to_owned(), b"rest".to_vec())));
    }
}

#[test]
fn errors_name_the_proxy_and_its_variable() {
    for (host, response, cause) in [
        ("a", &b"HTTP/1.1 407 Log in\r\n\r\n"[..], "the response to CONNECT is \"HTTP/1.1 407 Log in\""),
        ("a", b"HTTP/1.1 200 OK\r\n", "no response to CONNECT: unexpected end of file"),
        ("a", &[b'x'; RESPONSE_BYTES_MAX + 1], "the response to CONNECT is too long"),
        ("a\nb", b"", "\"a\\nb:2379\" is not a valid address"),
    ] {
        let text = format!("proxy p:1: {cause}; correct HTTPS_PROXY, or add the host to NO_PROXY");
        assert_eq!(tunnel(host, response), Err(text));
    }
}

#[test]
fn only_requests_to_the_proxy_itself_carry_the_target_and_the_credentials() {
    let prepared = |protocol| {
        let mut request = Request::get("/a?b").body(()).unwrap();
        select(WITH_CREDENTIALS, protocol, "a.test").unwrap().prepare(&mut request).unwrap();
        (request.uri().to_string(), request.headers().get(PROXY_AUTHORIZATION).cloned())
    };
    let credentials = HeaderValue::from_static("Basic dTpwQA==");
    assert_eq!(prepared(Http), ("http://a.test:2379/a?b".to_owned(), Some(credentials)));
    assert_eq!(prepared(Https), ("/a?b".to_owned(), None));
}
