//! A cluster of server processes, and a network between them with faults.

use std::net::SocketAddr;
use std::path::Path;
use std::time::{Duration, Instant};

use rustix::process::Signal;
use trilith_proto::etcdserverpb::{
    MemberAddRequest, MemberAddResponse, MemberRemoveRequest, MemberRemoveResponse, StatusRequest,
    StatusResponse,
};

use crate::IO_THREADS;
use crate::grpc::{Client, Result, path};
use crate::http::Http;
use crate::links::Links;
use crate::member::{Launch, Member, initial_cluster_of};
use crate::namespaces::Namespaces;

/// The timeout of an election or a membership change.
const TIMEOUT: Duration = Duration::from_secs(60);
/// The error of a membership change while some members are not connected.
const UNHEALTHY: &str = "etcdserver: unhealthy cluster";

/// The network between the members.
#[derive(Debug)]
pub enum Network {
    /// The loopback interface.
    Loopback,
    /// The loopback interface, with a proxy in front of each peer port.
    Proxies(Links),
    /// A network namespace for each member.
    Namespaces(Namespaces),
}

/// The members of a cluster, numbered from 0. A killed member is None in `members`.
#[derive(Debug)]
pub struct Cluster {
    /// The running members. They are dropped before their directories.
    pub members: Vec<Option<Member>>,
    /// How each member is started.
    pub launches: Vec<Launch>,
    /// The member ids.
    pub ids: Vec<u64>,
    network: Network,
}

impl Cluster {
    /// Prepares `count` members, with their data below `dir`, without starting them.
    pub fn new(binary: &Path, dir: &Path, count: usize, flags: &[&str], network: Network) -> Result<Cluster> {
        let launch =
            |name: String| Ok(Launch { name: name.clone(), ..Launch::new(binary, dir.join(name), flags)? });
        Cluster::of((0..count).map(|index| launch(format!("m{index}"))).collect::<Result<_>>()?, network)
    }

    /// Connects these members through `network`, without starting them.
    pub fn of(mut launches: Vec<Launch>, network: Network) -> Result<Cluster> {
        for (index, launch) in launches.iter_mut().enumerate() {
            match &network {
                Network::Loopback => {}
                Network::Proxies(links) => {
                    let links = links.clone();
                    launch.proxy_peer_port(async move |port, to| {
                        links.relay(port, to.peer, to.founder_id()).await
                    })?;
                }
                Network::Namespaces(namespaces) => {
                    (launch.client, launch.peer) = (namespaces.client(index), namespaces.peer(index));
                    launch.command_prefix = namespaces.command_prefix(index);
                }
            }
        }

        let all = initial_cluster_of(&launches);
        launches.iter_mut().for_each(|launch| launch.initial_cluster.clone_from(&all));
        let (members, ids) = launches.iter().map(|launch| (None, launch.founder_id())).unzip();
        Ok(Cluster { members, launches, ids, network })
    }

    /// The value of `--initial-cluster` with which the members were founded.
    pub fn initial_cluster(&self) -> &str {
        &self.launches[0].initial_cluster
    }

    /// Lets neighbours differ in their number of I/O threads, and each member change it at every start.
    pub fn alternate_io_threads(mut self) -> Cluster {
        for (index, launch) in self.launches.iter_mut().enumerate() {
            launch.io_threads = IO_THREADS.to_vec();
            launch.io_threads.rotate_left(index % IO_THREADS.len());
        }
        self
    }

    /// Names the threads of each member's latest start, for the report of a failure.
    pub fn describe_io_threads(&self) -> String {
        let describe = |launch: &Launch| format!("{} with {}", launch.name, launch.describe_io_threads());
        self.launches.iter().map(describe).collect::<Vec<_>>().join(", ")
    }

    /// Starts all members that are down, and waits until each answers a linearizable read.
    pub async fn ready(&mut self) -> Result<()> {
        for index in 0..self.launches.len() {
            self.start(index)?;
        }
        for member in self.members.iter_mut().flatten() {
            member.ready().await?;
        }
        Ok(())
    }

    /// Starts a member if it is down. Does not wait for it.
    pub fn start(&mut self, index: usize) -> Result<()> {
        if self.members[index].is_none() {
            self.members[index] = Some(self.launches[index].spawn()?);
        }
        Ok(())
    }

    /// Kills a member with SIGKILL.
    pub fn kill(&mut self, index: usize) -> Result<()> {
        self.members[index].take().map_or(Ok(()), Member::kill)
    }

    /// Kills a member and deletes its data. Then has the member `by` remove it from the cluster and add it again, as
    /// etcd requires. Does not start it.
    pub async fn replace(&mut self, index: usize, by: usize) -> Result<()> {
        self.kill(index)?;
        let launch = &mut self.launches[index];
        std::fs::remove_dir_all(&launch.dir)?;
        // The file system finishes the deletion now, not while the new member starts.
        rustix::fs::sync();
        let mut client = Client::connect(
            self.members[by].as_ref().ok_or("the member that should make the change is down")?.address,
        )
        .await?;
        let removal = MemberRemoveRequest { id: self.ids[index] };
        change_membership::<_, MemberRemoveResponse>(&mut client, path::MEMBER_REMOVE, &removal).await?;
        let addition = MemberAddRequest { peer_ur_ls: vec![launch.peer_url()], is_learner: false };
        let added: MemberAddResponse = change_membership(&mut client, path::MEMBER_ADD, &addition).await?;
        self.ids[index] = added.member.ok_or("the MemberAdd response has no member")?.id;
        launch.flags.push("--initial-cluster-state=existing".to_owned());
        Ok(())
    }

    /// Stops a member with SIGTERM and waits for its graceful shutdown.
    pub async fn stop(&mut self, index: usize) -> Result<()> {
        let Some(member) = self.members[index].take() else { return Ok(()) };
        member.terminate().await
    }

    /// Suspends a member with SIGSTOP.
    pub fn suspend(&self, index: usize) {
        if let Some(member) = &self.members[index] {
            member.signal(Signal::STOP);
        }
    }

    /// Resumes a suspended member with SIGCONT.
    pub fn resume(&self, index: usize) {
        if let Some(member) = &self.members[index] {
            member.signal(Signal::CONT);
        }
    }

    /// Disconnects a member from all others.
    pub fn isolate(&self, index: usize) -> Result<()> {
        match &self.network {
            Network::Loopback => Err("a partition needs proxies or namespaces".into()),
            Network::Proxies(links) => {
                self.others(index).for_each(|other| links.cut(self.ids[index], other));
                Ok(())
            }
            Network::Namespaces(namespaces) => namespaces.cut(index),
        }
    }

    /// Delays all messages from and to a member.
    pub fn slow_down(&self, index: usize, delay: Duration) -> Result<()> {
        match &self.network {
            Network::Loopback => Err("a network delay needs proxies or namespaces".into()),
            Network::Proxies(links) => {
                self.others(index).for_each(|other| links.slow_down(self.ids[index], other, delay));
                Ok(())
            }
            Network::Namespaces(namespaces) => namespaces.slow_down(index, delay),
        }
    }

    /// Ends all network faults.
    pub fn heal(&self) -> Result<()> {
        match &self.network {
            Network::Loopback => Ok(()),
            Network::Proxies(links) => {
                links.heal();
                Ok(())
            }
            Network::Namespaces(namespaces) => namespaces.heal(),
        }
    }

    fn others(&self, index: usize) -> impl Iterator<Item = u64> {
        self.ids.iter().copied().filter(move |id| *id != self.ids[index])
    }

    /// The answer of a member to Maintenance.Status.
    pub async fn status(&self, index: usize) -> Result<StatusResponse> {
        let mut client = Client::connect(self.client(index)).await?;
        client.call(path::STATUS, &StatusRequest {}).await
    }

    /// A metric of a member, summed over its labels.
    pub async fn metric(&self, index: usize, name: &str) -> Result<f64> {
        Http::new(self.client(index)).metric(name).await
    }

    /// The client address of a member.
    pub fn client(&self, index: usize) -> SocketAddr {
        self.launches[index].client
    }

    /// The client addresses of all members.
    pub fn addresses(&self) -> Vec<SocketAddr> {
        self.launches.iter().map(|launch| launch.client).collect()
    }

    /// Waits until a running member knows a leader that is running too. Returns the leader's number.
    pub async fn leader(&self) -> Result<usize> {
        let started = Instant::now();
        while started.elapsed() < TIMEOUT {
            for index in 0..self.members.len() {
                if self.members[index].is_none() {
                    continue;
                }
                let known = tokio::time::timeout(Duration::from_secs(1), self.status(index)).await;
                let Ok(Ok(status)) = known else { continue };
                if let Some(leader) = self.ids.iter().position(|id| *id == status.leader)
                    && self.members[leader].is_some()
                {
                    return Ok(leader);
                }
            }
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        Err(format!("no leader after {TIMEOUT:?}").into())
    }
}

/// Makes a membership change. Retries while it is refused because a connection between members is younger than five
/// seconds.
async fn change_membership<Q: prost::Message, A: prost::Message + Default>(
    client: &mut Client,
    path: &str,
    request: &Q,
) -> Result<A> {
    let started = Instant::now();
    loop {
        let answer = client.unary(path, request).await?;
        if answer.message != UNHEALTHY || started.elapsed() > TIMEOUT {
            return answer.decode();
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}
