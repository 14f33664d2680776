//! Orders the steps of a replacement, so that the most voters keep running.

use std::collections::HashMap;
use std::fmt;
use std::time::Duration;

use tokio::time::Instant;
use trilith_gocompat::format_duration;
use trilith_state::apply::members::Member;

use crate::contact::Contact;

/// A member counts as lost after this many election timeouts without contact. A restart takes less.
pub const SILENT_ELECTION_TIMEOUTS: u32 = 30;
/// The time between two rounds counts as at most this part of the silence, since the caller may have been suspended.
const SILENT_ROUNDS_MIN: u32 = 4;

/// A step of a replacement. The ids are those of the old member.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Step {
    /// Wait until the old member has been silent for this long.
    AwaitSilence(u64, Duration),
    /// Remove the old member.
    Remove(u64),
    /// Add the new member without a vote.
    AddLearner,
    /// Wait until the new member has published its name.
    AwaitStart,
    /// Give the new member a vote.
    Promote,
    /// Let the old member hand the leadership over.
    MoveLeader(u64),
}

impl fmt::Display for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Step::AwaitSilence(id, time) => {
                write!(f, "Wait until member {id:x} has been silent for {}", format_duration(*time))
            }
            Step::Remove(id) => write!(f, "Remove member {id:x}"),
            Step::AddLearner => f.write_str("Add the new member as a learner"),
            Step::AwaitStart => {
                f.write_str("Wait until the new member is started with an empty data directory")
            }
            Step::Promote => f.write_str("Promote the new member when it has caught up"),
            Step::MoveLeader(_) => f.write_str("Move the leadership to a member that stays"),
        }
    }
}

/// What remains to be done.
#[derive(Debug)]
pub struct Plan {
    /// Empty when the replacement is complete.
    pub steps: Vec<Step>,
    /// Why the steps have this order. None if there is no choice.
    pub reason: Option<String>,
}

/// Remembers for how long each member has been silent.
pub(crate) struct Planner {
    silence_limit: Duration,
    /// For each silent member, the time of the last round and the silence until then.
    silent: HashMap<u64, (Instant, Duration)>,
}

impl Planner {
    pub(crate) fn new(election_timeout: Duration) -> Planner {
        Planner { silence_limit: SILENT_ELECTION_TIMEOUTS * election_timeout, silent: HashMap::new() }
    }

    pub(crate) fn restart_waiting(&mut self) {
        self.silent.clear();
    }

    pub(crate) fn plan(&mut self, old: Option<(u64, Contact)>, new: Option<&Member>) -> Plan {
        let mut steps = match new {
            None => vec![Step::AddLearner, Step::AwaitStart, Step::Promote],
            Some(new) if !new.has_started() && new.is_learner => vec![Step::AwaitStart, Step::Promote],
            Some(new) if !new.has_started() => vec![Step::AwaitStart],
            Some(new) if new.is_learner => vec![Step::Promote],
            Some(_) => Vec::new(),
        };
        let Some((id, contact)) = old else { return Plan { steps, reason: None } };

        let (silence, has_choice) = (self.record(id, contact), !steps.is_empty());
        let consequence = if contact.is_silent() && has_choice {
            steps.insert(0, Step::Remove(id));
            if silence < self.silence_limit {
                steps.insert(0, Step::AwaitSilence(id, self.silence_limit));
            }
            "it goes first unless it returns: a lost voter only raises the quorum"
        } else {
            steps.extend((contact == Contact::Leads).then_some(Step::MoveLeader(id)));
            steps.push(Step::Remove(id));
            "it keeps its vote until the new member has one"
        };

        let has_successor = new.is_some_and(|new| !new.is_learner && new.has_started());
        let is_lost = contact.is_silent() && silence >= self.silence_limit;
        assert!(
            steps[0] != Step::Remove(id) || has_successor || is_lost,
            "a member is removed only when it is lost or its successor votes"
        );
        Plan { steps, reason: has_choice.then(|| format!("member {id:x} {contact}, so {consequence}")) }
    }

    /// Returns for how long the member has been silent in every round.
    fn record(&mut self, id: u64, contact: Contact) -> Duration {
        if !contact.is_silent() {
            self.silent.remove(&id);
            return Duration::ZERO;
        }

        let now = Instant::now();
        let (last_round, silence) = self.silent.entry(id).or_insert((now, Duration::ZERO));
        *silence += (now - *last_round).min(self.silence_limit / SILENT_ROUNDS_MIN);
        *last_round = now;
        *silence
    }
}
