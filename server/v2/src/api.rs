//! Routes the requests below `/v2/`, and serves reads.

use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::time::Duration;

use bytes::Bytes;
use http::header::HOST;
use http::request::Parts;
use http::{HeaderValue, Method, Response, StatusCode, Version};
use trilith_net::http::client::Payload;
use trilith_net::http::v2::{ClientInfo, Handler, LocalFuture};
use trilith_proto::etcdserverpb::ResponseHeader;
use trilith_rpc::pool::Reservation;
use trilith_rpc::status::{self, Status};

use crate::error::Error;
use crate::event::list_json;
use crate::list::Listing;
use crate::lookup::Lookup;
use crate::members::{self, Failure};
use crate::path::Path;
use crate::record::{Action, now};
use crate::request::Request;
use crate::response::{self, refuse_method, small};
use crate::session::{Backend, Cluster, Session};
use crate::stats::{self, Counters};
use crate::timers::Timers;
use crate::watch::{self, Feeds};
use crate::write::{Queues, Write};

const NO_AUTH_API: &str = "users and roles belong to the v3 API here, whose permissions also apply to v2 requests; \
                           manage them with 'etcdctl user', 'role' and 'auth' of the v3 API";
/// The memory of a request that has no connection to itself.
const HTTP2_REQUEST_BYTES: usize = 24 << 10;

/// The settings of the v2 API.
#[derive(Debug, Clone, Copy)]
pub struct Options {
    /// The id for `X-Etcd-Cluster-Id`.
    pub cluster_id: u64,
    /// The time limit of a request, except for waiting.
    pub request_timeout: Duration,
    /// Whether only GET is served.
    pub is_read_only: bool,
}

/// The v2 API of a process. Clones share it.
#[derive(Debug, Clone)]
pub struct Api(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    backend: Arc<Backend>,
    is_read_only: bool,
    cluster_id: AtomicU64,
    members_serve_v2: AtomicBool,
    queues: Queues,
    timers: Timers,
    feeds: Arc<Feeds>,
    counters: Counters,
}

impl Api {
    /// Makes no call before the first request.
    pub fn new(cluster: impl Cluster, options: Options) -> Api {
        Api(Arc::new(Shared {
            backend: Arc::new(Backend::new(cluster, options.request_timeout)),
            is_read_only: options.is_read_only,
            cluster_id: options.cluster_id.into(),
            members_serve_v2: true.into(),
            queues: Queues::default(),
            timers: Timers::default(),
            feeds: Feeds::new(),
            counters: Counters::default(),
        }))
    }

    /// Tells a proxy about its cluster. Many clients move on to the listed client URLs. So unless the members serve
    /// the v2 API themselves, the proxy lists its own URL for them.
    pub fn set_cluster(&self, cluster_id: u64, members_serve_v2: bool) {
        self.0.cluster_id.store(cluster_id, Relaxed);
        self.0.members_serve_v2.store(members_serve_v2, Relaxed);
    }
}

impl Handler for Api {
    fn respond<'a>(
        &'a self,
        client: &'a Rc<ClientInfo>,
        head: &'a Parts,
        body: Result<Bytes, Status>,
    ) -> LocalFuture<'a, Response<Payload>> {
        Box::pin(async move {
            let session = Session::new(&self.0.backend, client, &head.headers);
            let mut response = self.0.route(session, head, body).await;
            let id = HeaderValue::try_from(format!("{:x}", self.0.cluster_id.load(Relaxed)));
            response.headers_mut().insert("x-etcd-cluster-id", id.expect("digits are a valid header value"));
            response
        })
    }
}

impl Shared {
    async fn route(
        &self,
        mut session: Session,
        head: &Parts,
        body: Result<Bytes, Status>,
    ) -> Response<Payload> {
        let path = head.uri.path().strip_prefix("/v2/").unwrap_or_default();
        let (endpoint, rest) = path.split_once('/').unwrap_or((path, ""));
        let methods = match (endpoint, path) {
            _ if self.is_read_only && head.method != Method::GET => {
                return response::message(
                    StatusCode::NOT_IMPLEMENTED,
                    "this proxy runs with --proxy=readonly",
                );
            }
            ("keys", _) => "HEAD,GET,PUT,POST,DELETE",
            ("members", _) => "GET,POST,DELETE,PUT",
            (_, "machines") => "GET,HEAD",
            (_, "stats/self" | "stats/leader" | "stats/store") => "GET",
            ("auth", _) => return response::message(StatusCode::NOT_IMPLEMENTED, NO_AUTH_API),
            _ => return response::plain_error(StatusCode::NOT_FOUND, "404 page not found"),
        };
        if let Some(not_allowed) = refuse_method(&head.method, methods) {
            return not_allowed;
        }
        if endpoint == "keys" {
            return Box::pin(self.keys(session, head, rest, body)).await;
        }

        let client_url = self.own_url(&session, head);
        let outcome = session.in_time(async |session| {
            let stats = match (endpoint, rest) {
                ("machines", _) => return members::machines(session, client_url.as_deref()).await,
                ("members", _) if head.method == Method::GET => {
                    return members::read(session, rest, client_url.as_deref()).await;
                }
                ("members", _) => return members::change(session, head, rest, body).await,
                (_, "self") => stats::of_member(session).await?,
                (_, "leader") => stats::of_leader(session).await?,
                _ => self.counters.to_json(self.feeds.waiters()),
            };
            Ok(response::json(StatusCode::OK, small(stats.to_string())))
        });
        outcome.await.unwrap_or_else(|Failure(status, message)| response::message(status, &message))
    }

    /// The URL by which the client has reached this proxy, if that replaces the members' client URLs.
    fn own_url(&self, session: &Session, head: &Parts) -> Option<String> {
        let host = head.uri.authority().map(|authority| authority.as_str());
        let host = host.or_else(|| head.headers.get(HOST)?.to_str().ok())?;
        let scheme = if session.client.secure { "https" } else { "http" };
        (!self.members_serve_v2.load(Relaxed)).then(|| format!("{scheme}://{host}"))
    }

    async fn keys(
        &self,
        mut session: Session,
        head: &Parts,
        path: &str,
        body: Result<Bytes, Status>,
    ) -> Response<Payload> {
        // The body keeps its reservation, which also stands for the request's value, until the response is built.
        let parsed = body
            .map_err(Error::from)
            .and_then(|body| Ok((Request::parse(head, path, &body)?, reserve(&session.client, head)?, body)));
        let (request, memory, _body) = match parsed {
            Ok(parsed) => parsed,
            Err(error) => return response::of_error(&error, session),
        };

        if request.wait {
            let waiting =
                session.in_time(async |session| watch::wait(&self.feeds, session, &request, memory).await);
            return waiting.await.unwrap_or_else(|error| response::of_error(&error, session));
        }

        let outcome = if request.action == Action::Get {
            let read = session.in_time(async |session| self.read(session, &request).await).await;
            read.map(|(header, json)| (StatusCode::OK, header, json))
        } else {
            let times_all = !self.members_serve_v2.load(Relaxed) && self.timers.are_plentiful();
            let written = Write::new(&request, &self.timers).run(&mut session, &self.queues, times_all).await;
            written.map(|(header, event)| {
                let status = if event.is_creation() { StatusCode::CREATED } else { StatusCode::OK };
                (status, header, event.to_json(!request.no_value_on_success))
            })
        };
        self.counters.count(request.action, outcome.is_err());
        match outcome {
            Ok((status, header, json)) => response::of_keys(status, &header, response::body(json, session)),
            Err(error) => response::of_error(&error, session),
        }
    }

    async fn read(
        &self,
        session: &mut Session,
        request: &Request,
    ) -> Result<(ResponseHeader, String), Error> {
        loop {
            session.holding.clear();
            let mut lookup = Lookup::read(session, &request.path, request.quorum).await?;
            self.purge(session, lookup.expired.take());
            let node = lookup.find()?.ok_or_else(|| lookup.not_found())?;
            if !node.is_directory() || !lookup.has_children {
                return Ok((lookup.header, list_json(node, &[], now())));
            }

            let mut listing =
                match Listing::read(session, &request.path, request.recursive, lookup.revision()).await {
                    Err(status) if status == status::COMPACTED => continue,
                    listing => listing?,
                };
            self.purge(session, listing.expired.drain(..));
            return Ok((lookup.header, list_json(node, &listing.into_visible(), now())));
        }
    }

    /// Purges the expired directories that a read has met.
    fn purge(&self, session: &Session, expired: impl IntoIterator<Item = Path>) {
        if !self.is_read_only {
            expired.into_iter().for_each(|path| self.timers.purge(session, path));
        }
    }
}

/// Accounts for a request of HTTP/2. With HTTP/1.1, a client needs a connection for each request, and that counts.
fn reserve(client: &ClientInfo, head: &Parts) -> Result<Option<Reservation>, Status> {
    if head.version != Version::HTTP_2 {
        return Ok(None);
    }
    client
        .options
        .pools
        .connections
        .try_reserve(HTTP2_REQUEST_BYTES)
        .ok_or(status::TOO_MANY_REQUESTS)
        .map(Some)
}
