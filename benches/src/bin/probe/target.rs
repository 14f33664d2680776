//! The server under measurement: starting it, alone or as a cluster, and preparing its data.

use std::path::{Path, PathBuf};

use trilith_benches::Result;
use trilith_benches::client::{Client, path};
use trilith_benches::cluster::{Cluster, Network};
use trilith_benches::load::{Data, Server, Shape};
use trilith_benches::member::{Launch, Member, unused};
use trilith_proto::etcdserverpb::{
    DeleteRangeRequest, RequestOp, StatusRequest, StatusResponse, TxnRequest, TxnResponse, request_op,
};

pub(crate) const CROWD: Shape = Shape { connections: 100, in_flight: 1000 };
/// The number of deletions per transaction. etcd accepts at most 128.
const DELETES: u64 = 100;

/// A server in the comparison.
#[derive(Debug, Clone)]
pub(crate) struct Contestant {
    pub(crate) name: &'static str,
    pub(crate) binary: PathBuf,
    pub(crate) flags: Vec<String>,
}

/// A running server.
#[derive(Debug)]
pub(crate) struct Running {
    pub(crate) launch: Launch,
    pub(crate) member: Member,
}

impl Contestant {
    pub(crate) async fn start(&self, folder: &Path) -> Result<Running> {
        let data = unused(folder, "server")?;
        let flags: Vec<&str> = self.flags.iter().map(String::as_str).collect();
        let launch = Launch::new(&self.binary, data, &flags)?;
        let member = launch.start().await?;
        Ok(Running { launch, member })
    }
}

/// Starts a cluster of three with empty directories.
pub(crate) async fn start_cluster(contestant: &Contestant, folder: &Path) -> Result<Cluster> {
    let data = unused(folder, "cluster")?;
    let flags: Vec<&str> = contestant.flags.iter().map(String::as_str).collect();
    let mut cluster = Cluster::new(&contestant.binary, &data, 3, &flags, Network::Loopback).await?;
    cluster.ready().await?;
    Ok(cluster)
}

impl Running {
    pub(crate) fn server(&self) -> Server<'_> {
        Server::alone(self.launch.client, self.member.pid(), &self.launch.folder)
    }

    pub(crate) async fn client(&self) -> Result<Client> {
        Client::connect(self.launch.client).await
    }

    pub(crate) async fn status(&self) -> Result<StatusResponse> {
        self.client().await?.call(path::STATUS, &StatusRequest::default()).await
    }
}

/// Deletes the selected keys, with several transactions at once.
pub(crate) async fn delete(running: &Running, data: Data, chosen: fn(u64) -> bool) -> Result<()> {
    let mut tasks = Vec::new();
    const TASKS: u64 = 16;
    for task in 0..TASKS {
        let mut client = running.client().await?;
        let mut numbers =
            (0..data.keys).filter(move |n| n / DELETES % TASKS == task && chosen(*n)).peekable();
        tasks.push(tokio::task::spawn_local(async move {
            while numbers.peek().is_some() {
                let success = numbers.by_ref().take(DELETES as usize).map(delete_one).collect();
                let request = TxnRequest { success, ..Default::default() };
                client.call::<_, TxnResponse>(path::TXN, &request).await?;
            }
            Ok::<_, trilith_benches::Error>(())
        }));
    }
    for task in tasks {
        task.await??;
    }
    Ok(())
}

fn delete_one(number: u64) -> RequestOp {
    let request = DeleteRangeRequest { key: trilith_benches::load::key(number), ..Default::default() };
    RequestOp { request: Some(request_op::Request::RequestDeleteRange(request)) }
}
