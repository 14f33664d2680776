//! Shorthands around the testkit's cluster, and one-shot gRPC calls to its members.

use std::net::SocketAddr;
use std::ops::{Deref, DerefMut};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use prost::Message;
use trilith_disk::RealDisk;
use trilith_engine::{Options, Store, TreeId};
use trilith_proto::{etcdserverpb as pb, mvccpb};
use trilith_testkit::TempDir;
use trilith_testkit::cluster::{self, Network};
#[allow(unused_imports, reason = "some test binaries do not name them")]
pub use trilith_testkit::member::{Launch, TOKEN, initial_cluster_of};

use crate::support::{Client, Member, WAIT_TIMEOUT, etcd_binary, io_threads};

/// Prepares a member of this crate's binary, in a temporary directory.
pub fn new_launch(test: &str, name: &str) -> Launch {
    let dir = TempDir::new(&format!("{test}-{name}"));
    let launch = Launch::new(&etcd_binary(), dir.to_owned(), &[]).unwrap();
    Launch { name: name.into(), temp_dir: Some(dir.into()), io_threads: vec![io_threads::count()], ..launch }
}

/// The members `infra0`, `infra1` and so on.
pub fn new_launches(test: &str, count: usize) -> Vec<Launch> {
    (0..count).map(|at| new_launch(test, &format!("infra{at}"))).collect()
}

/// The testkit's cluster. These methods panic on errors, and their flags hold for one start.
pub struct Cluster(pub cluster::Cluster);

impl Cluster {
    /// Prepares a cluster whose members are all down.
    pub fn new(launches: Vec<Launch>) -> Cluster {
        Cluster(cluster::Cluster::of(launches, Network::Loopback).unwrap())
    }

    /// Starts `count` members and waits until all serve.
    pub fn start(test: &str, count: usize, flags: &[&str]) -> Cluster {
        Cluster::start_with(new_launches(test, count), flags)
    }

    /// Starts the given members and waits until all serve.
    pub fn start_with(launches: Vec<Launch>, flags: &[&str]) -> Cluster {
        Cluster::new(launches).start_each(|_| flags.iter().map(|flag| flag.to_string()).collect())
    }

    /// Starts all members, with flags that depend on their index, and waits until they serve.
    pub fn start_each(mut self, flags: impl Fn(usize) -> Vec<String>) -> Cluster {
        self.members = self.run_all(flags).into_iter().map(Some).collect();
        self
    }

    /// Like [`Cluster::start_each`], but the caller owns the processes.
    pub fn run_all(&self, flags: impl Fn(usize) -> Vec<String>) -> Vec<Member> {
        let members = Vec::from_iter((0..self.launches.len()).map(|at| self.spawn(at, &strs(&flags(at)))));
        members.iter().for_each(|member| drop(member.wait_until_ready()));
        members
    }

    /// Starts a member without waiting for it. The caller owns the process.
    pub fn spawn(&self, at: usize, flags: &[&str]) -> Member {
        self.launches[at].spawn_in(self.initial_cluster(), flags)
    }

    /// Kills a member, unless it has exited.
    pub fn kill(&mut self, at: usize) {
        self.members[at] = None;
    }

    /// Stops a member gracefully, so that its store contains all applied entries.
    pub fn stop(&mut self, at: usize) {
        self.members[at].take().unwrap().stop();
    }

    pub fn restart(&mut self, at: usize, flags: &[&str]) {
        let member = self.spawn(at, flags);
        member.wait_until_ready();
        self.members[at] = Some(member);
    }

    pub async fn status(&self, at: usize) -> pb::StatusResponse {
        self.0.status(at).await.unwrap()
    }

    pub async fn leader(&self) -> usize {
        self.0.leader().await.unwrap()
    }
}

impl Deref for Cluster {
    type Target = cluster::Cluster;

    fn deref(&self) -> &cluster::Cluster {
        &self.0
    }
}

impl DerefMut for Cluster {
    fn deref_mut(&mut self) -> &mut cluster::Cluster {
        &mut self.0
    }
}

/// Borrows a list of flags.
pub fn strs(flags: &[String]) -> Vec<&str> {
    flags.iter().map(String::as_str).collect()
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
