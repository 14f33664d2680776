//! A test harness for one member on a simulated disk. The test drives it step by step, without a real clock or
//! network. Only long reads run on threads.

use std::pin::pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use trilith_disk::Disk;
use trilith_disk::sim::SimDisk;
use trilith_member::config::Config;
use trilith_member::core::{Core, Handle};
use trilith_member::error::Fatal;
use trilith_member::maintenance::JobKind;
use trilith_member::service;
use trilith_proto::etcdserverpb as pb;
use trilith_rpc::runtime::{Runtime, Task};
use trilith_rpc::status::Status;

use crate::messages::{decode, get, put, text, whole};

pub(crate) struct TestNode {
    pub(crate) core: Core,
    pub(crate) handle: Handle,
    pub(crate) disk: SimDisk,
    pub(crate) now: Duration,
    /// The duration that the test reports for a slice of a compaction.
    pub(crate) slice_time: Duration,
    pub(crate) runtime: tokio::runtime::Runtime,
}

/// Uses the tokio runtime that the test has entered: see [`TestNode::poll`].
#[derive(Debug)]
struct EnteredRuntime;

impl Runtime for EnteredRuntime {
    fn spawn_blocking(&self, work: Box<dyn FnOnce() + Send>) {
        tokio::task::spawn_blocking(work);
    }

    fn spawn(&self, task: Task) {
        // A test may end, outside of the runtime, while calls still wait.
        if let Ok(runtime) = tokio::runtime::Handle::try_current() {
            runtime.spawn(task);
        }
    }

    fn timer(&self, after: Duration) -> Task {
        Box::pin(tokio::time::sleep(after))
    }
}

pub(crate) fn config(disk: &SimDisk) -> Config {
    Config {
        wal_segment_bytes: 256 << 10,
        checkpoint_log_bytes: 256 << 10,
        checkpoint_interval: Duration::from_secs(5),
        scrub_interval: Duration::from_secs(1),
        seed: 7,
        unix_ms: 1_700_000_000_000,
        ..Config::new("data".into(), Arc::new(disk.clone()) as Arc<dyn Disk>, &EnteredRuntime)
    }
}

impl TestNode {
    /// Starts a new member and waits until it is ready.
    pub(crate) fn new() -> TestNode {
        TestNode::on(SimDisk::new())
    }

    /// Starts the member on this disk and waits until it is ready.
    pub(crate) fn on(disk: SimDisk) -> TestNode {
        TestNode::try_on(disk).unwrap_or_else(|error| panic!("cannot start the member: {error}"))
    }

    pub(crate) fn try_on(disk: SimDisk) -> Result<TestNode, Fatal> {
        TestNode::with(config(&disk), disk)
    }

    pub(crate) fn with(config: Config, disk: SimDisk) -> Result<TestNode, Fatal> {
        let (core, handle) = Core::open(config)?;
        TestNode::of_core(core, handle, disk)
    }

    /// Opens the member without a step.
    pub(crate) fn unready(config: Config, disk: SimDisk) -> TestNode {
        let (core, handle) = Core::open(config).unwrap();
        TestNode::around(core, handle, disk)
    }

    fn around(core: Core, handle: Handle, disk: SimDisk) -> TestNode {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap();
        let slice_time = Duration::from_micros(100);
        TestNode { core, handle, disk, now: Duration::ZERO, slice_time, runtime }
    }

    /// Runs an open member until it is ready.
    pub(crate) fn of_core(core: Core, handle: Handle, disk: SimDisk) -> Result<TestNode, Fatal> {
        let mut node = TestNode::around(core, handle, disk);
        let handle = node.handle.clone();
        assert!(node.try_run(async move { handle.ready().await })?);
        Ok(node)
    }

    /// Stops the member cleanly and restarts it.
    pub(crate) fn restart(mut self) -> TestNode {
        self.core.close(self.now).unwrap();
        if let Some(job) = self.core.begin_last_checkpoint() {
            self.core.finish_job(job.run()).unwrap();
        }
        self.core.flush().unwrap();
        let disk = self.disk.clone();
        drop(self);
        TestNode::on(disk)
    }

    /// Kills the member and restarts it. Everything written to the disk survives.
    pub(crate) fn kill(self) -> TestNode {
        let disk = self.disk.fork();
        drop(self);
        TestNode::on(disk)
    }

    pub(crate) fn step(&mut self) -> Result<(), Fatal> {
        self.core.step(self.now)?;
        // Tests that want a scrub run it themselves.
        for kind in [
            JobKind::Checkpoint,
            JobKind::ShrinkScan,
            JobKind::MigrationScan,
            JobKind::CompactionScan,
            JobKind::LongEntry,
            JobKind::Install,
            JobKind::Repair,
        ] {
            if let Some(job) = self.core.begin_job(kind)? {
                self.core.finish_job(job.run())?;
            }
        }
        if self.core.run_slice()? {
            self.core.record_slice_time(self.slice_time);
        }
        Ok(())
    }

    /// Advances the time in steps of 50 ms.
    pub(crate) fn advance(&mut self, time: Duration) {
        let end = self.now + time;
        while self.now < end {
            self.now = (self.now + Duration::from_millis(50)).min(end);
            self.step().unwrap();
        }
    }

    /// Steps the member until a call completes.
    pub(crate) fn run<F: Future>(&mut self, call: F) -> F::Output {
        self.try_run(call).unwrap()
    }

    /// Steps the member until a call completes, or until the member fails.
    pub(crate) fn try_run<F: Future>(&mut self, call: F) -> Result<F::Output, Fatal> {
        let mut call = pin!(call);
        for _ in 0..1_000_000 {
            if let Some(output) = self.poll(call.as_mut()) {
                return Ok(output);
            }
            // A put that waits for space depends on the member's timers.
            if self.handle.awaits_space() {
                self.now += Duration::from_millis(1);
            }
            self.step()?;
        }
        panic!("the call does not end");
    }

    pub(crate) fn poll<F: Future>(&mut self, call: std::pin::Pin<&mut F>) -> Option<F::Output> {
        let _runtime = self.runtime.enter();
        match call.poll(&mut Context::from_waker(Waker::noop())) {
            Poll::Ready(output) => Some(output),
            Poll::Pending => None,
        }
    }

    pub(crate) fn put(&mut self, key: &str, value: &str) -> pb::PutResponse {
        self.try_put(put(key, value)).unwrap()
    }

    pub(crate) fn try_put(&mut self, request: pb::PutRequest) -> Result<pb::PutResponse, Status> {
        let call = service::kv::put(&self.handle, request);
        self.run(call).map(decode)
    }

    pub(crate) fn range(&mut self, request: pb::RangeRequest) -> Result<pb::RangeResponse, Status> {
        let handle = self.handle.clone();
        self.run(async move { service::kv::range(&handle, request).await }).map(|body| decode(whole(body)))
    }

    pub(crate) fn get(&mut self, key: &str) -> Option<String> {
        let response = self.range(get(key)).unwrap();
        response.kvs.first().map(|kv| text(&kv.value))
    }

    pub(crate) fn delete(
        &mut self,
        request: pb::DeleteRangeRequest,
    ) -> Result<pb::DeleteRangeResponse, Status> {
        let call = service::kv::delete_range(&self.handle, request);
        self.run(call).map(decode)
    }

    pub(crate) fn txn(&mut self, request: pb::TxnRequest) -> Result<pb::TxnResponse, Status> {
        let handle = self.handle.clone();
        self.run(async move { service::kv::txn(&handle, request).await }).map(decode)
    }

    pub(crate) fn compact(
        &mut self,
        revision: i64,
        physical: bool,
    ) -> Result<pb::CompactionResponse, Status> {
        let call = service::kv::compact(&self.handle, pb::CompactionRequest { revision, physical });
        let mut call = pin!(call);
        for _ in 0..1_000_000 {
            if let Some(outcome) = self.poll(call.as_mut()) {
                return outcome.map(decode);
            }
            self.now += Duration::from_millis(1);
            self.step().unwrap();
        }
        panic!("the compaction does not end");
    }

    pub(crate) fn grant(&mut self, id: i64, ttl: i64) -> Result<pb::LeaseGrantResponse, Status> {
        let handle = self.handle.clone();
        let request = pb::LeaseGrantRequest { id, ttl };
        self.run(async move { service::lease::grant(&handle, request).await }).map(decode)
    }

    pub(crate) fn revoke(&mut self, id: i64) -> Result<pb::LeaseRevokeResponse, Status> {
        let handle = self.handle.clone();
        self.run(async move { service::lease::revoke(&handle, pb::LeaseRevokeRequest { id }).await })
            .map(decode)
    }

    pub(crate) fn keep_alive(&mut self, id: i64) -> pb::LeaseKeepAliveResponse {
        let handle = self.handle.clone();
        let request = pb::LeaseKeepAliveRequest { id };
        decode(self.run(async move { service::lease::keep_alive(&handle, request).await }).unwrap())
    }

    pub(crate) fn time_to_live(&mut self, id: i64) -> pb::LeaseTimeToLiveResponse {
        let handle = self.handle.clone();
        let request = pb::LeaseTimeToLiveRequest { id, keys: true };
        decode(self.run(async move { service::lease::time_to_live(&handle, request).await }).unwrap())
    }

    pub(crate) fn leases(&mut self) -> Vec<i64> {
        let handle = self.handle.clone();
        let call = async move { service::lease::leases(&handle, pb::LeaseLeasesRequest {}).await };
        let response: pb::LeaseLeasesResponse = decode(self.run(call).unwrap());
        response.leases.iter().map(|lease| lease.id).collect()
    }

    /// The current revision.
    pub(crate) fn revision(&self) -> i64 {
        self.handle.root().view().revision()
    }
}
