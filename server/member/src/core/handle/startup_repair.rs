//! Serves a peer that repairs its data directory at startup. The peer gets only committed entries and published
//! roots. `start::repair` has the other side.

use trilith_engine::Root;
use trilith_proto::etcdserverpb::AlarmType;
use trilith_proto::raftpb::SnapshotMetadata;
use trilith_raft::{AppliedEntries, Node};
use trilith_rpc::blocking;
use trilith_rpc::status::{self, Status};
use trilith_state::apply::alarm::Alarms;
use trilith_state::apply::command::Command;
use trilith_state::apply::members;

use super::Handle;
use crate::core::inbox::NodeQuery;
use crate::start::repair::Entries;

/// The size of the entries in one response. A single entry may exceed it.
const RESPONSE_BYTES: usize = 8 << 20;

impl Handle {
    /// Commits a new entry that changes nothing. Returns its index or a later one, committed in its own term.
    pub async fn barrier_for_peer(&self) -> Result<u64, Status> {
        self.propose(&Command::no_op()).await?;
        let barrier = self.query_node(|node| {
            let status = node.status();
            (node.term_of(status.applied) == Some(status.term)).then_some(status.applied)
        });
        barrier.await?.ok_or(status::LEADER_CHANGED)
    }

    /// Returns applied entries from `after + 1` on, or none if the log no longer has them.
    pub async fn entries_for_peer(&self, after: u64) -> Result<Entries, Status> {
        let found =
            self.query_node(move |node| node.term_of(after).zip(node.applied_after(after, RESPONSE_BYTES)));
        let Some((previous_term, entries)) = found.await? else { return Ok(Entries::default()) };

        let entries = match entries {
            AppliedEntries::InMemory(entries) => entries,
            AppliedEntries::OnDisk(reader) => {
                blocking::read_for_repair(self.runtime(), move || Ok(reader.run().unwrap_or_default()))
                    .await?
            }
        };
        Ok(Entries { previous_term, entries })
    }

    /// Returns the latest root and its position, unless this member has the CORRUPT alarm.
    pub fn store_for_peer(&self) -> Result<(Root, SnapshotMetadata), Status> {
        let root = self.root();
        if Alarms::restore(root.view())?.is_raised_by(self.status().member_id, AlarmType::Corrupt) {
            return Err(status::CORRUPT);
        }
        let ((index, term), conf_state) = (root.applied(), Some(members::conf_state(root.view())?));
        Ok((root, SnapshotMetadata { index: Some(index), term: Some(term), conf_state }))
    }

    /// Runs a function in the core's next step.
    pub(super) async fn query_node<T: Send + 'static>(
        &self,
        query: impl FnOnce(&Node) -> T + Send + 'static,
    ) -> Result<T, Status> {
        let response = self.shared.inbox.call(|input, responder| {
            input.node_queries.push(NodeQuery(Box::new(move |node| drop(responder.send(query(node))))));
        });
        response.await
    }
}
