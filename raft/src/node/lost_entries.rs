//! Notices that this member has lost acknowledged entries, and lets one of two voters catch up.
//!
//! In a larger group such a member must stop: together with a lagging voter, it could elect a leader that lacks
//! committed entries. Of two voters, both take part in every commit and every election, so that cannot happen. They
//! also could not commit the entry that a repair needs while one of them is down.

use raft::eraftpb::Message;
use trilith_proto::raftpb;

use crate::error::RaftError;
use crate::inbound;
use crate::node::Node;
use crate::write_log::Log;

impl<L: Log> Node<L> {
    /// Validates a peer's message, and compares it with the log. Returns None if it should be dropped silently.
    pub(super) fn admit(&mut self, message: raftpb::Message) -> Result<Option<Message>, RaftError> {
        let Some(mut message) = inbound::validate(&self.raw.raft, message)? else { return Ok(None) };
        self.acknowledged.screen(&self.raw.raft, &mut message)?;
        Ok(Some(message))
    }

    /// Returns the error of a refused message, unless raft can recover from its cause.
    pub(super) fn recover_from(&mut self, error: RaftError) -> Result<(), RaftError> {
        let raft = &mut self.raw.raft;
        let is_one_of_two = raft.promotable() && raft.prs().conf().voters().ids().iter().count() == 2;
        let (true, RaftError::LostEntries { acknowledged: (_, term), .. }) = (is_one_of_two, &error) else {
            return Err(error);
        };

        // A leader forgets what its followers have acknowledged only in a new term.
        log::warn!(error:%; "starting a new term, in which the other member sends the lost entries again");
        raft.become_follower(term + 1, 0);
        self.reseed_election_timeout();
        Ok(())
    }
}
