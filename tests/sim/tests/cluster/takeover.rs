//! Members of a running cluster that start on a data directory of etcd.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use trilith_disk::sim::Survivors;
use trilith_engine::KeyRange;
use trilith_engine::bolt::Export;
use trilith_member::config::Config;
use trilith_member::core::{Core, stored_snapshot};
use trilith_member::service;
use trilith_proto::walpb;
use trilith_sim::World as Sim;
use trilith_state::apply::members;
use trilith_wal::Wal;

use crate::etcd_dir::{as_of_3_4, log_options, names, replace_by_database};
use crate::messages::put;

fn put_through(sim: &mut Sim, number: u64, key: &str) {
    let handle = sim.handle(number);
    sim.run(async move { service::kv::put(&handle, put(key, key)).await }).unwrap();
}

fn assert_equal_hashes(sim: &mut Sim, members: usize) {
    sim.agree();
    let hashes = sim.hashes();
    assert!(hashes.len() == members && hashes.iter().all(|hash| *hash == hashes[0]), "{hashes:?}");
}

/// Each member in turn is killed as an etcd member and starts as a Trilith member, while the other two continue.
#[test]
fn the_members_of_a_running_cluster_are_replaced_one_by_one() {
    for (seed, old) in [(51, true), (52, false)] {
        let mut sim = Sim::new(3, seed);
        for number in 1..=3 {
            let leader = sim.elect();
            put_through(&mut sim, leader, &format!("before-{number}"));
            sim.crash(number, Survivors::All);
            let disk = sim.members[&number].disk.clone();
            replace_by_database(&disk, |store| {
                if old {
                    as_of_3_4(store)
                }
            });
            let leader = sim.elect();
            put_through(&mut sim, leader, &format!("without-{number}"));
            sim.start(number);
            assert_equal_hashes(&mut sim, 3);
            assert!(names(&disk).contains(&"db.etcd".to_owned()));
        }
    }
}

/// Uncommitted entries of an old leader are replaced by those of the next leader.
#[test]
fn an_uncommitted_tail_is_replaced() {
    let mut sim = Sim::new(3, 53);
    let leader = sim.elect();
    put_through(&mut sim, leader, "for all");
    sim.agree();
    sim.isolated = vec![leader];
    let before = sim.members[&leader].disk.bytes_written();
    let handle = sim.handle(leader);
    let mut lost = Box::pin(async move { service::kv::put(&handle, put("lost", "x")).await });
    while sim.members[&leader].disk.bytes_written() == before {
        assert!(sim.poll(lost.as_mut()).is_none(), "an isolated leader cannot commit");
        sim.run_for(Duration::from_millis(1));
    }
    sim.crash(leader, Survivors::All);
    drop(lost);
    replace_by_database(&sim.members[&leader].disk.clone(), |_| ());
    let next = sim.elect();
    put_through(&mut sim, next, "instead");
    sim.isolated.clear();
    sim.start(leader);
    assert_equal_hashes(&mut sim, 3);
    let view = sim.handle(leader).root();
    let keys = |key: &[u8]| view.view().keys(KeyRange { start: key, end: None }, 0).unwrap().count();
    assert_eq!((keys(b"lost"), keys(b"instead"), keys(b"for all")), (0, 1, 1));
}

/// The log records a snapshot from the leader, but its database has not replaced the old one yet.
#[test]
fn takeover_installs_a_pending_snapshot() {
    let mut sim = Sim::new(3, 54);
    let leader = sim.elect();
    put_through(&mut sim, leader, "before");
    sim.agree();
    let lagging = (1..=3).find(|number| *number != leader).unwrap();
    sim.crash(lagging, Survivors::All);
    for n in 0..120 {
        put_through(&mut sim, leader, &format!("missed-{n}"));
    }
    let disk = sim.members[&lagging].disk.clone();
    replace_by_database(&disk, |_| ());
    let root = sim.handle(leader).root();
    let (index, term) = root.applied();
    let conf_state = members::conf_state(root.view()).unwrap();
    let (mut log, _) = Wal::open(log_options(&disk), 0).unwrap();
    let record = walpb::Snapshot { index: Some(index), term: Some(term), conf_state: Some(conf_state) };
    log.append_snapshot(&record);
    log.flush().unwrap();
    drop(log);
    let without = disk.fork();
    let received = stored_snapshot(Path::new("data/member/snap"), index);
    Export::new(root).unwrap().save(&disk, &received, &mut |_| ()).unwrap();

    let without_database = Config { disk: Arc::new(without.clone()), ..sim.members[&lagging].config.clone() };
    let error = Core::open(without_database).expect_err("the start must fail").to_string();
    assert!(error.contains(&format!("{} is missing", received.display())), "{error}");
    assert_eq!(names(&without), ["db"]);
    sim.start(lagging);
    assert_eq!(sim.handle(lagging).root().applied(), (index, term));
    assert_eq!(names(&disk), ["db", "db.etcd"]);
    assert_equal_hashes(&mut sim, 3);
    assert_eq!(sim.snapshots_installed, 0, "no other snapshot was needed");
}
