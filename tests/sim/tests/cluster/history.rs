//! Members whose disks have gone back in time: they repair themselves, or stop if the history has split.

use std::sync::Arc;
use std::time::Duration;

use trilith_disk::sim::{SimDisk, Survivors};
use trilith_member::config::Config;
use trilith_member::core::Core;
use trilith_member::dry_run::{self, StartOutcome};
use trilith_member::quarantine::{Cause, Quarantine};
use trilith_member::service;
use trilith_sim::World;

use crate::messages::put;

const SECOND: Duration = Duration::from_secs(1);

fn write(world: &mut World, count: u64, value: &str) {
    let leader = world.elect();
    let handle = world.handle(leader);
    for n in 0..count {
        world.run(service::kv::put(&handle, put(&format!("k{n}"), value))).unwrap();
    }
}

fn copy_of(world: &World, number: u64) -> SimDisk {
    let disk = &world.members[&number].disk;
    disk.crash(disk.op_count(), Survivors::None)
}

fn put_back(world: &mut World, number: u64, copy: SimDisk) {
    world.crash(number, Survivors::None);
    let member = world.members.get_mut(&number).unwrap();
    (member.disk, member.damaged) = (copy, true);
}

fn quarantine(world: &World, number: u64) -> Option<Quarantine> {
    let member = &world.members[&number];
    Quarantine::find(&member.disk, &member.config.snap_dir())
}

fn assert_all_agree(world: &mut World) {
    world.run_for(5 * SECOND);
    world.agree();
    let hashes = world.hashes();
    assert_eq!(hashes, vec![hashes[0]; world.members.len()]);
    assert!(world.members.keys().all(|number| quarantine(world, *number).is_none()));
}

#[test]
fn a_follower_with_an_older_copy_catches_up() {
    for (members, missed, repairs) in [(3, 5, 1), (3, 150, 1), (5, 5, 1), (2, 5, 0)] {
        let mut world = World::new(members, 1);
        write(&mut world, 3, "old");
        world.agree();
        let follower = world.elect() % members + 1;
        let copy = copy_of(&world, follower);
        write(&mut world, missed, "new");
        world.agree();
        put_back(&mut world, follower, copy);
        world.start(follower);
        assert_all_agree(&mut world);
        assert_eq!(world.handle(follower).metrics().damaged_files.get(), repairs, "{members}, {missed}");
    }
}

/// Its log is long enough, but a heartbeat would commit entries that the next leader has replaced.
#[test]
fn an_older_copy_of_a_deposed_leader_does_not_commit_its_tail() {
    let mut world = World::new(3, 2);
    write(&mut world, 1, "old");
    world.agree();
    let deposed = world.elect();
    world.isolated = vec![deposed];
    let handle = world.handle(deposed);
    for _ in 0..10 {
        assert!(
            world.poll(std::pin::pin!(service::kv::put(&handle, put("k0", "never committed")))).is_none()
        );
        world.run_for(SECOND / 100);
    }
    let copy = copy_of(&world, deposed);
    write(&mut world, 2, "new");
    world.isolated.clear();
    world.agree();
    put_back(&mut world, deposed, copy);
    world.start(deposed);
    assert_all_agree(&mut world);
}

#[test]
fn a_member_that_knows_of_its_loss_does_not_vote() {
    let mut world = World::new(3, 3);
    write(&mut world, 1, "old");
    world.agree();
    let leader = world.elect();
    let (forgetful, lagging) = (leader % 3 + 1, (leader + 1) % 3 + 1);
    let copy = copy_of(&world, forgetful);
    world.isolated = vec![lagging];
    write(&mut world, 3, "acknowledged");
    put_back(&mut world, forgetful, copy);
    world.start(forgetful);
    world.run_for(SECOND / 2);
    assert_eq!(quarantine(&world, forgetful).unwrap().cause, Cause::LostEntries);

    world.isolated = vec![leader];
    world.crash(forgetful, Survivors::None);
    world.start(forgetful);
    world.run_for(10 * SECOND);
    assert_eq!(world.leader(), None);
    world.isolated.clear();
    assert_all_agree(&mut world);
    assert_eq!(world.handle(forgetful).root().view().revision(), 5);
}

/// Member 1 comes from another cluster with the same ids, which is what a split history amounts to.
#[test]
fn a_member_with_another_history_stops_and_keeps_its_data() {
    // Its own writes, the cluster's writes, the cluster's extra elections, and whether member 3 is down.
    for (own, others, elections, is_down) in [
        (5, 20, 0, false),
        (20, 0, 0, false),
        (20, 5, 0, false),
        (5, 20, 2, false),
        (5, 200, 0, false),
        (5, 20, 0, true),
    ] {
        let mut old = World::new(3, 4);
        write(&mut old, own, "only copy");
        old.agree();
        old.stop(1);
        let mut world = World::new(3, 4);
        world.elect();
        world.agree();
        put_back(&mut world, 1, copy_of(&old, 1));
        for _ in 0..elections {
            let leader = world.elect();
            world.crash(leader, Survivors::None);
            world.start(leader);
        }
        write(&mut world, others, "other history");
        world.agree();
        if is_down {
            let follower = 5 - world.elect();
            world.crash(follower, Survivors::None);
        }

        // The checker would object to the first sight of the other history.
        world.unchecked = Some(1);
        world.start(1);
        world.run_for(5 * SECOND);
        let case = format!("{own}, {others}, {elections}, {is_down}");
        assert_eq!(quarantine(&world, 1).expect(&case).cause, Cause::Diverged);
        assert!(quarantine(&world, 2).is_none() && quarantine(&world, 3).is_none(), "{case}");

        let (disk, config) = (Arc::new(world.members[&1].disk.fork()), world.members[&1].config.clone());
        let predicted = dry_run::predict(disk.clone(), &config.data_dir, &config.data_dir.join("member/wal"));
        assert!(matches!(predicted, StartOutcome::Refuses(_)), "{case}");
        let (_, handle) = Core::open(Config { disk, force_new_cluster: true, ..config }).unwrap();
        let hash =
            |handle: trilith_member::core::Handle| handle.root().view().hash_kv(own as i64 + 1).unwrap();
        assert_eq!(hash(handle), hash(old.handle(2)), "{case}");
    }
}
