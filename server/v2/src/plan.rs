//! Decides a write from a [`Lookup`]: its error, or its transaction.
//!
//! The transaction compares only what the decision depends on. A plain `set` depends on no earlier value, so
//! concurrent ones never conflict.

use bytes::Bytes;
use trilith_proto::etcdserverpb as pb;

use crate::error::{self, Error};
use crate::lookup::{Level, Lookup};
use crate::path::Path;
use crate::record::{Action, Header, Node, number_of, numbered_name};
use crate::request::Request;
use crate::txn::{self, Keys};

/// After this many conflicts, an `update` no longer depends on the version that it has read. It may then keep the
/// `createdIndex` from before a concurrent `set`, but it cannot lose against a faster member forever.
const EXACT_UPDATES_MAX: u32 = 3;
/// Limits the gap that a POST leaves before its name to 2 to this power.
const GAP_DOUBLINGS_MAX: u32 = 16;

/// Checks a request as etcd does, and returns the node that it replaces or removes. The caller checks whether a
/// directory is empty.
pub(crate) fn check<'l>(request: &Request, lookup: &'l Lookup) -> Result<Option<&'l Node>, Error> {
    let (action, fail) = (request.action, |kind| Err(lookup.error(kind, &request.path)));
    if request.path.is_root() && !request.is_post && action != Action::CompareAndDelete {
        return Err(error::ROOT_IS_READ_ONLY.because("/").at(lookup.revision()));
    }

    let Some(node) = lookup.find()? else {
        let creates = matches!(action, Action::Set | Action::Create) && !request.refresh;
        return if creates { Ok(None) } else { Err(lookup.not_found()) };
    };
    match (action, node.is_directory()) {
        (Action::Create, true) if request.is_post => Ok(None),
        (Action::Create, false) if request.is_post => fail(error::NOT_A_DIRECTORY),
        (Action::Create, _) => fail(error::KEY_EXISTS),
        (Action::Update, true) if request.value.is_empty() => Ok(Some(node)),
        (Action::Delete, true) if request.dir || request.recursive => Ok(Some(node)),
        (_, true) => fail(error::NOT_A_FILE),
        (_, false) => match mismatches(request, node) {
            cause if cause.is_empty() => Ok(Some(node)),
            cause => Err(error::COMPARE_FAILED.because(cause).at(lookup.revision())),
        },
    }
}

/// Describes the failed comparisons.
fn mismatches(request: &Request, file: &Node) -> Vec<u8> {
    let mut parts = Vec::new();
    if !request.prev_value.is_empty() && request.prev_value != file.value {
        parts.push([b"[", &request.prev_value[..], b" != ", &file.value, b"]"].concat());
    }
    if request.prev_index != 0 && request.prev_index != file.modified_index().unsigned_abs() {
        parts.push(format!("[{} != {}]", request.prev_index, file.modified_index()).into_bytes());
    }
    parts.join(&b' ')
}

/// Whether watchers could not tell from the deleted keys alone how a node was deleted.
pub(crate) fn needs_deletion_key(request: &Request, node: &Node) -> bool {
    request.action == Action::CompareAndDelete || node.lease != 0 || !node.has_record()
}

/// One attempt at a request that has passed [`check`].
#[derive(Debug, Clone, Copy)]
pub(crate) struct Attempt<'a> {
    pub(crate) request: &'a Request,
    pub(crate) lookup: &'a Lookup,
    /// The lease of the record or of the deletion key; 0 for none.
    pub(crate) lease: i64,
    pub(crate) time: u64,
    /// The number of earlier attempts whose comparisons have failed.
    pub(crate) conflicts: u32,
    /// Missing ancestors above this depth are not created, because the user may not write them.
    pub(crate) depth_min: usize,
}

/// A transaction whose first operation writes or deletes the record, and returns the previous one.
#[derive(Debug)]
pub(crate) struct Plan {
    pub(crate) txn: pb::TxnRequest,
    /// The node that is written, still without its revisions, or the node that is removed.
    pub(crate) node: Node,
    /// The depth of the highest ancestor that the transaction creates.
    pub(crate) created_depth: Option<usize>,
}

impl Attempt<'_> {
    /// `existing` is the result of [`check`].
    pub(crate) fn plan(&self, existing: Option<&Node>) -> Result<Plan, Error> {
        assert!(self.lookup.expired.is_none(), "an expired directory is purged before a write on its path");
        assert!(existing.is_some() || !self.request.action.removes(), "only an existing node is removed");

        let mut plan = match existing {
            Some(node) if self.request.action.removes() => self.remove(node),
            _ if self.request.is_post => self.post()?,
            _ => self.write(existing),
        };
        for level in &self.lookup.ancestors {
            self.keep_directory(&mut plan, level, None);
        }

        assert!(!plan.txn.compare.is_empty(), "every write depends on the state that it has read");
        Ok(plan)
    }

    fn write(&self, existing: Option<&Node>) -> Plan {
        let (request, target) = (self.request, &self.lookup.target);
        let mut plan = self.put(request.path.clone(), existing, target.directory_key.is_none());

        let record = Keys::record(&request.path);
        let is_loose_update =
            request.action == Action::Update && !request.refresh && self.conflicts >= EXACT_UPDATES_MAX;
        plan.txn.compare.extend(match existing {
            _ if request.action == Action::Set && !request.refresh => None,
            None => Some(record.are_absent()),
            Some(node) if node.is_directory() || is_loose_update => {
                Some(record.created_at(node.create_revision))
            }
            Some(node) => Some(record.modified_at(node.mod_revision)),
        });
        if !existing.is_some_and(Node::is_directory) {
            plan.txn.compare.push(self.gains_no_children());
        }
        plan
    }

    /// Puts a record, and a directory's key if it `lacks_directory_key`.
    fn put(&self, path: Path, existing: Option<&Node>, lacks_directory_key: bool) -> Plan {
        let Request { action, refresh, ttl, .. } = *self.request;
        let kept = existing.filter(|_| action != Action::Set);
        let (dir, created) =
            (kept.map_or(self.request.dir, Node::is_directory), kept.map(Node::created_index));
        let header = Header { action: Some(action), dir, refresh, created, ttl, time: self.time };
        let value = match existing {
            _ if dir => Bytes::new(),
            Some(file) if refresh => file.value.clone(),
            _ => self.request.value.clone(),
        };

        let mut txn = txn::of([txn::put(path.record_key(), header.encode(&value), self.lease, true)]);
        if dir && lacks_directory_key {
            txn.success.push(txn::put(path.directory_key(), Bytes::new(), 0, false));
        }
        let node = Node { path, header, value, create_revision: 0, mod_revision: 0, lease: self.lease };
        Plan { txn, node, created_depth: None }
    }

    /// The name is the next revision, unless the directory has had a higher name. After a conflict, it leaves a
    /// growing gap, so that it beats the names of newer requests.
    fn post(&self) -> Result<Plan, Error> {
        let directory = &self.lookup.target;
        let stored = directory.directory_key.as_ref();
        let latest = stored.and_then(|kv| number_of(&kv.value)).filter(|latest| *latest < i64::MAX / 2);
        let gap = 1 << self.conflicts.min(GAP_DOUBLINGS_MAX);
        let name = numbered_name(self.lookup.revision().max(latest.unwrap_or(0)) + gap);
        let path = directory.path.child(&name).map_err(|limit| error::INVALID_FIELD.because(limit))?;

        let (mut plan, name) = (self.put(path.clone(), None, true), Bytes::from(name));
        let key = Keys::single(directory.path.directory_key());
        plan.txn.compare.extend([
            Keys::record(&path).are_absent(),
            Keys::of_directory(&path).are_absent(),
            match latest {
                Some(_) => key.value_below(name.clone()),
                None => key.modified_at(stored.map_or(0, |kv| kv.mod_revision)),
            },
        ]);
        self.keep_directory(&mut plan, directory, Some(name));
        Ok(plan)
    }

    fn remove(&self, node: &Node) -> Plan {
        let (request, path) = (self.request, &node.path);
        let mut txn = txn::of([Keys::record(path).delete(true)]);
        txn.compare.push(match request.action {
            Action::CompareAndDelete => Keys::record(path).modified_at(node.mod_revision),
            _ => Keys::record(path).created_at(node.create_revision),
        });

        if node.is_directory() {
            txn.success.push(Keys::of_directory(path).delete(false));
        }
        if !(node.is_directory() && request.recursive) {
            txn.compare.push(self.gains_no_children());
        }

        if self.lease != 0 {
            let header = Header { action: Some(request.action), time: self.time, ..Header::default() };
            txn.success.push(txn::put(path.deletion_key(), header.encode(b""), self.lease, false));
        } else if node.lease == 0 {
            txn.compare.push(Keys::record(path).have_no_lease());
        }
        Plan { txn, node: node.clone(), created_depth: None }
    }

    /// Holds unless the target has become a directory or got a child since the lookup.
    fn gains_no_children(&self) -> pb::Compare {
        Keys::of_directory(&self.request.path).unwritten_since(self.lookup.revision())
    }

    /// Makes the plan depend on a directory, and creates it if it has no record. `latest_name` is that of a POST.
    fn keep_directory(&self, plan: &mut Plan, level: &Level, latest_name: Option<Bytes>) {
        let (path, depth) = (&level.path, level.path.depth());
        let mut creates = false;
        match level.node.as_ref().filter(|node| node.has_record()) {
            Some(node) => plan.txn.compare.push(Keys::record(path).created_at(node.create_revision)),
            None if path.is_root() => {}
            None => {
                plan.txn.compare.push(Keys::own(path).unwritten_since(self.lookup.revision()));
                creates =
                    latest_name.is_some() || (depth >= self.depth_min && !self.request.action.removes());
            }
        }

        if creates {
            let header = Header { dir: true, time: self.time, ..Header::default() };
            plan.txn.success.push(txn::put(path.record_key(), header.encode(b""), 0, false));
            if latest_name.is_none() {
                plan.created_depth = Some(plan.created_depth.map_or(depth, |highest| highest.min(depth)));
            }
        }
        if creates || latest_name.is_some() {
            plan.txn.success.push(txn::put(path.directory_key(), latest_name.unwrap_or_default(), 0, false));
        }
    }
}
