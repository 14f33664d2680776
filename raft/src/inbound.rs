//! Validates messages from peers before raft sees them.
//!
//! raft-rs panics on many messages that no correct peer sends. This module turns them into errors that name the
//! sender.

use raft::eraftpb::{Message, MessageType};
use raft::{Raft, StateRole};
use trilith_proto::raftpb;

use crate::error::RaftError;
use crate::storage::LogStorage;
use crate::{history, start, transcode};

/// Terms and indexes must be below this limit, so that arithmetic on them cannot overflow.
const TERM_AND_INDEX_LIMIT: u64 = 1 << 62;

/// Validates and converts a peer's message. Returns None if it should be dropped silently, like a late one.
pub(crate) fn validate(
    raft: &Raft<LogStorage>,
    message: raftpb::Message,
) -> Result<Option<Message>, RaftError> {
    let from = message.from.unwrap_or_default();
    let kind = message.r#type.unwrap_or_default();

    // A former leader forwards a request to its successor, which may be the member that has sent it.
    let is_request =
        matches!(message.r#type(), raftpb::MessageType::MsgProp | raftpb::MessageType::MsgReadIndex);
    if is_request && from == raft.id {
        return Ok(None);
    }

    let checked = transcode::message_in(message).and_then(|message| {
        check(raft, &message)?;
        Ok(message)
    });
    let message = checked.map_err(|reason| RaftError::Message { from, kind, reason })?;
    history::check(raft, &message)?;
    Ok(normalize(raft, message))
}

/// Validates and converts a snapshot message.
pub(crate) fn validate_snapshot(
    raft: &Raft<LogStorage>,
    message: raftpb::Message,
) -> Result<Message, RaftError> {
    let from = message.from.unwrap_or_default();
    let kind = message.r#type.unwrap_or_default();
    let checked = transcode::message_in(message).and_then(|message| {
        check_header(raft, &message)?;
        check_snapshot(raft, &message)?;
        Ok(message)
    });
    let message = checked.map_err(|reason| RaftError::Message { from, kind, reason })?;
    history::check(raft, &message)?;
    Ok(message)
}

fn check_snapshot(raft: &Raft<LogStorage>, message: &Message) -> Result<(), String> {
    if message.msg_type != MessageType::MsgSnapshot {
        return Err("it is not a snapshot".to_owned());
    }
    let metadata = message.get_snapshot().get_metadata();
    if metadata.index == 0
        || metadata.index >= TERM_AND_INDEX_LIMIT
        || metadata.term == 0
        || metadata.term > message.term
    {
        return Err(format!(
            "its snapshot has an invalid position: entry {} of term {}",
            metadata.index, metadata.term
        ));
    }

    let conf_state = transcode::conf_state_out(metadata.get_conf_state().clone());
    start::check_conf_state(&conf_state).map_err(|error| error.to_string())?;
    if !conf_state.voters.iter().chain(&conf_state.learners).any(|id| *id == raft.id) {
        return Err("its snapshot's configuration does not include this member".to_owned());
    }
    if raft.state == StateRole::Leader && message.term == raft.term {
        return Err(format!("it claims to lead term {}, which this member leads", raft.term));
    }
    Ok(())
}

fn check(raft: &Raft<LogStorage>, message: &Message) -> Result<(), String> {
    check_header(raft, message)?;
    check_body(raft, message)
}

fn check_header(raft: &Raft<LogStorage>, message: &Message) -> Result<(), String> {
    if message.to != raft.id {
        return Err(format!("it is meant for member {:x}", message.to));
    }
    if message.from == 0 || message.from == raft.id {
        return Err("it has no sender".to_owned());
    }
    let largest = [message.term, message.log_term, message.index, message.commit, message.reject_hint]
        .into_iter()
        .max();
    if largest >= Some(TERM_AND_INDEX_LIMIT) {
        return Err("a term or index is out of range".to_owned());
    }
    Ok(())
}

fn check_body(raft: &Raft<LogStorage>, message: &Message) -> Result<(), String> {
    match message.msg_type {
        MessageType::MsgPropose if message.entries.is_empty() => Err("it proposes nothing".to_owned()),
        MessageType::MsgReadIndex | MessageType::MsgReadIndexResp if message.entries.len() != 1 => {
            Err(format!("{} entries instead of one", message.entries.len()))
        }
        MessageType::MsgSnapshot => Err("a snapshot arrived without its data".to_owned()),
        MessageType::MsgPropose | MessageType::MsgReadIndex => Ok(()),
        // All other types carry a term. Raft rejects or drops messages of an old term without reading their contents.
        _ if message.term == 0 => Err("it has no term".to_owned()),
        _ if message.term < raft.term => Ok(()),
        MessageType::MsgAppend => check_append(raft, message),
        MessageType::MsgAppendResponse
            if raft.state == StateRole::Leader
                && message.term == raft.term
                && !message.reject
                && message.index > raft.raft_log.last_index() =>
        {
            Err(format!("it acknowledges entry {}, which was never sent", message.index))
        }
        _ => Ok(()),
    }
}

fn check_append(raft: &Raft<LogStorage>, message: &Message) -> Result<(), String> {
    if raft.state == StateRole::Leader && message.term == raft.term {
        return Err(format!("it claims to lead term {}, which this member leads", raft.term));
    }
    // Raft uses term 0 for an index beyond its log, and would take that for a match.
    if (message.log_term == 0) != (message.index == 0) {
        return Err(format!("entry {} cannot have term {}", message.index, message.log_term));
    }

    let mut term = message.log_term.max(1);
    for (index, entry) in (message.index + 1..).zip(message.entries.iter()) {
        if entry.index != index {
            return Err(format!("entry {} where {index} is expected", entry.index));
        }
        if entry.term < term || entry.term > message.term {
            return Err(format!("entry {index} of term {} after term {term}", entry.term));
        }
        term = entry.term;
    }
    Ok(())
}

/// Adjusts or drops valid messages that raft-rs cannot handle in its current state.
fn normalize(raft: &Raft<LogStorage>, mut message: Message) -> Option<Message> {
    match message.msg_type {
        // Raft panics when it forwards these types with a term set.
        MessageType::MsgPropose | MessageType::MsgReadIndex => message.term = 0,
        // This member is no longer the leader. The requester will retry.
        MessageType::MsgTransferLeader if raft.state != StateRole::Leader => return None,
        // Raft asserts that a new leader's whole log is durable. That normally holds: vote requests are sent only
        // after a sync, and `Node` delays a single voter's campaign until then.
        MessageType::MsgRequestVoteResponse
        | MessageType::MsgRequestPreVoteResponse
        | MessageType::MsgTimeoutNow
            if raft.raft_log.persisted < raft.raft_log.last_index() =>
        {
            return None;
        }
        _ => {}
    }
    Some(message)
}
