//! A cluster of member processes, and one-shot gRPC calls to them.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use prost::Message;
use trilith_disk::RealDisk;
use trilith_engine::{Options, Store, TreeId};
use trilith_proto::{etcdserverpb as pb, mvccpb};
use trilith_testkit::{Launcher, TempDir, free_address};

use crate::support::{Client, Member, WAIT_TIMEOUT, io_threads, new_data_dir, spawn_command};

pub const TOKEN: &str = "group";

/// A member's name, data directory and addresses, which outlive its processes.
pub struct MemberSpec {
    pub name: String,
    pub dir: TempDir,
    pub client: SocketAddr,
    pub peer: SocketAddr,
    /// The real peer listener, if a proxy occupies `peer`.
    pub peer_listener: Option<SocketAddr>,
    /// Replaces the plain HTTP URL of `peer`.
    pub custom_peer_url: Option<String>,
    /// The server binary.
    pub program: PathBuf,
}

impl MemberSpec {
    pub fn new(test: &str, name: &str) -> MemberSpec {
        MemberSpec {
            name: name.to_owned(),
            dir: new_data_dir(&format!("{test}-{name}")),
            client: free_address(),
            peer: free_address(),
            peer_listener: None,
            custom_peer_url: None,
            program: env!("CARGO_BIN_EXE_etcd").into(),
        }
    }

    /// The members `infra0`, `infra1` and so on.
    pub fn numbered(test: &str, count: usize) -> Vec<MemberSpec> {
        (0..count).map(|at| MemberSpec::new(test, &format!("infra{at}"))).collect()
    }

    pub fn peer_url(&self) -> String {
        self.custom_peer_url.clone().unwrap_or_else(|| format!("http://{}", self.peer))
    }

    /// The member's command, without the flags that say how it finds its cluster.
    pub fn command(&self) -> Command {
        Launcher::new(&self.program, &self.dir, self.client).in_cluster(&self.name, self.peer)
    }

    /// Starts the member with a static `--initial-cluster`.
    pub fn spawn(&self, initial_cluster: &str, flags: &[&str]) -> Member {
        let bootstrap = ["--initial-cluster", initial_cluster, "--initial-cluster-token", TOKEN];
        self.spawn_with(&[&bootstrap, flags].concat())
    }

    /// Starts the member with only these bootstrap flags.
    pub fn spawn_with(&self, flags: &[&str]) -> Member {
        let mut command = self.command();
        if self.program == Path::new(env!("CARGO_BIN_EXE_etcd")) {
            command.arg(io_threads::flag());
        }
        // The last occurrence of a flag wins.
        if let Some(url) = &self.custom_peer_url {
            command.args(["--listen-peer-urls", url, "--initial-advertise-peer-urls", url]);
        }
        command
            .args(self.peer_listener.map(|address| format!("--listen-peer-urls=http://{address}")))
            .args(flags);
        spawn_command(command, self.client)
    }
}

/// The value of `--initial-cluster` for these members.
pub fn initial_cluster_of<'a>(specs: impl IntoIterator<Item = &'a MemberSpec>) -> String {
    let parts = specs.into_iter().map(|spec| format!("{}={}", spec.name, spec.peer_url()));
    parts.collect::<Vec<_>>().join(",")
}

/// Members that were bootstrapped together. A member that is down is `None`.
pub struct Cluster {
    pub specs: Vec<MemberSpec>,
    pub members: Vec<Option<Member>>,
    pub initial_cluster: String,
}

impl Cluster {
    /// Prepares a cluster whose members are all down.
    pub fn new(specs: Vec<MemberSpec>) -> Cluster {
        let (members, initial_cluster) = (specs.iter().map(|_| None).collect(), initial_cluster_of(&specs));
        Cluster { specs, members, initial_cluster }
    }

    /// Starts `count` members and waits until all serve.
    pub fn start(test: &str, count: usize, flags: &[&str]) -> Cluster {
        Cluster::start_with(MemberSpec::numbered(test, count), flags)
    }

    /// Starts the given members and waits until all serve.
    pub fn start_with(specs: Vec<MemberSpec>, flags: &[&str]) -> Cluster {
        Cluster::start_each(specs, |_| flags.iter().map(|flag| flag.to_string()).collect())
    }

    /// Like [`Cluster::start_with`], with flags that depend on the member's index.
    pub fn start_each(specs: Vec<MemberSpec>, flags: impl Fn(usize) -> Vec<String>) -> Cluster {
        let cluster = Cluster::new(specs);
        Cluster { members: cluster.run_all(flags).into_iter().map(Some).collect(), ..cluster }
    }

    /// Starts all members and waits until they serve. The caller owns the processes.
    pub fn run_all(&self, flags: impl Fn(usize) -> Vec<String>) -> Vec<Member> {
        let members = Vec::from_iter((0..self.specs.len()).map(|at| self.spawn(at, &flags(at))));
        members.iter().for_each(|member| drop(member.wait_until_ready()));
        members
    }

    /// Starts a member without waiting for it. The caller owns the process.
    pub fn spawn(&self, at: usize, flags: &[String]) -> Member {
        self.specs[at].spawn(&self.initial_cluster, &Vec::from_iter(flags.iter().map(String::as_str)))
    }

    pub fn kill(&mut self, at: usize) {
        drop(self.members[at].take());
    }

    pub fn restart(&mut self, at: usize, flags: &[&str]) {
        let member = self.specs[at].spawn(&self.initial_cluster, flags);
        member.wait_until_ready();
        self.members[at] = Some(member);
    }

    pub fn client(&self, at: usize) -> SocketAddr {
        self.specs[at].client
    }

    pub async fn status(&self, at: usize) -> pb::StatusResponse {
        call(self.client(at), "/etcdserverpb.Maintenance/Status", &pb::StatusRequest {}).await.unwrap()
    }

    /// The index of the leader, as the first running member sees it.
    pub async fn leader(&self) -> usize {
        let ids = self.ids().await;
        let running = self.members.iter().position(Option::is_some).unwrap();
        until(async || {
            let leader = self.status(running).await.leader;
            ids.iter().position(|id| *id == Some(leader))
        })
        .await
    }

    /// The id of each member that runs.
    pub async fn ids(&self) -> Vec<Option<u64>> {
        let mut ids = Vec::new();
        for (at, member) in self.members.iter().enumerate() {
            ids.push(match member {
                Some(_) => Some(self.status(at).await.header.unwrap().member_id),
                None => None,
            });
        }
        ids
    }
}

/// The limit on one attempt of [`until`]. etcd never answers a membership change that it forwarded to a leader which
/// was killed at that moment.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(10);

/// Retries until an attempt returns a value.
pub async fn until<T>(attempt: impl AsyncFn() -> Option<T>) -> T {
    let mut ticks = tokio::time::interval(Duration::from_millis(20));
    let retrying = async {
        loop {
            if let Ok(Some(response)) = tokio::time::timeout(ATTEMPT_TIMEOUT, attempt()).await {
                return response;
            }
            ticks.tick().await;
        }
    };
    tokio::time::timeout(WAIT_TIMEOUT, retrying).await.expect("an attempt succeeds in time")
}

/// Makes one call on a new connection. See [`Client::try_call`].
pub async fn call<M: Message, R: Message + Default>(
    address: SocketAddr,
    path: &str,
    request: &M,
) -> Result<R, String> {
    let client = Client::try_connect(address).await?;
    client.try_call(path, request).await
}

pub async fn put(address: SocketAddr, key: &str, value: &str) -> Result<i64, String> {
    let request = pb::PutRequest {
        key: Bytes::copy_from_slice(key.as_bytes()),
        value: Bytes::copy_from_slice(value.as_bytes()),
        ..pb::PutRequest::default()
    };
    let response: pb::PutResponse = call(address, "/etcdserverpb.KV/Put", &request).await?;
    Ok(response.header.unwrap().revision)
}

pub async fn get(address: SocketAddr, key: &str) -> Result<Option<String>, String> {
    let request =
        pb::RangeRequest { key: Bytes::copy_from_slice(key.as_bytes()), ..pb::RangeRequest::default() };
    let response: pb::RangeResponse = call(address, "/etcdserverpb.KV/Range", &request).await?;
    Ok(response.kvs.first().map(|kv| String::from_utf8(kv.value.to_vec()).unwrap()))
}

pub async fn member_list(address: SocketAddr) -> Vec<pb::Member> {
    let request = pb::MemberListRequest { linearizable: true };
    let response: pb::MemberListResponse =
        call(address, "/etcdserverpb.Cluster/MemberList", &request).await.unwrap();
    response.members
}

pub async fn member_add(
    address: SocketAddr,
    peer_url: &str,
    is_learner: bool,
) -> Result<pb::MemberAddResponse, String> {
    let request = pb::MemberAddRequest { peer_ur_ls: vec![peer_url.to_owned()], is_learner };
    call(address, "/etcdserverpb.Cluster/MemberAdd", &request).await
}

pub async fn member_remove(address: SocketAddr, id: u64) -> Result<pb::MemberRemoveResponse, String> {
    call(address, "/etcdserverpb.Cluster/MemberRemove", &pb::MemberRemoveRequest { id }).await
}

pub async fn hash(address: SocketAddr, revision: i64) -> u32 {
    let request = pb::HashKvRequest { revision };
    let response: pb::HashKvResponse =
        call(address, "/etcdserverpb.Maintenance/HashKV", &request).await.unwrap();
    response.hash
}

/// The alarms that are raised.
pub async fn alarms(address: SocketAddr) -> Vec<pb::AlarmMember> {
    let request = pb::AlarmRequest::default();
    let response: pb::AlarmResponse =
        call(address, "/etcdserverpb.Maintenance/Alarm", &request).await.unwrap();
    response.alarms
}

/// The options with which a test opens the store of a stopped member.
pub fn store_options(dir: &Path) -> Options {
    Options {
        path: dir.join("member").join("snap").join("db"),
        disk: Arc::new(RealDisk),
        cache_bytes: 64 << 20,
        os_cache_bytes: u64::MAX,
        dirty_bytes_max: 1 << 20,
        compress: true,
    }
}

/// Changes a key's value in the store of a stopped member. All checksums of the store stay valid.
pub fn alter_value(dir: &Path, key: &str) {
    let mut store = Store::open(store_options(dir)).unwrap();
    let mut found = None;
    let mut cursor = store.view().seek(TreeId::Key, b"").unwrap();
    while let Some(at) = cursor.key() {
        let kv = mvccpb::KeyValue::decode(cursor.value().unwrap().unwrap().as_ref()).unwrap();
        if kv.key == key {
            found = Some((at.to_vec(), kv));
        }
        cursor.next().unwrap();
    }
    let (at, mut kv) = found.unwrap();
    kv.value = Bytes::from_static(b"altered");
    store.insert(TreeId::Key, &at, &kv.encode_to_vec()).unwrap();
    store.publish();
    let job = store.begin_checkpoint().unwrap();
    store.finish_checkpoint(job.run().unwrap()).unwrap();
    store.check().unwrap();
}
