//! Client of the discovery service: the members of a new cluster register under a token in another etcd cluster, and
//! wait until the token's number of members is complete.
//!
//! ```text
//! /_etcd/registry/TOKEN/_config/size        number of members, decimal; written by the operator
//! /_etcd/registry/TOKEN/members/ID          "name=url,name=url", ID in hexadecimal
//! ```
//!
//! The members with the oldest keys form the cluster. If the service is unreachable, the client retries without limit,
//! with growing pauses. Errors in the service's data are final. A member that gives up leaves its key in place.

use std::time::Duration;

use bytes::Bytes;
use tokio::time::sleep;
use trilith_net::grpc::client::failover::{Client, Options};
use trilith_proto::mvccpb::{Event, KeyValue};
use trilith_proto::{etcdserverpb as pb, ids};
use trilith_rpc::status::{Status, WATCH_CANCELED};
use trilith_rpc::url::Url;

use super::{Members, format_cluster, sorted_strings};
use crate::config::discovery::Service;
use crate::config::parse_cluster;

const PREFIX: &str = "/_etcd/registry";
/// How many times the pause between retries doubles.
pub(super) const DOUBLINGS_MAX: u32 = 8;

/// Why a member cannot join its cluster. The messages are etcd's.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum JoinError {
    /// The token does not exist.
    #[error("failed to join discovery cluster (discovery: size key not found)")]
    SizeNotFound,
    /// The size is not a positive number.
    #[error("failed to join discovery cluster (discovery: size key is bad)")]
    BadSize,
    /// The cluster is complete without this member.
    #[error("failed to join discovery cluster (discovery: cluster is full)")]
    Full,
    /// A member has registered an invalid list of URLs.
    #[error("failed to join discovery cluster (discovery: invalid peer URL)")]
    InvalidUrl,
    /// The service does not accept the credentials.
    #[error("failed to join discovery cluster ({0})")]
    Refused(Status),
    /// The flags of `--discovery` are invalid, or its URL is not that of a usable directory.
    #[error("failed to join discovery cluster ({0})")]
    BadDirectory(String),
    /// Another member has registered with this one's peer URLs.
    #[error("failed to join discovery cluster (discovery: found duplicate id)")]
    DuplicateId,
    /// Two members have the same URL.
    #[error("discovery cluster {0} has duplicate url")]
    DuplicateUrl(String),
    /// Two members have the same name, so each would treat the other's URLs as its own.
    #[error("discovery cluster {0} has several members with the same name")]
    DuplicateName(String),
}

/// The keys of a token.
struct Keys {
    size: String,
    /// Prefix of the members' keys, without the slash at its end.
    members: String,
}

impl Keys {
    fn new(token: &str) -> Keys {
        let prefix = join_paths(PREFIX, token);
        Keys { size: format!("{prefix}/_config/size"), members: format!("{prefix}/members") }
    }
}

/// Joins two paths by the rules of Go's `path.Join`, so that members of etcd use the same keys.
fn join_paths(base: &str, below: &str) -> String {
    let mut parts: Vec<&str> = Vec::new();
    for part in base.split('/').chain(below.split('/')) {
        match part {
            "" | "." => {}
            ".." => drop(parts.pop()),
            part => parts.push(part),
        }
    }
    format!("/{}", parts.join("/"))
}

/// The key and value that a member has registered.
struct Entry {
    key: String,
    value: String,
    create_revision: i64,
}

/// The registered members, sorted by the age of their keys.
#[derive(Default)]
struct Registrations(Vec<Entry>);

impl Registrations {
    fn add(&mut self, kv: &KeyValue) {
        let text = |bytes: &Bytes| String::from_utf8_lossy(bytes).trim().to_owned();
        let (key, value, create_revision) = (text(&kv.key), text(&kv.value), kv.create_revision);
        let refused = if !value.contains('=') {
            Some("invalid peer info returned from discovery service")
        } else if self.0.iter().any(|entry| entry.key == key) {
            Some("found duplicate peer from discovery service")
        } else {
            None
        };
        let (member_key, member_info) = (key.as_str(), value.as_str());
        match refused {
            Some(reason) => log::warn!("memberKey" = member_key, "memberInfo" = member_info; "{reason}"),
            None => {
                log::info!("memberKey" = member_key, "memberInfo" = member_info; "found peer from discovery service");
                self.0.push(Entry { key, value, create_revision });
                self.0.sort_by_key(|entry| entry.create_revision);
            }
        }
    }

    /// The cluster, which consists of the first `size` members.
    fn members(&self, size: usize) -> Result<Members, JoinError> {
        assert!(
            (1..=self.0.len()).contains(&size),
            "a cluster forms only when all its members have registered"
        );
        assert!(
            self.0.is_sorted_by_key(|entry| entry.create_revision),
            "the oldest registrations come first"
        );

        let mut values: Vec<&str> = self.0.iter().map(|entry| entry.value.as_str()).collect();
        values.truncate(size);
        parse_members(&values)
    }
}

/// Parses and checks the values that members have registered.
pub(super) fn parse_members(values: &[&str]) -> Result<Members, JoinError> {
    let members = parse_cluster(&values.join(",")).map_err(|_| JoinError::InvalidUrl)?;

    let mut urls: Vec<&Url> = members.iter().flat_map(|(_, urls)| urls).collect();
    let count = urls.len();
    urls.sort();
    urls.dedup();
    if urls.len() < count {
        return Err(JoinError::DuplicateUrl(format_cluster(&members)));
    }
    if members.len() < values.len() {
        return Err(JoinError::DuplicateName(format_cluster(&members)));
    }
    Ok(members)
}

/// Registers this member, waits for the others, and returns the whole cluster.
///
/// # Errors
/// The service refuses this member, or its data about the token is invalid.
pub async fn join(service: &Service, name: &str, urls: &[Url]) -> Result<Members, JoinError> {
    let id = ids::member_id(&sorted_strings(urls), &service.token, None);
    let keys = Keys::new(&service.token);
    let own_key = format!("{}/{id:x}", keys.members);
    let mut registry = Registry { client: client(service), service, keys, own_key, failures: 0 };
    let outcome = registry.join(&format_cluster(&vec![(name.to_owned(), urls.to_vec())])).await;

    let (token, endpoints) = (service.token.as_str(), service.endpoints.join(","));
    match &outcome {
        Ok(members) => {
            let cluster = format_cluster(members);
            log::info!("discovery-token" = token, "discovery-endpoints" = endpoints.as_str(),
                cluster = cluster.as_str();
                "discovery joined cluster successfully");
        }
        Err(error) => {
            log::warn!("discovery-token" = token, "discovery-endpoints" = endpoints.as_str(), error:%;
                "discovery failed to join cluster");
        }
    }
    outcome
}

/// A client for the service's endpoints.
pub(crate) fn client(service: &Service) -> Client {
    Client::new(Options {
        endpoints: service.endpoints.clone(),
        secure: service.secure,
        tls: service.tls.clone(),
        dial_timeout: service.dial_timeout,
        request_timeout: service.request_timeout,
        keepalive_time: service.keepalive_time,
        keepalive_timeout: service.keepalive_timeout,
        user: service.user.clone(),
    })
}

struct Registry<'a> {
    client: Client,
    service: &'a Service,
    keys: Keys,
    own_key: String,
    /// Failures since the last success.
    failures: u32,
}

/// The data of the token at one revision of the service.
struct State {
    size: usize,
    found: Registrations,
    revision: i64,
}

/// Why the token's state could not be read.
enum ReadError {
    /// The request for the named item failed, and can be retried.
    Request(&'static str, Status),
    /// The service's data rules out joining.
    Fatal(JoinError),
}

impl Registry<'_> {
    async fn join(&mut self, own: &str) -> Result<Members, JoinError> {
        self.client.sign_in().await.map_err(JoinError::Refused)?;
        // Fails before this member registers if the token is unknown or the cluster is full.
        self.state().await?;
        self.register(own).await;

        loop {
            let mut state = self.state().await?;
            if state.found.0.len() < state.size {
                self.wait(&mut state).await;
            }
            if state.found.0.len() >= state.size {
                let (size, found) = (state.size, state.found.0.len());
                log::info!("clusterSize" = size, "found-peers" = found;
                    "found all needed peers from discovery service");
                return state.found.members(size);
            }
        }
    }

    /// Reads size and members, and retries until the service answers.
    async fn state(&mut self) -> Result<State, JoinError> {
        loop {
            match self.read_state().await {
                Ok(state) => {
                    self.failures = 0;
                    return Ok(state);
                }
                Err(ReadError::Fatal(error)) => return Err(error),
                Err(ReadError::Request(what, error)) => {
                    let error = error.to_string();
                    log::warn!(error = error.as_str(); "failed to get {what} from discovery service");
                    self.back_off("cluster status check").await;
                }
            }
        }
    }

    async fn read_state(&mut self) -> Result<State, ReadError> {
        let size_request = pb::RangeRequest { key: self.keys.size.clone().into(), ..Default::default() };
        let size =
            self.range(&size_request).await.map_err(|error| ReadError::Request("cluster size", error))?;
        let size = size.kvs.first().ok_or(ReadError::Fatal(JoinError::SizeNotFound))?;
        let size = std::str::from_utf8(&size.value).ok().and_then(|text| text.parse::<i64>().ok());
        let size = size.filter(|size| *size > 0).ok_or(ReadError::Fatal(JoinError::BadSize))?;
        let size = usize::try_from(size).unwrap_or(usize::MAX);

        let (key, range_end) = self.member_range();
        let members_request = pb::RangeRequest { key, range_end, ..Default::default() };
        let response = self
            .range(&members_request)
            .await
            .map_err(|error| ReadError::Request("cluster members", error))?;
        let mut found = Registrations::default();
        response.kvs.iter().for_each(|kv| found.add(kv));
        let revision = response.header.map_or(0, |header| header.revision);

        // Only the oldest registrations form the cluster. This member's key is, or will be, at this position.
        let before = found.0.iter().position(|entry| entry.key == self.own_key).unwrap_or(found.0.len());
        if before >= size {
            return Err(ReadError::Fatal(JoinError::Full));
        }
        Ok(State { size, found, revision })
    }

    async fn range(&mut self, request: &pb::RangeRequest) -> Result<pb::RangeResponse, Status> {
        self.client.call("/etcdserverpb.KV/Range", request).await
    }

    /// The range of the members' keys.
    fn member_range(&self) -> (Bytes, Bytes) {
        let key = self.keys.members.clone().into_bytes();
        let mut end = key.clone();
        // The prefix ends with a letter, so this cannot overflow.
        if let Some(last) = end.last_mut() {
            *last += 1;
        }
        (key.into(), end.into())
    }

    async fn register(&mut self, own: &str) {
        let request = pb::PutRequest {
            key: self.own_key.clone().into(),
            value: own.to_owned().into(),
            ..Default::default()
        };
        loop {
            let response: Result<pb::PutResponse, Status> =
                self.client.call("/etcdserverpb.KV/Put", &request).await;
            let key = self.own_key.as_str();
            match response {
                Ok(_) => {
                    self.failures = 0;
                    log::info!("memberKey" = key, "memberInfo" = own; "register member itself successfully");
                    return;
                }
                Err(error) => {
                    let error = error.to_string();
                    log::warn!("memberKey" = key, error = error.as_str();
                        "failed to register members itself to the discovery service");
                    self.back_off("register member itself").await;
                }
            }
        }
    }

    /// Watches from the state's revision on until enough members have registered. Returns early if the watch breaks:
    /// the caller then reads the state again, so that it misses nothing.
    async fn wait(&mut self, state: &mut State) {
        let (size, found) = (state.size, state.found.0.len());
        log::info!("clusterSize" = size, "found-peers" = found; "waiting for peers from discovery service");
        if let Err(error) = self.watch(state).await {
            let error = error.to_string();
            log::warn!(error = error.as_str(); "the watch on the discovery service has ended: trying again");
            self.client.disconnect();
            self.back_off("watch of the members").await;
        }
    }

    async fn watch(&mut self, state: &mut State) -> Result<(), Status> {
        let (key, range_end) = self.member_range();
        let create = pb::WatchCreateRequest {
            key,
            range_end,
            start_revision: state.revision.saturating_add(1),
            ..Default::default()
        };
        let request =
            pb::WatchRequest { request_union: Some(pb::watch_request::RequestUnion::CreateRequest(create)) };

        let mut stream = self.client.open("/etcdserverpb.Watch/Watch", &request).await?;
        while state.found.0.len() < state.size {
            let response: pb::WatchResponse = stream.next().await?.ok_or(WATCH_CANCELED)?;
            if response.canceled {
                return Err(Status { message: response.cancel_reason.into(), ..Status::internal("") });
            }
            self.failures = 0;
            response
                .events
                .iter()
                .filter_map(|event: &Event| event.kv.as_ref())
                .for_each(|kv| state.found.add(kv));
        }
        Ok(())
    }

    async fn back_off(&mut self, reason: &'static str) {
        self.failures = (self.failures + 1).min(DOUBLINGS_MAX);
        let backoff: Duration = self.service.backoff * (1 << self.failures);
        let shown = format!("{backoff:?}");
        log::warn!(reason = reason, backoff = shown.as_str(); "retry connecting to discovery service");
        sleep(backoff).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_follow_go_path_join() {
        for (token, prefix) in [
            ("t", "/_etcd/registry/t"),
            ("/a//b/", "/_etcd/registry/a/b"),
            ("a/./../b", "/_etcd/registry/b"),
            ("../../../x", "/x"),
        ] {
            let keys = Keys::new(token);
            assert_eq!(keys.size, format!("{prefix}/_config/size"));
            assert_eq!(keys.members, format!("{prefix}/members"));
        }
    }

    fn found(entries: &[(&str, &str, i64)]) -> Registrations {
        let mut found = Registrations::default();
        for (key, value, create_revision) in entries {
            let (key, value) = (key.to_string().into(), value.to_string().into());
            found.add(&KeyValue { key, value, create_revision: *create_revision, ..Default::default() });
        }
        found
    }

    #[test]
    fn the_oldest_keys_form_the_cluster() {
        let all = found(&[
            ("m/3", "c=http://c:1", 9),
            ("m/1", " a=http://a:1,a=http://a:2\n", 5),
            ("m/2", "nonsense", 6),
            ("m/1", "x=http://x:1", 5),
            ("m/4", "b=http://b:1", 7),
        ]);
        assert_eq!(format_cluster(&all.members(2).unwrap()), "a=http://a:1,a=http://a:2,b=http://b:1");
        assert_eq!(format_cluster(&all.members(1).unwrap()), "a=http://a:1,a=http://a:2");
    }

    #[test]
    fn invalid_clusters_are_refused() {
        let bad = |value| found(&[("m/1", "a=http://a:1", 1), ("m/2", value, 2)]).members(2).unwrap_err();
        assert_eq!(bad("b=ftp://b:1"), JoinError::InvalidUrl);
        assert_eq!(bad("b="), JoinError::InvalidUrl);
        let text = |error: JoinError| error.to_string();
        assert_eq!(
            text(bad("b=http://a:1")),
            "discovery cluster a=http://a:1,b=http://a:1 has duplicate url"
        );
        assert_eq!(
            text(bad("a=http://b:1")),
            "discovery cluster a=http://a:1,a=http://b:1 has several members with the same name"
        );
    }
}
