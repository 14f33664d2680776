//! The continuous backup: takeovers, outages, gaps, retention, and clusters that inherit a target.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::Duration;

use trilith_backup::writer::Policy;
use trilith_backup::{Chain, Goal, Segment, encode_segment};
use trilith_member::config::Config;
use trilith_member::service;
use trilith_objects::BackupTarget;
use trilith_sim::{Crash, SimTarget, World, small_config};
use trilith_telemetry::metrics::BackupMetrics;

use crate::messages::put;

pub(crate) const SECOND: Duration = Duration::from_secs(1);
pub(crate) const KEEP_ALL: Policy =
    Policy { base_interval: Duration::MAX, max_age: Duration::ZERO, max_bases: 0 };

/// A cluster whose log keeps about `max_wals` times 32 KiB, or everything for 0.
fn cluster(members: u64, max_wals: usize, policy: Policy) -> World {
    let mut world = World::empty(1, false);
    world.enable_backup(policy);
    for number in 1..=members {
        world.add(number, Config { max_wals, ..small_config(number, members, 1) });
    }
    world.elect();
    world.run_for(3 * SECOND);
    world
}

/// A new sole member with the same cluster id as all others. It cannot reach the target yet.
fn successor(target: &SimTarget, now: Duration, policy: Policy) -> World {
    let mut world = World::empty(2, false);
    (world.now, world.archive.target, world.archive.cut_off) = (now, target.clone(), vec![1]);
    world.enable_backup(policy);
    world.add(1, Config { max_wals: 0, ..small_config(1, 1, 2) });
    world
}

/// Writes five keys a second.
pub(crate) fn write(world: &mut World, seconds: u32) {
    let leader = world.elect();
    let handle = world.handle(leader);
    for n in 0..5 * seconds {
        world.run(service::kv::put(&handle, put(&format!("a{}", n % 7), &n.to_string().repeat(60)))).unwrap();
        world.run_for(SECOND / 5);
    }
}

pub(crate) fn metrics(world: &World, number: u64) -> &BackupMetrics {
    world.members[&number].config.metrics.backup()
}

pub(crate) fn writers(world: &World) -> Vec<u64> {
    world
        .members
        .keys()
        .copied()
        .filter(|n| world.is_up(*n) && metrics(world, *n).writing.get() == 1)
        .collect()
}

pub(crate) fn only_chain(world: &World) -> Chain {
    let [chain] = world.chains().try_into().unwrap();
    chain
}

/// Checks for one base, and for each entry after it exactly once.
pub(crate) fn assert_seamless(world: &mut World) {
    world.complete_backup();
    let chain = only_chain(world);
    assert_eq!(chain.bases.len(), 1);
    assert!(chain.segments.windows(2).all(|pair| pair[0].last + 1 == pair[1].first), "{chain:#?}");
}

#[test]
fn a_new_leader_continues_without_losing_or_repeating_an_entry() {
    let mut world = cluster(3, 0, KEEP_ALL);
    for _ in 0..3 {
        write(&mut world, 3);
        let leader = world.elect();
        assert_eq!(writers(&world), [leader]);
        assert!(metrics(&world, leader).age_seconds.get() <= 1);
        world.crash(leader, Crash::Killed);
        write(&mut world, 1);
        world.start(leader);
    }
    assert_seamless(&mut world);
}

#[test]
fn an_idle_cluster_writes_nothing_and_its_backup_does_not_age() {
    let mut world = cluster(3, 0, Policy { base_interval: 5 * SECOND, max_age: SECOND, max_bases: 1 });
    write(&mut world, 1);
    world.run_for(10 * SECOND);
    let before = world.chains();
    world.run_for(130 * SECOND);
    assert_eq!(world.chains(), before);
    for metrics in [1, 2, 3].map(|number| metrics(&world, number)) {
        assert_eq!((metrics.revision.get(), metrics.age_seconds.get()), (6, 0));
    }
}

#[test]
fn the_log_bridges_an_outage_and_a_restart_of_all_members() {
    let mut world = cluster(3, 0, KEEP_ALL);
    world.archive.cut_off = vec![1, 2, 3];
    write(&mut world, 40);
    for number in 1..=3 {
        assert_eq!(metrics(&world, number).age_seconds.get(), 40);
        assert!(metrics(&world, number).failures.get() > 0);
        world.crash(number, Crash::Killed);
        world.start(number);
    }
    write(&mut world, 1);
    assert_seamless(&mut world);
}

#[test]
fn a_long_outage_truncates_the_log_and_ends_with_a_reported_gap_and_a_base() {
    let mut world = cluster(3, 1, KEEP_ALL);
    write(&mut world, 1);
    world.complete_backup();
    world.archive.cut_off = vec![1, 2, 3];
    write(&mut world, 120);
    world.complete_backup();
    let spans: Vec<_> =
        only_chain(&world).spans().iter().map(|span| (span.from.revision, span.to.revision)).collect();
    assert_eq!(spans, [(1, 6), (606, 606)]);
    assert_eq!(metrics(&world, world.leader().unwrap()).gaps.get(), 1);
}

#[test]
fn a_follower_substitutes_while_the_leader_cannot_reach_the_target() {
    let mut world = cluster(3, 0, KEEP_ALL);
    let leader = world.elect();
    world.archive.cut_off = vec![leader];
    write(&mut world, 40);
    assert_eq!(writers(&world).len(), 2);
    assert!(world.restore(&only_chain(&world), Goal::Newest) > 190);
    world.archive.cut_off.clear();
    write(&mut world, 20);
    assert_eq!(writers(&world), [leader]);
    world.complete_backup();
    assert_eq!(only_chain(&world).bases.len(), 1);
}

#[test]
fn the_survivor_of_a_lost_majority_stores_the_last_changes() {
    let mut world = cluster(3, 0, KEEP_ALL);
    let leader = world.elect();
    world.archive.cut_off = vec![leader];
    write(&mut world, 1);
    world.crash(leader, Crash::Killed);
    world.crash(leader % 3 + 1, Crash::Killed);
    assert_seamless(&mut world);
}

/// Writes one key a second.
fn write_slowly(world: &mut World, seconds: u32) {
    let leader = world.elect();
    let handle = world.handle(leader);
    for _ in 0..seconds {
        world.run(service::kv::put(&handle, put("key", "value"))).unwrap();
        world.run_for(SECOND);
    }
}

#[test]
fn a_calm_cluster_lists_its_target_rarely() {
    let mut world = cluster(3, 0, KEEP_ALL);
    let before = world.archive.target.listings();
    write_slowly(&mut world, 180);
    let busy = world.archive.target.listings() - before;
    assert!(busy <= 27, "{busy} listings in three busy minutes");
    assert_eq!(writers(&world), [world.elect()]);
    assert_seamless(&mut world);

    world.run_for(30 * SECOND);
    let before = world.archive.target.listings();
    world.run_for(180 * SECOND);
    let idle = world.archive.target.listings() - before;
    assert!(idle <= 7, "{idle} listings in three idle minutes");
}

#[test]
fn another_member_takes_over_within_25_seconds_whenever_the_writer_fails() {
    for (calm_seconds, loses_majority) in (1..25).step_by(3).zip([false, true].into_iter().cycle()) {
        let mut world = cluster(3, 0, KEEP_ALL);
        write_slowly(&mut world, calm_seconds);
        let leader = world.elect();
        world.archive.cut_off = vec![leader];
        let (failed_at, stored) = (world.now, only_chain(&world).last_index());
        write_slowly(&mut world, 1);
        if loses_majority {
            world.crash(leader, Crash::Killed);
            world.crash(leader % 3 + 1, Crash::Killed);
        }
        world.run_for(failed_at + 25 * SECOND - world.now);
        assert!(only_chain(&world).last_index() > stored, "after {calm_seconds} calm seconds");
    }
}

#[test]
fn a_heavy_load_does_not_postpone_a_base() {
    let mut world = World::empty(1, false);
    world.enable_backup(Policy { base_interval: 5 * SECOND, ..KEEP_ALL });
    let small = small_config(1, 1, 1);
    world.add(
        1,
        Config { raft_tail_bytes: 16 << 20, memory_budget: 256 << 20, wal_segment_bytes: 8 << 20, ..small },
    );
    let leader = world.elect();
    let handle = world.handle(leader);
    world.complete_backup();
    for _ in 0..40 {
        world.run(service::kv::put(&handle, put("large", &"x".repeat(700_000)))).unwrap();
        world.run_for(SECOND / 5);
    }
    assert_eq!(only_chain(&world).bases.len(), 2);
}

#[test]
fn a_deleted_base_is_replaced() {
    let mut world = cluster(1, 0, KEEP_ALL);
    world.archive.target.delete(&[only_chain(&world).bases[0].to_string()]).unwrap();
    write(&mut world, 62);
    assert_seamless(&mut world);
}

/// Deletes the newest base, and with `everything` all other pieces too.
fn empty_target(world: &World, everything: bool) {
    let chain = only_chain(world);
    let segments = chain.segments.iter().filter(|_| everything).map(ToString::to_string);
    let names: Vec<_> = segments.chain(chain.bases.last().map(ToString::to_string)).collect();
    world.archive.target.delete(&names).unwrap();
}

#[test]
fn an_emptied_target_is_reported_and_gets_a_new_base_within_seconds() {
    for (everything, is_busy) in [(true, true), (true, false), (false, true), (false, false)] {
        let mut world = cluster(3, 0, KEEP_ALL);
        write(&mut world, 3);
        world.complete_backup();
        let leader = world.elect();
        empty_target(&world, everything);

        let mut reported = (0, 0);
        for _ in 0..70 {
            world.run_for(SECOND / 10);
            let metrics = metrics(&world, leader);
            if metrics.revision.get() == 0 {
                reported = (metrics.failures.get(), metrics.age_seconds.get());
            }
            if is_busy {
                let handle = world.handle(leader);
                world.run(service::kv::put(&handle, put("key", "value"))).unwrap();
            }
        }
        assert!(reported.0 == 1 && reported.1 >= 6, "failures and age without a base: {reported:?}");
        let metrics = metrics(&world, leader);
        assert_eq!((metrics.failures.get(), metrics.gaps.get(), metrics.bases.get()), (1, 1, 2));
        assert!(metrics.age_seconds.get() <= 1);
        world.complete_backup();
    }
}

#[test]
fn a_regular_base_does_not_hide_that_the_target_was_emptied() {
    let mut world = cluster(1, 0, Policy { base_interval: SECOND, ..KEEP_ALL });
    empty_target(&world, true);
    write(&mut world, 12);
    assert_eq!((metrics(&world, 1).failures.get(), metrics(&world, 1).gaps.get()), (1, 1));
}

#[test]
fn retention_keeps_its_limits_and_foreign_files() {
    for (max_age, max_bases, kept) in [(0, 2, 2), (25, 0, 4)] {
        let mut world =
            cluster(1, 0, Policy { base_interval: 10 * SECOND, max_age: max_age * SECOND, max_bases });
        let foreign = format!("{}.txt", only_chain(&world).segments[0]);
        world.archive.target.put(&foreign, &mut &b"mine"[..]).unwrap();
        write(&mut world, 62);
        world.complete_backup();
        let chain = only_chain(&world);
        assert_eq!((chain.bases.len(), chain.spans().len()), (kept, 1));
        assert!(chain.segments[0].last >= chain.bases[0].point.index);
        assert!(world.archive.target.get(&foreign).is_ok());
        assert_eq!(metrics(&world, 1).failures.get(), 0, "an expired base is no loss");
    }
}

#[test]
fn retention_has_a_damaged_base_replaced_before_it_deletes_older_ones() {
    let mut world = cluster(1, 0, Policy { base_interval: 10 * SECOND, max_bases: 1, ..KEEP_ALL });
    write(&mut world, 1);
    while only_chain(&world).bases.len() < 2 {
        assert!(world.now < 20 * SECOND);
        world.run_for(SECOND / 20);
    }
    world.archive.target.put(&only_chain(&world).bases[1].to_string(), &mut &b"damaged"[..]).unwrap();
    for _ in 0..20 {
        world.run_for(SECOND / 10);
        assert_eq!(world.restore(&only_chain(&world), Goal::Newest), 6);
    }
    assert_eq!((only_chain(&world).bases.len(), metrics(&world, 1).bases.get()), (1, 3));
}

#[test]
fn another_history_with_the_same_ids_gets_its_own_chain() {
    // The successor's log is shorter than the archive, equally long, or longer.
    for seconds in [1, 2, 3] {
        let mut first = cluster(1, 0, KEEP_ALL);
        write(&mut first, 2);
        first.complete_backup();
        let old = only_chain(&first);
        let policy = Policy { max_age: 100 * SECOND, max_bases: 1, ..KEEP_ALL };
        let mut world = successor(&first.archive.target, 1000 * SECOND, policy);
        write(&mut world, seconds);
        world.archive.cut_off.clear();
        world.run_for(10 * SECOND);
        let [kept, new] = world.chains().try_into().unwrap();
        assert_eq!((new.id.cluster, &kept), (old.id.cluster, &old));
        assert_eq!(world.restore(&new, Goal::Newest), 1 + 5 * i64::from(seconds));

        world.stop(1);
        world.run_for(policy.max_age);
        world.start(1);
        world.run_for(5 * SECOND);
        let left: Vec<_> = world.chains().iter().map(|chain| chain.id).collect();
        assert_eq!(left, [old.id, new.id][usize::from(seconds >= 2)..]);
    }
}

#[test]
fn force_new_cluster_starts_a_chain() {
    let mut world = cluster(1, 0, KEEP_ALL);
    let old = only_chain(&world);
    world.stop(1);
    world.members.get_mut(&1).unwrap().config.force_new_cluster = true;
    world.start(1);
    write(&mut world, 1);
    world.complete_backup();
    assert_eq!(world.chains()[0], old);
}

#[test]
fn a_gap_is_reported_after_a_restart_too() {
    let mut world = cluster(1, 1, KEEP_ALL);
    world.archive.cut_off = vec![1];
    for _ in 0..2 {
        world.crash(1, Crash::Killed);
        world.start(1);
        write(&mut world, 120);
    }
    world.stop(1);
    world.start(1);
    world.complete_backup();
    assert_eq!((world.chains().len(), metrics(&world, 1).gaps.get()), (2, 1));
}

#[test]
fn a_deleted_segment_is_reported_and_followed_by_a_base() {
    let mut world = cluster(1, 0, KEEP_ALL);
    write(&mut world, 5);
    world.archive.target.delete(&[only_chain(&world).segments[2].to_string()]).unwrap();
    world.run_for(60 * SECOND);
    assert_eq!((world.restore(&only_chain(&world), Goal::Newest), metrics(&world, 1).gaps.get()), (26, 1));
}

#[test]
fn a_writer_leaves_a_chain_that_a_copy_has_continued() {
    for seconds in [0, 2] {
        let mut world = cluster(1, 0, KEEP_ALL);
        let last = Segment::read(&world.archive.target, only_chain(&world).last_segment().unwrap()).unwrap();
        let mut name = last.name;
        (name.first, name.last) = (name.last + 1, name.last + 1);
        let mut foreign = encode_segment(&name, last.settings, &[], [(9, &[][..])]).unwrap();
        world.archive.target.put(&name.to_string(), &mut foreign).unwrap();
        write(&mut world, seconds);
        world.run_for(65 * SECOND);
        let [_, new] = world.chains().try_into().unwrap();
        assert_eq!(world.restore(&new, Goal::Newest), 1 + 5 * i64::from(seconds));
    }
}

#[test]
fn without_hashkv_a_restore_checks_the_uncompacted_history() {
    let mut world = cluster(1, 0, KEEP_ALL);
    write(&mut world, 1);
    world.complete_backup();
    let chain = only_chain(&world);
    let mut segment = Segment::read(&world.archive.target, chain.last_segment().unwrap()).unwrap();
    let entries: Vec<_> = segment.entries().collect();
    for flip in [0, 1] {
        let mark = segment.marks.last_mut().unwrap();
        (mark.hash, mark.uncompacted_hash) = (None, Some(mark.uncompacted_hash.unwrap() ^ flip));
        let entries = entries.iter().map(|entry| (entry.term, &entry.data[..]));
        let mut encoded = encode_segment(&segment.name, segment.settings, &segment.marks, entries).unwrap();
        world.archive.target.put(&segment.name.to_string(), &mut encoded).unwrap();
        let restored = catch_unwind(AssertUnwindSafe(|| world.restore(&chain, Goal::Newest)));
        let outcome = restored.map_err(|panic| panic.downcast::<String>().unwrap().contains("history hash"));
        assert_eq!(outcome, if flip == 0 { Ok(6) } else { Err(true) });
    }
}
