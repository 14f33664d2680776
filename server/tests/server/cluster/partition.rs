//! Network partitions and reset connections, simulated by a proxy in front of each peer port.
//!
//! A partition is silent: connections stay open, and data is held until the partition heals. The proxy identifies the
//! sender by the `X-Server-From` header of a connection's first request, if there is one.

use std::net::{SocketAddr, TcpListener};
use std::sync::Arc;
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::sync::watch;
use tokio::task::{LocalSet, spawn_local};
use trilith_proto::{etcdserverpb as pb, ids};
use trilith_testkit::free_address;

use super::failover::start_with_patient_followers;
use crate::support::block_on;
use crate::support::cluster::{Cluster, MemberSpec, TOKEN, call, get, hash, put, until};

/// The faults of the network. Clones share them.
#[derive(Clone, Default)]
struct Network {
    /// The id of the isolated member, if any.
    isolated: Arc<watch::Sender<Option<u64>>>,
    /// Each id that is sent resets the connections from and to that member.
    reset: Arc<watch::Sender<u64>>,
    connections_reset: Arc<watch::Sender<usize>>,
}

impl Network {
    /// Puts a proxy at each member's advertised peer address, and moves the member's listener elsewhere.
    fn in_front_of(specs: &mut [MemberSpec]) -> Network {
        let network = Network::default();
        let mut proxies = Vec::new();
        for spec in specs {
            let listener = TcpListener::bind("127.0.0.1:0").unwrap();
            listener.set_nonblocking(true).unwrap();
            spec.peer = listener.local_addr().unwrap();
            let target = free_address();
            spec.peer_listener = Some(target);
            proxies.push((listener, target, ids::member_id(&[spec.peer_url()], TOKEN, None)));
        }
        let shared = network.clone();
        std::thread::spawn(move || {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
            LocalSet::new().block_on(&runtime, async move {
                let relays = proxies
                    .into_iter()
                    .map(|(listener, target, id)| spawn_local(shared.clone().relay(listener, target, id)));
                for relay in relays.collect::<Vec<_>>() {
                    let _ = relay.await;
                }
            });
        });
        network
    }

    fn isolate(&self, id: u64) {
        self.isolated.send_replace(Some(id));
    }

    fn heal(&self) {
        self.isolated.send_replace(None);
    }

    async fn wait_until_reachable(&self, from: Option<u64>, to: u64) {
        let is_open = |cut: &Option<u64>| cut.is_none_or(|id| id != to && from != Some(id));
        // Cannot fail: `self` keeps the sender alive.
        let _ = self.isolated.subscribe().wait_for(is_open).await;
    }

    async fn relay(self, listener: TcpListener, target: SocketAddr, id: u64) {
        let listener = tokio::net::TcpListener::from_std(listener).unwrap();
        while let Ok((from, _)) = listener.accept().await {
            let network = self.clone();
            // Both ends notice a broken connection, so the error needs no handling.
            spawn_local(async move { drop(network.connection(from, target, id).await) });
        }
    }

    async fn connection(&self, from: TcpStream, target: SocketAddr, id: u64) -> std::io::Result<()> {
        let (mut from_read, from_write) = from.into_split();
        let mut head = Vec::new();
        while !head.windows(4).any(|four| four == b"\r\n\r\n") {
            if from_read.read_buf(&mut head).await? == 0 {
                return Ok(());
            }
        }
        let sender = sender_of(&head);
        self.wait_until_reachable(sender, id).await;
        let (to_read, mut to_write) = TcpStream::connect(target).await?.into_split();
        to_write.write_all(&head).await?;

        let mut reset = self.reset.subscribe();
        let is_reset = async {
            while reset.changed().await.is_ok() && ![sender, Some(id)].contains(&Some(*reset.borrow())) {}
        };
        tokio::select! {
            () = is_reset => {
                self.connections_reset.send_modify(|count| *count += 1);
                Ok(())
            }
            ended = self.forward(from_read, to_write, sender, id) => ended,
            ended = self.forward(to_read, from_write, sender, id) => ended,
        }
    }

    async fn forward(
        &self,
        mut from: OwnedReadHalf,
        mut to: OwnedWriteHalf,
        sender: Option<u64>,
        id: u64,
    ) -> std::io::Result<()> {
        let mut chunk = vec![0; 64 << 10];
        loop {
            let len = from.read(&mut chunk).await?;
            if len == 0 {
                return Ok(());
            }
            self.wait_until_reachable(sender, id).await;
            to.write_all(&chunk[..len]).await?;
        }
    }
}

fn sender_of(head: &[u8]) -> Option<u64> {
    let head = String::from_utf8_lossy(head);
    let mut named = head.lines().filter_map(|line| line.split_once(':'));
    let (_, value) = named.find(|(name, _)| name.eq_ignore_ascii_case("x-server-from"))?;
    u64::from_str_radix(value.trim(), 16).ok()
}

#[test]
fn m6_only_the_majoritys_side_of_a_partition_writes() {
    let mut specs: Vec<MemberSpec> =
        (0..3).map(|at| MemberSpec::new("m6cut", &format!("infra{at}"))).collect();
    let network = Network::in_front_of(&mut specs);
    let flags = ["--election-timeout=500", "--heartbeat-interval=50"];
    let cluster = Cluster::start_with(specs, &flags);
    block_on(async {
        let leader = cluster.leader().await;
        let (other, third) = ((leader + 1) % 3, (leader + 2) % 3);
        put(cluster.client(leader), "key", "1").await.unwrap();
        let id = cluster.ids().await[leader].unwrap();
        network.isolate(id);
        let (lost, kept) = tokio::join!(
            put(cluster.client(leader), "key", "lost"),
            until(async || put(cluster.client(other), "key", "2").await.ok()),
        );
        let lost = lost.unwrap_err();
        assert!(lost.starts_with("14 etcdserver: request timed out"), "{lost}");
        assert_eq!(get(cluster.client(third), "key").await.unwrap().as_deref(), Some("2"));
        let stale = get(cluster.client(leader), "key").await.unwrap_err();
        assert!(stale.starts_with("14 etcdserver: "), "{stale}");
        let local = pb::RangeRequest { key: "key".into(), serializable: true, ..pb::RangeRequest::default() };
        let response: pb::RangeResponse =
            call(cluster.client(leader), "/etcdserverpb.KV/Range", &local).await.unwrap();
        assert_eq!(response.kvs[0].value, "1", "a serializable read returns the stale value");

        network.heal();
        let found = until(async || get(cluster.client(leader), "key").await.ok()).await;
        assert_eq!(found.as_deref(), Some("2"));
        let revision = put(cluster.client(leader), "key", "3").await.unwrap();
        assert_eq!(revision, kept + 1, "the minority's put was not applied");
        let hashes =
            [hash(cluster.client(leader), revision).await, hash(cluster.client(other), revision).await];
        assert_eq!(hashes[0], hashes[1]);
    });
}

/// A member reconnects ten times a second, with eight streams. `TRILITH_RESETS` sets the number of connections.
#[test]
fn resetting_a_followers_connections_causes_no_election_and_repeats_no_write() {
    let resets = std::env::var("TRILITH_RESETS").map_or(1000, |text| text.parse().unwrap());
    let mut specs: Vec<_> = (0..3).map(|at| MemberSpec::new("resets", &format!("infra{at}"))).collect();
    let network = Network::in_front_of(&mut specs);
    let cluster = start_with_patient_followers(specs);
    let (follower, before) = block_on(async { (cluster.ids().await[1].unwrap(), cluster.status(0).await) });

    for round in (0..).take_while(|_| *network.connections_reset.borrow() < resets) {
        assert!(round < 10 * resets, "the follower does not reconnect");
        let key = format!("key{round}");
        let pause = Duration::from_millis(50);
        block_on(async {
            let write = tokio::time::timeout(pause, put(cluster.client(1), &key, ""));
            let reset = async {
                tokio::time::sleep(pause * (round % 10) as u32 / 10).await;
                network.reset.send_replace(follower);
            };
            // A write may be lost with its connection.
            let _ = tokio::join!(write, reset, tokio::time::sleep(pause));
        });
    }

    block_on(async {
        let all = pb::RangeRequest { key: "key".into(), range_end: "kez".into(), ..Default::default() };
        let found: pb::RangeResponse = call(cluster.client(1), "/etcdserverpb.KV/Range", &all).await.unwrap();
        assert!(found.count > 0 && found.kvs.iter().all(|kv| kv.version == 1), "{found:?}");
        for at in 0..3 {
            let after = cluster.status(at).await;
            assert_eq!((after.leader, after.raft_term), (before.leader, before.raft_term));
        }
    });
}
