//! Moves the leadership away from a member before its removal, which spares the clients an election.

use std::time::Duration;

use tokio::time::{Instant, timeout};
use trilith_membership::{Client, Cluster, Obstacle};

/// How long a handover may delay a removal. Going without one costs an election.
const TIMEOUT: Duration = Duration::from_secs(3);

/// The attempts of one run of a command.
#[derive(Default)]
pub(super) struct Handover {
    /// When the first attempt ended.
    first_at: Option<Instant>,
    /// Whether another one ended [`TIMEOUT`] or more after it.
    has_timed_out: bool,
}

impl Handover {
    /// Makes one attempt. `target` is the result of [`Cluster::choose_leader`].
    pub(super) async fn attempt(
        &mut self,
        cluster: &mut Cluster<impl Client>,
        leader: u64,
        target: Option<u64>,
    ) -> Result<(), Obstacle> {
        let result = match target {
            // etcd keeps the call open for as long as its client does.
            Some(target) => {
                timeout(TIMEOUT, cluster.move_leader(leader, target)).await.unwrap_or_else(|_| {
                    Err(Obstacle::Temporary(format!("member {target:x} has not taken over yet")))
                })
            }
            None => {
                Err(Obstacle::Temporary("no voter that stays is healthy and reaches a quorum".to_owned()))
            }
        };

        self.has_timed_out = self.first_at.get_or_insert_with(Instant::now).elapsed() >= TIMEOUT;
        result
    }

    /// Whether the attempts have failed for long enough to go on without a handover.
    pub(super) fn has_timed_out(&self) -> bool {
        self.has_timed_out
    }
}
