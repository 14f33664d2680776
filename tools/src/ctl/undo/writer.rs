//! Decides what happens to each key, and sends the writes in transactions that are as large as the cluster allows.

use std::collections::{HashMap, VecDeque};

use prost::Message;
use trilith_gocompat::pflag::FlagSet;
use trilith_proto::etcdserverpb as pb;
use trilith_proto::mvccpb::KeyValue;

use super::cluster::{Cluster, is_too_large, malformed};
use super::report::{Outcome, Report, Skip};
use super::transaction::{self, NESTING_BYTES};
use crate::client::status_failure;
use crate::exit::Failure;

/// Bounds the memory for the leases that have been looked up.
const KNOWN_LEASES_MAX: usize = 100_000;

struct Write {
    put: pb::PutRequest,
    /// The key's revision when it was read; 0 if it did not exist.
    mod_revision: i64,
    /// Its share of a transaction.
    bytes: usize,
}

impl Write {
    fn guarded(&self) -> pb::TxnRequest {
        transaction::guarded(self.put.clone(), self.mod_revision)
    }
}

pub(super) struct Writer<'a> {
    cluster: &'a Cluster,
    report: Report,
    overwrites: bool,
    drops_expired_leases: bool,
    is_dry_run: bool,
    /// Whether each lease exists.
    leases: HashMap<i64, bool>,
    pending: VecDeque<Write>,
    pending_bytes: usize,
}

impl<'a> Writer<'a> {
    pub(super) fn new(cluster: &'a Cluster, flags: &FlagSet, report: Report) -> Writer<'a> {
        Writer {
            cluster,
            report,
            overwrites: flags.bool("overwrite"),
            drops_expired_leases: flags.bool("drop-expired-leases"),
            is_dry_run: flags.bool("dry-run"),
            leases: HashMap::new(),
            pending: VecDeque::new(),
            pending_bytes: 0,
        }
    }

    pub(super) fn into_report(self) -> Report {
        self.report
    }

    /// Skips a key or queues its write. Sends a transaction once it is full.
    pub(super) async fn add(&mut self, earlier: KeyValue, current: Option<KeyValue>) -> Result<(), Failure> {
        let mod_revision = match current {
            None => 0,
            Some(current) if current.value == earlier.value => {
                return self.report.skip(&earlier.key, Skip::Same);
            }
            Some(current) if self.overwrites => current.mod_revision,
            Some(current) if current.create_revision == earlier.create_revision => {
                return self.report.skip(&earlier.key, Skip::Changed(current.mod_revision));
            }
            Some(current) => return self.report.skip(&earlier.key, Skip::Recreated(current.create_revision)),
        };

        // The copies do not pin the response that the pair is part of.
        let (key, value) = (earlier.key.to_vec().into(), earlier.value.to_vec().into());
        let put = pb::PutRequest { key, value, lease: earlier.lease, ..Default::default() };
        let bytes = transaction::guarded(put.clone(), mod_revision).encoded_len() + NESTING_BYTES;
        self.queue(Write { put, mod_revision, bytes }).await?;

        while self.pending_bytes > self.cluster.max_txn_bytes.get() || self.pending.len() > self.capacity() {
            self.send().await?;
        }
        Ok(())
    }

    /// Sends all queued writes.
    pub(super) async fn flush(&mut self) -> Result<(), Failure> {
        while !self.pending.is_empty() {
            self.send().await?;
        }
        Ok(())
    }

    fn capacity(&self) -> usize {
        transaction::capacity(self.cluster.max_txn_ops.get())
    }

    async fn queue(&mut self, mut write: Write) -> Result<(), Failure> {
        if write.put.lease != 0 && !self.has_lease(write.put.lease).await? {
            if !self.drops_expired_leases {
                return self.report.skip(&write.put.key, Skip::LeaseGone(write.put.lease));
            }
            write.put.lease = 0;
        }
        self.pending_bytes += write.bytes;
        self.pending.push_back(write);
        Ok(())
    }

    async fn has_lease(&mut self, id: i64) -> Result<bool, Failure> {
        if let Some(exists) = self.leases.get(&id) {
            return Ok(*exists);
        }
        if self.leases.len() >= KNOWN_LEASES_MAX {
            self.leases.clear();
        }
        let exists = self.cluster.has_lease(id).await.map_err(status_failure)?;
        self.leases.insert(id, exists);
        Ok(exists)
    }

    /// Sends the first writes. If the cluster refuses them for a limit or a lease, the next call sends fewer.
    async fn send(&mut self) -> Result<(), Failure> {
        // A write that exceeds the assumed limit is sent alone, and the cluster decides.
        let (mut count, mut bytes) = (0, 0);
        for write in self.pending.iter().take(self.capacity()) {
            if count > 0 && bytes + write.bytes > self.cluster.max_txn_bytes.get() {
                break;
            }
            (count, bytes) = (count + 1, bytes + write.bytes);
        }
        if self.is_dry_run {
            return self.finish(&vec![true; count]);
        }

        let writes = self.pending.iter().take(count).map(Write::guarded).collect();
        let response = self.cluster.txn(transaction::combine(writes, self.cluster.max_txn_ops.get())).await;
        match response.map(|response| transaction::outcomes(&response)) {
            Ok(outcomes) if outcomes.len() == count => self.finish(&outcomes),
            Ok(_) => Err(status_failure(malformed())),
            Err(status) if self.cluster.lower_max_txn_ops(&status) => Ok(()),
            Err(status) if is_too_large(&status) && count > 1 => {
                self.cluster.max_txn_bytes.set(bytes / 2);
                Ok(())
            }
            Err(status) if is_too_large(&status) => {
                let write = self.pop();
                self.report.skip(&write.put.key, Skip::TooLarge)
            }
            Err(status) if status.message() == "etcdserver: requested lease not found" => {
                self.check_leases_again().await?.then_some(()).ok_or_else(|| status_failure(status))
            }
            Err(status) => Err(status_failure(status)),
        }
    }

    /// Handles leases that have ended since their lookup. Returns whether there was one.
    async fn check_leases_again(&mut self) -> Result<bool, Failure> {
        let leased = |writes: &VecDeque<Write>| writes.iter().filter(|write| write.put.lease != 0).count();
        let before = leased(&self.pending);
        self.leases.clear();
        self.pending_bytes = 0;
        for write in std::mem::take(&mut self.pending) {
            self.queue(write).await?;
        }
        Ok(leased(&self.pending) < before)
    }

    fn pop(&mut self) -> Write {
        let write = self.pending.pop_front().expect("a write stays queued until its outcome is known");
        self.pending_bytes -= write.bytes;
        write
    }

    /// Reports the first writes, given whether each has happened.
    fn finish(&mut self, outcomes: &[bool]) -> Result<(), Failure> {
        self.report.count_transaction();
        for is_written in outcomes {
            let write = self.pop();
            let outcome = match write.mod_revision {
                _ if !is_written => Outcome::Skip(Skip::Concurrent),
                0 => Outcome::Create,
                _ => Outcome::Overwrite,
            };
            self.report.key(&write.put.key, outcome)?;
        }
        Ok(())
    }
}
