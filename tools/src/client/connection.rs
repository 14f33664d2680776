//! A connection to one member, with the token that the member issued. Nothing here repeats a request.

use std::path::Path;
use std::sync::{Arc, LazyLock};
use std::task::{Context, Poll};

use http::header::USER_AGENT;
use http::{HeaderValue, Request, Response, Uri};
use http_body_util::BodyExt;
use hyper::client::conn::http2::SendRequest;
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::BoxFuture;
use tonic::metadata::MetadataValue;
use trilith_proto::ETCD_VERSION;
use trilith_proto::etcdserverpb::{AuthenticateRequest, MemberListRequest};

use super::stubs::auth_client::AuthClient;
use super::stubs::cluster_client::ClusterClient;
use crate::login::{Login, token_header};
use crate::transport::{DialTarget, root_cause};

pub(super) const NO_LEADER_ERROR: &str = "etcdserver: no leader";

/// The program's name and version, by which a member shows this caller.
static AGENT: LazyLock<HeaderValue> = LazyLock::new(|| {
    let program = std::env::args_os().next().unwrap_or_default();
    let name = Path::new(&program).file_name().unwrap_or_default().to_string_lossy();
    HeaderValue::try_from(format!("{name}/{ETCD_VERSION}")).unwrap_or(HeaderValue::from_static("etcdctl"))
});

/// Why an attempt failed.
pub(super) enum SendError {
    /// The request has not left this process.
    Unsent(Status),
    /// A server may have received the request.
    Sent(Status),
}

impl From<SendError> for Status {
    fn from((SendError::Unsent(status) | SendError::Sent(status)): SendError) -> Status {
        status
    }
}

/// Clones share the socket.
#[derive(Clone)]
pub(super) struct Connection {
    origin: Arc<Uri>,
    sender: SendRequest<Body>,
    token: Option<HeaderValue>,
}

impl Connection {
    /// Connects to a stalled member only if it `is_sole` endpoint, as for `endpoint status` and `defrag`.
    pub(super) async fn open(target: &DialTarget, is_sole: bool) -> Result<Connection, Status> {
        let sender = if is_sole { target.connect_even_if_stalled().await } else { target.connect().await };
        let sender = sender.map_err(Status::unavailable)?;
        Ok(Connection { origin: Arc::new(target.origin.clone()), sender, token: None })
    }

    /// Obtains a token for the user. If authentication is disabled, any name and password are accepted.
    pub(super) async fn log_in(&mut self, login: &Login) -> Result<(), Status> {
        self.token = match login {
            Login::Anonymous => None,
            Login::Token(token) => Some(token.clone()),
            Login::User { name, password } => {
                let request = AuthenticateRequest { name: name.clone(), password: password.clone() };
                match AuthClient::new(self.clone()).authenticate(request).await {
                    Ok(answer) => {
                        Some(token_header(&answer.get_ref().token).map_err(Status::unauthenticated)?)
                    }
                    Err(status) if status.message() == "etcdserver: authentication is not enabled" => None,
                    Err(status) => return Err(status),
                }
            }
        };
        Ok(())
    }

    /// Whether the member reports that it has no leader. It checks this before permissions, so no login is needed.
    pub(super) async fn lacks_leader(&self) -> bool {
        let request = require_leader(MemberListRequest { linearizable: false });
        let answer = ClusterClient::new(self.clone()).member_list(request).await;
        answer.is_err_and(|status| status.message() == NO_LEADER_ERROR)
    }

    /// Sends a request and waits for the headers of the response. Transport errors have the code `Unavailable`.
    pub(super) async fn send(&self, mut request: Request<Body>) -> Result<Response<Body>, SendError> {
        let mut uri = Uri::clone(&self.origin).into_parts();
        uri.path_and_query = request.uri().path_and_query().cloned();
        *request.uri_mut() =
            Uri::from_parts(uri).expect("an origin has a scheme and a host, and a method has a path");
        request.headers_mut().insert(USER_AGENT, AGENT.clone());
        if let Some(token) = &self.token {
            request.headers_mut().insert("token", token.clone());
        }
        match self.sender.clone().try_send_request(request).await {
            // gRPC's own errors have HTTP status 200. These come from a proxy.
            Ok(response) if matches!(response.status().as_u16(), 429 | 502..=504) => {
                Err(SendError::Sent(Status::unavailable(format!("HTTP status {}", response.status()))))
            }
            Ok(response) => Ok(response.map(|body| Body::new(body.map_err(connection_lost)))),
            // hyper returns the request only if it has not begun to write it.
            Err(mut error) => Err(match error.take_message() {
                Some(_) => SendError::Unsent(connection_lost(error.into_error())),
                None => SendError::Sent(connection_lost(error.into_error())),
            }),
        }
    }
}

impl tower::Service<Request<Body>> for Connection {
    type Response = Response<Body>;
    type Error = Status;
    type Future = BoxFuture<Response<Body>, Status>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Status>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        let connection = self.clone();
        Box::pin(async move { Ok(connection.send(request).await?) })
    }
}

fn connection_lost(error: hyper::Error) -> Status {
    Status::unavailable(format!("connection lost: {}", root_cause(&error)))
}

/// A request that a member without a leader refuses. A stream ends when its member loses the leader.
pub(super) fn require_leader<T>(message: T) -> tonic::Request<T> {
    let mut request = tonic::Request::new(message);
    request.metadata_mut().insert("hasleader", MetadataValue::from_static("true"));
    request
}
