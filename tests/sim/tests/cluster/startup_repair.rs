//! Repairs at startup, and of the log of a running member.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use trilith_disk::sim::{SimDisk, Survivors};
use trilith_disk::{Disk, Open};
use trilith_member::config::Config;
use trilith_member::core::Core;
use trilith_member::repair::StartupRepair;
use trilith_member::service;
use trilith_sim::{World, small_config};
use trilith_wal::{inspect, repair};

use crate::messages::put;

const SECOND: Duration = Duration::from_secs(1);
const LOG: &str = "data/member/wal";

fn write(world: &mut World, count: u64) {
    let leader = world.elect();
    let handle = world.handle(leader);
    for n in 0..count {
        world.run(service::kv::put(&handle, put(&format!("k{n}"), &"v".repeat(300)))).unwrap();
    }
}

fn cluster(members: u64, seed: u64) -> World {
    let mut world = World::new(members, seed);
    write(&mut world, 30);
    world.agree();
    world
}

fn segments(disk: &SimDisk) -> Vec<PathBuf> {
    let mut paths = disk.list(Path::new(LOG)).unwrap();
    paths.retain(|path| path.extension().is_some_and(|end| end == "wal"));
    paths
}

fn log_is_damaged(world: &World, number: u64) -> bool {
    repair::survey(&world.members[&number].disk, Path::new(LOG), drop).unwrap()
}

/// Starts a member, and returns whether it is up within five seconds.
pub(crate) fn comes_up(world: &mut World, number: u64) -> bool {
    world.start(number);
    let deadline = world.now + 5 * SECOND;
    while !world.is_up(number) && world.now < deadline {
        world.run_for(SECOND / 1000);
    }
    world.is_up(number)
}

pub(crate) fn assert_equal_hashes(world: &mut World) {
    world.agree();
    let hashes = world.hashes();
    assert_eq!(hashes, vec![hashes[0]; world.members.len()], "seed {}", world.seed);
}

#[test]
fn a_whole_store_is_fetched_only_if_entries_do_not_suffice() {
    for (in_log, in_store, missed, needs_store) in
        [(20, 0, 3, false), (5000, 0, 3, false), (20, 0, 150, true), (0, 1, 3, true), (5000, 500, 3, true)]
    {
        let mut world = cluster(3, 1);
        let number = world.elect();
        world.damage_at_rest(number, in_log, in_store);
        assert!(world.members[&number].damaged);
        write(&mut world, missed);
        assert!(comes_up(&mut world, number), "{in_log} and {in_store} flips");
        assert_ne!(world.handle(number).metrics().damaged_files.get(), 0);
        assert_equal_hashes(&mut world);
        assert!(!log_is_damaged(&world, number));
        assert_eq!(world.members[&number].disk.exists(Path::new("data/member/snap/db.broken")), needs_store);
    }
}

#[test]
fn a_log_that_ends_before_the_store_is_repaired() {
    let mut world = World::new(3, 8);
    write(&mut world, 1);
    world.agree();
    world.stop(1);
    let member = world.members.get_mut(&1).unwrap();
    member.disk.open(&segments(&member.disk)[0], Open::Existing).unwrap().set_len(4096).unwrap();
    member.damaged = true;
    world.elect();
    assert!(comes_up(&mut world, 1));
    assert_equal_hashes(&mut world);
}

#[test]
fn a_deleted_store_or_log_is_repaired() {
    for (deletes_log, deletes_store, damages_store) in
        [(true, false, false), (false, true, false), (true, false, true)]
    {
        let mut world = cluster(3, 9);
        write(&mut world, 400);
        world.agree();
        world.stop(1);
        let member = world.members.get_mut(&1).unwrap();
        member.damaged = true;
        let (disk, store) = (&member.disk, member.config.store_path());
        if deletes_log {
            disk.list(Path::new(LOG)).unwrap().iter().for_each(|path| disk.remove(path).unwrap());
        }
        if deletes_store {
            disk.remove(&store).unwrap();
        }
        if damages_store {
            [100, 4196].into_iter().for_each(|at| disk.corrupt(&store, at, 1).unwrap());
        }

        world.elect();
        assert!(comes_up(&mut world, 1), "{deletes_log}, {deletes_store}, {damages_store}");
        assert_ne!(world.handle(1).metrics().damaged_files.get(), 0);
        assert_equal_hashes(&mut world);
    }
}

#[test]
fn a_repair_waits_for_the_only_other_copy_of_a_committed_entry() {
    let mut world = cluster(3, 2);
    let leader = world.elect();
    let (damaged, lagging) = (leader % 3 + 1, (leader + 1) % 3 + 1);
    world.isolated = vec![lagging];
    write(&mut world, 3);
    world.damage_at_rest(damaged, 50, 0);
    world.isolated = vec![leader];
    let before = segments(&world.members[&damaged].disk);
    assert!(!comes_up(&mut world, damaged));
    assert_eq!(segments(&world.members[&damaged].disk), before);

    world.isolated.clear();
    world.elect();
    assert!(comes_up(&mut world, damaged));
    let member = &world.members[&damaged];
    let state = inspect::dry_run(&member.disk, Path::new(LOG), 0, 0).unwrap().hard_state;
    assert_eq!(
        (state.term(), state.vote()),
        (world.handle(leader).status().term, member.id),
        "the vote is cast"
    );
    assert_equal_hashes(&mut world);
    assert_eq!(world.handle(damaged).root().view().revision(), 34);
}

#[test]
fn a_repair_survives_a_power_cut_at_any_point() {
    for (in_store, missed) in [(0, 0), (0, 150), (1, 0)] {
        let mut world = cluster(3, 3);
        world.damage_at_rest(1, 20, in_store);
        write(&mut world, missed);
        assert!(comes_up(&mut world, 1));
        let disk = world.members[&1].disk.clone();
        let revision = world.handle(2).root().view().revision();
        for ops in 0..disk.op_count() {
            let disk = disk.crash(ops, Survivors::Random(ops as u64));
            let config = Config { disk: Arc::new(disk), ..world.members[&1].config.clone() };
            match Core::open(config.clone()) {
                Err(error) => {
                    assert!(StartupRepair::after(&error, &config).is_some(), "after {ops}: {error}")
                }
                Ok((mut core, handle)) => {
                    core.step(Duration::ZERO).unwrap();
                    assert_eq!(handle.root().view().revision(), revision, "after {ops}");
                }
            }
        }
    }
}

#[test]
fn a_cluster_with_the_same_ids_but_another_history_is_refused() {
    let mut old = cluster(3, 4);
    old.damage_at_rest(1, 20, 0);
    // Peers can compare the term of an entry only while their logs have it.
    let mut world = World::empty(5, false);
    (1..=3).for_each(|number| world.add(number, Config { max_wals: 0, ..small_config(number, 3, 5) }));
    let first_leader = world.elect();
    world.crash(first_leader, Survivors::None);
    world.elect();
    world.start(first_leader);
    world.crash(1, Survivors::None);
    let member = world.members.get_mut(&1).unwrap();
    (member.disk, member.damaged) = (old.members[&1].disk.fork(), true);
    assert!(!comes_up(&mut world, 1), "the cluster is behind the member");
    write(&mut world, 35);
    assert!(!comes_up(&mut world, 1), "the terms differ");
}

#[test]
fn a_member_that_has_forced_a_new_cluster_is_not_repaired_from_the_old_one() {
    let mut world = cluster(3, 6);
    world.stop(1);
    let (disk, config) = (world.members[&1].disk.fork(), world.members[&1].config.clone());
    let is_repairable = |force_new_cluster| {
        let disk = disk.fork();
        [100, 4196].into_iter().for_each(|at| disk.corrupt(&config.snap_dir().join("db"), at, 1).unwrap());
        let config = Config { disk: Arc::new(disk), force_new_cluster, ..config.clone() };
        StartupRepair::after(&Core::open(config.clone()).unwrap_err(), &config).is_some()
    };
    assert!(is_repairable(false) && !is_repairable(true));
    Core::open(Config { disk: Arc::new(disk.clone()), force_new_cluster: true, ..config.clone() }).unwrap();
    assert!(!is_repairable(false));
}

#[test]
fn an_idle_member_drops_its_damaged_segments() {
    for members in [1, 3] {
        let mut world = cluster(members, 7);
        let disk = world.members[&1].disk.clone();
        disk.settle();
        segments(&disk).iter().for_each(|path| disk.corrupt(path, 40, 1).unwrap());
        assert!(log_is_damaged(&world, 1));
        world.run_for(15 * SECOND);
        assert!(!log_is_damaged(&world, 1));
        world.crash(1, Survivors::None);
        world.start(1);
        assert_equal_hashes(&mut world);
        assert_eq!(world.handle(1).root().view().revision(), 31);
    }
}

#[test]
fn a_repair_reuses_the_space_of_an_interrupted_one() {
    for leftover in ["0000000000000009.snap.db", "db.snap.import", "db.snap"] {
        let mut world = cluster(3, 1);
        let number = world.elect();
        world.damage_at_rest(number, 0, 1);
        write(&mut world, 3);

        let disk = world.members[&number].disk.clone();
        let file = disk.open(&Path::new("data/member/snap").join(leftover), Open::CreateNew).unwrap();
        file.write_all_at(&vec![1; 16 << 20], 0).unwrap();
        drop(file);

        // A start resets the disk's limit.
        world.start(number);
        disk.set_limit(Some(disk.used()));
        world.run_for(5 * SECOND);
        assert!(world.is_up(number), "{leftover}");
        assert_equal_hashes(&mut world);
    }
}
