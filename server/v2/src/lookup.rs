//! Reads a node and its ancestors at one revision.
//!
//! A directory has expired if its directory key has outlived its record. Its subtree then does not exist, even while
//! the keys are still there. Ancestors that the user may not read are taken for directories.

use trilith_proto::etcdserverpb as pb;
use trilith_proto::mvccpb::KeyValue;
use trilith_rpc::status::Status;

use crate::error::{self, Error};
use crate::path::Path;
use crate::record::Node;
use crate::session::Session;
use crate::txn::{self, Keys};

/// The own keys of one node on a path.
#[derive(Debug)]
pub(crate) struct Level {
    pub(crate) path: Path,
    pub(crate) node: Option<Node>,
    pub(crate) directory_key: Option<KeyValue>,
}

impl Level {
    pub(crate) fn new(path: Path, kvs: &[KeyValue]) -> Level {
        let find = |key| kvs.iter().find(move |kv| kv.key == key);
        let node = match path.is_root() {
            true => Some(Node::implicit(path.clone(), 0)),
            false => find(path.record_key()).map(|kv| Node::decode(path.clone(), kv)),
        };
        Level { node, directory_key: find(path.directory_key()).cloned(), path }
    }

    pub(crate) fn has_expired(&self) -> bool {
        self.node.is_none() && self.directory_key.is_some()
    }

    fn is_file(&self) -> bool {
        self.node.as_ref().is_some_and(|node| !node.is_directory())
    }
}

/// The state of a path.
#[derive(Debug)]
pub(crate) struct Lookup {
    pub(crate) header: pb::ResponseHeader,
    /// The ancestors that the user may read, from the top, without the root.
    pub(crate) ancestors: Vec<Level>,
    pub(crate) target: Level,
    /// Whether there are keys below the target.
    pub(crate) has_children: bool,
    /// The highest directory on the path that has expired. The other fields describe the state without its keys.
    pub(crate) expired: Option<Path>,
}

impl Lookup {
    pub(crate) async fn read(
        session: &mut Session,
        path: &Path,
        linearizable: bool,
    ) -> Result<Lookup, Status> {
        let build = |top| {
            let own = (top..=path.depth()).map(|depth| Keys::own(&path.ancestor(depth)).read(0));
            let child = pb::RangeRequest { limit: 1, keys_only: true, ..Keys::below(path).read(0) };
            let ranges =
                own.chain([child]).map(|range| pb::RangeRequest { serializable: !linearizable, ..range });
            txn::of(ranges.map(txn::read))
        };
        let (top, response) = session.read_in_scope(path, path.depth().min(1), build).await?;

        let header = response.header.unwrap_or_default();
        let mut results = txn::results(response);
        let mut expired = None;
        let mut level = |depth| {
            let level = Level::new(path.ancestor(depth), &results.next().unwrap_or_default());
            if level.has_expired() {
                expired.get_or_insert_with(|| level.path.clone());
            }
            if expired.is_some() { Level::new(level.path, &[]) } else { level }
        };
        let ancestors = (top..path.depth()).map(&mut level).collect();
        let mut target = level(path.depth());

        let child = results.flatten().next().filter(|_| expired.is_none());
        if let Some(child) = &child {
            target.node.get_or_insert_with(|| Node::implicit(path.clone(), child.create_revision));
        }
        Ok(Lookup { header, ancestors, target, has_children: child.is_some(), expired })
    }

    pub(crate) fn revision(&self) -> i64 {
        self.header.revision
    }

    /// The node, if it exists. Fails if an ancestor is a file.
    pub(crate) fn find(&self) -> Result<Option<&Node>, Error> {
        match self.ancestors.iter().find(|level| level.is_file()) {
            Some(file) => Err(self.error(error::NOT_A_DIRECTORY, &file.path)),
            None => Ok(self.target.node.as_ref()),
        }
    }

    /// The error for a missing node. As in etcd, it names the first missing part of the path.
    pub(crate) fn not_found(&self) -> Error {
        let missing = self.ancestors.iter().rev().take_while(|level| level.node.is_none()).last();
        self.error(error::KEY_NOT_FOUND, &missing.unwrap_or(&self.target).path)
    }

    pub(crate) fn error(&self, kind: error::Kind, path: &Path) -> Error {
        kind.because(path.as_bytes()).at(self.revision())
    }
}

/// Whether an ancestor of `path` within `scope` had expired at a revision.
pub(crate) async fn has_expired_ancestor(
    session: &mut Session,
    scope: &Path,
    path: &Path,
    revision: i64,
) -> Result<bool, Status> {
    let ancestors: Vec<Path> =
        (scope.depth().max(1)..path.depth()).map(|depth| path.ancestor(depth)).collect();
    if ancestors.is_empty() {
        return Ok(false);
    }

    let read = |path| txn::read(pb::RangeRequest { keys_only: true, ..Keys::own(path).read(revision) });
    let (request, held) = (txn::of(ancestors.iter().map(read)), session.holding.bytes());
    let results = txn::results(session.txn(&request).await?);
    session.holding.remove(session.holding.bytes() - held);
    Ok(ancestors.into_iter().zip(results).any(|(path, kvs)| Level::new(path, &kvs).has_expired()))
}
