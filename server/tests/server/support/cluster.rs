//! Members of one cluster as processes, and calls to them that may fail.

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
use trilith_testkit::{TempDir, free_address, member_flags};

use crate::support::{Client, Member, PATIENCE, new_data_dir, spawn_command};

pub const TOKEN: &str = "group";

/// Where a member lives and listens.
pub struct Place {
    pub name: String,
    pub folder: TempDir,
    pub client: SocketAddr,
    pub peer: SocketAddr,
    /// Where the peer port is, when something stands before it at `peer`.
    pub listens: Option<SocketAddr>,
    /// The server that runs there.
    pub program: PathBuf,
}

impl Place {
    pub fn new(test: &str, name: &str) -> Place {
        Place {
            name: name.to_owned(),
            folder: new_data_dir(&format!("{test}-{name}")),
            client: free_address(),
            peer: free_address(),
            listens: None,
            program: env!("CARGO_BIN_EXE_etcd").into(),
        }
    }

    pub fn peer_url(&self) -> String {
        format!("http://{}", self.peer)
    }

    /// Starts the process there; `cluster` is the value of --initial-cluster.
    pub fn spawn(&self, cluster: &str, flags: &[&str]) -> Member {
        let listed = ["--initial-cluster", cluster, "--initial-cluster-token", TOKEN];
        self.spawn_with(&[&listed, flags].concat())
    }

    /// The same for a member that finds its cluster by these flags.
    pub fn spawn_with(&self, flags: &[&str]) -> Member {
        let mut command = Command::new(&self.program);
        command.env_clear().args(member_flags(&self.name, &self.folder, self.client, self.peer));
        // The last occurrence of a flag wins.
        command.args(self.listens.map(|address| format!("--listen-peer-urls=http://{address}"))).args(flags);
        spawn_command(command, self.client)
    }
}

/// The value of --initial-cluster for these.
pub fn listed<'a>(places: impl IntoIterator<Item = &'a Place>) -> String {
    let parts = places.into_iter().map(|place| format!("{}={}", place.name, place.peer_url()));
    parts.collect::<Vec<_>>().join(",")
}

/// Members that began together.
pub struct Group {
    pub places: Vec<Place>,
    pub members: Vec<Option<Member>>,
    pub cluster: String,
}

impl Group {
    /// Starts `count` members and waits until all serve.
    pub fn start(test: &str, count: usize, flags: &[&str]) -> Group {
        Group::start_at((0..count).map(|at| Place::new(test, &format!("infra{at}"))).collect(), flags)
    }

    /// Starts a member at each place and waits until all serve.
    pub fn start_at(places: Vec<Place>, flags: &[&str]) -> Group {
        let cluster = listed(&places);
        let members: Vec<_> = places.iter().map(|place| Some(place.spawn(&cluster, flags))).collect();
        let group = Group { places, members, cluster };
        for member in group.members.iter().flatten() {
            member.wait_for("ready to serve client requests");
        }
        group
    }

    pub fn kill(&mut self, at: usize) {
        drop(self.members[at].take());
    }

    pub fn restart(&mut self, at: usize, flags: &[&str]) {
        let member = self.places[at].spawn(&self.cluster, flags);
        member.wait_for("ready to serve client requests");
        self.members[at] = Some(member);
    }

    pub fn client(&self, at: usize) -> SocketAddr {
        self.places[at].client
    }

    pub async fn status(&self, at: usize) -> pb::StatusResponse {
        ask(self.client(at), "/etcdserverpb.Maintenance/Status", &pb::StatusRequest {}).await.unwrap()
    }

    /// The number of the leader, as a running member sees it.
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

/// How long one question may take. A real etcd never answers a change of the members that it forwarded to a leader
/// which was killed at that moment.
const QUESTION_TIMEOUT: Duration = Duration::from_secs(10);

/// Asks again and again, until there is an answer.
pub async fn until<T>(question: impl AsyncFn() -> Option<T>) -> T {
    let mut ticks = tokio::time::interval(Duration::from_millis(20));
    let asking = async {
        loop {
            if let Ok(Some(answer)) = tokio::time::timeout(QUESTION_TIMEOUT, question()).await {
                return answer;
            }
            ticks.tick().await;
        }
    };
    tokio::time::timeout(PATIENCE, asking).await.expect("an answer in time")
}

/// One call on a connection of its own; the error is code and text, or what broke.
pub async fn ask<M: Message, R: Message + Default>(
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
    let answer: pb::PutResponse = ask(address, "/etcdserverpb.KV/Put", &request).await?;
    Ok(answer.header.unwrap().revision)
}

pub async fn get(address: SocketAddr, key: &str) -> Result<Option<String>, String> {
    let request =
        pb::RangeRequest { key: Bytes::copy_from_slice(key.as_bytes()), ..pb::RangeRequest::default() };
    let answer: pb::RangeResponse = ask(address, "/etcdserverpb.KV/Range", &request).await?;
    Ok(answer.kvs.first().map(|kv| String::from_utf8(kv.value.to_vec()).unwrap()))
}

pub async fn member_list(address: SocketAddr) -> Vec<pb::Member> {
    let request = pb::MemberListRequest { linearizable: true };
    let answer: pb::MemberListResponse =
        ask(address, "/etcdserverpb.Cluster/MemberList", &request).await.unwrap();
    answer.members
}

pub async fn member_add(
    address: SocketAddr,
    peer_url: &str,
    is_learner: bool,
) -> Result<pb::MemberAddResponse, String> {
    let request = pb::MemberAddRequest { peer_ur_ls: vec![peer_url.to_owned()], is_learner };
    ask(address, "/etcdserverpb.Cluster/MemberAdd", &request).await
}

pub async fn member_remove(address: SocketAddr, id: u64) -> Result<pb::MemberRemoveResponse, String> {
    ask(address, "/etcdserverpb.Cluster/MemberRemove", &pb::MemberRemoveRequest { id }).await
}

pub async fn hash(address: SocketAddr, revision: i64) -> u32 {
    let request = pb::HashKvRequest { revision };
    let answer: pb::HashKvResponse =
        ask(address, "/etcdserverpb.Maintenance/HashKV", &request).await.unwrap();
    answer.hash
}

/// The alarms that are raised.
pub async fn alarms(address: SocketAddr) -> Vec<pb::AlarmMember> {
    let request = pb::AlarmRequest::default();
    let answer: pb::AlarmResponse = ask(address, "/etcdserverpb.Maintenance/Alarm", &request).await.unwrap();
    answer.alarms
}

/// Gives a key another value behind the member's back; all checksums of the store are right afterwards.
pub fn alter(folder: &Path, key: &str) {
    let path = folder.join("member").join("snap").join("db");
    let options =
        Options { path, disk: Arc::new(RealDisk), map: true, dirty_bytes_max: 1 << 20, compress: true };
    let mut store = Store::open(options).unwrap();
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
