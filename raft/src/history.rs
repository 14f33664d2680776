//! Recognizes messages which prove that this member's log is not the one that the cluster knows.
//!
//! Raft assumes that a member never loses what it has synced. A restored disk, an older copy of a directory or a
//! device that ignores syncs breaks that assumption. Each check here holds for every message of an intact cluster,
//! however late it arrives.

use raft::Raft;
use raft::eraftpb::{Message, MessageType};

use crate::error::RaftError;
use crate::storage::LogStorage;

/// Checks a well-formed message against the log.
pub(crate) fn check(raft: &Raft<LogStorage>, message: &Message) -> Result<(), RaftError> {
    match message.msg_type {
        // A snapshot is committed, whichever leader has sent it.
        MessageType::MsgSnapshot => {
            let metadata = message.get_snapshot().get_metadata();
            check_entry(raft, message.from, metadata.index, metadata.term)
        }
        // A deposed leader may lack committed entries.
        _ if message.term < raft.term => Ok(()),
        MessageType::MsgHeartbeat => check_heartbeat(raft, message),
        MessageType::MsgAppend => {
            check_entry(raft, message.from, message.index, message.log_term)?;
            let mut known = message.entries.iter().take_while(|entry| entry.index <= raft.raft_log.committed);
            known.try_for_each(|entry| check_entry(raft, message.from, entry.index, entry.term))
        }
        _ => Ok(()),
    }
}

/// A heartbeat commits only entries that this member has acknowledged in the heartbeat's term. Before it did, it
/// synced both the entries and that term.
fn check_heartbeat(raft: &Raft<LogStorage>, message: &Message) -> Result<(), RaftError> {
    let last = raft.raft_log.last_index();
    if message.commit > last || (message.commit > 0 && message.term > raft.term) {
        return Err(RaftError::LostEntries {
            leader: message.from,
            acknowledged: (message.commit, message.term),
            found: (last, raft.term),
        });
    }
    Ok(())
}

/// The index that the leader's latest heartbeat shows this member to have acknowledged, and that leader's term.
///
/// A log may be long enough and still lack such entries: its disk has lost the write that replaced older ones.
#[derive(Debug, Default)]
pub(crate) struct Acknowledged {
    index: u64,
    term: u64,
}

impl Acknowledged {
    /// Keeps a heartbeat from committing entries that may not be the leader's, and fails if an append shows that
    /// they are not.
    pub(crate) fn screen(&mut self, raft: &Raft<LogStorage>, message: &mut Message) -> Result<(), RaftError> {
        let log = &raft.raft_log;
        match message.msg_type {
            // A log that ends in the leader's term is a prefix of its log. Any other one is due for an append, which
            // carries the commit index too.
            MessageType::MsgHeartbeat if message.term >= raft.term && log.last_term() < message.term => {
                *self = Acknowledged { index: message.commit, term: message.term };
                message.commit = message.commit.min(log.committed);
            }
            MessageType::MsgAppend
                if message.term == self.term && self.term == raft.term && message.index <= self.index =>
            {
                let own_term = log.term(message.index).ok().filter(|term| *term > 0);
                if own_term.is_some_and(|term| term != message.log_term) {
                    return Err(RaftError::LostEntries {
                        leader: message.from,
                        acknowledged: (self.index, self.term),
                        found: (log.last_index(), log.last_term()),
                    });
                }
            }
            _ => {}
        }
        Ok(())
    }
}

/// Checks that a log with this entry can also contain all entries that this member has committed.
fn check_entry(raft: &Raft<LogStorage>, leader: u64, index: u64, term: u64) -> Result<(), RaftError> {
    let log = &raft.raft_log;
    // Raft reports term 0 for an entry that it no longer has.
    let entry_at = |index| log.term(index).ok().filter(|term| *term > 0).map(|term| (index, term));
    let Some(own) = entry_at(index.min(log.committed)).or_else(|| entry_at(log.committed)) else {
        return Ok(());
    };

    // Terms never decrease along a log.
    let fits =
        if index == own.0 { term == own.1 } else { term == own.1 || (index < own.0) == (term < own.1) };
    if fits { Ok(()) } else { Err(RaftError::Conflict { leader, found: (index, term), committed: own }) }
}
