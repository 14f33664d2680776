//! The log lines of simulated members. A binary of its own, because it installs the process's logger.
#![allow(clippy::unwrap_used)]

use std::cell::RefCell;
use std::time::Duration;

use trilith_sim::World as Sim;

thread_local! {
    /// The lines that this thread wrote to raft's logger.
    static RAFT_LINES: RefCell<Vec<String>> = const { RefCell::new(Vec::new()) };
}

struct RaftLines;

impl log::Log for RaftLines {
    fn enabled(&self, _: &log::Metadata<'_>) -> bool {
        true
    }

    fn log(&self, record: &log::Record<'_>) {
        let logger = record.key_values().get("logger".into());
        if logger.is_some_and(|name| name.to_string() == "raft") {
            RAFT_LINES.with_borrow_mut(|lines| lines.push(format!("{} {}", record.level(), record.args())));
        }
    }

    fn flush(&self) {}
}

/// Scripts, and tests of etcd, look for these lines.
#[test]
fn leader_changes_are_logged_as_in_etcd() {
    log::set_logger(&RaftLines).unwrap();
    log::set_max_level(log::LevelFilter::Info);
    let mut sim = Sim::new(3, 38);
    let number = sim.elect();
    sim.agree();
    let logged = |sim: &Sim, event: &str| {
        let leader = sim.handle(number).status();
        let line = |member: u64| {
            let member = sim.handle(member).status().member_id;
            format!("INFO raft.node: {member:x} {event} {:x} at term {}", leader.member_id, leader.term)
        };
        let mut logged = RAFT_LINES.take();
        logged.sort_unstable();
        let mut expected = [1, 2, 3].map(line);
        expected.sort_unstable();
        assert_eq!(logged, expected);
    };
    logged(&sim, "elected leader");
    sim.isolated = vec![1, 2, 3];
    sim.run_for(Duration::from_secs(3));
    logged(&sim, "lost leader");
}
