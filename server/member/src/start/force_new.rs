//! `--force-new-cluster`: turns a member that has permanently lost its peers into a single-member cluster.
//!
//! All entries in the log count as committed. Conf changes are appended that make this member a voter and remove all
//! others. They are durable before the member starts, so a crash leaves either the old cluster's log or the new one's.
//!
//! etcd drops entries beyond its stored commit index. Here the stored index may lag, so those entries could include
//! acknowledged writes. Keeping an unacknowledged one is harmless: its client must expect either outcome.
//!
//! A write is acknowledged once a majority has it. After a crash, this member's log may lack the last ones, even if it
//! has acknowledged them itself.
//!
//! No other member of the old cluster may still be running, or the two histories would diverge.

use std::collections::BTreeSet;

use prost::Message;
use trilith_engine::View;
use trilith_proto::raftpb::{ConfChange, ConfChangeType, Entry, EntryType, HardState};
use trilith_raft::RaftError;
use trilith_state::apply::conf_change::promotion;
use trilith_state::apply::members::{self, Member};
use trilith_wal::{EntryRef, Replay, Wal};

use super::old_members::conf_change_of;
use crate::config::Config;
use crate::error::Fatal;

/// Appends the conf changes to both the log and the replay. `applied` and `applied_term` identify the
/// store's last entry.
pub(super) fn remove_other_members(
    config: &Config,
    wal: &mut Wal,
    replay: &mut Replay,
    view: View<'_>,
    (applied, applied_term): (u64, u64),
) -> Result<(), Fatal> {
    // Raft checks these too, but only after the new entries would have left a gap, or committed replaced entries.
    if replay.last_index < applied {
        return Err(RaftError::Missing { applied, last: replay.last_index }.into());
    }
    if let Some(log) = replay.term_of(applied).filter(|term| *term != applied_term) {
        return Err(RaftError::Term { index: applied, log, store: applied_term }.into());
    }

    let own_id = replay.metadata.node_id;
    let last = replay.entries.last().map_or(applied, Entry::index).max(applied);
    let changes = changes(config, view, &replay.entries, own_id)?;
    log::warn!(member:% = format!("{own_id:x}");
        "--force-new-cluster: starting a new cluster with this member as its only one");

    let last_term = replay.entries.last().map_or(0, Entry::term);
    // No leader of the old cluster has written entries of this term.
    let term = replay.hard_state.term().max(last_term) + 1;
    let entry = |(index, change): (u64, &ConfChange)| Entry {
        r#type: Some(EntryType::EntryConfChange.into()),
        term: Some(term),
        index: Some(index),
        data: Some(change.encode_to_vec().into()),
    };
    let mut entries = cancel_own_removal(replay, applied, term);
    entries.extend((last + 1..).zip(&changes).map(entry));
    let last = last + changes.len() as u64;
    let hard_state = HardState { term: Some(term), vote: Some(0), commit: Some(last) };

    let borrowed = entries.iter().map(|entry| EntryRef {
        kind: entry.r#type(),
        term,
        index: entry.index(),
        data: entry.data(),
    });
    wal.append(borrowed, Some(&hard_state), true);
    wal.flush()?;

    replay.entries.extend(entries);
    (replay.hard_state, replay.last_index) = (hard_state, last);
    Ok(())
}

/// A removed id can never be added again, so an uncommitted removal of this member must not commit. Takes the entries
/// from that removal on out of the replay. Returns them in the new term, with an empty entry in its place.
fn cancel_own_removal(replay: &mut Replay, applied: u64, term: u64) -> Vec<Entry> {
    let (own_id, committed) = (replay.metadata.node_id, replay.hard_state.commit().max(applied));
    let removes_this_member = |entry: &Entry| {
        entry.index() > committed
            && conf_change_of(entry).is_some_and(|change| {
                change.r#type() == ConfChangeType::ConfChangeRemoveNode && change.node_id() == own_id
            })
    };

    let first = replay.entries.iter().position(removes_this_member).unwrap_or(replay.entries.len());
    let rewrite = |entry: Entry| match removes_this_member(&entry) {
        true => Entry { term: Some(term), index: entry.index, ..Entry::default() },
        false => Entry { term: Some(term), ..entry },
    };
    replay.entries.drain(first..).map(rewrite).collect()
}

/// The conf changes that leave only this member.
///
/// They make it a voter first, because the last voter cannot be removed. Unapplied conf changes may or may not take
/// effect, so this covers every member they mention. A redundant change is rejected when it is applied.
fn changes(
    config: &Config,
    view: View<'_>,
    entries: &[Entry],
    own_id: u64,
) -> Result<Vec<ConfChange>, Fatal> {
    let change = |kind: ConfChangeType, id: u64, context: Vec<u8>| ConfChange {
        id: None,
        r#type: Some(kind.into()),
        node_id: Some(id),
        context: (!context.is_empty()).then(|| context.into()),
    };

    let state = members::conf_state(view)?;
    // An undecodable entry is reported when it is applied.
    let pending = entries.iter().filter_map(conf_change_of);
    let mut others: BTreeSet<u64> = pending.map(|change| change.node_id()).collect();
    let may_lack_a_vote = !state.voters.contains(&own_id) || others.contains(&own_id);
    others.extend(state.voters.into_iter().chain(state.learners));
    others.remove(&own_id);

    let mut changes = Vec::new();
    if may_lack_a_vote {
        // The first change takes effect if this member is unknown, the second if it is a learner.
        for context in [members::encode(&own_member(config, view, own_id)?), promotion(own_id)] {
            changes.push(change(ConfChangeType::ConfChangeAddNode, own_id, context));
        }
    }
    changes.extend(others.into_iter().map(|id| change(ConfChangeType::ConfChangeRemoveNode, id, Vec::new())));
    Ok(changes)
}

fn own_member(config: &Config, view: View<'_>, own_id: u64) -> Result<Member, Fatal> {
    let stored = members::get(view, own_id)?;
    let configured = config.initial_cluster.iter().find(|peer| peer.name == config.name);
    let peer_urls = configured.map(|peer| peer.peer_urls.clone()).unwrap_or_default();
    Ok(stored.unwrap_or(Member { id: own_id, peer_urls, ..Member::default() }))
}
