//! Builds the v3 requests that copy the nodes of a v2 server. They assume that no client writes those nodes meanwhile.

use bytes::Bytes;
use trilith_proto::etcdserverpb as pb;
use trilith_proto::mvccpb::KeyValue;

use crate::lookup::Level;
use crate::path::{Part, Path};
use crate::record::{Action, Header, Node, now, number_of, numbered_name};
use crate::txn::{self, Keys};

/// A node of the source.
#[derive(Debug, Clone)]
pub struct SourceNode {
    /// Its path, which may be the root.
    pub path: Path,
    /// None for a directory.
    pub value: Option<Bytes>,
    /// The remaining TTL in seconds.
    pub ttl: Option<u64>,
}

/// What the destination has at the path of a node.
#[derive(Debug)]
pub struct Destination(Level);

impl Destination {
    /// The request whose pairs [`Destination::new`] takes.
    pub fn request(path: &Path) -> pb::RangeRequest {
        pb::RangeRequest { serializable: false, ..Keys::own(path).read(0) }
    }

    /// Decodes the pairs of a path.
    pub fn new(path: &Path, kvs: &[KeyValue]) -> Destination {
        Destination(Level::new(path.clone(), kvs))
    }

    /// The lease that has no key once the node is replaced.
    pub fn lease(&self) -> Option<i64> {
        self.0.node.as_ref().and_then(Node::own_lease)
    }

    /// Whether the destination has the node already. A TTL is always copied again.
    pub fn has(&self, source: &SourceNode) -> bool {
        self.0.node.as_ref().is_some_and(|node| {
            let value = (!node.is_directory()).then_some(&node.value);
            value == source.value.as_ref() && node.lease == 0 && source.ttl.is_none()
        })
    }

    /// The transaction that makes the node equal to `source`, or None if it is. A node with a TTL needs its own
    /// `lease`. `index` is the source's current index, so that POST chooses higher names than the source has.
    pub fn write(&self, source: &SourceNode, lease: i64, index: i64) -> Option<pb::TxnRequest> {
        let (path, mut ops) = (&source.path, Vec::new());
        let dir = source.value.is_none();
        if !self.has(source) {
            let header =
                Header { action: Some(Action::Set), dir, ttl: source.ttl, time: now(), ..Header::default() };
            ops.push(txn::put(
                path.record_key(),
                header.encode(source.value.as_deref().unwrap_or_default()),
                lease,
                false,
            ));
            if !dir {
                ops.push(Keys::of_directory(path).delete(false));
            } else if self.0.has_expired() {
                ops.push(Keys::below(path).delete(false));
            }
        }

        let latest_name = self.0.directory_key.as_ref().and_then(|kv| number_of(&kv.value));
        if dir && latest_name.is_none_or(|latest| latest < index) {
            ops.push(txn::put(path.directory_key(), numbered_name(index).into(), 0, false));
        }
        (!ops.is_empty()).then(|| txn::of(ops))
    }
}

/// A request for the keys of a subtree, without their values.
pub fn keys_of(path: &Path) -> pb::RangeRequest {
    pb::RangeRequest { keys_only: true, serializable: false, ..Keys::subtree(path).read(0) }
}

/// The node whose record a key is.
pub fn node_of(key: &Bytes) -> Option<Path> {
    Path::of_key(key).filter(|(_, part)| *part == Part::Record).map(|(path, _)| path)
}

/// The transaction that deletes a node with its subtree.
pub fn delete(path: &Path) -> pb::TxnRequest {
    txn::of([Keys::subtree(path).delete(false)])
}
