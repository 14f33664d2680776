//! A cluster of etcd and Trilith members under load.

use std::path::{Path, PathBuf};
use std::time::Duration;

use tokio::time::sleep;
use trilith_proto::etcdserverpb::*;
use trilith_system::agreement;
use trilith_system::client::{Client, path};
use trilith_system::cluster::{Cluster, Network};
use trilith_system::cluster_load::{Load, LoadOptions};
use trilith_system::{Result, eventually};
use trilith_testkit::Rng;

/// With these limits, an empty member always needs a snapshot, and members compare their hashes every few seconds.
const FLAGS: [&str; 6] = [
    "--snapshot-count=200",
    "--snapshot-catchup-entries=50",
    "--feature-gates=InitialCorruptCheck=true,CompactHashCheck=true",
    "--corrupt-check-time=2s",
    "--compact-hash-check-time=2s",
    "--auto-compaction-retention=0",
];
/// The number of writers.
const CLIENTS: usize = 8;
/// The number of acknowledged writes between two steps, so that each step has data to lose.
const WRITES_PER_STEP: usize = 300;

/// The server that a member runs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Kind {
    /// A real etcd.
    Etcd,
    /// Trilith.
    Trilith,
    /// An earlier release of Trilith.
    Earlier,
}

/// The parameters of a run.
#[derive(Debug)]
pub(crate) struct Setup {
    pub(crate) etcd: PathBuf,
    pub(crate) trilith: PathBuf,
    pub(crate) earlier: Option<PathBuf>,
    /// Trilith's `etcdutl`.
    pub(crate) etcdutl: PathBuf,
    pub(crate) dir: PathBuf,
    pub(crate) seed: u64,
}

impl Setup {
    fn binary(&self, kind: Kind) -> &Path {
        match kind {
            Kind::Etcd => &self.etcd,
            Kind::Trilith => &self.trilith,
            Kind::Earlier => {
                self.earlier.as_ref().expect("only the upgrade has members of an earlier release")
            }
        }
    }
}

/// Three members and their clients.
#[derive(Debug)]
pub(crate) struct Group<'s> {
    pub(crate) setup: &'s Setup,
    pub(crate) cluster: Cluster,
    pub(crate) kinds: Vec<Kind>,
    load: Load,
    /// All acknowledged writes below this number were found on every member.
    checked: usize,
}

impl<'s> Group<'s> {
    /// Starts a new cluster and its clients.
    pub(crate) async fn start(setup: &'s Setup, dir: &Path, kinds: &[Kind]) -> Result<Group<'s>> {
        let binary = setup.binary(Kind::Trilith);
        let mut cluster =
            Cluster::new(binary, dir, kinds.len(), &FLAGS, Network::Loopback)?.alternate_io_threads();
        for (launch, kind) in cluster.launches.iter_mut().zip(kinds) {
            launch.binary = setup.binary(*kind).to_owned();
        }
        cluster.ready().await?;
        let addresses = cluster.launches.iter().map(|launch| launch.client).collect();
        let options = LoadOptions { clients: CLIENTS, seed: setup.seed, retrying: true, steady: true };
        let load = Load::start(addresses, options);
        let mut group = Group { setup, cluster, kinds: kinds.to_owned(), load, checked: 0 };
        group.check("the start").await?;
        Ok(group)
    }

    /// Changes the server of a member for its next start.
    pub(crate) fn set_kind(&mut self, index: usize, kind: Kind) {
        self.cluster.launches[index].binary = self.setup.binary(kind).to_owned();
        self.kinds[index] = kind;
    }

    /// Connects to a member.
    pub(crate) async fn client(&self, index: usize) -> Result<Client> {
        Client::connect(self.cluster.launches[index].client).await
    }

    /// Waits for some writes, then compares all members.
    pub(crate) async fn check(&mut self, after: &str) -> Result<()> {
        let after = format!("{after} ({})", self.cluster.describe_io_threads());
        let before = self.load.history.acknowledged();
        let writes = if self.load.is_stopped() { 0 } else { WRITES_PER_STEP };
        let enough = async || Ok(self.load.history.acknowledged() >= before + writes);
        eventually("writes are acknowledged", enough)
            .await
            .map_err(|error| format!("after {after}: {error}"))?;
        let outcome = agreement::check(&mut self.cluster, &self.load.history, &mut self.checked).await;
        outcome.map_err(|error| format!("after {after}: {error}"))?;
        let everything = AlarmRequest::default();
        let raised: AlarmResponse = self.client(0).await?.call(path::ALARM, &everything).await?;
        match raised.alarms.is_empty() {
            true => Ok(()),
            false => Err(format!("after {after}: alarms {:?}", raised.alarms).into()),
        }
    }

    /// Stops the clients, and checks that no request failed. Returns a summary.
    pub(crate) async fn end_load(&mut self) -> Result<String> {
        self.load.stop().await?;
        self.check("the load").await?;
        Ok(self.load.history.to_string())
    }

    /// Makes a member of this kind the leader, but not the member `except`.
    pub(crate) async fn move_leader_to(&mut self, kind: Kind, except: Option<usize>) -> Result<()> {
        let fits = |index: usize| self.kinds[index] == kind && Some(index) != except;
        let wanted = (0..self.kinds.len()).find(|index| fits(*index)).ok_or("no member is of this kind")?;
        let moved = async || {
            let leader = self.cluster.leader().await?;
            if fits(leader) {
                return Ok(true);
            }
            let request = MoveLeaderRequest { target_id: self.cluster.ids[wanted] };
            // A target that lags behind is refused. The next attempt may succeed.
            self.client(leader).await?.unary(path::MOVE_LEADER, &request).await?;
            Ok(false)
        };
        eventually("a member of the wanted kind leads", moved).await
    }

    /// Kills the leader, and starts it after the others had time for an election.
    pub(crate) async fn kill_leader(&mut self, rng: &mut Rng) -> Result<()> {
        let leader = self.cluster.leader().await?;
        self.cluster.kill(leader)?;
        sleep(Duration::from_millis(rng.below_u64(2500))).await;
        self.cluster.start(leader)
    }

    /// Replaces a member by an empty one of another kind, while a member of kind `by` leads and sends the snapshot.
    pub(crate) async fn replace(&mut self, index: usize, kind: Kind, by: Kind) -> Result<()> {
        // If the leader changed during a membership change, the change might never be answered.
        self.move_leader_to(by, Some(index)).await?;
        let leader = self.cluster.leader().await?;
        self.cluster.replace(index, leader).await?;
        self.set_kind(index, kind);
        self.cluster.ready().await?;
        let received =
            async || Ok(self.cluster.metric(index, "etcd_network_snapshot_receive_success").await? > 0.0);
        eventually("the new member got a snapshot", received).await
    }
}
