//! Interprets v3 keys for a member that reads its store directly, where v3 calls would not do.

use std::time::Duration;

use bytes::Bytes;
use trilith_proto::mvccpb::KeyValue;
use trilith_rpc::status::{Code, Status};

use crate::path::{PATH_BYTES_MAX, Part, Path};
use crate::record::{Header, Node, now};

/// The TTL of a node.
#[derive(Debug, Clone, Copy)]
pub struct Ttl {
    /// The TTL that the client asked for.
    pub whole: Duration,
    /// What is left of it, if this machine's wall clock agrees with the writer's.
    pub left: Duration,
}

impl Ttl {
    /// None unless the pair is the record of a node with a TTL.
    pub fn of(kv: &KeyValue) -> Option<Ttl> {
        let (path, _) = Path::of_key(&kv.key).filter(|(_, part)| *part == Part::Record)?;
        let node = Node::decode(path, kv);
        let left = Duration::from_micros(node.expiration()?.saturating_sub(now()));
        Some(Ttl { whole: Duration::from_secs(node.header.ttl?), left })
    }
}

/// The events that a client waits for. Interests are ordered by path first.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Interest {
    pub(crate) path: Path,
    pub(crate) recursive: bool,
    /// The first revision that counts.
    pub since: i64,
}

/// The method that finds a revision before which the history has no event for a client. Its response is an
/// `Int64Value`. Only this layer calls it, so it is not part of the published service.
pub const NEXT_EVENT_METHOD: &str = "/trilithpb.Inspect/NextV2Event";

/// An [`Interest`] as the request of [`NEXT_EVENT_METHOD`].
#[derive(Clone, prost::Message)]
pub struct NextEventRequest {
    #[prost(bytes = "vec", tag = "1")]
    pub(crate) path: Vec<u8>,
    #[prost(bool, tag = "2")]
    pub(crate) recursive: bool,
    #[prost(int64, tag = "3")]
    pub(crate) since: i64,
}

impl TryFrom<NextEventRequest> for Interest {
    type Error = Status;

    fn try_from(NextEventRequest { path, recursive, since }: NextEventRequest) -> Result<Interest, Status> {
        let invalid = |message: String| Status { code: Code::InvalidArgument, message: message.into() };
        // The proxy sends a resolved path. Parsing a longer one would take many times its size.
        if path.len() > PATH_BYTES_MAX {
            return Err(invalid(format!("a path has at most {PATH_BYTES_MAX} bytes")));
        }
        Ok(Interest { path: Path::parse(&path).map_err(invalid)?, recursive, since })
    }
}

impl Interest {
    /// The ranges of keys whose changes can be events for the client. They exclude their ends. The last one is the
    /// node's own, and the others are its ancestors'.
    pub fn ranges(&self) -> Vec<(Bytes, Bytes)> {
        let range = |path: Path| match self.recursive && path == self.path {
            true => path.key_range(),
            false => (path.record_key(), path.directory_key()),
        };
        (0..=self.path.depth()).map(|depth| range(self.path.ancestor(depth))).collect()
    }

    /// Whether a change within [`Interest::ranges`] can be part of an event for the client.
    pub fn may_want(&self, kv: &KeyValue, is_deleted: bool) -> bool {
        let Some((path, part)) = Path::of_key(&kv.key) else { return false };
        if is_deleted || part == Part::Deletion {
            return self.path.shows(&path) || path.contains(&self.path);
        }
        let is_refresh = Header::decode(&kv.value).is_some_and(|(header, _)| header.refresh);
        part == Part::Record && self.path.shows(&path) && !is_refresh
    }
}
