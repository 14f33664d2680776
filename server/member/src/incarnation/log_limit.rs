//! Decides which refusals of peers are logged. A refused peer dials again ten times a second.

use std::ops::Range;
use std::time::Duration;

use super::identity::Conflict;

const INTERVAL: Duration = Duration::from_secs(10);
/// Members apply a peer's first start at different moments. The advice to move data aside must not be given for that.
const USUAL_LAG: Duration = Duration::from_secs(3);

/// All times are those of the core.
#[derive(Debug, Default)]
pub(super) struct LogLimit {
    quiet_until: Duration,
    /// From the first to the last refusal in the latest series of unknown starts.
    unknown_starts: Option<Range<Duration>>,
}

impl LogLimit {
    /// Records a refusal, and returns whether to log it.
    pub(super) fn admits(&mut self, conflict: Conflict, now: Duration) -> bool {
        if let Conflict::UnknownStart(_) = conflict {
            let series = self.unknown_starts.take().filter(|series| now < series.end + USUAL_LAG);
            let since = series.map_or(now, |series| series.start);
            self.unknown_starts = Some(since..now);
            if now < since + USUAL_LAG {
                return false;
            }
        }

        let is_due = now >= self.quiet_until;
        if is_due {
            self.quiet_until = now + INTERVAL;
        }
        is_due
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn logged(conflict: Conflict, seconds: impl IntoIterator<Item = u64>) -> Vec<u64> {
        let mut limit = LogLimit::default();
        seconds.into_iter().filter(|second| limit.admits(conflict, Duration::from_secs(*second))).collect()
    }

    #[test]
    fn a_proof_is_logged_at_once_and_an_unknown_start_only_if_it_lasts() {
        assert_eq!(logged(Conflict::Origin, 1..15), [1, 11]);
        assert_eq!(logged(Conflict::UnknownStart(1), 1..15), [4, 14]);
        assert!(logged(Conflict::UnknownStart(1), [1, 2, 30, 31]).is_empty());
    }
}
