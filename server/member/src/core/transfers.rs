//! Leadership transfers: on a client's request, and before a leader shuts down.

use std::time::Duration;

use tokio::sync::oneshot;
use trilith_raft::Node;
use trilith_rpc::status::{self, Status};

use super::group::Group;
use crate::responses::respond;

/// A MoveLeader request.
#[derive(Debug)]
pub(super) struct Transfer {
    pub(super) to: u64,
    pub(super) started: Duration,
    pub(super) responder: oneshot::Sender<Result<(), Status>>,
}

/// Requests that wait for their target to become the leader.
#[derive(Debug, Default)]
pub(super) struct Transfers(Vec<Transfer>);

impl Transfers {
    pub(super) fn begin(&mut self, transfer: Transfer, node: &mut Node, group: &Group) {
        if !node.status().is_leader {
            respond(transfer.responder, Err(status::NOT_LEADER));
        } else if !group.has_voter(transfer.to) {
            respond(transfer.responder, Err(status::BAD_LEADER_TRANSFEREE));
        } else {
            node.transfer_leader(transfer.to);
            self.0.push(transfer);
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Completes the requests whose target leads, and fails those that started before `cutoff`.
    pub(super) fn respond_to_finished(&mut self, leader: u64, cutoff: Duration) {
        for transfer in self.0.extract_if(.., |transfer| transfer.to == leader || transfer.started < cutoff) {
            let result = if transfer.to == leader { Ok(()) } else { Err(status::TIMEOUT_LEADER_TRANSFER) };
            respond(transfer.responder, result);
        }
    }
}

/// The other voter with the longest log, preferably one that is up: in an idle cluster, one that is down has a log as
/// long as any. None if there is no other voter, or if this member does not lead.
pub(super) fn best_successor(node: &Node, group: &Group, is_up: impl Fn(u64) -> bool) -> Option<u64> {
    let voters = node.progress().into_iter().filter(|&(id, _)| id != group.own_id && group.has_voter(id));
    voters.max_by_key(|&(id, matched)| (is_up(id), matched)).map(|(id, _)| id)
}
