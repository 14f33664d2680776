//! Decides when the data of a damaged page counts as lost, and when it is back.
//!
//! Only a failed attempt at the end of the timeout shows a loss. Time that passes without attempts does not.

use std::time::Duration;

use super::pages::FailurePeriod;
use crate::config::peer_timeout;

/// How long attempts must fail, with a leader that offers no snapshot, before the data counts as lost.
const DATA_LOSS_TIMEOUT: Duration = Duration::from_secs(20);

#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
enum State {
    #[default]
    None,
    /// No peer has supplied the data of some page within the timeout.
    Lost,
    /// Data counted as lost, and a peer has supplied it since.
    Recovered,
}

#[derive(Debug, Default)]
pub(super) struct DataLoss {
    state: State,
    timeout: Duration,
    /// Failures before this time do not count toward the timeout.
    restarted_at: Duration,
    is_report_due: bool,
}

impl DataLoss {
    pub(super) fn new(election_timeout: Duration) -> DataLoss {
        DataLoss { timeout: peer_timeout(DATA_LOSS_TIMEOUT, election_timeout), ..DataLoss::default() }
    }

    pub(super) fn is_lost(&self) -> bool {
        self.state == State::Lost
    }

    pub(super) fn is_recovered(&self) -> bool {
        self.state == State::Recovered
    }

    pub(super) fn restart_timeout(&mut self, at: Duration) {
        self.restarted_at = self.restarted_at.max(at);
    }

    /// Follows the page that has failed for the longest time. Returns whether data has just come to count as lost.
    pub(super) fn update(&mut self, failure: Option<FailurePeriod>, has_peers: bool) -> bool {
        match (self.state, failure) {
            (State::Lost, None) => self.state = if has_peers { State::Recovered } else { State::None },
            (State::None | State::Recovered, Some(FailurePeriod { first_at, last_at }))
                if !has_peers || last_at >= first_at.max(self.restarted_at) + self.timeout =>
            {
                (self.state, self.is_report_due) = (State::Lost, true);
                return true;
            }
            _ => {}
        }
        false
    }

    /// Returns true once after each loss. The caller must then log which data is lost.
    pub(super) fn take_due_report(&mut self) -> bool {
        std::mem::take(&mut self.is_report_due)
    }

    /// Records that the store is intact again.
    pub(super) fn reset(&mut self) {
        assert_ne!(self.state, State::Lost, "an intact store has lost nothing");
        *self = DataLoss { timeout: self.timeout, ..DataLoss::default() };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn failing_until(second: u64) -> Option<FailurePeriod> {
        Some(FailurePeriod { first_at: Duration::ZERO, last_at: Duration::from_secs(second) })
    }

    #[test]
    fn data_is_lost_after_a_whole_timeout_of_failures_or_at_once_without_peers() {
        let mut loss = DataLoss::new(Duration::from_secs(1));
        loss.restart_timeout(Duration::from_secs(5));
        assert_eq!([24, 25, 26].map(|second| loss.update(failing_until(second), true)), [false, true, false]);
        assert_eq!([loss.take_due_report(), loss.take_due_report()], [true, false]);
        loss.update(None, true);
        assert_eq!(loss.state, State::Recovered);

        assert!(loss.update(failing_until(0), false));
        loss.update(None, false);
        assert_eq!(loss.state, State::None, "no peer has supplied the data");
    }
}
