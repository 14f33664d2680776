//! Paces the rounds of a member that waits for its cluster, and logs why another is needed.

use std::time::Duration;

use tokio::time::sleep;

use crate::config::Config;

/// A reason to wait is logged again after this many rounds.
const REPEAT_LOG_ROUNDS: u32 = 30;

pub(super) struct Retry {
    message: &'static str,
    /// The pause between two rounds: an election timeout.
    interval: Duration,
    last_reason: String,
    rounds_since_logged: u32,
}

impl Retry {
    pub(super) fn new(config: &Config, message: &'static str) -> Retry {
        Retry {
            message,
            interval: config.member.election,
            last_reason: String::new(),
            rounds_since_logged: 0,
        }
    }

    pub(super) async fn pause(&mut self, reason: String) {
        if reason != self.last_reason || self.rounds_since_logged == REPEAT_LOG_ROUNDS {
            log::warn!(reason = reason.as_str(); "{}", self.message);
            self.last_reason = reason;
            self.rounds_since_logged = 0;
        }
        self.rounds_since_logged += 1;
        sleep(self.interval).await;
    }
}
