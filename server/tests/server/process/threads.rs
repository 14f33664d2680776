//! Which thread does which work.

use std::collections::BTreeMap;
use std::fs;

use tokio::task::JoinSet;
use trilith_proto::etcdserverpb::{RangeRequest, RangeResponse};
use trilith_testkit::grpc::path;

use crate::support::cluster::Cluster;
use crate::support::{Client, Member, block_on, new_data_dir, start};

/// The CPU time of a member's threads by name, in clock ticks.
fn ticks(member: &Member) -> BTreeMap<String, u64> {
    let mut ticks = BTreeMap::new();
    for task in fs::read_dir(format!("/proc/{}/task", member.id())).unwrap().flatten() {
        let Ok(stat) = fs::read_to_string(task.path().join("stat")) else { continue };
        let (name, fields) = stat.split_once('(').unwrap().1.rsplit_once(") ").unwrap();
        let used: u64 = fields.split(' ').skip(11).take(2).map(|ticks| ticks.parse::<u64>().unwrap()).sum();
        *ticks.entry(name.to_owned()).or_default() += used;
    }
    ticks
}

fn get(serializable: bool) -> RangeRequest {
    RangeRequest { key: "key".into(), serializable, ..RangeRequest::default() }
}

#[test]
fn one_thread_does_everything_and_more_leave_the_core_alone() {
    for (count, expected) in [(1, vec![]), (6, vec!["core", "io-1", "io-2", "io-3", "io-4", "io-5", "io-6"])]
    {
        let dir = new_data_dir("threads");
        let member = start(&dir, &[&format!("--trilith-io-threads={count}")]);
        // Connections take the threads in turn, so each thread has started after this.
        block_on(async {
            for revision in 2..2 + count {
                assert_eq!(Client::connect(member.address).await.put("key", "value").await, revision);
            }
        });

        let mut names: Vec<_> = ticks(&member).into_keys().collect();
        names.retain(|name| name == "core" || name.starts_with("io-"));
        assert_eq!(names, expected);
        member.stop();
    }
}

#[test]
fn serializable_gets_leave_the_core_and_the_main_thread_idle() {
    let dir = new_data_dir("idle-core");
    let member = start(&dir, &["--trilith-io-threads=2"]);
    block_on(async {
        let clients = [Client::connect(member.address).await, Client::connect(member.address).await];
        clients[0].put("key", "value").await;

        let before = ticks(&member);
        let used = |name: &str| ticks(&member)[name] - before[name];
        while used("io-1").min(used("io-2")) < 30 {
            for client in clients.iter().cycle().take(100) {
                assert_eq!(client.call::<_, RangeResponse>(path::RANGE, &get(true)).await.count, 1);
            }
        }
        // Timers still run on both.
        assert!(used("core") <= 10 && used("etcd") <= 10, "{before:?}, then {:?}", ticks(&member));
    });
}

/// The reads of an I/O thread share one request to the core.
#[test]
fn concurrent_reads_at_a_follower_see_every_acknowledged_write() {
    let cluster = Cluster::start("shared-reads", 3, &["--trilith-io-threads=2"]);
    block_on(async {
        let leader = cluster.leader().await;
        let connect = |at: usize| Client::connect(cluster.members[at % 3].as_ref().unwrap().address);
        let (writer, reader) = (connect(leader).await, connect(leader + 1).await);

        let mut tasks = JoinSet::new();
        for _ in 0..16 {
            let (writer, reader) = (writer.clone(), reader.clone());
            tasks.spawn_local(async move {
                for _ in 0..20 {
                    let written = writer.put("key", "value").await;
                    let read: RangeResponse = reader.call(path::RANGE, &get(false)).await;
                    assert!(read.kvs[0].mod_revision >= written, "{read:?} after {written}");
                }
            });
        }
        tasks.join_all().await;
    });
}
