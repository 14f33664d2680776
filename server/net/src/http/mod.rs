//! Plain HTTP endpoints, matching etcd's: the JSON gateway, and pages for health, version and metrics.
//!
//! `Client` routes requests independently of the HTTP version, and `connection` does the I/O. A page ignores the
//! request body. It is buffered in full, and charged to its connection until it is written. Pages need no
//! authentication. Gateway calls are authorized like any gRPC call.
//!
//! [`health`], [`metrics`] and [`text`] format pages. [`client`] sends HTTP/1.1 requests to members. [`v2`] passes
//! requests on to the v2 API.

mod access;
mod blocked_output;
pub mod client;
mod connection;
pub mod half_close;
pub mod health;
pub mod metrics;
pub mod text;
pub mod v2;

use std::cell::RefCell;
use std::fmt::Debug;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;

use bytes::Bytes;
use http::header::{self, HeaderValue};
use http::request::Parts;
use http::{Method, Response, StatusCode};
use trilith_process::profiles;
use trilith_rpc::lasting::LastingHolder;
use trilith_rpc::pool::Pool;

use crate::grpc::server::{Diversion, Options, Purpose, Routes, Stop};
use crate::json_gateway::{self, Gateway, Memory, Pipes, RequestBody, ResponseBody, WebSocket};
use crate::rope::guarded;
use crate::tls::Stream;
use text::{Query, error, with_type};

pub use access::{Access, Allowlist};

/// The calls of the gateway that a diversion lets through. They concern this very member.
const UNDIVERTED_PATHS: [&str; 2] = ["/v3/maintenance/status", "/v3/maintenance/defragment"];

/// A page that is rendered when it is awaited.
pub type Page<'a> = Pin<Box<dyn Future<Output = Response<String>> + 'a>>;

/// The pages in which a member and the gRPC proxy differ.
pub trait Site: Debug + Send + Sync + 'static {
    /// Returns the page at the request's path, if the port has one.
    fn page<'a>(&'a self, head: &'a Parts, at_client_port: bool) -> Option<Page<'a>>;

    /// Whether the common name of a client certificate identifies the user of a gRPC call.
    fn authenticates_by_certificate(&self) -> bool;

    /// See [`Routes::diversion`].
    fn diversion(&self) -> Option<&Diversion> {
        None
    }
}

/// The pages of a port. Clones share them.
#[derive(Debug, Clone)]
pub struct Pages(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    site: Box<dyn Site>,
    /// Host and origin restrictions. `None` on a monitoring port, which has fewer pages and no restrictions.
    access: Option<Access>,
    /// The services behind the JSON gateway; None without `--enable-grpc-gateway`.
    gateway: Option<(Pipes, Arc<Pool>)>,
    /// The v2 API, with the memory for its bodies; None without `--enable-v2`.
    v2: Option<(Box<dyn v2::Handler>, Arc<Pool>)>,
}

impl Pages {
    /// The pages of a client port. `gateway` enables the JSON gateway, with its services and the pool for its buffers.
    pub fn for_clients(
        site: impl Site,
        access: Access,
        gateway: Option<(impl Routes + Sync, Arc<Pool>)>,
    ) -> Pages {
        let gateway = gateway.map(|(routes, pool)| (Pipes::new(routes), pool));
        Pages(Arc::new(Shared { site: Box::new(site), access: Some(access), gateway, v2: None }))
    }

    /// Also serves the v2 API. Its buffers are charged to `pool`.
    #[must_use]
    pub fn with_v2(mut self, handler: impl v2::Handler, pool: &Arc<Pool>) -> Pages {
        let shared = Arc::get_mut(&mut self.0).expect("pages are complete before they are cloned");
        shared.v2 = Some((Box::new(handler), Arc::clone(pool)));
        self
    }

    /// The pages of a monitoring port.
    pub fn for_monitoring(site: impl Site) -> Pages {
        Pages(Arc::new(Shared { site: Box::new(site), access: None, gateway: None, v2: None }))
    }

    /// Answers a request for a page.
    pub async fn page(&self, head: &Parts) -> Response<String> {
        let path = head.uri.path();
        let page: Option<Page<'_>> = match path {
            "/openapi.json" if self.0.gateway.is_some() => {
                Some(Box::pin(async { with_type("application/json", json_gateway::openapi().to_owned()) }))
            }
            _ => self.0.site.page(head, self.0.access.is_some()),
        };

        let Some(page) = page else { return error(StatusCode::NOT_FOUND, "404 page not found") };
        // etcd serves metrics for every method.
        if head.method != Method::GET && !path.ends_with("/metrics") {
            let mut response = error(StatusCode::METHOD_NOT_ALLOWED, "Method Not Allowed");
            response.headers_mut().insert(header::ALLOW, HeaderValue::from_static("GET"));
            return response;
        }
        page.await
    }
}

/// The client of one connection.
#[derive(Debug)]
pub(crate) struct Client {
    pages: Pages,
    holder: LastingHolder,
    /// Whether the connection uses TLS.
    secure: bool,
    /// Whether the certificate has a common name that would authenticate a gRPC call.
    has_common_name: bool,
    gateway: Option<Gateway>,
    v2: Option<Rc<v2::ClientInfo>>,
    /// Set once a WebSocket upgrade is accepted.
    websocket: RefCell<Option<WebSocket>>,
}

impl Client {
    pub(crate) fn new(
        pages: Pages,
        holder: LastingHolder,
        stream: &mut Stream,
        options: Options,
        stop: Stop,
    ) -> Client {
        let gateway = pages.0.gateway.as_ref();
        let name = (stream.peer_addr(), stream.common_name().cloned());
        let secure = stream.is_tls();
        let v2 = pages.0.v2.as_ref().map(|(_, pool)| {
            let (name, stop, memory) = (name.clone(), stop.clone(), Memory::new(pool));
            Rc::new(v2::ClientInfo { name, secure, options, stop, memory })
        });
        Client {
            secure,
            v2,
            has_common_name: stream.common_name().is_some_and(|name| !name.is_empty()),
            gateway: gateway.map(|(pipes, pool)| Gateway::new(pipes, Memory::new(pool), name, options, stop)),
            websocket: RefCell::default(),
            pages,
            holder,
        }
    }

    /// Handles a request. The caller may discard the unread rest of the body.
    pub(crate) async fn respond(&self, mut head: Parts, body: &mut RequestBody) -> Response<ResponseBody> {
        let shared = &self.pages.0;
        let Some(access) = &shared.access else {
            return self.pages.page(&head).await.map(|page| self.charged(page.into()));
        };

        if let Some(response) = access::refuse_host(access, &head, self.secure) {
            return response.map(ResponseBody::from);
        }

        let call = self.gateway.as_ref().zip(json_gateway::path_of(&head));
        if call.is_some() && self.has_common_name && shared.site.authenticates_by_certificate() {
            let text = "CommonName of client sending a request against gateway will be ignored \
                        and not used as expected";
            return error(StatusCode::BAD_REQUEST, text).map(ResponseBody::from);
        }

        let mut response = match call {
            _ if head.method == Method::OPTIONS => Response::new(ResponseBody::from(String::new())),
            _ if is_unclean(head.uri.path()) || self.gateway.is_some() && head.uri.path() == "/v3" => {
                redirect(&head)
            }
            Some((_, path)) if json_gateway::is_websocket(&head) => self.upgrade(path, &mut head),
            Some((gateway, path)) => gateway.respond(&path, &head, body).await,
            None => self.respond_without_gateway(&head, body).await,
        };
        access::allow_origin(access, &head, &mut response);
        response
    }

    async fn respond_without_gateway(&self, head: &Parts, body: &mut RequestBody) -> Response<ResponseBody> {
        if let Some((handler, client)) = self.v2_for(head) {
            let body = Box::pin(client.read(body)).await;
            return handler.respond(client, head, body).await.map(ResponseBody::V2);
        }
        match profiles::page(head, |name| Query::of(head).first(name)).await {
            Some(profile) => profile.map(|page| self.charged(page)),
            None => self.pages.page(head).await.map(|page| self.charged(page.into())),
        }
    }

    fn charged(&self, page: Bytes) -> ResponseBody {
        let memory = self.holder.charge_overhead(page.len());
        ResponseBody::Whole(guarded(page, memory))
    }

    /// The v2 API, if the port serves it and the request is for it.
    fn v2_for(&self, head: &Parts) -> Option<(&dyn v2::Handler, &Rc<v2::ClientInfo>)> {
        let ((handler, _), client) = self.pages.0.v2.as_ref().zip(self.v2.as_ref())?;
        head.uri.path().starts_with(v2::PREFIX).then_some((&**handler, client))
    }

    /// Responds to a request for a WebSocket, and keeps an accepted one for [`Client::serve_websocket`].
    fn upgrade(&self, path: String, head: &mut Parts) -> Response<ResponseBody> {
        match json_gateway::accept(path, head) {
            Ok((response, websocket)) => {
                self.websocket.replace(Some(websocket));
                response
            }
            Err(code) => error(code, code.canonical_reason().unwrap_or_default()).map(ResponseBody::from),
        }
    }

    /// Whether a request is for a page rather than for the gateway or the v2 API.
    pub(crate) fn is_page(&self, head: &Parts) -> bool {
        (self.gateway.is_none() || json_gateway::path_of(head).is_none()) && self.v2_for(head).is_none()
    }

    pub(crate) fn purpose(&self, head: &Parts) -> Purpose {
        if self.v2_for(head).is_some() {
            let waits = Query::of(head).first("wait").is_some_and(|wait| wait != "false");
            return if waits { Purpose::V2Watch } else { Purpose::V2Call };
        }

        let method = json_gateway::path_of(head).and_then(|path| trilith_json::method(&path));
        method.map_or(Purpose::Page, |method| Purpose::Method(&method.path))
    }

    /// Whether the client must take this request to another server.
    pub(crate) fn is_diverted(&self, head: &Parts) -> bool {
        self.pages.0.site.diversion().and_then(Diversion::reason).is_some()
            && !self.is_page(head)
            && json_gateway::path_of(head).is_none_or(|path| !UNDIVERTED_PATHS.contains(&path.as_str()))
    }

    /// Whether a request soon ends by itself. A gateway call or a profile may end only with its client.
    pub(crate) fn is_short(&self, head: &Parts) -> bool {
        self.is_page(head) && !head.uri.path().starts_with(profiles::PREFIX)
    }

    /// Serves the WebSocket, if the connection was upgraded.
    pub(crate) async fn serve_websocket(&self) {
        let websocket = self.websocket.take();
        if let Some((websocket, gateway)) = websocket.zip(self.gateway.as_ref()) {
            websocket.serve(gateway).await;
        }
    }
}

/// Whether a path has empty or dot segments, as when a client appends `/v3/...` to a URL that ends with a slash.
fn is_unclean(path: &str) -> bool {
    path.contains("//")
        || path.contains("/./")
        || path.contains("/../")
        || path.ends_with("/.")
        || path.ends_with("/..")
}

/// Redirects to the cleaned path, and from `/v3` to `/v3/`, as Go's router does.
fn redirect(head: &Parts) -> Response<ResponseBody> {
    let path = head.uri.path();
    let mut parts: Vec<&str> = Vec::new();
    for part in path.split('/') {
        match part {
            "" | "." => {}
            ".." => drop(parts.pop()),
            part => parts.push(part),
        }
    }

    let end = if (path.ends_with('/') || path == "/v3") && !parts.is_empty() { "/" } else { "" };
    let query = head.uri.query().map(|query| format!("?{query}")).unwrap_or_default();
    // Browsers treat a backslash as a slash, so `/\host` would be an open redirect.
    let location = format!("/{}{end}{query}", parts.join("/")).replace('\\', "%5C");

    let mut response = Response::new(ResponseBody::from(String::new()));
    *response.status_mut() = StatusCode::TEMPORARY_REDIRECT;
    if let Ok(location) = HeaderValue::try_from(location) {
        response.headers_mut().insert(header::LOCATION, location);
    }
    response
}
