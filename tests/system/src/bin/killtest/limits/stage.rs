//! Three members with a memory limit each: their clients, their data, and the checks after a scenario.

use std::path::Path;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use serde_json::{Value, json};
use tokio::task::JoinSet;
use trilith_load::{Schedule, Turn, drive};
use trilith_proto::etcdserverpb::*;
use trilith_system::cgroup::Cgroup;
use trilith_system::client::{Client, path};
use trilith_system::cluster::{Cluster, Network};
use trilith_system::idle::Protocol;
use trilith_system::{Result, host};
use trilith_testkit::Rng;

use super::schema::base64;
use super::session::{Session, Tally};

const MEMBERS: usize = 3;
const FLAGS: [&str; 3] = ["--max-txn-ops=1000", "--quota-backend-bytes=8589934592", "--bcrypt-cost=4"];
/// The bounds of a transaction that stores the data.
const FILL_KEYS_MAX: usize = 1000;
const FILL_BYTES_MAX: usize = 1 << 20;
const FILL_IN_FLIGHT: usize = 4;

/// The stored keys are `/k/` and a number.
const PREFIX: &str = "/k/";
const PREFIX_END: &str = "/k0";

/// A request for all stored keys, with further `fields`.
pub(super) fn all_keys(mut fields: Value) -> Value {
    fields["key"] = base64(PREFIX);
    fields["range_end"] = base64(PREFIX_END);
    fields
}

#[derive(Debug)]
pub(super) struct Stage {
    pub(super) cluster: Cluster,
    /// Declared after the cluster, because its processes must end first.
    cgroups: Vec<Cgroup>,
    pub(super) leader: usize,
    term: u64,
    pub(super) tally: Rc<Tally>,
}

impl Stage {
    pub(super) async fn start(server: &Path, dir: &Path, limit_bytes: u64) -> Result<Stage> {
        let mut cgroups = Vec::new();
        let mut cluster =
            Cluster::new(server, dir, MEMBERS, &FLAGS, Network::Loopback)?.alternate_io_threads();
        for launch in &mut cluster.launches {
            let cgroup = Cgroup::memory(&launch.name, limit_bytes)?;
            launch.command_prefix = cgroup.command_prefix();
            cgroups.push(cgroup);
        }

        cluster.ready().await?;
        let leader = cluster.leader().await?;
        let term = cluster.status(leader).await?.raft_term;
        Ok(Stage { cluster, cgroups, leader, term, tally: Rc::default() })
    }

    pub(super) fn follower(&self) -> usize {
        (self.leader + 1) % MEMBERS
    }

    pub(super) async fn session(&self, protocol: Protocol, member: usize) -> Result<Session> {
        Session::connect(0, protocol, self.cluster.launches[member].client, &self.tally).await
    }

    /// Connects `count` sessions, which take both protocols and the `members` in turn.
    pub(super) async fn sessions(&self, count: usize, members: &[usize]) -> Result<Vec<Session>> {
        let mut sessions = Vec::new();
        for number in 0..count {
            let address = self.cluster.launches[members[number / 2 % members.len()]].client;
            sessions.push(Session::connect(number, Protocol::ALL[number % 2], address, &self.tally).await?);
        }
        Ok(sessions)
    }

    /// Stores keys with values that do not compress.
    pub(super) async fn fill(&self, keys: usize, value_bytes: usize, lease: i64) -> Result<()> {
        let client = Client::connect(self.cluster.launches[self.leader].client).await?;
        let value = Bytes::from(Rng::new(1).bytes(value_bytes));
        let put = |number: usize| {
            let key = format!("{PREFIX}{number:08}").into();
            let put = PutRequest { key, value: value.clone(), lease, ..Default::default() };
            RequestOp { request: Some(request_op::Request::RequestPut(put)) }
        };

        let step = (FILL_BYTES_MAX / value_bytes).clamp(1, FILL_KEYS_MAX);
        let send = async |client: &mut Client, turn: Turn| {
            let success = (turn.number as usize * step..keys).take(step).map(put).collect();
            let txn = TxnRequest { success, ..Default::default() };
            self.tally.retry(async || client.drain(path::TXN, &txn).await).await.map(drop)
        };
        let mut clients = vec![client; FILL_IN_FLIGHT];
        drive(&mut clients, Schedule::Unlimited, |_, number| number as usize * step < keys, send).await
    }

    /// Waits until each member has applied the deletion of all stored keys.
    pub(super) async fn wait_until_deleted(&self) -> Result<()> {
        for member in 0..MEMBERS {
            let session = self.session(Protocol::Grpc, member).await?;
            let first = all_keys(json!({ "serializable": true, "count_only": true }));
            while session.call("KV.Range", first.clone()).await?.get("count").is_some() {
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
        }
        Ok(())
    }

    /// Fails if a member has ended. Otherwise returns the peak memory of each, in MiB.
    pub(super) fn check_alive(&mut self) -> Result<Vec<u64>> {
        let (mut peaks, mut ended) = (Vec::new(), Vec::new());
        for (index, member) in self.cluster.members.iter_mut().enumerate() {
            let Some(member) = member else { continue };
            if self.cgroups[index].oom_killed()? {
                ended.push(format!("m{index} was killed for lack of memory"));
            } else if let Some(status) = member.try_wait()? {
                ended.push(format!("m{index} exited with {status}: {}", member.log_tail()));
            } else {
                peaks.push(host::usage(member.pid())?.peak_rss_bytes >> 20);
            }
        }
        if ended.is_empty() { Ok(peaks) } else { Err(ended.join("; ").into()) }
    }

    pub(super) async fn check_leader(&self) -> Result<()> {
        for member in 0..MEMBERS {
            let status = self.cluster.status(member).await?;
            if (status.leader, status.raft_term) != (self.cluster.ids[self.leader], self.term) {
                let (before, after) = (self.term, status.raft_term);
                return Err(
                    format!("m{member} has lost the leader of term {before}; its term is {after}").into()
                );
            }
        }
        Ok(())
    }

    /// Returns the revision and the hash on which all members agree.
    pub(super) async fn agreed_hash(&mut self) -> Result<(i64, u32)> {
        // A linearizable read brings each member up to date.
        self.cluster.ready().await?;
        let mut hashes = Vec::new();
        for address in self.cluster.addresses() {
            let mut client = Client::connect(address).await?;
            let response: HashKvResponse = client.call(path::HASH_KV, &HashKvRequest { revision: 0 }).await?;
            hashes.push((response.header.unwrap_or_default().revision, response.hash));
        }
        if hashes.iter().any(|hash| *hash != hashes[0]) {
            return Err(format!("the revisions and hashes differ: {hashes:?}").into());
        }
        Ok(hashes[0])
    }
}

/// Runs a script in all sessions at once. Ends at the first error.
pub(super) async fn in_all<T: 'static>(
    sessions: &[Session],
    script: impl AsyncFn(Session) -> Result<T> + 'static,
) -> Result<Vec<T>> {
    let (script, mut tasks) = (Rc::new(script), JoinSet::new());
    for session in sessions {
        let (script, session) = (Rc::clone(&script), session.clone());
        tasks.spawn_local(async move { script(session).await });
    }
    let mut results = Vec::new();
    while let Some(result) = tasks.join_next().await {
        results.push(result??);
    }
    Ok(results)
}
