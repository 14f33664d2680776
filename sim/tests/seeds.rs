//! A short campaign: a few seeds with three and five members and all faults, and a test that seeds are reproducible.
//! `TRILITH_SIM_SEEDS` and `TRILITH_SIM_FIRST` select other seeds.
#![allow(clippy::unwrap_used)]

use trilith_sim::{Case, Report, try_run};

fn number(name: &str, otherwise: u64) -> u64 {
    std::env::var(name).map_or(otherwise, |text| text.parse().unwrap())
}

fn case(seed: u64, members: u64, seconds: u64) -> Case {
    Case { seed, members, seconds, steps: None }
}

fn run_or_panic(case: &Case) -> Report {
    try_run(case).unwrap_or_else(|message| {
        panic!("{message}\nrepeat it: cargo run --profile simulate -p trilith-sim -- {case} --trace");
    })
}

/// I8: members apply all entries alike.
#[test]
fn everything_holds_whatever_goes_wrong() {
    let first = number("TRILITH_SIM_FIRST", 1);
    let seeds = number("TRILITH_SIM_SEEDS", 3);
    let mut reports = Vec::new();
    for seed in first..first + seeds {
        reports.push(run_or_panic(&case(seed, if seed % 3 == 0 { 5 } else { 3 }, 40)));
    }
    let sum = |of: fn(&Report) -> u64| reports.iter().map(of).sum::<u64>();
    println!("{} s simulated", sum(|r| r.simulated.as_secs()));
    // These numbers show that the runs exercise what they should. A few runs need not show all of it.
    if seeds < 24 {
        return;
    }
    let done = [
        ("answers", sum(|r| r.answered), 80),
        ("requests without an answer", sum(|r| r.unknown), 2),
        ("leaders", sum(|r| r.leaders), 3),
        ("starts", sum(|r| r.starts), 5),
        ("events of watchers", sum(|r| r.counts.events), 50),
    ];
    for (what, count, least) in done {
        println!("{what}: {count}");
        assert!(count >= least * seeds, "{what}: {count} in {seeds} runs");
    }
    let rare = [
        ("snapshots installed", sum(|r| r.installed)),
        ("entries read back", sum(|r| r.read_back)),
        ("messages that reached another member", sum(|r| r.misdelivered)),
        ("watchers that went on elsewhere", sum(|r| r.counts.resumed)),
        ("backups restored", sum(|r| r.counts.snapshots)),
        ("leases", sum(|r| r.counts.leases)),
        ("locks and elections that were won", sum(|r| r.counts.held)),
        ("members that joined", sum(|r| r.counts.joined)),
        ("members that were removed", sum(|r| r.counts.removed)),
    ];
    for (what, count) in rare {
        println!("{what}: {count}");
        assert!(count > 2, "{what}: {count} in {seeds} runs");
    }
}

/// Each of these seeds once found an error.
#[test]
fn seeds_that_found_something_find_it_no_more() {
    for seed in [540_304, 800_078, 900_002, 901_095, 901_212] {
        run_or_panic(&case(seed, if seed == 540_304 { 5 } else { 3 }, 60));
    }
}

#[test]
fn the_same_seed_gives_the_same_trace() {
    for seed in [7, 8, 9] {
        let [one, two] = [(); 2].map(|()| run_or_panic(&case(seed, 3, 20)).trace);
        assert_eq!(one, two, "seed {seed}");
        assert!(one.1 > 10_000, "{} events", one.1);
    }
}
