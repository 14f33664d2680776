//! A property test: behind a proxy, every watcher receives the cluster's history, each event once and in order.
//!
//! Members are killed, leaders move and history is compacted, while watchers join late and stall. `TRILITH_SEED`
//! repeats the choices of a run.

use std::cell::RefCell;
use std::net::SocketAddr;
use std::rc::Rc;

use tokio::sync::watch::{Receiver, Sender};
use trilith_proto::etcdserverpb::{self as pb, WatchCreateRequest, WatchResponse};
use trilith_proto::mvccpb::Event;
use trilith_testkit::{Rng, real_etcd, seed};

use super::watch_support::{
    PROGRESS, WATCH, compact, connect, create, next, prefix, proxy_for, revisions, watch,
};
use crate::support::block_on;
use crate::support::cluster::{Cluster, Launch, call, new_launch, until};

const ROUNDS: usize = 8;
/// Each stream has a watcher for each of these prefixes. Its id is the index.
const LETTERS: [u8; 2] = *b"ab";

/// The responses of one stream.
struct Record {
    start: i64,
    /// The last write that was acknowledged before the stream was opened.
    acknowledged: i64,
    responses: RefCell<Vec<WatchResponse>>,
}

impl Record {
    /// Reads a stream from a given round on, and requests progress at random.
    async fn fill(self: Rc<Self>, proxy: SocketAddr, mut round: Receiver<usize>, wake: usize, mut rng: Rng) {
        let [first, second] = LETTERS.map(|letter| create(prefix(letter, self.start)));
        let mut stream = connect(proxy).await.open(WATCH, &first, false).await;
        stream.send(&second);
        round.wait_for(|round| *round >= wake).await.unwrap();
        loop {
            let response = next(&mut stream).await;
            self.responses.borrow_mut().push(response);
            if rng.one_in(5) {
                stream.send(&PROGRESS);
            }
        }
    }

    /// Checks a watcher's responses so far. Returns whether they are complete.
    fn check(&self, id: usize, history: &[Event], compacted: i64) -> bool {
        let responses = self.responses.borrow();
        let mut responses = responses.iter().filter(|response| [id as i64, -1].contains(&response.watch_id));
        let Some(created) = responses.next() else { return false };
        let created_at = created.header.unwrap().revision;
        assert!(created.created && !created.canceled && created_at >= self.acknowledged, "{created:?}");
        let mut position = if self.start == 0 { created_at + 1 } else { self.start };
        let expected = |position| {
            history
                .iter()
                .find(|event| revision(event) >= position && event.kv.as_ref().unwrap().key[0] == LETTERS[id])
        };
        for response in responses {
            assert!(!response.created);
            if response.canceled {
                assert!(
                    (position + 1..=compacted).contains(&response.compact_revision),
                    "{response:?} at {position}"
                );
                return true;
            }
            if response.events.is_empty() {
                let progress = response.header.unwrap().revision;
                assert!(progress + 1 >= position, "progress {progress} is behind {position}");
                assert!(
                    expected(position).is_none_or(|event| revision(event) > progress),
                    "progress {progress} is ahead"
                );
                position = progress + 1;
            }
            for event in &response.events {
                assert!(Some(event) == expected(position), "{:?} at {position}", revisions(response));
                position = revision(event) + 1;
            }
        }
        expected(position).is_none()
    }
}

fn revision(event: &Event) -> i64 {
    event.kv.as_ref().unwrap().mod_revision
}

/// Extends the true history up to a revision, directly from a member.
async fn read_history(member: SocketAddr, history: &mut Vec<Event>, last: i64) {
    let start = history.last().map_or(1, revision) + 1;
    let all = WatchCreateRequest { range_end: "\0".into(), ..prefix(0, start) };
    let (mut stream, _) = watch(&connect(member).await, all).await;
    while history.last().map_or(0, revision) < last {
        history.extend(next(&mut stream).await.events);
    }
}

fn run(specs: Vec<Launch>) {
    let mut rng = Rng::new(seed(1));
    let mut cluster = Cluster::start_with(specs, &[]);
    let proxy = proxy_for(&cluster, &[]);
    block_on(async {
        let (mut history, mut records) = (Vec::new(), Vec::new());
        let (mut acknowledged, mut compacted) = (1, 0);
        let writer = connect(proxy.address()).await;
        // Beyond this many ranges, watches share their streams to the cluster.
        let mut quiet = Vec::new();
        for letter in 128..228 {
            quiet.push(watch(&writer, prefix(letter, 0)).await);
        }

        let rounds = Sender::new(0);
        for round in 0..ROUNDS {
            let mut killed = None;
            for step in 0..15 {
                if step % 5 == 0 {
                    let start =
                        if rng.one_in(2) { 0 } else { rng.between(compacted - 2, acknowledged + 5).max(1) };
                    let record = Rc::new(Record { start, acknowledged, responses: RefCell::default() });
                    let wake = if rng.one_in(3) { round + rng.below(ROUNDS) } else { 0 };
                    tokio::task::spawn_local(record.clone().fill(
                        proxy.address(),
                        rounds.subscribe(),
                        wake,
                        Rng::new(rng.next()),
                    ));
                    records.push(record);
                }
                if step == 7 && round % 2 == 0 {
                    // Each member has its turn, so the one that the proxy uses is among them.
                    cluster.kill(*killed.insert(round / 2 % 3));
                } else if step == 7 {
                    let request = pb::MoveLeaderRequest { target_id: cluster.ids[rng.below(3)] };
                    let leader = cluster.client(cluster.leader().await);
                    // Fails if the leader has just changed anyway.
                    let _ = call::<_, ()>(leader, "/etcdserverpb.Maintenance/MoveLeader", &request).await;
                }
                if step == 7 {
                    // A write during the election would wait for the whole request timeout.
                    cluster.leader().await;
                }
                let (key, value) =
                    (rng.pick(&["a1", "a1", "a2", "b", "c"]), "v".repeat(rng.pick(&[1, 10, 300_000])));
                let request = pb::PutRequest { key: key.into(), value: value.into(), ..Default::default() };
                let response: pb::PutResponse =
                    until(async || writer.try_call("/etcdserverpb.KV/Put", &request).await.ok()).await;
                acknowledged = response.header.unwrap().revision;
            }
            println!("round {round}: revision {acknowledged}, killed {killed:?}, compacted {compacted}");
            let leader = cluster.client(cluster.leader().await);
            read_history(leader, &mut history, acknowledged).await;
            if rng.one_in(3) {
                compacted = rng.between(compacted + 1, acknowledged);
                // `compacted` is an upper bound, so a failure does no harm.
                let _ = compact(leader, compacted).await;
            }
            if let Some(at) = killed {
                cluster.restart(at, &[]);
            }
            rounds.send_replace(round + 1);
        }
        rounds.send_replace(usize::MAX);
        for record in &records {
            for id in 0..LETTERS.len() {
                until(async || record.check(id, &history, compacted).then_some(())).await;
            }
        }
    });
}

#[test]
fn watchers_receive_the_history_through_faults() {
    run(["a", "b", "c"].map(|name| new_launch("proxy-watch-history", name)).into());
}

#[test]
#[ignore = "needs etcd 3.7"]
fn watchers_receive_the_history_of_real_etcd_through_faults() {
    let spec =
        |name| Launch { binary: real_etcd("etcd").unwrap(), ..new_launch("proxy-watch-history-real", name) };
    run(["a", "b", "c"].map(spec).into());
}
