//! Moves the leadership away from a member before its removal, which spares the clients an election.

use std::time::Duration;

use tokio::time::{Instant, timeout};
use trilith_membership::{Client, Cluster, Obstacle};
use trilith_state::apply::members::Member;

/// How long a handover may delay a removal that lowers the quorum.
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

    /// Whether the leader should go without a handover.
    pub(super) fn is_abandoned(&self, members: &[Member]) -> bool {
        self.has_timed_out && has_surplus_voter(members)
    }
}

/// Whether removing a voter lowers the quorum, and leaves more than one. Every quorum of the present voters then
/// contains a quorum of the remaining ones, so the cluster tolerates no fewer failed members.
pub(super) fn has_surplus_voter(members: &[Member]) -> bool {
    let voters = members.iter().filter(|member| !member.is_learner).count();
    voters > 2 && voters.is_multiple_of(2)
}
