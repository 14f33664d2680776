//! One member's disk is slow: its clients do not notice, and its checkpoints stay behind its log.

use std::time::Duration;

use trilith_disk::sim::Survivors;
use trilith_member::config::Config;
use trilith_member::service;
use trilith_sim::{World, small_config};

use crate::messages::put;

const FAST_SYNC: Duration = Duration::from_micros(150);
const SLOW_SYNC: Duration = Duration::from_millis(50);

/// Runs a test once with the leader and once with a follower of a cluster with good disks.
fn with_each_role(test: impl Fn(&mut World, u64)) {
    for offset in [0, 1] {
        let mut world = World::empty(5, false);
        for number in 1..=3 {
            let config = Config {
                raft_tail_bytes: 1 << 20,
                wal_segment_bytes: 1 << 20,
                snapshot_count: 10_000,
                ..small_config(number, 3, 5)
            };
            world.add(number, config);
            world.members[&number].disk.set_sync_time(FAST_SYNC);
        }
        let number = (world.elect() - 1 + offset) % 3 + 1;
        world.agree();
        test(&mut world, number);
    }
}

/// Makes one put after the other, and returns their mean latency.
fn write(world: &mut World, through: u64, count: u32) -> Duration {
    let (handle, began) = (world.handle(through), world.now);
    for _ in 0..count {
        let revision = handle.root().view().revision();
        let mut call = Box::pin(service::kv::put(&handle, put("k", &"v".repeat(100))));
        assert!(world.poll(call.as_mut()).is_none());
        // `World::run` is only exact to the millisecond.
        while handle.root().view().revision() == revision {
            world.run_for(Duration::from_micros(5));
            assert!(world.now < began + Duration::from_secs(60), "the put was not applied");
        }
        world.poll(call.as_mut()).unwrap().unwrap();
    }
    (world.now - began) / count
}

fn is_ahead(world: &World, number: u64) -> bool {
    world.members[&number].process.as_ref().unwrap().core.is_ahead_of_log()
}

/// Cuts the power and restarts the member. Returns the index of its checkpoint.
fn power_cycle(world: &mut World, number: u64) -> u64 {
    world.crash(number, Survivors::None);
    world.start(number);
    world.handle(number).status().applied
}

#[test]
fn a_put_through_a_member_with_a_slow_disk_is_nearly_as_fast() {
    with_each_role(|world, number| {
        world.members[&number].disk.set_sync_time(SLOW_SYNC);
        let slow = write(world, number, 400);

        // A follower needs its own disk for the fast quorum. It must lose no more than that.
        world.members[&number].disk.set_sync_time(FAST_SYNC);
        world.disable_fast_quorum(number);
        world.agree();
        let good = write(world, number, 400);
        println!("{good:?} with a good disk, {slow:?} with a slow one");
        assert!(slow < good.mul_f64(1.3));
    });
}

#[test]
fn a_member_that_is_always_ahead_of_its_log_writes_checkpoints() {
    with_each_role(|world, number| {
        world.members[&number].disk.set_sync_time(SLOW_SYNC);
        write(world, number, 500);
        assert!(is_ahead(world, number));
        let (applied, hash) = (world.handle(number).status().applied, world.hashes()[number as usize - 1]);
        let checkpoint = power_cycle(world, number);
        assert!((applied - 400..applied).contains(&checkpoint), "{checkpoint} of {applied}");
        world.elect();
        world.agree();
        assert_eq!(world.hashes(), [hash; 3], "no acknowledged put is lost");
    });
}

#[test]
fn a_shutdown_ahead_of_the_log_checkpoints_everything() {
    with_each_role(|world, number| {
        world.members[&number].disk.set_sync_time(Duration::from_millis(900));
        write(world, number, 200);
        assert!(is_ahead(world, number));
        let applied = world.handle(number).status().applied;
        world.stop(number);
        assert_eq!(power_cycle(world, number), applied);
    });
}

#[test]
fn a_shutdown_ahead_of_a_full_log_skips_the_checkpoint() {
    with_each_role(|world, number| {
        let disk = world.members[&number].disk.clone();
        disk.set_sync_time(Duration::from_millis(900));
        write(world, number, 200);
        let applied = world.handle(number).status().applied;
        disk.set_copy_on_write(true);
        disk.set_limit(Some(0));
        let now = world.now;
        let core = &mut world.members.get_mut(&number).unwrap().process.as_mut().unwrap().core;
        core.close(now).unwrap();
        assert!(core.is_ahead_of_log() && core.begin_last_checkpoint().is_none());
        assert!(power_cycle(world, number) < applied);
        assert!(world.agree() >= applied);
    });
}
