//! Makes the v3 calls of one request, with its credentials and within its memory.
//!
//! A call is repeated only if the cluster has refused its token, and so has not carried it out.

use std::fmt::Debug;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use http::header::USER_AGENT;
use http::{HeaderMap, HeaderValue};
use prost::Message;
use tokio::time::timeout;
use trilith_net::grpc::client::{Receiver, Sender, unavailable};
use trilith_net::grpc::frame::HEADER_BYTES;
use trilith_net::http::v2::{ClientInfo, LocalFuture, LocalServices};
use trilith_proto::etcdserverpb as pb;
use trilith_rpc::status::{self, Status};

use crate::error::needs_login;
use crate::logins::{Credentials, Fingerprint, Logins, Token};
use crate::memory::Holding;
use crate::path::Path;
use crate::stored::Interest;

/// How often one call may cause a new login.
const RENEWALS_MAX: usize = 2;
/// A member shows less of a user agent, and refuses a call with very large metadata.
const AGENT_BYTES_MAX: usize = 256;

/// The way to a v3 cluster: a member's own services, or the connections of a proxy.
pub trait Cluster: Debug + Send + Sync + 'static {
    /// Starts a gRPC call on behalf of a client. It must not send a request twice.
    fn open<'a>(
        &'a self,
        client: &'a ClientInfo,
        method: &'a str,
        metadata: HeaderMap,
    ) -> LocalFuture<'a, Result<(Sender, Receiver), Status>>;

    /// A revision before which the history has no event for a client, if the cluster can tell without a replay.
    fn next_event<'a>(&'a self, _: &'a Interest) -> LocalFuture<'a, Option<i64>> {
        Box::pin(async { None })
    }
}

impl Cluster for LocalServices {
    fn open<'a>(
        &'a self,
        client: &'a ClientInfo,
        method: &'a str,
        metadata: HeaderMap,
    ) -> LocalFuture<'a, Result<(Sender, Receiver), Status>> {
        Box::pin(LocalServices::open(self, client, method, metadata))
    }
}

/// What all sessions share.
#[derive(Debug)]
pub(crate) struct Backend {
    cluster: Box<dyn Cluster>,
    request_timeout: Duration,
    logins: Logins,
    turns: Arc<tokio::sync::Mutex<()>>,
}

impl Backend {
    pub(crate) fn new(cluster: impl Cluster, request_timeout: Duration) -> Backend {
        Backend {
            cluster: Box::new(cluster),
            request_timeout,
            logins: Logins::default(),
            turns: Arc::default(),
        }
    }
}

/// The calls of a request, or of a task that a request has started.
pub(crate) struct Session {
    backend: Arc<Backend>,
    pub(crate) client: Rc<ClientInfo>,
    credentials: Option<Rc<Credentials>>,
    agent: Option<HeaderValue>,
    pub(crate) holding: Holding,
}

impl Session {
    pub(crate) fn new(backend: &Arc<Backend>, client: &Rc<ClientInfo>, headers: &HeaderMap) -> Session {
        let credentials = backend.logins.credentials(headers).map(Rc::new);
        let holding = Holding::new(client, Arc::clone(&backend.turns));
        let agent = headers.get(USER_AGENT).map(|all| &all.as_bytes()[..all.len().min(AGENT_BYTES_MAX)]);
        let agent = agent.and_then(|agent| HeaderValue::from_bytes(agent.trim_ascii_end()).ok());
        Session { backend: Arc::clone(backend), client: Rc::clone(client), credentials, agent, holding }
    }

    /// A session for a task that may outlive the request.
    pub(crate) fn fork(&self) -> Session {
        let holding = Holding::new(&self.client, Arc::clone(&self.backend.turns));
        let (backend, client) = (Arc::clone(&self.backend), Rc::clone(&self.client));
        Session { backend, client, credentials: self.credentials.clone(), agent: self.agent.clone(), holding }
    }

    pub(crate) fn cluster(&self) -> &dyn Cluster {
        &*self.backend.cluster
    }

    pub(crate) fn fingerprint(&self) -> Option<Fingerprint> {
        self.credentials.as_ref().map(|credentials| credentials.fingerprint)
    }

    /// Runs calls within the time limit of a request. After that, the outcome of a write is unknown.
    pub(crate) async fn in_time<T, E: From<Status>>(
        &mut self,
        calls: impl AsyncFnOnce(&mut Session) -> Result<T, E>,
    ) -> Result<T, E> {
        let limit = self.backend.request_timeout;
        timeout(limit, Box::pin(calls(self))).await.unwrap_or_else(|_| Err(status::TIMEOUT.into()))
    }

    /// Runs the transaction that `build` makes for the highest ancestor of `path` that the user may read, which is its
    /// *scope*. `build` gets the ancestor's depth, from `depth_min` on. Returns that depth and the response.
    pub(crate) async fn read_in_scope(
        &mut self,
        path: &Path,
        depth_min: usize,
        build: impl Fn(usize) -> pb::TxnRequest,
    ) -> Result<(usize, pb::TxnResponse), Status> {
        let login = self.credentials.as_ref().map(|credentials| Arc::clone(&credentials.login));
        let first = login.as_ref().map_or(0, |login| login.scope_depth(path)).max(depth_min);
        for depth in first..=path.depth() {
            let response = match self.txn(&build(depth)).await {
                Err(status) if status == status::PERMISSION_DENIED => continue,
                response => response?,
            };
            if let Some(login) = login.filter(|_| depth > first) {
                login.add_scope(path.ancestor(depth));
            }
            return Ok((depth, response));
        }
        Err(status::PERMISSION_DENIED)
    }

    pub(crate) async fn txn(&mut self, request: &pb::TxnRequest) -> Result<pb::TxnResponse, Status> {
        self.call("/etcdserverpb.KV/Txn", request).await
    }

    pub(crate) async fn range(&mut self, request: &pb::RangeRequest) -> Result<pb::RangeResponse, Status> {
        self.call("/etcdserverpb.KV/Range", request).await
    }

    /// Revokes a lease. It is no error if the lease is gone.
    pub(crate) async fn revoke(&mut self, id: i64) -> Result<(), Status> {
        match self.call::<()>("/etcdserverpb.Lease/LeaseRevoke", &pb::LeaseRevokeRequest { id }).await {
            Err(status) if status == status::LEASE_NOT_FOUND => Ok(()),
            outcome => outcome,
        }
    }

    /// Makes a unary call.
    pub(crate) async fn call<R: Message + Default>(
        &mut self,
        method: &str,
        request: &impl Message,
    ) -> Result<R, Status> {
        let response = Box::pin(self.call_encoded(method, request.encode_to_vec().into())).await?;
        R::decode(response).map_err(Status::internal)
    }

    async fn call_encoded(&mut self, method: &str, request: Bytes) -> Result<Bytes, Status> {
        let mut renewals = 0;
        loop {
            let token = self.token().await?;
            let outcome = self.exchange(method, &token, request.clone()).await;
            let is_stale = outcome.as_ref().is_err_and(needs_login) && renewals < RENEWALS_MAX;
            let Some(credentials) = self.credentials.as_ref().filter(|_| is_stale) else { return outcome };

            // Another request may have logged in again already.
            credentials.login.token.lock().await.take_if(|current| *current == token);
            renewals += 1;
        }
    }

    async fn exchange(&mut self, method: &str, token: &Token, request: Bytes) -> Result<Bytes, Status> {
        let (sender, mut responses) = self.open(method, token).await?;
        sender.send_only(request)?;
        let response = responses.next(&mut self.holding).await?;
        match (response, responses.next(&mut self.holding).await?) {
            (Some(response), None) => Ok(response),
            _ => Err(Status::internal("the cluster did not send exactly one response")),
        }
    }

    /// Opens a stream with one watcher. The stream may end when its sender is dropped.
    pub(crate) async fn watch(
        &mut self,
        create: pb::WatchCreateRequest,
    ) -> Result<(Sender, Responses), Status> {
        let token = self.token().await?;
        let (mut sender, responses) = self.open("/etcdserverpb.Watch/Watch", &token).await?;
        let request_union = Some(pb::watch_request::RequestUnion::CreateRequest(create));
        sender.send(&pb::WatchRequest { request_union }).await?;
        Ok((sender, responses))
    }

    async fn open(&self, method: &str, token: &Token) -> Result<(Sender, Responses), Status> {
        let mut metadata = HeaderMap::from_iter(self.agent.clone().map(|agent| (USER_AGENT, agent)));
        // Makes the member ignore the name in a proxy's certificate.
        metadata.insert("grpcgateway-accept", HeaderValue::from_static("*/*"));
        if let Some(token) = token {
            metadata.insert("token", token.clone());
        }
        let (sender, receiver) = self.backend.cluster.open(&self.client, method, metadata).await?;
        Ok((sender, Responses { receiver, unread: Bytes::new() }))
    }

    /// The token of the request's credentials. Logs in if there is none yet.
    async fn token(&mut self) -> Result<Token, Status> {
        let Some(credentials) = self.credentials.clone() else { return Ok(None) };
        let mut known = credentials.login.token.lock().await;
        if let Some(token) = &*known {
            return Ok(token.clone());
        }

        let token =
            self.log_in(&credentials).await.inspect_err(|_| self.backend.logins.remove(&credentials))?;
        credentials.login.clear_scopes();
        Ok(known.insert(token).clone())
    }

    async fn log_in(&self, credentials: &Credentials) -> Result<Token, Status> {
        let (name, password) = (credentials.name.clone(), credentials.password.clone());
        let (sender, responses) = self.open("/etcdserverpb.Auth/Authenticate", &None).await?;
        sender.send_only(pb::AuthenticateRequest { name, password }.encode_to_vec().into())?;
        match responses.receiver.single::<pb::AuthenticateResponse>().await {
            Err(status) if status == status::AUTH_NOT_ENABLED => Ok(None),
            response => {
                let mut token = HeaderValue::try_from(response?.token).map_err(Status::internal)?;
                token.set_sensitive(true);
                Ok(Some(token))
            }
        }
    }
}

/// The responses of a call. Unlike its receiver, this reads a message only when there is memory for it.
pub(crate) struct Responses {
    receiver: Receiver,
    unread: Bytes,
}

impl Responses {
    /// The next message, or None once the call has succeeded. After a cancellation, the call must be dropped.
    pub(crate) async fn next(&mut self, holding: &mut Holding) -> Result<Option<Bytes>, Status> {
        let Some(header) = self.take(HEADER_BYTES).await? else { return Ok(None) };
        let len = self.receiver.message_len(&header)?;
        holding.add(len).await?;
        self.take(len).await?.ok_or_else(|| unavailable("unexpected EOF")).map(Some)
    }

    /// The next `len` bytes, or None if the call ends before them.
    async fn take(&mut self, len: usize) -> Result<Option<Bytes>, Status> {
        let mut taken = BytesMut::with_capacity(len);
        while taken.len() < len {
            if self.unread.is_empty() {
                let Some(chunk) = self.receiver.next_chunk().await? else { return Ok(None) };
                self.unread = chunk;
            }
            taken.extend_from_slice(&self.unread.split_to(self.unread.len().min(len - taken.len())));
        }
        Ok(Some(taken.freeze()))
    }
}
