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
        .unwrap_or_else(|| panic!("{bug} was not found in {seeds} seeds: {stdout}"));
    let lines: Vec<&str> = found.1.lines().take(3).collect();
    println!("{bug}:{}", lines.join("\n"));
    lines.join("\n")
}

macro_rules! planted_bugs {
    ($($test:ident: $bug:literal within $seeds:literal;)*) => {
        $(#[test]
        fn $test() {
            find($bug, $seeds);
        })*
    };
}

planted_bugs! {
    finds_an_ack_before_the_sync: "bugAckBeforeSync" within 100;
    finds_an_entry_applied_twice: "bugApplyTwice" within 5;
    finds_a_gap_in_the_backup: "bugBackupIgnoresGap" within 100;
    finds_a_compaction_at_the_wrong_revision: "bugCompactElsewhere" within 20;
    finds_a_truncated_durable_tail: "bugCutDurableTail" within 50;
    finds_a_log_truncated_at_its_damage: "bugTruncateAtDamage" within 50;
    finds_a_dropped_watch_event: "bugDropEvent" within 20;
    finds_an_early_lease_expiry: "bugExpireEarly" within 20;
    finds_a_partial_snapshot: "bugHalfSnapshot" within 50;
    finds_an_entry_skipped_at_a_damaged_page: "bugSkipDamagedEntry" within 200;
    finds_a_lost_conf_change: "bugLoseConfChange" within 50;
    finds_early_page_reuse: "bugReusePagesEarly" within 100;
    finds_an_entry_skipped_on_replay: "bugSkipOnReplay" within 20;
    finds_a_read_without_a_read_index: "bugSkipReadIndex" within 20;
    finds_a_stale_read_on_a_deposed_leader: "bugStaleLeaseRead" within 100;
    finds_an_ignored_sync_failure: "bugSwallowFailedSync" within 200;
}

#[test]
fn finds_a_checkpoint_ahead_of_the_log() {
    let message = find("bugCheckpointAheadOfLog", 50);
    assert!(message.contains("has a checkpoint that its durable log does not cover"), "{message}");
}

/// A member votes, restarts, and gets a request for its vote from another candidate in the same term.
fn ask_twice_for_one_vote(seed: u64) {
    let mut world = World::new(3, seed);
    let first = world.elect();
    world.agree();
    world.isolated = vec![first];
    let second = loop {
        world.run_for(Duration::from_millis(1));
        if let Some(leader) = world.leader() {
            break leader;
        }
    };
    let voter = 6 - first - second;
    world.crash(voter, Crash::Killed);
    world.start(voter);
    world.isolated = vec![second];
    world.run_for(Duration::from_secs(10));
}

/// A fixed scenario, since this bug shows in few random runs.
#[test]
fn finds_a_forgotten_vote() {
    const SEEDS: RangeInclusive<u64> = 1..=20;
    SEEDS.for_each(ask_twice_for_one_vote);
    trilith_failpoint::start(None, Some("bugForgetVote=return")).unwrap();
    let found = catch_unwind(|| SEEDS.for_each(ask_twice_for_one_vote)).unwrap_err();
    assert!(found.downcast::<String>().unwrap().contains("two members lead in term"));
}
