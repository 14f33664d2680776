//! Tests the simulator itself: each planted bug must be found within a number of seeds.
//!
//! Run with `cargo test -p trilith-sim --features sabotage --test sabotage`. The bugs are failpoints, which exist only
//! with this feature.
#![allow(clippy::unwrap_used)]

#[path = "shared/late_ack.rs"]
mod late_ack;

use std::ops::RangeInclusive;
use std::panic::catch_unwind;
use std::process::Command;
use std::time::Duration;

use trilith_backup::writer::Policy;
use trilith_member::service;
use trilith_objects::BackupTarget;
use trilith_proto::etcdserverpb::PutRequest;
use trilith_sim::{Crash, World, small_config};

/// Runs clusters of three members with these bugs until a check fails. Returns the message of that check.
fn find(bugs: &[&str], seeds: u64, flags: &[&str]) -> String {
    let bug = bugs.iter().map(|bug| format!("{bug}=return")).collect::<Vec<_>>().join(";");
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
        .args(flags)
        .env("GOFAIL_FAILPOINTS", &bug)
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
            find(&[$bug], $seeds, &[]);
        })*
    };
}

planted_bugs! {
    finds_an_ack_before_the_sync: "bugAckBeforeSync" within 100;
    finds_an_entry_applied_twice: "bugApplyTwice" within 5;
    finds_a_compaction_at_the_wrong_revision: "bugCompactElsewhere" within 20;
    finds_a_truncated_durable_tail: "bugCutDurableTail" within 50;
    finds_a_log_truncated_at_its_damage: "bugTruncateAtDamage" within 200;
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

/// About one seed in fifty finds it, but none of the first hundred.
#[test]
fn finds_a_read_index_behind_a_follower() {
    let message = find(&["bugReadIgnoresNotices"], 100, &["--first", "120"]);
    assert!(message.contains("stale read"), "{message}");
}

#[test]
fn finds_a_checkpoint_ahead_of_the_log() {
    // With seed 1, an assertion in raft finds the bug before the simulator's check does.
    let message = find(&["bugCheckpointAheadOfLog"], 50, &["--first", "4"]);
    assert!(message.contains("has a checkpoint that its durable log does not cover"), "{message}");
}

/// The search takes about 20 seeds on average.
#[test]
fn finds_a_read_that_a_late_acknowledgement_confirms() {
    let message = find(&["bugRepeatReadContext", "bugTrustReadContext"], 600, &["--only-bursts"]);
    let symptoms = ["stale read", "but began after revision", "but was promised until"];
    assert!(symptoms.iter().any(|symptom| message.contains(symptom)), "{message}");
}

/// In a mixed cluster, either the follower or the leader may lack its protection.
#[test]
fn new_contexts_of_either_the_follower_or_the_leader_prevent_stale_responses() {
    let responses = |follower: &str, leader: &str| {
        let terms = format!("bugRepeatReadContext={follower};bugTrustReadContext={leader}");
        trilith_failpoint::start(None, Some(&terms)).unwrap();
        (1..=5).map(late_ack::run).collect::<Vec<_>>()
    };
    // The responses are correct by chance if the news of the new leader arrives along with the acknowledgement.
    let unprotected = responses("return", "return");
    assert!(unprotected.contains(&late_ack::STALE), "{unprotected:?}");
    assert_eq!(responses("return", "off"), [late_ack::CORRECT; 5]);
    assert_eq!(responses("off", "return"), [late_ack::CORRECT; 5]);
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
    const SEEDS: RangeInclusive<u64> = 1..=100;
    SEEDS.for_each(ask_twice_for_one_vote);
    trilith_failpoint::start(None, Some("bugForgetVote=return")).unwrap();
    let found = catch_unwind(|| SEEDS.for_each(ask_twice_for_one_vote)).unwrap_err();
    assert!(found.downcast::<String>().unwrap().contains("two members lead in term"));
}

/// The backup's target loses a segment, and the writer has time to notice.
fn lose_a_backup_segment() {
    let mut world = World::empty(1, false);
    world.enable_backup(Policy { base_interval: Duration::MAX, max_age: Duration::ZERO, max_bases: 0 });
    world.add(1, small_config(1, 1, 1));
    world.elect();
    for _ in 0..8 {
        world.run_for(Duration::from_secs(2));
        let put = PutRequest { key: "key".into(), ..PutRequest::default() };
        world.run(service::kv::put(&world.handle(1), put)).unwrap();
    }
    world.archive.target.delete(&[world.chains()[0].segments[2].to_string()]).unwrap();
    world.run_for(Duration::from_secs(60));
    world.complete_backup();
}

/// A fixed scenario, since fewer than one in a hundred random runs show this bug.
#[test]
fn finds_a_gap_in_the_backup() {
    lose_a_backup_segment();
    trilith_failpoint::start(None, Some("bugBackupIgnoresGap=return")).unwrap();
    let found = catch_unwind(lose_a_backup_segment).unwrap_err();
    assert!(found.downcast::<String>().unwrap().contains("which the backup cannot restore"));
}
