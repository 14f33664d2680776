//! Sends connections through the proxies in `HTTPS_PROXY` and `HTTP_PROXY`, by the rules of Go's libraries.
//!
//! gRPC uses `HTTPS_PROXY`, with or without TLS, and so does HTTP with TLS. Both ask the proxy for a tunnel. Plain
//! HTTP uses `HTTP_PROXY`, and sends its requests to the proxy itself. The proxy resolves the target's name.
//!
//! Callers open the socket. Errors and log lines contain no credentials.

mod exceptions;
#[cfg(test)]
mod tests;

use std::sync::{LazyLock, Once};
use std::{fmt, io};

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use http::header::PROXY_AUTHORIZATION;
use http::{HeaderValue, Request};
use percent_encoding::percent_decode_str;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};

use exceptions::{Exceptions, split_port};

/// Limits the headers of the response to CONNECT.
const RESPONSE_BYTES_MAX: usize = 16 << 10;

/// What a connection carries.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Protocol {
    /// gRPC, with or without TLS.
    Grpc,
    /// HTTP without TLS.
    Http,
    /// HTTP with TLS.
    Https,
}

/// The proxy for one target.
pub struct HttpProxy {
    /// The environment variable or the flag that names the proxy.
    variable: &'static str,
    /// `host:port` of the proxy.
    address: String,
    /// `host:port` of the target.
    target: String,
    authorization: Option<String>,
    is_tunnel: bool,
}

/// Leaves out the credentials.
impl fmt::Debug for HttpProxy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("HttpProxy").field("address", &self.address).finish_non_exhaustive()
    }
}

impl HttpProxy {
    /// The proxy that the environment selects for a target, or None for a direct connection. `host` has no brackets.
    pub fn for_target(protocol: Protocol, host: &str, port: u16) -> Option<HttpProxy> {
        static SETTINGS: LazyLock<Settings> =
            LazyLock::new(|| Settings::read(|name| std::env::var(name).ok()));
        SETTINGS.select(protocol, host, port)
    }

    /// The proxy at `url`, which `flag` has named for a target of HTTP. None unless it is an `http` URL.
    pub fn from_flag(
        flag: &'static str,
        url: &str,
        protocol: Protocol,
        host: &str,
        port: u16,
    ) -> Option<HttpProxy> {
        let url = ProxyUrl::parse(flag, url).filter(|url| url.scheme == "http")?;
        Some(url.for_target(protocol, host, port))
    }

    /// `host:port` of the proxy.
    pub fn address(&self) -> &str {
        &self.address
    }

    /// Awaits a connection to [`HttpProxy::address`], and opens a tunnel to the target if the protocol needs one.
    ///
    /// # Errors
    /// The proxy is unreachable or refuses. The message names it and its variable.
    pub async fn connect<S: AsyncRead + AsyncWrite + Unpin>(
        &self,
        connecting: impl Future<Output = io::Result<S>>,
    ) -> io::Result<S> {
        let connect = async {
            // Scripts search for Go's spelling, such as `connection refused`.
            let lowercase = |error: io::Error| io::Error::new(error.kind(), error.to_string().to_lowercase());
            let mut socket = connecting.await.map_err(lowercase)?;
            if self.is_tunnel {
                self.open_tunnel(&mut socket).await?;
            }
            Ok(socket)
        };
        connect.await.map_err(|error: io::Error| {
            let (address, variable) = (&self.address, self.variable);
            let or_else = if variable.starts_with("--") { "" } else { ", or add the host to NO_PROXY" };
            io::Error::new(error.kind(), format!("proxy {address}: {error}; correct {variable}{or_else}"))
        })
    }

    async fn open_tunnel(&self, socket: &mut (impl AsyncRead + AsyncWrite + Unpin)) -> io::Result<()> {
        let target = &self.target;
        // Members choose their own URLs, and a line break would add headers.
        if !target.bytes().all(|byte| byte.is_ascii_graphic()) {
            return Err(io::Error::other(format!("{target:?} is not a valid address")));
        }

        let mut request = format!("CONNECT {target} HTTP/1.1\r\nHost: {target}\r\n");
        if let Some(authorization) = &self.authorization {
            request += &format!("Proxy-Authorization: {authorization}\r\n");
        }
        socket.write_all((request + "\r\n").as_bytes()).await?;

        // Reads single bytes, because the target's first bytes may follow at once.
        let mut response = Vec::new();
        while !response.ends_with(b"\n\r\n") && !response.ends_with(b"\n\n") {
            if response.len() == RESPONSE_BYTES_MAX {
                return Err(io::Error::other("the response to CONNECT is too long"));
            }
            let no_response = |error| io::Error::other(format!("no response to CONNECT: {error}"));
            response.push(socket.read_u8().await.map_err(no_response)?);
        }

        let response = String::from_utf8_lossy(&response);
        let status = response.lines().next().unwrap_or_default();
        if !status.starts_with("HTTP/1.") || status.split(' ').nth(1) != Some("200") {
            return Err(io::Error::other(format!("the response to CONNECT is {status:?}")));
        }
        Ok(())
    }

    /// Adds the target and the credentials to a request that has only a path, unless it goes through a tunnel.
    ///
    /// # Errors
    /// The target's name cannot be part of a URL.
    pub fn prepare<B>(&self, request: &mut Request<B>) -> Result<(), http::Error> {
        if self.is_tunnel {
            return Ok(());
        }
        *request.uri_mut() = format!("http://{}{}", self.target, request.uri()).parse()?;
        if let Some(authorization) = &self.authorization {
            request.headers_mut().insert(PROXY_AUTHORIZATION, HeaderValue::from_str(authorization)?);
        }
        Ok(())
    }
}

/// The values of the three variables.
struct Settings {
    http: Option<ProxyUrl>,
    https: Option<ProxyUrl>,
    exceptions: Exceptions,
}

impl Settings {
    fn read(lookup: impl Fn(&str) -> Option<String>) -> Settings {
        let value = |name: &str| {
            let mut values = [lookup(name), lookup(&name.to_ascii_lowercase())].into_iter().flatten();
            values.find(|value| !value.is_empty())
        };
        let url = |variable: &'static str| {
            let url = ProxyUrl::parse(variable, &value(variable)?);
            if url.is_none() {
                log::warn!("ignoring {variable}, which is not a URL like http://proxy.example.com:3128");
            }
            url
        };

        let exceptions = Exceptions::parse(&value("NO_PROXY").unwrap_or_default());
        Settings { http: url("HTTP_PROXY"), https: url("HTTPS_PROXY"), exceptions }
    }

    fn select(&self, protocol: Protocol, host: &str, port: u16) -> Option<HttpProxy> {
        let url = if protocol == Protocol::Http { &self.http } else { &self.https };
        let url = url.as_ref().filter(|_| !self.exceptions.contains(host, port))?;
        let (variable, scheme) = (url.variable, &url.scheme);

        // Go's gRPC library ignores the scheme. Its HTTP library would speak TLS or SOCKS to such a proxy.
        if protocol != Protocol::Grpc && scheme != "http" {
            static WARNED: Once = Once::new();
            WARNED.call_once(|| {
                log::warn!("HTTP connections bypass {variable}: it must begin with http://, not {scheme}://");
            });
            return None;
        }

        let proxy = url.for_target(protocol, host, port);
        url.logged.call_once(|| {
            log::info!(proxy = proxy.address(); "connecting through {variable}, except to hosts in NO_PROXY");
        });
        Some(proxy)
    }
}

/// `[scheme://][user[:password]@]host[:port]`.
struct ProxyUrl {
    variable: &'static str,
    scheme: String,
    host: String,
    port: Option<u16>,
    /// The value of the header `Proxy-Authorization`.
    authorization: Option<String>,
    /// Only the first use is logged.
    logged: Once,
}

impl ProxyUrl {
    fn parse(variable: &'static str, text: &str) -> Option<ProxyUrl> {
        let (scheme, rest) = text.split_once("://").unwrap_or(("http", text));
        let authority = rest.split(['/', '?', '#']).next()?;
        let (user, address) =
            authority.rsplit_once('@').map_or((None, authority), |(user, address)| (Some(user), address));
        let (host, port) = split_port(address)?;
        if host.is_empty() || !scheme.bytes().all(|byte| byte.is_ascii_alphanumeric()) {
            return None;
        }

        let authorization = user.map(|user| {
            let (name, password) = user.split_once(':').unwrap_or((user, ""));
            let decoded: Vec<u8> = percent_decode_str(&format!("{name}:{password}")).collect();
            format!("Basic {}", STANDARD.encode(decoded))
        });
        let (scheme, host) = (scheme.to_ascii_lowercase(), host.to_owned());
        Some(ProxyUrl { variable, scheme, host, port, authorization, logged: Once::new() })
    }

    fn for_target(&self, protocol: Protocol, host: &str, port: u16) -> HttpProxy {
        let default_port = if protocol == Protocol::Grpc { 443 } else { 80 };
        HttpProxy {
            variable: self.variable,
            address: join_port(&self.host, self.port.unwrap_or(default_port)),
            target: join_port(host, port),
            authorization: self.authorization.clone(),
            is_tunnel: protocol != Protocol::Http,
        }
    }
}

fn join_port(host: &str, port: u16) -> String {
    if host.contains(':') { format!("[{host}]:{port}") } else { format!("{host}:{port}") }
}
