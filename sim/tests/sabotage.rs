//! Tests the simulator itself: each planted bug must be found within a number of seeds.
//!
//! Run with `cargo test -p trilith-sim --features sabotage --test sabotage`. The bugs are failpoints, which exist only
//! with this feature.
#![cfg(feature = "sabotage")]
#![allow(clippy::unwrap_used)]

use std::ops::RangeInclusive;
use std::panic::catch_unwind;
use std::process::Command;
use std::time::Duration;

use trilith_sim::{Crash, World};

/// Runs clusters of three members with a bug until a check fails. Returns the message of that check.
fn find(bug: &str, seeds: u64) -> String {
    let output = Command::new(env!("CARGO_BIN_EXE_simulate"))
        .args([
            "--count",
            &seeds.to_string(),
            "--members",
            "3",
            "--seconds",
            "40",
            "--failures",
            "1",
            "--tries",
            "0",
        ])
        .env("GOFAIL_FAILPOINTS", format!("{bug}=return"))
        .output()
        .unwrap();
    let stdout = String::from_utf8(output.stdout).unwrap();
    let found = stdout
        .split_once("FAILED")
        .unwrap_or_else(|| panic!("{bug} is not found in {seeds} seeds: {stdout}"));
    let lines: Vec<&str> = found.1.lines().take(3).collect();
    println!("{bug}:{}", lines.join("\n"));
    lines.join("\n")
}

macro_rules! found {
    ($($test:ident: $bug:literal within $seeds:literal;)*) => {
        $(#[test]
        fn $test() {
            find($bug, $seeds);
        })*
    };
}

found! {
    an_answer_before_the_sync: "bugAckBeforeSync" within 100;
    an_entry_that_is_applied_twice: "bugApplyTwice" within 5;
    a_compaction_at_another_revision: "bugCompactElsewhere" within 20;
    a_durable_tail_that_is_cut: "bugCutDurableTail" within 50;
    an_event_that_a_watcher_misses: "bugDropEvent" within 20;
    a_lease_that_ends_early: "bugExpireEarly" within 20;
    half_a_snapshot: "bugHalfSnapshot" within 50;
    a_change_of_the_group_that_is_lost: "bugLoseConfChange" within 50;
    pages_that_are_used_again_too_early: "bugReusePagesEarly" within 100;
    an_entry_that_a_start_skips: "bugSkipOnReplay" within 20;
    a_read_without_a_read_index: "bugSkipReadIndex" within 20;
    a_stale_read_on_a_deposed_leader: "bugStaleLeaseRead" within 100;
    an_ignored_sync_failure: "bugSwallowFailedSync" within 200;
}

/// A member votes, restarts, and gets a request for its vote from another candidate in the same term.
fn ask_twice_for_one_vote(seed: u64) {
    let mut world = World::new(3, seed);
    let first = world.elect();
    world.agree();
    world.cut = vec![first];
    let second = loop {
        world.pass(Duration::from_millis(1));
        if let Some(leader) = world.leader() {
            break leader;
        }
    };
    let voter = 6 - first - second;
    world.crash(voter, Crash::Killed);
    world.start(voter);
    world.cut = vec![second];
    world.pass(Duration::from_secs(10));
}

/// A fixed scenario, since this bug shows in few random runs.
#[test]
fn a_vote_that_is_forgotten() {
    const SEEDS: RangeInclusive<u64> = 1..=20;
    SEEDS.for_each(ask_twice_for_one_vote);
    trilith_failpoint::start(None, Some("bugForgetVote=return")).unwrap();
    let found = catch_unwind(|| SEEDS.for_each(ask_twice_for_one_vote)).unwrap_err();
    assert!(found.downcast::<String>().unwrap().contains("two members lead in term"));
}
