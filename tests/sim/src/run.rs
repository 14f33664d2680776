//! Runs one case: plays its script, ends all faults, and checks that the cluster recovers and has lost nothing.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::fmt;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Arc, Once};
use std::time::Duration;

use trilith_disk::Disk;
use trilith_engine::{Options, Store};

use crate::member::random_config;
use crate::script;
use crate::world::World;
use crate::world::play::Counts;

/// How long a cluster may take to recover once all faults have ended.
const MAX_RECOVERY_TIME: Duration = Duration::from_secs(90);

/// The parameters that determine a run.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Case {
    /// The source of all randomness.
    pub seed: u64,
    /// The number of members in the cluster.
    pub members: u64,
    /// The length of the script, in seconds.
    pub seconds: u64,
    /// The steps of the script to play; None for all.
    pub steps: Option<BTreeSet<usize>>,
}

impl fmt::Display for Case {
    /// Writes the command line arguments that repeat the case.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "--seed {} --members {} --seconds {}", self.seed, self.members, self.seconds)?;
        let Some(steps) = &self.steps else { return Ok(()) };
        f.write_str(" --steps ")?;
        let mut steps = steps.iter().copied().peekable();
        let mut comma = "";
        while let Some(first) = steps.next() {
            let mut last = first;
            while steps.next_if_eq(&(last + 1)).is_some() {
                last += 1;
            }
            if first == last {
                write!(f, "{comma}{first}")?;
            } else {
                write!(f, "{comma}{first}-{last}")?;
            }
            comma = ",";
        }
        Ok(())
    }
}

/// Statistics of a run that found no error.
#[derive(Debug, Clone, Copy)]
#[allow(missing_docs, reason = "the field names are self-explanatory")]
pub struct Report {
    /// The simulated time.
    pub simulated_time: Duration,
    /// The hash of the trace, and its number of events.
    pub trace: (u64, u64),
    pub requests_answered: u64,
    pub unknown_outcomes: u64,
    pub revisions: i64,
    pub terms_with_leader: u64,
    pub member_starts: u64,
    pub snapshots_installed: u64,
    pub log_reads: u64,
    pub messages_misdelivered: u64,
    pub counts: Counts,
}

/// Runs a case. `verbose` writes every event to standard output.
///
/// # Panics
///
/// If a check fails.
pub fn run(case: &Case, verbose: bool) -> Report {
    let mut world = World::empty(case.seed, verbose);
    world.mixes_fast_quorum = true;
    world.enable_random_backup();
    for number in 1..=case.members {
        world.add_realistic(number, random_config(number, case.members, case.seed));
    }
    let steps = script::generate(case.seed, case.seconds);
    let plays = |number: usize| case.steps.as_ref().is_none_or(|steps| steps.contains(&number));
    world.begin(steps, plays, case.members);
    world.run_until(Duration::from_secs(case.seconds));
    world.converge();
    world.complete_backup();
    let starts = world.members.values().map(|member| member.starts).sum();
    world.stop_all();
    Report {
        simulated_time: world.now,
        trace: world.trace.digest(),
        requests_answered: world.checker.requests.answered,
        unknown_outcomes: world.checker.requests.unknown,
        revisions: world.checker.history.revision(),
        terms_with_leader: world.checker.leaders().len() as u64,
        member_starts: starts,
        snapshots_installed: world.snapshots_installed,
        log_reads: world.log_reads,
        messages_misdelivered: world.messages_misdelivered,
        counts: world.play.counts,
    }
}

thread_local! {
    /// The message of the last panic in this thread.
    static PANIC_MESSAGE: RefCell<Option<String>> = const { RefCell::new(None) };
}

/// Runs a case. Returns the message of the check that failed, if any.
pub fn try_run(case: &Case) -> Result<Report, String> {
    static HOOK: Once = Once::new();
    HOOK.call_once(|| {
        let before = std::panic::take_hook();
        std::panic::set_hook(Box::new(move |panic| {
            let is_ours = PANIC_MESSAGE.with_borrow_mut(|message| match message {
                Some(message) => {
                    *message = panic.to_string();
                    true
                }
                None => false,
            });
            if !is_ours {
                before(panic);
            }
        }));
    });
    PANIC_MESSAGE.set(Some(String::new()));
    let outcome = catch_unwind(AssertUnwindSafe(|| run(case, false)));
    let message = PANIC_MESSAGE.take().unwrap_or_default();
    outcome.map_err(|_| message)
}

impl World {
    /// Ends all faults, and waits until all members agree, all leases have ended and all calls are answered.
    fn converge(&mut self) {
        self.heal_all();
        self.stop_lease_renewals();
        let end = self.now + MAX_RECOVERY_TIME;
        while !self.has_converged() {
            let now = self.now;
            assert!(now < end, "no convergence after {MAX_RECOVERY_TIME:?}: {}", self.describe_state());
            self.run_until(now + Duration::from_millis(250));
        }
        let before = self.checker.requests.answered;
        self.put_on_each_member();
        self.run_until(self.now + Duration::from_secs(3));
        let answered = self.checker.requests.answered - before;
        assert_eq!(answered, self.members.len() as u64, "every member must accept a put");
        self.sample();
        let history = &self.checker.history;
        for member in self.members.values() {
            let revision = member.process.as_ref().map(|process| process.handle.root().view().revision());
            assert_eq!(
                revision,
                Some(history.revision()),
                "member {} is missing committed revisions",
                member.number
            );
        }
        self.check_watchers();
        self.checker.requests.claim_all(&self.checker.history, &self.checker.leases);
    }

    fn has_converged(&self) -> bool {
        let facts: Vec<_> = self.members.values().filter_map(|member| member.facts()).collect();
        let same = |field: fn(&trilith_member::core::MemberStatus) -> u64| {
            facts.iter().all(|f| field(f) == field(&facts[0]))
        };
        self.now > self.net.stalls_end()
            && facts.len() == self.members.len()
            && same(|facts| facts.applied)
            && same(|facts| facts.leader)
            // Followers still name a leader that has just been removed.
            && facts.iter().any(|facts| facts.leader == facts.member_id)
            && self.is_healthy()
            && self.open_calls() == 0
            && !self.members.values().any(|m| m.process.as_ref().is_some_and(|p| p.handle.is_disk_full()))
            && self.checker.leases.alive().is_empty()
    }

    /// Describes why the cluster has not recovered.
    fn describe_state(&self) -> String {
        let member = |member: &crate::member::Member| {
            let facts = member.facts();
            let state = facts.map(|f| format!("applied {} term {} leader {:x}", f.applied, f.term, f.leader));
            format!("m{} ({:x}) {}", member.number, member.id, state.unwrap_or_else(|| "down".to_owned()))
        };
        let members: Vec<_> = self.members.values().map(member).collect();
        let (calls, leases) = (self.open_calls(), self.checker.leases.alive());
        let healthy = self.is_healthy();
        format!("{members:?}, {calls} calls, leases {leases:?}, membership healthy: {healthy}")
    }

    /// Shuts all members down and checks their stores: trees, checksums, and that each page is used exactly once.
    fn stop_all(&mut self) {
        for member in self.members.values_mut() {
            let Some(process) = member.process.take() else { continue };
            let number = member.number;
            let stopped = process.stop(member.clock.at(self.now));
            assert!(stopped.is_ok(), "member {number} failed to shut down cleanly: {stopped:?}");
            let disk = Arc::new(member.disk.clone()) as Arc<dyn Disk>;
            let path = member.config.snap_dir().join("db");
            let options = Options {
                path,
                disk,
                cache_bytes: 2 << 20,
                os_cache_bytes: u64::MAX,
                dirty_bytes_max: 1 << 20,
                compress: false,
            };
            let checked = Store::open(options).and_then(|store| store.check());
            assert!(checked.is_ok(), "the store of member {number} failed its check: {checked:?}");
        }
    }
}
