//! The log stays within --max-wals and within its disk, however few entries it has.

use std::time::Duration;

use trilith_disk::Disk;
use trilith_disk::sim::Survivors;
use trilith_member::config::Config;
use trilith_member::service;
use trilith_proto::etcdserverpb as pb;
use trilith_rpc::status;
use trilith_sim::{World, small_config};

use crate::messages::{delete, put};

/// Three members that never truncate by the number of entries. Returns the leader too.
fn cluster(max_wals: usize) -> (World, u64) {
    let mut world = World::empty(5, false);
    for number in 1..=3 {
        let small = small_config(number, 3, 5);
        let (wal_segment_bytes, checkpoint_log_bytes) = (256 << 10, 256 << 10);
        world.add(
            number,
            Config {
                max_wals,
                snapshot_count: 100_000,
                catchup_entries: 100_000,
                wal_segment_bytes,
                checkpoint_log_bytes,
                ..small
            },
        );
    }
    let leader = world.elect();
    (world, leader)
}

/// Fills about this many segments, while the store stays small.
fn write(world: &mut World, leader: u64, segments: usize) {
    let handle = world.handle(leader);
    for _ in 0..segments {
        for _ in 0..12 {
            world.run(service::kv::put(&handle, put("k", &"v".repeat(20_000)))).unwrap();
            world.run_for(Duration::from_millis(20));
        }
        let revision = handle.root().view().revision();
        world
            .run(service::kv::compact(&handle, pb::CompactionRequest { revision, physical: false }))
            .unwrap();
    }
}

fn segments(world: &World, number: u64) -> usize {
    let member = &world.members[&number];
    let files = member.disk.list(&member.config.log_dir()).unwrap();
    files.iter().filter(|path| path.extension().is_some_and(|end| end == "wal")).count()
}

#[test]
fn a_follower_beyond_max_wals_catches_up_under_load_with_one_snapshot() {
    for max_wals in [1, 3] {
        let (mut world, leader) = cluster(max_wals);
        let lagging = leader % 3 + 1;
        world.isolated = vec![lagging];
        write(&mut world, leader, 10);
        world.run_for(Duration::from_secs(2));
        assert_eq!(segments(&world, leader), max_wals);

        // The log turns over several times before the follower continues from its snapshot.
        world.isolated.clear();
        world.members[&lagging].disk.set_sync_time(Duration::from_secs(10));
        write(&mut world, leader, 10);
        assert_eq!(world.snapshots_installed, 1);
        assert!(segments(&world, leader) > 5, "the leader keeps the entries after the snapshot");
        world.members[&lagging].disk.set_sync_time(Duration::ZERO);
        write(&mut world, leader, 10);
        world.agree();
        world.run_for(Duration::from_secs(2));
        assert_eq!((world.snapshots_installed, segments(&world, leader)), (1, max_wals));
    }
}

#[test]
fn an_unlimited_log_continues_within_the_space_that_it_has() {
    let (mut world, leader) = cluster(0);
    write(&mut world, leader, 8);
    let kept = segments(&world, leader);
    assert!(kept >= 8, "{kept} segments");

    world.members.values().for_each(|member| member.disk.set_limit(Some(member.disk.used())));
    write(&mut world, leader, 30);
    world.agree();
    assert!(segments(&world, leader) <= kept + 1);
}

#[test]
fn a_cluster_that_is_full_everywhere_elects_a_leader_and_recovers() {
    let (mut world, leader) = cluster(2);
    let (handle, value) = (world.handle(leader), "v".repeat(200));
    let refusal = (0..20_000).find_map(|n| {
        if n == 500 {
            world.members.values().for_each(|member| member.disk.set_limit(Some(0)));
        }
        world.run(service::kv::put(&handle, put(&format!("k{n:0200}"), &value))).err()
    });
    assert_eq!(refusal, Some(status::NO_SPACE));

    world.crash(leader, Survivors::None);
    let leader = world.elect();
    let handle = world.handle(leader);
    world.run(service::kv::delete_range(&handle, delete("k", "l"))).unwrap();
    let revision = handle.root().view().revision();
    world.run(service::kv::compact(&handle, pb::CompactionRequest { revision, physical: true })).unwrap();
    world.run(service::maintenance::defragment(&handle, pb::DefragmentRequest {})).unwrap();
    world.run(service::kv::put(&handle, put("k", "v"))).unwrap();
}
