//! Opens the socket of an outgoing connection: directly, or through the HTTP proxy that the environment selects.

use std::io;
use std::net::IpAddr;

use trilith_dns::{HttpProxy, Protocol};
use trilith_rpc::url::Url;

use crate::socket::Socket;

/// The proxy for gRPC calls to a URL, if there is one.
pub fn proxy_for_grpc(url: &Url) -> Option<HttpProxy> {
    let (host, port) = url.host_port()?;
    HttpProxy::for_target(Protocol::Grpc, host, port)
}

/// The proxy for HTTP/1.1 requests to a URL, if there is one.
pub(crate) fn proxy_for_http(url: &Url) -> Option<HttpProxy> {
    let (host, port) = url.host_port()?;
    HttpProxy::for_target(if url.is_tls() { Protocol::Https } else { Protocol::Http }, host, port)
}

/// Connects without TLS. `from` is the source address for TCP.
pub(crate) async fn connect(
    url: &Url,
    proxy: Option<&HttpProxy>,
    from: Option<IpAddr>,
) -> io::Result<Socket> {
    let Some(proxy) = proxy else { return Socket::connect(url, from).await };
    let proxy_url = Url { scheme: "http".to_owned(), address: proxy.address().to_owned() };
    // The box keeps the futures of direct connections small.
    Box::pin(proxy.connect(Socket::connect(&proxy_url, from))).await
}
