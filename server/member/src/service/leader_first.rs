//! Proposes the rare changes that the leader must know of before their client does.
//!
//! With the fast quorum, the leader learns of a commit after the follower, whereas etcd's clients can expect it to be
//! first. [`Handle::catch_up_with_followers`] hides that from most calls. But writes, serializable reads and watches
//! with a start revision must not wait for it, and they depend on the users, the roles and the last compaction.

use trilith_rpc::response::Response;
use trilith_rpc::status::Status;
use trilith_state::apply::command::Command;
use trilith_state::apply::members;

use crate::core::Handle;

/// Proposes a change, and responds when the leader knows of its commit.
pub(super) fn propose(
    handle: &Handle,
    command: &Command,
) -> impl Future<Output = Result<Response, Status>> + Send + use<> {
    let applied = handle.propose(command);
    let handle = handle.clone();
    async move {
        let response = applied.await?;
        if may_be_ahead_of_leader(&handle) {
            // This request follows the acknowledgement of the entry. If it fails, the change has still happened.
            let _ = handle.read_point_of_core().await;
        }
        Ok(response)
    }
}

fn may_be_ahead_of_leader(handle: &Handle) -> bool {
    handle.witness().is_some_and(|own| own.member != handle.status().leader)
        && members::list(handle.root().view())
            .is_ok_and(|all| all.iter().filter(|member| !member.is_learner).count() == 3)
}
