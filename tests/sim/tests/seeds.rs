//! A short campaign: a few seeds with three and five members and all faults, and a test that seeds are reproducible.
//! `TRILITH_SIM_SEEDS` sets the number of seeds, and `TRILITH_SEED` the first.
#![allow(clippy::unwrap_used)]

use std::ops::Range;
use std::sync::Mutex;
use std::{iter, thread};

use trilith_sim::{Case, Report, script, try_run};
use trilith_testkit::{length, seed};

/// A campaign that has missed a rare state continues with this many seeds at a time.
const BATCH_SEEDS: usize = 8;

fn case(seed: u64, members: u64, seconds: u64) -> Case {
    Case { seed, members, seconds, steps: None }
}

fn run_or_panic(case: &Case) -> Report {
    try_run(case).unwrap_or_else(|message| {
        panic!("{message}\nto reproduce: cargo run --profile simulate -p trilith-sim -- {case} --trace");
    })
}

/// Runs the seeds on all cores. The reports are in no particular order.
fn run_in_parallel(seeds: Range<u64>, run: impl Fn(u64) -> Report + Sync) -> Vec<Report> {
    let seeds = Mutex::new(seeds);
    let next_seed = || seeds.lock().unwrap().next();
    let work = || iter::from_fn(next_seed).map(&run).collect::<Vec<_>>();
    let cores = thread::available_parallelism().unwrap().get();
    thread::scope(|scope| {
        let workers: Vec<_> = (0..cores).map(|_| scope.spawn(work)).collect();
        workers.into_iter().flat_map(|worker| worker.join().unwrap()).collect()
    })
}

/// I8: all members apply every entry with the same result.
#[test]
fn invariants_hold_under_random_faults() {
    let first = seed(1);
    let seeds =
        std::env::var("TRILITH_SIM_SEEDS").map_or(length(1, 3), |count| count.parse::<u64>().unwrap());
    let run = |seed: u64| run_or_panic(&case(seed, if seed.is_multiple_of(3) { 5 } else { 3 }, 40));
    let mut reports = run_in_parallel(first..first + seeds, run);
    let sum = |field: fn(&Report) -> u64| reports.iter().map(field).sum::<u64>();
    println!("{} s simulated", sum(|r| r.simulated_time.as_secs()));
    // These numbers show that the runs exercise what they should. A few runs need not show all of it.
    if seeds < 24 {
        return;
    }
    let frequent = [
        ("answers", sum(|r| r.requests_answered), 80),
        ("requests without an answer", sum(|r| r.unknown_outcomes), 2),
        ("leaders", sum(|r| r.terms_with_leader), 3),
        ("starts", sum(|r| r.member_starts), 5),
        ("watch events", sum(|r| r.counts.watch_events), 50),
        ("steps ahead of the log", sum(|r| r.counts.steps_ahead_of_log), 10),
    ];
    for (label, count, min_per_run) in frequent {
        println!("{label}: {count}");
        assert!(count >= min_per_run * seeds, "{label}: {count} in {seeds} runs");
    }

    // The rarest state occurs in about one of twenty runs, so the campaign may have to continue.
    let is_missed = |reports: &[Report]| rare_states(reports).iter().any(|(_, count)| *count <= 2);
    for batch in (first + seeds..first + 10 * seeds).step_by(BATCH_SEEDS) {
        if !is_missed(&reports) {
            break;
        }
        reports.extend(run_in_parallel(batch..batch + BATCH_SEEDS as u64, run));
    }
    println!("{} runs: {:#?}", reports.len(), rare_states(&reports));
    assert!(!is_missed(&reports), "a rare state occurred at most twice in {} runs", reports.len());
}

/// How often the runs have reached each rare state.
fn rare_states(reports: &[Report]) -> Vec<(&'static str, u64)> {
    let sum = |field: fn(&Report) -> u64| reports.iter().map(field).sum::<u64>();
    vec![
        ("snapshots installed", sum(|r| r.snapshots_installed)),
        ("entries read back", sum(|r| r.log_reads)),
        ("logs repaired at startup", sum(|r| r.counts.rescues_with_entries)),
        ("stores replaced at startup", sum(|r| r.counts.rescues_with_store)),
        ("stalled links", sum(|r| r.counts.stalls)),
        ("refused dials", sum(|r| r.counts.refused_dials)),
        ("wrong hints about the leader", sum(|r| r.counts.wrong_hints)),
        ("misdelivered messages", sum(|r| r.messages_misdelivered)),
        ("pages repaired", sum(|r| r.counts.pages_repaired)),
        ("stores replaced while running", sum(|r| r.counts.stores_repaired)),
        ("resumed watchers", sum(|r| r.counts.watchers_resumed)),
        ("backups restored", sum(|r| r.counts.backups_restored)),
        ("points in time restored", sum(|r| r.counts.points_in_time_restored)),
        ("gaps in the backup", sum(|r| r.counts.backup_gaps)),
        ("leases", sum(|r| r.counts.leases_granted)),
        ("locks and elections that were won", sum(|r| r.counts.locks_acquired)),
        ("members that joined", sum(|r| r.counts.members_joined)),
        ("members that were removed", sum(|r| r.counts.members_removed)),
        ("learners that were promoted", sum(|r| r.counts.learners_promoted)),
        ("power cuts ahead of the log", sum(|r| r.counts.power_cuts_ahead_of_log)),
    ]
}

/// Each of these seeds once found an error, with the steps of its script that are not part of a burst.
#[test]
fn regression_seeds_pass() {
    for seed in [540_304, 800_078, 900_002, 901_095, 901_212] {
        let script = script::generate(seed, 60);
        let steps = Some((0..script.len()).filter(|number| script[*number].trigger.is_none()).collect());
        run_or_panic(&Case { steps, ..case(seed, if seed == 540_304 { 5 } else { 3 }, 60) });
    }
}

#[test]
fn the_same_seed_gives_the_same_trace() {
    for seed in length(7..8, 7..10) {
        let [one, two] = [(); 2].map(|()| run_or_panic(&case(seed, 3, 20)).trace);
        assert_eq!(one, two, "seed {seed}");
        assert!(one.1 > 10_000, "{} events", one.1);
    }
}
