//! Loads the pages that commands will read when they are applied, so that the writer does not wait for the disk.
//!
//! This is only a prediction, and changes no result: the writer itself reads any page that is still missing.
//!
//! These reads still block the core: users, members and alarms; the keys after the first 512 of a delete that is not a
//! long entry; old revisions in a write transaction, and the ranges of a branch that it was not expected to take; and
//! the first cold write to a warm store.

use trilith_engine::{KeyRange, Reader, StoreError, TreeId, View};
use trilith_proto::etcdserverpb::compare::CompareTarget;
use trilith_proto::etcdserverpb::request_op::Request as Op;
use trilith_proto::etcdserverpb::{DeleteRangeRequest, PutRequest, RequestOp, TxnRequest};
use trilith_rpc::runtime::Runtime;

use super::command::Command;
use super::range::{Budget, key_range};
use super::txn::{TxnError, comparisons_hold};
use crate::cold::{Misses, ReadFailure};

/// The keys of intervals and leases that are visited for one command. It bounds the time of a search.
const LISTED_KEYS_MAX: usize = 512;

/// Commands that need pages from the disk.
#[derive(Debug)]
pub struct Prefetch {
    commands: Vec<Command>,
    misses: Misses,
    /// Whether this member builds the responses. If not, it skips the ranges of transactions.
    needs_response: bool,
}

impl Prefetch {
    /// For commands of this member's clients.
    pub fn with_responses() -> Prefetch {
        Prefetch { commands: Vec::new(), misses: Misses::default(), needs_response: true }
    }

    /// For commands for which no client of this member waits.
    pub fn without_responses() -> Prefetch {
        Prefetch { needs_response: false, ..Prefetch::with_responses() }
    }

    /// Adds a command, unless its pages are all cached.
    pub fn add(&mut self, view: View<'_>, command: &Command) {
        if find_misses(view, command, self.needs_response, &mut self.misses) {
            self.commands.push(command.clone());
        }
    }

    /// The pages that are needed and not cached.
    pub fn misses(&self) -> &Misses {
        &self.misses
    }

    /// Loads the pages concurrently, one level of the trees at a time. Fails if a page is damaged.
    pub async fn load(self, runtime: &dyn Runtime, reader: Reader) -> Result<(), StoreError> {
        let Prefetch { mut commands, misses, needs_response } = self;
        let find_more = |misses: &mut Misses| {
            let root = reader.root();
            commands.retain(|command| {
                misses.is_full() || find_misses(root.view(), command, needs_response, misses)
            });
        };
        misses.load(runtime, find_more).await
    }
}

/// About the most pages that a command can miss at a time.
pub fn misses_max(command: &Command) -> usize {
    match command {
        Command::DeleteRange(delete) => keys_max(&delete.range_end),
        Command::Txn(txn) => keys_max_of_txn(txn),
        Command::LeaseRevoke(_) => LISTED_KEYS_MAX,
        _ => 1,
    }
}

fn keys_max(range_end: &[u8]) -> usize {
    if range_end.is_empty() { 1 } else { LISTED_KEYS_MAX }
}

fn keys_max_of_txn(txn: &TxnRequest) -> usize {
    let compared = txn.compare.iter().map(|compare| keys_max(&compare.range_end));
    let operated = txn.success.iter().chain(&txn.failure).map(|op| match &op.request {
        Some(Op::RequestDeleteRange(delete)) => keys_max(&delete.range_end),
        Some(Op::RequestRange(range)) => keys_max(&range.range_end),
        Some(Op::RequestTxn(nested)) => keys_max_of_txn(nested),
        Some(Op::RequestPut(_)) | None => 1,
    });
    compared.chain(operated).sum()
}

/// Records the first missing page for each key of a command. Returns whether there was any.
fn find_misses(view: View<'_>, command: &Command, needs_response: bool, misses: &mut Misses) -> bool {
    let before = misses.pages();
    let mut search = Search { view: view.nonblocking(), needs_response, keys_left: LISTED_KEYS_MAX, misses };
    match command {
        Command::Put(put) => search.put(put),
        Command::DeleteRange(delete) => search.delete(delete),
        Command::Txn(txn) => search.txn(txn),
        Command::LeaseGrant(grant) => search.lease(grant.id),
        Command::LeaseRevoke(revoke) => {
            search.lease(revoke.id);
            search.lease_keys(revoke.id);
        }
        _ => {}
    }
    misses.pages() > before
}

struct Search<'a> {
    view: View<'a>,
    needs_response: bool,
    keys_left: usize,
    misses: &'a mut Misses,
}

impl Search<'_> {
    fn put(&mut self, put: &PutRequest) {
        if put.lease != 0 {
            self.lease(put.lease);
        }
        self.key(&put.key, put.lease, put.prev_kv || put.ignore_value || put.ignore_lease);
    }

    fn delete(&mut self, delete: &DeleteRangeRequest) {
        self.interval(
            key_range(&delete.key, &delete.range_end),
            usize::MAX,
            delete.prev_kv && self.needs_response,
        );
    }

    /// Visits the writes of both branches, because earlier entries may still change the outcome. But it leaves out the
    /// ranges of the unlikely branch, which can be many times the work. The decoder bounds the recursion.
    fn txn(&mut self, txn: &TxnRequest) {
        for compare in &txn.compare {
            let by_value = compare.target == CompareTarget::Value as i32;
            self.interval(key_range(&compare.key, &compare.range_end), usize::MAX, by_value);
        }

        let needs_response = self.needs_response;
        let likely = if needs_response { self.likely_branches(txn) } else { [false; 2] };
        for (ops, is_likely) in [&txn.success, &txn.failure].into_iter().zip(likely) {
            self.needs_response = is_likely;
            self.operations(ops);
        }
        self.needs_response = needs_response;
    }

    /// Whether the branches for success and failure would be taken now. Neither is, until a later search finds the
    /// compared keys cached. Both may be, if the comparisons are long.
    fn likely_branches(&self, txn: &TxnRequest) -> [bool; 2] {
        let has_reads = |op: &RequestOp| !matches!(op.request, Some(Op::RequestPut(_)));
        if !txn.success.iter().chain(&txn.failure).any(has_reads) {
            return [true; 2];
        }
        match comparisons_hold(self.view, txn, &mut { Budget::INLINE }).map_err(TxnError::into_store_error) {
            Ok(holds) => [holds, !holds],
            Err(Ok(_)) => [false; 2],
            Err(Err(_)) => [true; 2],
        }
    }

    fn operations(&mut self, ops: &[RequestOp]) {
        for op in ops {
            match &op.request {
                Some(Op::RequestPut(put)) => self.put(put),
                Some(Op::RequestDeleteRange(delete)) => self.delete(delete),
                Some(Op::RequestTxn(nested)) => self.txn(nested),
                Some(Op::RequestRange(range)) if self.needs_response => {
                    let limit = if range.count_only { 1 } else { super::range::limit_of(range) };
                    let with_values = !range.count_only && !range.keys_only;
                    self.interval(key_range(&range.key, &range.range_end), limit, with_values);
                }
                Some(Op::RequestRange(_)) | None => {}
            }
        }
    }

    fn key(&mut self, key: &[u8], lease: i64, with_value: bool) {
        self.misses.record(self.view.prepare_write(key, lease, with_value));
    }

    fn interval(&mut self, range: KeyRange<'_>, limit: usize, with_values: bool) {
        if range.end.is_none() {
            return self.key(range.start, 0, with_values);
        }
        let Some(mut keys) = self.misses.record(self.view.keys(range, 0)) else { return };
        for _ in 0..limit {
            let Some(Some(meta)) = self.misses.record(keys.next_within(&mut self.keys_left)) else { return };
            self.key(&meta.key, 0, with_values);
        }
    }

    fn lease(&mut self, id: i64) {
        self.misses.record(self.view.get(TreeId::Lease, &id.to_be_bytes()));
    }

    fn lease_keys(&mut self, id: i64) {
        let prefix = id.to_be_bytes();
        let Some(mut cursor) = self.misses.record(self.view.seek(TreeId::LeaseKey, &prefix)) else { return };
        for _ in 0..self.keys_left {
            let Some(key) = cursor.key().and_then(|entry| entry.strip_prefix(&prefix)) else { return };
            self.key(key, 0, false);
            if self.misses.record(cursor.next()).is_none() {
                return;
            }
        }
    }
}
