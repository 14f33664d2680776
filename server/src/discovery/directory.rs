//! Client of v2 discovery: the members of a new cluster register in the directory at `--discovery`, and wait until
//! their number is complete.
//!
//! ```text
//! URL/_config/size      number of members, decimal; written by the operator
//! URL/ID                "name=url,name=url", ID in hexadecimal
//! ```
//!
//! The members with the oldest keys form the cluster. If the server is unreachable, the client retries without limit,
//! with growing pauses. Errors in the directory are final.

use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use http::header::{AUTHORIZATION, CONTENT_TYPE};
use http::{Method, Request, Uri};
use serde::Deserialize;
use tokio::time::{sleep, timeout};
use trilith_dns::{HttpProxy, Protocol};
use trilith_net::http::client::{Connection, IO_TIMEOUT, Payload, RequestError, read_response};
use trilith_net::tls::{Connector, Handshakes};
use trilith_proto::ids;
use trilith_rpc::url::Url;

use super::registry::{DOUBLINGS_MAX, JoinError, parse_members};
use super::{Members, format_cluster, sorted_strings};
use crate::config::discovery::Directory;

const RESPONSE_BYTES_MAX: usize = 4 << 20;
/// After this long without a change, the client reads the directory again. Its connection may have died silently.
const WAIT_TIME: Duration = Duration::from_secs(30);
const NOT_FOUND: u16 = 404;
const KEY_EXISTS: u16 = 412;

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Node {
    key: String,
    value: String,
    created_index: u64,
    nodes: Vec<Node>,
}

impl Node {
    fn name(&self) -> &str {
        self.key.rsplit('/').next().unwrap_or_default()
    }
}

#[derive(Debug, Deserialize)]
struct Response {
    node: Node,
}

/// The directory at one index.
struct State {
    size: usize,
    /// The oldest first.
    registered: Vec<Node>,
    index: u64,
}

/// Checks the flags, without contacting the server.
pub(crate) fn check(directory: &Directory) -> Result<(), JoinError> {
    Client::new(directory).map(drop)
}

/// Registers this member, waits for the others, and returns the whole cluster.
pub(crate) async fn join(directory: &Directory, name: &str, urls: &[Url]) -> Result<Members, JoinError> {
    let id = format!("{:x}", ids::member_id(&sorted_strings(urls), &directory.url, None));
    let own = format_cluster(&vec![(name.to_owned(), urls.to_vec())]);
    let mut client = Client::new(directory)?;
    loop {
        let state = client.state().await?;
        let position = state.registered.iter().position(|node| node.name() == id);
        if position.unwrap_or(state.registered.len()) >= state.size {
            return Err(JoinError::Full);
        }

        match position {
            None => client.register(&id, &own).await?,
            // An equal value is this member's own, from before a restart or a lost response.
            Some(at) if state.registered[at].value != own => return Err(JoinError::DuplicateId),
            Some(_) => {
                if let Some(members) = client.complete(&state).await? {
                    return Ok(members);
                }
            }
        }
    }
}

/// Waits until the cluster is complete, and returns it. For a proxy, which does not register.
pub(crate) async fn cluster(directory: &Directory) -> Result<Members, JoinError> {
    let mut client = Client::new(directory)?;
    loop {
        let state = client.state().await?;
        if let Some(members) = client.complete(&state).await? {
            return Ok(members);
        }
    }
}

struct Client<'a> {
    directory: &'a Directory,
    server: Url,
    /// The directory's path on the server, without a slash at its end.
    path: String,
    dialer: Connector,
    /// Failures since the last success.
    failures: u32,
}

impl Client<'_> {
    fn new(directory: &Directory) -> Result<Client<'_>, JoinError> {
        let bad = |text: &str| JoinError::BadDirectory(text.to_owned());
        let invalid = || bad("--discovery must be a URL like http://10.0.0.9:2379/v2/keys/discovery/TOKEN");
        let uri: Uri = directory.url.parse().map_err(|_| invalid())?;
        let (scheme, authority) = uri.scheme_str().zip(uri.authority()).ok_or_else(invalid)?;
        if authority.as_str().contains('@') {
            return Err(bad(
                "--discovery must not contain a user; set --discovery-user and --discovery-password",
            ));
        }
        let port = authority.port_u16().unwrap_or(if scheme == "https" { 443 } else { 80 });
        let server = Url::parse(&format!("{scheme}://{}:{port}", authority.host()));
        let server = server.ok().filter(|server| server.host_port().is_some()).ok_or_else(invalid)?;

        let tls = trilith_tls::Settings { alpn: vec![b"http/1.1".to_vec()], ..directory.service.tls.clone() };
        let dialer = Connector::new(tls, Handshakes::default());
        if server.is_tls() {
            dialer.check().map_err(|error| bad(&error.to_string()))?;
        }

        let client = Client {
            directory,
            server,
            path: uri.path().trim_end_matches('/').to_owned(),
            dialer,
            failures: 0,
        };
        if !directory.http_proxy.is_empty() && client.http_proxy().is_none() {
            return Err(bad("--discovery-proxy must be a URL like http://proxy.example.com:3128"));
        }
        Ok(client)
    }

    fn http_proxy(&self) -> Option<HttpProxy> {
        let (host, port) = self.server.host_port()?;
        let protocol = if self.server.is_tls() { Protocol::Https } else { Protocol::Http };
        HttpProxy::from_flag("--discovery-proxy", &self.directory.http_proxy, protocol, host, port)
    }

    async fn state(&mut self) -> Result<State, JoinError> {
        let (size, _) = self.read("/_config/size").await?;
        let size = size.value.trim().parse().ok().filter(|size| *size > 0).ok_or(JoinError::BadSize)?;

        let (Node { nodes: mut registered, .. }, index) = self.read("").await?;
        registered.retain(|node| node.name() != "_config");
        registered.sort_by_key(|node| node.created_index);
        Ok(State { size, registered, index })
    }

    /// Reads a node below the directory, and the server's index. Retries until the server answers.
    async fn read(&mut self, below: &str) -> Result<(Node, u64), JoinError> {
        let (target, limit) = (format!("{below}?quorum=true"), self.directory.service.request_timeout);
        loop {
            match self.send(Method::GET, &target, String::new(), limit).await {
                Ok((body, index)) => {
                    self.failures = 0;
                    let response = serde_json::from_slice::<Response>(&body).ok().zip(index);
                    let bad = || JoinError::BadDirectory("discovery: bad discovery endpoint".to_owned());
                    return response.map(|(response, index)| (response.node, index)).ok_or_else(bad);
                }
                Err(RequestError::Refused { code: NOT_FOUND, .. }) => return Err(JoinError::SizeNotFound),
                Err(error) => self.back_off(error).await?,
            }
        }
    }

    /// Tries once to create this member's key. The caller sees in the directory whether that has worked.
    async fn register(&mut self, id: &str, own: &str) -> Result<(), JoinError> {
        let escaped: String = own.bytes().map(|byte| format!("%{byte:02X}")).collect();
        let (target, limit) = (format!("/{id}?prevExist=false"), self.directory.service.request_timeout);
        match self.send(Method::PUT, &target, format!("value={escaped}"), limit).await {
            Ok(_) => log::info!("memberKey" = id, "memberInfo" = own; "register member itself successfully"),
            Err(RequestError::Refused { code: KEY_EXISTS, .. }) => {
                sleep(self.directory.service.backoff).await
            }
            Err(error) => self.back_off(error).await?,
        }
        Ok(())
    }

    /// Returns the cluster if it is complete. Otherwise waits until the directory may have changed.
    async fn complete(&mut self, state: &State) -> Result<Option<Members>, JoinError> {
        let (url, size, found) = (self.directory.url.as_str(), state.size, state.registered.len());
        assert!(size > 0, "a cluster has a member");
        assert!(
            state.registered.is_sorted_by_key(|node| node.created_index),
            "the oldest registrations come first"
        );

        if found >= size {
            let values: Vec<&str> = state.registered[..size].iter().map(|node| node.value.as_str()).collect();
            let members = parse_members(&values)?;
            log::info!("discovery-url" = url, cluster = format_cluster(&members).as_str();
                "found all needed peers from discovery server");
            return Ok(Some(members));
        }

        log::info!("discovery-url" = url, "found-peers" = found, "needed-peers" = size - found;
            "found peers from discovery server; waiting for more");
        let target = format!("?wait=true&recursive=true&waitIndex={}", state.index.saturating_add(1));
        let waited = self.send(Method::GET, &target, String::new(), WAIT_TIME).await;
        // The next read shows whether a failure lasts.
        if !waited.is_ok_and(|(event, _)| !event.is_empty()) {
            sleep(self.directory.service.backoff).await;
        }
        Ok(None)
    }

    /// Sends a request for the directory's path with `suffix`. Returns the body and the server's index.
    async fn send(
        &self,
        method: Method,
        suffix: &str,
        form: String,
        limit: Duration,
    ) -> Result<(Bytes, Option<u64>), RequestError> {
        let (url, service) = (self.server.to_string(), &self.directory.service);
        let target = format!("{}{suffix}", self.path);
        let target = if target.starts_with('/') { target } else { format!("/{target}") };
        let mut request = Request::builder().method(method).uri(target);
        request = request.header(CONTENT_TYPE, "application/x-www-form-urlencoded");
        if let Some((user, password)) = &service.user {
            request = request
                .header(AUTHORIZATION, format!("Basic {}", STANDARD.encode(format!("{user}:{password}"))));
        }

        let exchange = async {
            let opening = Connection::open_through(
                self.http_proxy(),
                &self.dialer,
                &url,
                service.dial_timeout,
                IO_TIMEOUT,
            );
            let mut connection = opening.await?;
            let response = connection.send(request, Payload::of(form.into())).await?;
            let (head, body) = read_response(&url, response, RESPONSE_BYTES_MAX).await?;
            Ok((body, head.headers.get("x-etcd-index").and_then(|index| index.to_str().ok()?.parse().ok())))
        };
        timeout(limit, exchange).await.unwrap_or_else(|_| Err(RequestError::Timeout { url: url.clone() }))
    }

    /// Pauses after a failure that may pass. Returns any other failure.
    async fn back_off(&mut self, error: RequestError) -> Result<(), JoinError> {
        if matches!(error, RequestError::Refused { code, .. } if code < 500 && ![408, 429].contains(&code)) {
            return Err(JoinError::BadDirectory(error.to_string()));
        }
        self.failures = (self.failures + 1).min(DOUBLINGS_MAX);
        let backoff = self.directory.service.backoff * (1 << self.failures);
        log::warn!(error:% = error, backoff:? = backoff; "retry connecting to discovery service");
        sleep(backoff).await;
        Ok(())
    }
}
