//! Finds the chain that holds this member's history.
//!
//! A restored cluster can have the id, indexes and terms of its predecessor. So a member joins a chain only if the
//! chain's end matches its own data. Every writer does so, which keeps the chain valid for as long as the process
//! runs. If two members begin a chain each, all move to the newer one.

use std::io;

use super::context::Context;
use super::position::Position;
use crate::catalog::{self, Chain};
use crate::error::PieceError;
use crate::name::{ChainId, Point};
use crate::piece::{Base, Entry, Hash, Segment};

/// How many of the newest chains are compared with the member.
const MAX_CANDIDATES: usize = 4;
/// How many of a chain's last segments are searched for a request.
const MAX_COMPARED_SEGMENTS: usize = 16;

#[derive(Debug)]
pub(super) enum Found {
    Chain(Position),
    /// The chain ends at an entry that the member has not applied: the member lags, or the history is another.
    Ahead {
        chain: ChainId,
        last: u64,
    },
    /// No chain matches. A new one can have this id.
    Nothing(ChainId),
}

/// The chains with this member's cluster id, oldest first.
pub(super) fn chains_of_cluster(context: &Context) -> io::Result<Vec<ChainId>> {
    let cluster = context.member.facts().cluster_id;
    match catalog::chains(&*context.target) {
        // The first put creates the folder.
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
        chains => Ok(chains?.into_iter().filter(|chain| chain.cluster == cluster).collect()),
    }
}

/// Looks at the archive. `known` is the member's chain so far, and the `foreign` ones hold other histories.
pub(super) fn run(context: &Context, known: Option<Position>, foreign: &[ChainId]) -> io::Result<Found> {
    let target = &*context.target;
    let chains = chains_of_cluster(context)?;
    let is_candidate =
        |id: &&ChainId| !foreign.contains(id) && known.map_or(!context.is_fork, |known| known.chain < **id);
    for &id in chains.iter().rev().take(MAX_CANDIDATES).filter(is_candidate) {
        let chain = Chain::list_end(target, id)?;
        let last_base = chain.bases.last().map(|base| base.point.index);
        let Some(last) = chain.last_segment().map(|segment| segment.last).max(last_base) else { continue };
        if last > context.tap.newest().index {
            return Ok(Found::Ahead { chain: id, last });
        }
        let is_own = match is_own_history(context, &chain) {
            Err(error @ PieceError::Unreadable { .. }) => return Err(io::Error::other(error)),
            // A chain with a damaged end is not worth continuing.
            result => result.unwrap_or(false),
        };
        if is_own && let Some(position) = Position::list(target, id, None)? {
            return Ok(Found::Chain(position));
        }
    }
    if let Some(Position { chain, .. }) = known
        && let Some(position) = Position::list(target, chain, known)?
    {
        return Ok(Found::Chain(position));
    }
    let id = context.clock.micros().max(chains.last().map_or(0, |newest| newest.id.saturating_add(1)));
    Ok(Found::Nothing(ChainId { cluster: context.member.facts().cluster_id, id }))
}

/// Compares the chain's last request with the log. If the log no longer has it, the hash at the chain's end decides.
fn is_own_history(context: &Context, chain: &Chain) -> Result<bool, PieceError> {
    let mut names = chain.segments.clone();
    names.sort_by_key(|name| name.last);
    let final_base =
        chain.bases.last().filter(|base| names.last().is_none_or(|name| name.last <= base.point.index));
    let mut hash_matches = None;
    if let Some(name) = final_base {
        let base = Base::open(&*context.target, name)?;
        hash_matches = compare_hash(context, name.point, base.hash);
        if hash_matches == Some(false) || base.term != context.tap.term_of(name.point.index) {
            return Ok(false);
        }
    }
    let mut final_mark = None;
    for (age, name) in names.iter().rev().take(MAX_COMPARED_SEGMENTS).enumerate() {
        let segment = Segment::read(&*context.target, name)?;
        if age == 0 && final_base.is_none() {
            if segment.entries().last().is_some_and(|entry| entry.term != context.tap.term_of(entry.index)) {
                return Ok(false);
            }
            final_mark = segment.marks.last().copied().filter(|mark| mark.point.index == name.last);
        }
        if let Some(request) = segment.entries().filter(|entry| !entry.data.is_empty()).last() {
            match compare_entry(context, &request) {
                Some(matches) => return Ok(matches),
                None => break,
            }
        }
    }
    Ok(final_mark.map_or(hash_matches, |mark| compare_hash(context, mark.point, mark.hash?)) == Some(true))
}

/// None if the log no longer has the entry.
fn compare_entry(context: &Context, archived: &Entry) -> Option<bool> {
    let entries = context.tap.read(archived.index).ok()??;
    entries.iter().next().map(|(term, data)| archived.matches(term, data))
}

/// None if the store cannot compute the hash, as after a later compaction.
fn compare_hash(context: &Context, point: Point, archived: Hash) -> Option<bool> {
    let root = context.member.root();
    if point.revision > root.view().revision() {
        return Some(false);
    }
    let (hash, compact_revision, _) = root.view().hash_kv(point.revision).ok()?;
    let is_comparable = [compact_revision, root.view().compact_revision()] == [archived.compact_revision; 2];
    is_comparable.then_some(hash == archived.hash)
}
