//! Loads a new server with one shape of data, in large transactions.

use std::cell::RefCell;
use std::collections::HashSet;
use std::path::Path;
use std::time::Duration;

use trilith_benches::target::{Running, Target};
use trilith_load::{Schedule, drive};
use trilith_proto::etcdserverpb::request_op::Request;
use trilith_proto::etcdserverpb::{LeaseGrantRequest, LeaseGrantResponse, PutRequest, RequestOp, TxnRequest};
use trilith_system::client::{Client, path};
use trilith_system::load::Concurrency;
use trilith_system::{Result, eventually, host};

use super::shapes::Shape;

const TXN_OPS_MAX: usize = 1000;
/// A transaction ends when its keys and values reach this size. A request may have 1.5 MiB.
const TXN_BYTES: usize = 1 << 20;
/// No lease expires during a measurement.
const LEASE_SECONDS: i64 = 3600;
const GRANTS: Concurrency = Concurrency { connections: 4, in_flight: 1000 };
const CHECKPOINT_DELAY: Duration = Duration::from_millis(1300);
/// A server is idle if it uses at most one tick of CPU time in this period.
const IDLE_TIME: Duration = Duration::from_millis(300);
const IDLE_CPU_SECONDS_MAX: f64 = 0.015;

/// A server and the writer of its data.
pub(super) struct Store {
    pub(super) running: Running,
    client: Client,
    shape: Shape,
    lease_ids: Vec<i64>,
    puts: u64,
}

impl Store {
    /// Starts a server without keys, and grants the leases that `keys` keys need.
    pub(super) async fn start(target: &Target, dir: &Path, shape: Shape, keys: u64) -> Result<Store> {
        let mut target = target.clone();
        target.flags.push(format!("--max-txn-ops={TXN_OPS_MAX}"));
        let running = target.start(dir).await?;

        let leases = (0..keys).filter_map(|number| shape.lease(number)).max().map_or(0, |last| last + 1);
        let lease_ids = grant(&running, leases).await?;
        let client = running.client().await?;
        Ok(Store { running, client, shape, lease_ids, puts: 0 })
    }

    /// Puts the keys with these numbers, in this order.
    pub(super) async fn write(&mut self, numbers: impl Iterator<Item = u64>) -> Result<()> {
        let mut numbers = numbers.peekable();
        while numbers.peek().is_some() {
            let mut txn = TxnRequest::default();
            let mut bytes = 0;
            // A transaction may put a key only once.
            let mut included = HashSet::new();
            while txn.success.len() < TXN_OPS_MAX
                && bytes < TXN_BYTES
                && let Some(number) = numbers.next_if(|number| included.insert(*number))
            {
                let put = self.next_put(number);
                bytes += put.key.len() + put.value.len();
                txn.success.push(RequestOp { request: Some(Request::RequestPut(put)) });
            }
            self.client.drain(path::TXN, &txn).await?;
        }
        Ok(())
    }

    fn next_put(&mut self, number: u64) -> PutRequest {
        let (key, value) = self.shape.pair(number, self.puts);
        let lease = self.shape.lease(number).map_or(0, |index| self.lease_ids[index as usize]);
        self.puts += 1;
        PutRequest { key: key.into(), value: value.into(), lease, ..Default::default() }
    }

    /// The server's CPU time so far, in steps of 10 ms.
    pub(super) fn cpu_seconds(&self) -> Result<f64> {
        Ok(host::usage(self.running.member.pid())?.cpu_seconds)
    }

    /// Waits until the server is nearly idle, so that a measurement does not pay for the writes before it.
    pub(super) async fn wait_until_idle(&self) -> Result<()> {
        // Trilith begins a checkpoint only after a pause in the writes.
        tokio::time::sleep(CHECKPOINT_DELAY).await;
        let is_idle = async || {
            let before = self.cpu_seconds()?;
            tokio::time::sleep(IDLE_TIME).await;
            Ok(self.cpu_seconds()? - before < IDLE_CPU_SECONDS_MAX)
        };
        eventually("the server is idle", is_idle).await
    }
}

/// Grants leases, and returns the ids that the server chose.
async fn grant(running: &Running, count: u64) -> Result<Vec<i64>> {
    let ids = RefCell::new(Vec::new());
    let send = async |client: &mut Client, _| {
        let request = LeaseGrantRequest { ttl: LEASE_SECONDS, id: 0 };
        let response: LeaseGrantResponse = client.call(path::LEASE_GRANT, &request).await?;
        ids.borrow_mut().push(response.id);
        Result::Ok(())
    };
    let mut clients = GRANTS.connect(&[running.launch.client]).await?;
    drive(&mut clients, Schedule::Unlimited, |_, number| number < count, send).await?;
    Ok(ids.into_inner())
}
