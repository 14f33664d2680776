//! Builds raft's initial state: the bootstrap log of a new cluster, or the recovered state after a restart.
//!
//! Raft starts only if the log and the store are consistent. Otherwise the error names the entry at fault.

use std::collections::BTreeSet;

use bytes::Bytes;
use prost::Message as _;
use raft::RaftState;
use raft::eraftpb::Entry;
use trilith_proto::raftpb;
use trilith_wal::Replay;

use crate::error::RaftError;
use crate::storage::LogStorage;
use crate::transcode;

/// Builds the bootstrap log, which is identical on all members: one committed entry at term 1 for each peer, in id
/// order. Returns the storage, the entries and the hard state.
pub(crate) fn bootstrap(
    peers: &[(u64, Bytes)],
) -> Result<(LogStorage, Vec<Entry>, raftpb::HardState), RaftError> {
    let mut peers: Vec<&(u64, Bytes)> = peers.iter().collect();
    peers.sort_unstable_by_key(|(id, _)| *id);
    let conf_state = raftpb::ConfState {
        voters: peers.iter().map(|(id, _)| *id).collect(),
        ..raftpb::ConfState::default()
    };
    check_conf_state(&conf_state)?;
    if peers.is_empty() {
        return Err(RaftError::Config("a new cluster needs at least one member".to_owned()));
    }

    let mut entries = Vec::with_capacity(peers.len());
    for (index, (id, context)) in (1..).zip(peers) {
        let change = raftpb::ConfChange {
            id: None,
            r#type: Some(raftpb::ConfChangeType::ConfChangeAddNode as i32),
            node_id: Some(*id),
            context: Some(context.clone()),
        };
        let entry = raftpb::Entry {
            r#type: Some(raftpb::EntryType::EntryConfChange as i32),
            term: Some(1),
            index: Some(index),
            data: Some(change.encode_to_vec().into()),
        };
        entries.push(transcode::entry_in(entry).map_err(|reason| RaftError::Entry { index, reason })?);
    }

    let hard_state = raftpb::HardState { term: Some(1), vote: Some(0), commit: Some(entries.len() as u64) };
    let mut storage = LogStorage::new(raft_state(&hard_state, conf_state), (0, 0));
    storage.append(entries.clone());
    Ok((storage, entries, hard_state))
}

/// Fails as [`Node::restart`](crate::Node::restart) would, if a replayed log does not continue the store.
pub fn check_replay(
    replay: Replay,
    applied: u64,
    applied_term: u64,
    conf_state: raftpb::ConfState,
) -> Result<(), RaftError> {
    restart(replay, applied, applied_term, conf_state).map(drop)
}

/// Builds the storage from a replayed log. `applied`, `applied_term` and `conf_state` come from the store.
pub(crate) fn restart(
    replay: Replay,
    applied: u64,
    applied_term: u64,
    conf_state: raftpb::ConfState,
) -> Result<LogStorage, RaftError> {
    check_conf_state(&conf_state)?;

    let earlier = replay.earlier;
    let mut entries = Vec::with_capacity(replay.entries.len());
    for entry in replay.entries {
        let index = entry.index.unwrap_or_default();
        entries.push(transcode::entry_in(entry).map_err(|reason| RaftError::Entry { index, reason })?);
    }

    let commit = replay.hard_state.commit();
    let Some(first) = entries.first().map(|entry| entry.index) else {
        // There is nothing to replay, but a log that belongs to this store must reach the applied index.
        if replay.last_index < applied {
            return Err(RaftError::Missing { applied, last: replay.last_index });
        }
        let snapshot_index =
            replay.snapshots.iter().filter_map(|marker| marker.index).max().unwrap_or_default();
        if snapshot_index > applied {
            return Err(RaftError::Gap { applied, first: snapshot_index + 1 });
        }
        if commit > applied {
            return Err(RaftError::Commit { commit, last: applied });
        }

        let hard_state = recover_hard_state(&replay.hard_state, applied, applied_term);
        let mut storage = LogStorage::new(raft_state(&hard_state, conf_state), (applied, applied_term));
        if replay.after == applied {
            storage.set_history(&earlier);
        }
        return Ok(storage);
    };

    check_entries(&entries, first, if first == applied + 1 { applied_term } else { 0 })?;
    let last = entries[entries.len() - 1].index;
    if first > applied + 1 {
        return Err(RaftError::Gap { applied, first });
    }
    if last < applied {
        return Err(RaftError::Missing { applied, last });
    }
    if commit > last {
        return Err(RaftError::Commit { commit, last });
    }
    if applied >= first {
        let log = entries[(applied - first) as usize].term;
        if log != applied_term {
            return Err(RaftError::Term { index: applied, log, store: applied_term });
        }
    }

    // Raft needs the term of the entry before the tail. It is the store's term, or 0 at the start of the log.
    // Otherwise the first replayed entry takes that role.
    let compacted = if first == applied + 1 {
        (applied, applied_term)
    } else if first == 1 {
        (0, 0)
    } else {
        let entry = entries.remove(0);
        (entry.index, entry.term)
    };

    let last_term = entries.last().map_or(compacted.1, |entry| entry.term);
    let hard_state = recover_hard_state(&replay.hard_state, applied, last_term);
    let mut storage = LogStorage::new(raft_state(&hard_state, conf_state), compacted);
    if compacted.0 == replay.after || compacted.0 == replay.after + 1 {
        storage.set_history(&earlier);
    }
    storage.append(entries);
    Ok(storage)
}

/// The hard state to restart with. The logged commit index may lag, but applied entries were committed. A torn batch
/// may also have lost the term of its entries. It is safe to raise both.
fn recover_hard_state(logged: &raftpb::HardState, applied: u64, last_term: u64) -> raftpb::HardState {
    let term = logged.term().max(last_term);
    raftpb::HardState {
        term: Some(term),
        vote: Some(vote_in(logged, term)),
        commit: Some(logged.commit().max(applied)),
    }
}

/// The member that this one voted for in `term`, or 0. A vote counts only in the term in which it was logged.
fn vote_in(logged: &raftpb::HardState, term: u64) -> u64 {
    trilith_failpoint::plant!("bugForgetVote", 0);
    if logged.term() == term { logged.vote() } else { 0 }
}

fn raft_state(hard_state: &raftpb::HardState, conf_state: raftpb::ConfState) -> RaftState {
    RaftState::new(transcode::hard_state_in(hard_state), transcode::conf_state_in(conf_state))
}

/// Checks that indexes are consecutive from `first`, and that terms never decrease from `term`.
fn check_entries(entries: &[Entry], first: u64, mut term: u64) -> Result<(), RaftError> {
    for (index, entry) in (first.max(1)..).zip(entries) {
        if entry.index != index {
            return Err(RaftError::Entry {
                index,
                reason: format!("the log has entry {} there", entry.index),
            });
        }
        if entry.term < term || entry.term == 0 {
            return Err(RaftError::Entry { index, reason: format!("term {} after term {term}", entry.term) });
        }
        term = entry.term;
    }
    Ok(())
}

/// Validates a configuration. raft-rs panics on an inconsistent one.
pub(crate) fn check_conf_state(state: &raftpb::ConfState) -> Result<(), RaftError> {
    if !state.voters_outgoing.is_empty() || !state.learners_next.is_empty() || state.auto_leave == Some(true)
    {
        return Err(RaftError::Config("joint configurations are not supported".to_owned()));
    }
    let mut seen = BTreeSet::from([0]);
    for id in state.voters.iter().chain(&state.learners) {
        if !seen.insert(*id) {
            return Err(RaftError::Config(format!("member {id:x} is listed twice or has an invalid id")));
        }
    }
    if state.voters.is_empty() && !state.learners.is_empty() {
        return Err(RaftError::Config("it has learners, but no voter".to_owned()));
    }
    Ok(())
}
