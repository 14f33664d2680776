//! Finds the chain that holds this member's history.
//!
//! A restored cluster can have the id, indexes and terms of its predecessor. So a member joins a chain only if the
//! chain's end matches its own data. A copy of a member can pass that test and then diverge, so writers keep
//! comparing. If two members begin a chain each, all move to the newer one.

use std::io;

use super::context::Context;
use super::position::Position;
use crate::catalog::{self, Chain};
use crate::error::PieceError;
use crate::name::{ChainId, Point, SEGMENTS_PER_GROUP, SegmentName};
use crate::piece::{Base, Entry, Hash, Segment};

/// How many of the newest chains are compared with the member.
const MAX_CANDIDATES: usize = 4;
/// How many of a chain's last segments are searched for a request.
const MAX_COMPARED_SEGMENTS: usize = 16;

#[derive(Debug)]
pub(super) enum PollResult {
    /// The member's own chain.
    Chain(Position),
    /// The chain ends at an entry that the member has not applied: the member lags, or the history is another.
    Ahead { chain: ChainId, last: u64 },
    /// Another history has been written to the known chain.
    TwoHistories(ChainId),
    /// No chain matches.
    Nothing {
        /// An id for a new chain.
        chain: ChainId,
        /// The end of the newest chain, if the log no longer reaches back to it.
        gap_after: Option<Point>,
    },
}

/// The chains with this member's cluster id, oldest first.
pub(super) fn chains_of_cluster(context: &Context) -> io::Result<Vec<ChainId>> {
    let cluster = context.cluster_id;
    match catalog::chains(&*context.target) {
        // The first put creates the folder.
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
        chains => Ok(chains?.into_iter().filter(|chain| chain.cluster == cluster).collect()),
    }
}

/// Lists only the newest segments of the known chain. Returns the new position if they are regular: they
/// have no gap or overlap, and exactly one member has added to them. Anything else needs [`run`].
pub(super) fn follow(context: &Context, known: Position, writes: bool) -> io::Result<Option<Position>> {
    let Some(base) = known.base.filter(|_| !known.lacks_base()) else { return Ok(None) };
    let mut chain =
        Chain { id: known.chain, bases: Vec::new(), segments: Vec::new(), groups: Vec::new(), bytes: 0 };

    // List the folder of the last known segment, and the next ones while they are full.
    let mut group = known.next_number.saturating_sub(1) / SEGMENTS_PER_GROUP;
    loop {
        chain.list_group(&*context.target, group)?;
        let next_group = |name: &SegmentName| name.number.saturating_add(1) / SEGMENTS_PER_GROUP;
        match chain.segments.iter().map(next_group).max() {
            Some(next) if next > group => group = next,
            _ => break,
        }
    }

    let mut position = known;
    chain.segments.iter().for_each(|segment| position.add(segment));
    let mut pairs = chain.segments.windows(2).filter(|pair| pair[1].last > base.point.index);
    let is_seamless = pairs.all(|pair| pair[0].last.checked_add(1) == Some(pair[1].first))
        && chain.last_segment().is_some_and(|segment| segment.last == position.written.last)
        && !position.lacks_base();
    let has_other_writer = position.written.last > known.written.last;
    let is_regular = is_seamless
        && if writes { !has_other_writer && !has_two_histories(context, &chain) } else { has_other_writer };
    Ok(is_regular.then_some(position))
}

/// Searches the whole archive. `known` is the member's chain so far, and the `foreign` ones hold other histories.
pub(super) fn run(
    context: &Context,
    known: Option<Position>,
    foreign: &[ChainId],
    writes: bool,
) -> io::Result<PollResult> {
    let target = &*context.target;
    let chains = chains_of_cluster(context)?;

    // Join the newest chain that matches. A member that has a chain moves only to a newer one.
    let is_candidate =
        |id: &&ChainId| !foreign.contains(id) && known.map_or(!context.is_fork, |known| known.chain < **id);
    let mut newest_end = None;
    for &id in chains.iter().rev().take(MAX_CANDIDATES).filter(is_candidate) {
        let chain = Chain::list_end(target, id)?;
        let last_base = chain.bases.last().map(|base| base.point.index);
        let Some(last) = chain.last_segment().map(|segment| segment.last).max(last_base) else { continue };
        if last > context.feed.newest().index {
            return Ok(PollResult::Ahead { chain: id, last });
        }

        let points =
            chain.last_segment().map(|name| name.point).max(chain.bases.last().map(|name| name.point));
        newest_end = newest_end.or(points.map(|point| (last, point)));
        let is_own = match is_own_history(context, &chain) {
            Err(error @ PieceError::Unreadable { .. }) => return Err(io::Error::other(error)),
            // A chain with a damaged end is not worth continuing.
            result => result.unwrap_or(false),
        };
        if is_own && let Some(position) = Position::list(target, id, None)? {
            return Ok(PollResult::Chain(position));
        }
    }

    // Otherwise stay with the known chain, unless a copy of this cluster has written to it.
    if let Some(known) = known.filter(|_| writes) {
        let chain = Chain::list_end(target, known.chain)?;
        if let Some(name) = chain.last_segment().filter(|name| name.last > context.feed.newest().index) {
            return Ok(PollResult::Ahead { chain: chain.id, last: name.last });
        }
        if has_two_histories(context, &chain) {
            return Ok(PollResult::TwoHistories(chain.id));
        }
    }
    if let Some(Position { chain, .. }) = known
        && let Some(position) = Position::list(target, chain, known)?
    {
        return Ok(PollResult::Chain(position));
    }

    // A new chain must sort after all others, even if the clock was set back.
    let id = context.clock.micros().max(chains.last().map_or(0, |newest| newest.id.saturating_add(1)));
    let gap_after =
        newest_end.filter(|(last, _)| context.feed.read(last + 1).is_err()).map(|(_, point)| point);
    Ok(PollResult::Nothing { chain: ChainId { cluster: context.cluster_id, id }, gap_after })
}

/// Whether the chain's last request contradicts the log, or its last two overlapping segments each other.
fn has_two_histories(context: &Context, chain: &Chain) -> bool {
    let read = |name: &SegmentName| Segment::read(&*context.target, name).ok();
    let request = chain.last_segment().and_then(read).and_then(|segment| last_request(&segment));
    if request.is_some_and(|request| compare_entry(context, &request) == Some(false)) {
        return true;
    }

    let overlap = chain.segments.windows(2).rfind(|pair| pair[1].first <= pair[0].last);
    overlap.and_then(|pair| read(&pair[0]).zip(read(&pair[1]))).is_some_and(|(one, other)| {
        let shared = one.entries().skip_while(|entry| entry.index < other.name.first);
        shared.zip(other.entries()).any(|(one, other)| one != other)
    })
}

fn last_request(segment: &Segment) -> Option<Entry> {
    segment.entries().filter(|entry| !entry.data.is_empty()).last()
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
        if hash_matches == Some(false) || base.term != context.feed.term_of(name.point.index) {
            return Ok(false);
        }
    }

    let mut final_sample = None;
    for (age, name) in names.iter().rev().take(MAX_COMPARED_SEGMENTS).enumerate() {
        let segment = Segment::read(&*context.target, name)?;
        if age == 0 && final_base.is_none() {
            if segment.entries().last().is_some_and(|entry| entry.term != context.feed.term_of(entry.index)) {
                return Ok(false);
            }
            final_sample = segment.marks.last().copied().filter(|sample| sample.point.index == name.last);
        }
        if let Some(request) = last_request(&segment) {
            match compare_entry(context, &request) {
                Some(matches) => return Ok(matches),
                None => break,
            }
        }
    }

    Ok(final_sample.map_or(hash_matches, |sample| compare_hash(context, sample.point, sample.hash?))
        == Some(true))
}

/// None if the log no longer has the entry.
fn compare_entry(context: &Context, archived: &Entry) -> Option<bool> {
    let entries = context.feed.read(archived.index).ok()??;
    entries.iter().next().map(|(term, data)| archived.matches(term, data))
}

/// None if the store cannot compute the hash, as after a later compaction.
fn compare_hash(context: &Context, point: Point, archived: Hash) -> Option<bool> {
    let root = context.root()?;
    if point.revision > root.view().revision() {
        return Some(false);
    }
    let (hash, compact_revision, _) = root.view().hash_kv(point.revision).ok()?;
    let is_comparable = [compact_revision, root.view().compact_revision()] == [archived.compact_revision; 2];
    is_comparable.then_some(hash == archived.hash)
}
