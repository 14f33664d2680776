//! The server under measurement: starting it, alone or as a cluster, and preparing its data.

use std::path::{Path, PathBuf};

use trilith_load::{Schedule, Turn, drive};
use trilith_proto::etcdserverpb::{
    DefragmentRequest, DeleteRangeRequest, RequestOp, StatusRequest, StatusResponse, TxnRequest, TxnResponse,
    request_op,
};
use trilith_system::Result;
use trilith_system::client::{Client, path};
use trilith_system::cluster::{Cluster, Network};
use trilith_system::http::Http;
use trilith_system::load::{self, Concurrency, Dataset, Server};
use trilith_system::member::{Launch, Member, cleared_path};

/// One request at a time.
pub const ONE_CLIENT: Concurrency = Concurrency { connections: 1, in_flight: 1 };
/// Enough requests to saturate a server.
pub const MANY_CLIENTS: Concurrency = Concurrency { connections: 100, in_flight: 1000 };
/// The number of deletions per transaction. etcd accepts at most 128.
const DELETES_PER_TXN: usize = 100;
const DELETES_IN_FLIGHT: usize = 16;

/// A server in the comparison.
#[derive(Debug, Clone)]
pub struct Target {
    /// The label of its results.
    pub name: String,
    /// The etcd binary.
    pub binary: PathBuf,
    /// Additional flags.
    pub flags: Vec<String>,
}

/// A running server.
#[derive(Debug)]
pub struct Running {
    /// How it was started.
    pub launch: Launch,
    /// Its process.
    pub member: Member,
}

impl Target {
    /// Prepares a single server with an empty directory.
    pub fn launch(&self, dir: &Path) -> Result<Launch> {
        let flags: Vec<&str> = self.flags.iter().map(String::as_str).collect();
        Launch::new(&self.binary, cleared_path(dir, "server")?, &flags)
    }

    /// Starts a single server with an empty directory.
    pub async fn start(&self, dir: &Path) -> Result<Running> {
        let launch = self.launch(dir)?;
        let member = launch.start().await?;
        Ok(Running { launch, member })
    }
}

/// Prepares a cluster with empty directories.
pub fn prepare_cluster(target: &Target, dir: &Path, members: usize) -> Result<Cluster> {
    let data = cleared_path(dir, "cluster")?;
    let flags: Vec<&str> = target.flags.iter().map(String::as_str).collect();
    Cluster::new(&target.binary, &data, members, &flags, Network::Loopback)
}

/// Starts a cluster of three with empty directories.
pub async fn start_cluster(target: &Target, dir: &Path) -> Result<Cluster> {
    let mut cluster = prepare_cluster(target, dir, 3)?;
    cluster.ready().await?;
    Ok(cluster)
}

/// A cluster as the target of a load that connects to the members with the numbers `via`.
pub fn cluster_server<'c>(cluster: &'c Cluster, via: &[usize]) -> Server<'c> {
    Server {
        addresses: via.iter().map(|index| cluster.launches[*index].client).collect(),
        pids: cluster.members.iter().flatten().map(Member::pid).collect(),
        dir: &cluster.launches[0].dir,
    }
}

impl Running {
    /// The server as the target of a load.
    pub fn server(&self) -> Server<'_> {
        Server::single(self.launch.client, self.member.pid(), &self.launch.dir)
    }

    /// Opens a new connection.
    pub async fn client(&self) -> Result<Client> {
        Client::connect(self.launch.client).await
    }

    /// A metric, summed over its labels.
    pub async fn metric(&self, name: &str) -> Result<f64> {
        Http::new(self.launch.client).metric(name).await
    }

    /// The response to Maintenance.Status.
    pub async fn status(&self) -> Result<StatusResponse> {
        self.client().await?.call(path::STATUS, &StatusRequest::default()).await
    }

    /// The store's current revision.
    pub async fn revision(&self) -> Result<i64> {
        Ok(self.status().await?.header.map_or(0, |header| header.revision))
    }

    /// Defragments the store. There is no timeout, because the time grows with the store.
    pub async fn defragment(&self) -> Result<()> {
        self.client().await?.drain(path::DEFRAGMENT, &DefragmentRequest {}).await.map(drop)
    }

    /// The path of the store's file.
    pub fn store_file(&self) -> PathBuf {
        self.launch.data_dir().join("member/snap/db")
    }
}

/// Deletes the selected keys, with several transactions at once.
pub async fn delete(running: &Running, data: Dataset, chosen: fn(u64) -> bool) -> Result<()> {
    let numbers = Vec::from_iter((0..data.keys).filter(|number| chosen(*number)));
    let batches = Vec::from_iter(numbers.chunks(DELETES_PER_TXN));
    let send = async |client: &mut Client, turn: Turn| {
        let success = batches[turn.number as usize].iter().copied().map(delete_one).collect();
        client
            .call::<_, TxnResponse>(path::TXN, &TxnRequest { success, ..Default::default() })
            .await
            .map(drop)
    };
    let mut clients = load::connect(running.launch.client, DELETES_IN_FLIGHT).await?;
    drive(&mut clients, Schedule::Unlimited, |_, number| number < batches.len() as u64, send).await
}

fn delete_one(number: u64) -> RequestOp {
    let request = DeleteRangeRequest { key: load::key(number), ..Default::default() };
    RequestOp { request: Some(request_op::Request::RequestDeleteRange(request)) }
}
