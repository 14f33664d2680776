//! Builds the response to a write after it was executed, if it is too large for the writer to build.
//!
//! The history has every state that the transaction went through. So the request handler reads previous values and
//! ranges from a root, at the position of each operation, and the writer never touches them. It gives up on a
//! response above its budget, which is at most 1 MiB, and only counts what each operation deleted.

use std::sync::Arc;

use trilith_engine::{Revision, Root};
use trilith_proto::etcdserverpb::request_op::Request as Op;
use trilith_proto::etcdserverpb::{
    DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, ResponseHeader, TxnRequest,
};
use trilith_rpc::pool::Pool;
use trilith_rpc::response::{Body, RangeSize, put_bool, put_int64, put_message};

use super::chunked;
use super::list::{self, StoredPairs};
use super::range::{FIELD_HEADER, FIELD_KVS};
use super::txn::{
    DELETE_DELETED, DELETE_PREV_KVS, OP_DELETE, OP_PUT, OP_RANGE, OP_TXN, PUT_PREV_KV, Path, TXN_RESPONSES,
    TXN_SUCCEEDED, TxnError, next_path,
};

type Outline = chunked::Outline<StoredPairs>;

/// A request that was executed.
#[derive(Debug)]
pub enum Request {
    /// A delete outside a transaction.
    Delete(DeleteRangeRequest),
    /// A transaction, and the branches that it took.
    Txn(TxnRequest, Path),
}

/// An executed request, with all that a handler needs to build its response from a root.
#[derive(Debug)]
pub struct Deferred {
    /// The applied request, whose ranges are read again for the response.
    pub request: Request,
    /// The response's header, with the revision before the request.
    pub header: ResponseHeader,
    /// The number of keys that each delete has deleted, in order.
    pub deleted: Vec<i64>,
}

impl Deferred {
    /// For a put outside a transaction. `header` has the revision before it.
    pub(super) fn of_put(put: &PutRequest, header: ResponseHeader) -> Deferred {
        let put = PutRequest { key: put.key.clone(), prev_kv: put.prev_kv, ..PutRequest::default() };
        let success = vec![RequestOp { request: Some(Op::RequestPut(put)) }];
        let request = Request::Txn(TxnRequest { success, ..TxnRequest::default() }, Path::of_bare_put());
        Deferred { request, header, deleted: Vec::new() }
    }

    /// Whether the transaction and each nested one succeeded, in the order of their execution. Empty for
    /// other writes.
    pub fn branches(&self) -> Vec<bool> {
        fn flatten(path: &Path) -> Vec<bool> {
            [path.succeeded].into_iter().chain(path.nested().flat_map(flatten)).collect()
        }
        match &self.request {
            Request::Txn(_, path) if !path.is_bare_put => flatten(path),
            _ => Vec::new(),
        }
    }

    /// Measures the response. `root` must have the request, and no later compaction. Blocks for as long as that takes.
    pub fn into_body(self, root: Root) -> Result<Body, TxnError> {
        self.into_body_within(root, None)
    }

    /// Like [`Deferred::into_body`], and charges sorts to `memory`.
    pub fn into_body_within(self, root: Root, memory: Option<&Arc<Pool>>) -> Result<Body, TxnError> {
        let next = Revision { main: self.header.revision + 1, sub: 0 };
        let mut replay = Replay { root, next, deleted: self.deleted.into_iter(), memory: memory.cloned() };
        let outline = match &self.request {
            Request::Delete(delete) => replay.delete(delete, self.header)?,
            Request::Txn(txn, path) if path.is_bare_put => match &txn.success[..] {
                [RequestOp { request: Some(Op::RequestPut(put)) }] => replay.put(put, self.header)?,
                _ => return Err(TxnError::Invariant("a bare put is wrapped alone")),
            },
            Request::Txn(txn, path) => {
                let fields = replay.branch(txn, path)?;
                let mut outline = replay.begin(self.header);
                outline.append(fields)?;
                outline
            }
        };
        Ok(outline.into_body(RangeSize::default())?)
    }
}

/// Follows the operations of a request through the history.
struct Replay {
    root: Root,
    /// The revision of the next change.
    next: Revision,
    deleted: std::vec::IntoIter<i64>,
    memory: Option<Arc<Pool>>,
}

impl Replay {
    /// A header with the store's revision at this point, which is the old one until the first change.
    fn header(&self, header: ResponseHeader) -> ResponseHeader {
        ResponseHeader { revision: self.next.main - i64::from(self.next.sub == 0), ..header }
    }

    /// Begins a response with the current revision in its header.
    fn begin(&self, header: ResponseHeader) -> Outline {
        Outline::new(|buf| put_message(buf, FIELD_HEADER, &self.header(header)))
    }

    /// The fields of a TxnResponse after its header.
    fn branch(&mut self, request: &TxnRequest, path: &Path) -> Result<Outline, TxnError> {
        let mut fields = Outline::new(|buf| put_bool(buf, TXN_SUCCEEDED, path.succeeded));
        let mut nested = path.nested();

        for op in path.ops(request) {
            let (field, response) = match &op.request {
                Some(Op::RequestRange(range)) => {
                    let memory = self.memory.as_ref();
                    let mut response = self.begin(Default::default());
                    let (_, totals) = list::put_pairs(
                        &mut response,
                        &self.root,
                        self.next,
                        range.clone(),
                        FIELD_KVS,
                        memory,
                    )?;
                    response.put(|buf| totals.put(buf));
                    (OP_RANGE, response)
                }
                Some(Op::RequestPut(put)) => (OP_PUT, self.put(put, Default::default())?),
                Some(Op::RequestDeleteRange(delete)) => (OP_DELETE, self.delete(delete, Default::default())?),
                Some(Op::RequestTxn(inner)) => {
                    let mut response =
                        Outline::new(|buf| put_message(buf, FIELD_HEADER, &ResponseHeader::default()));
                    response.append(self.branch(inner, next_path(&mut nested)?)?)?;
                    (OP_TXN, response)
                }
                None => continue,
            };

            fields.append(response.embedded(field)?.embedded(TXN_RESPONSES)?)?;
        }
        Ok(fields)
    }

    /// Advances by one change, and returns the PutResponse.
    fn put(&mut self, request: &PutRequest, header: ResponseHeader) -> Result<Outline, TxnError> {
        let before = self.next;
        self.next.sub += 1;

        let mut response = self.begin(header);
        if request.prev_kv {
            let range = RangeRequest { key: request.key.clone(), ..Default::default() };
            list::put_pairs(&mut response, &self.root, before, range, PUT_PREV_KV, None)?;
        }
        Ok(response)
    }

    /// Advances by the keys that the delete has deleted, and returns the DeleteRangeResponse.
    fn delete(&mut self, request: &DeleteRangeRequest, header: ResponseHeader) -> Result<Outline, TxnError> {
        let (before, deleted) =
            (self.next, self.deleted.next().ok_or(TxnError::Invariant("a delete has no count"))?);
        self.next.sub += deleted;

        let mut response = self.begin(header);
        response.put(|buf| put_int64(buf, DELETE_DELETED, deleted));
        if request.prev_kv {
            let (key, range_end) = (request.key.clone(), request.range_end.clone());
            let range = RangeRequest { key, range_end, ..Default::default() };
            list::put_pairs(&mut response, &self.root, before, range, DELETE_PREV_KVS, None)?;
        }
        Ok(response)
    }
}
