//! Finds the chain that holds this member's history.
//!
//! A restored cluster can have the id, indexes and terms of its predecessor. So a member joins a chain only if the
//! chain's end matches its own data. A copy of a member can pass that test and then diverge, so writers keep
//! comparing. If two members begin a chain each, all move to the newer one.
//!
//! A member with recipients considers only encrypted chains. One without them writes nothing beside such a chain.

use std::io;
use std::time::Duration;

use super::compare::{has_two_histories, is_own_history};
use super::context::Context;
use super::orphans::TopLevel;
use super::position::Position;
use super::report;
use crate::catalog::Chain;
use crate::error::PieceError;
use crate::name::{ChainId, Point, SEGMENTS_PER_GROUP, SegmentName};

/// How many of the newest chains are compared with the member.
const MAX_CANDIDATES: usize = 4;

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
    let TopLevel { chains, mut markers } = TopLevel::list(context)?;
    let found = find(context, &chains, known, foreign, writes)?;
    if let PollResult::Chain(position) = &found {
        markers.retain(|marker| marker.successor == position.chain);
        report::orphans(context, &markers);
    }
    Ok(found)
}

fn find(
    context: &Context,
    chains: &[ChainId],
    known: Option<Position>,
    foreign: &[ChainId],
    writes: bool,
) -> io::Result<PollResult> {
    let (target, is_encrypted) = (&*context.target, context.recipients.is_some());
    if let Some(chain) = chains.iter().find(|chain| chain.is_encrypted && !is_encrypted) {
        return Err(io::Error::other(format!(
            "{chain} is encrypted, so this member adds no unencrypted pieces; give it --trilith-backup-recipient, \
             or give the cluster another target"
        )));
    }

    // Join the newest chain that matches. A member that has a chain moves only to a newer one.
    let is_candidate =
        |id: &&ChainId| !foreign.contains(id) && known.map_or(!context.is_fork, |known| known.chain < **id);
    let mut newest_end = None;
    let same_kind = chains.iter().rev().filter(|id| id.is_encrypted == is_encrypted);
    for &id in same_kind.take(MAX_CANDIDATES).filter(is_candidate) {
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
    Ok(PollResult::Nothing { chain: ChainId { cluster: context.cluster_id, id, is_encrypted }, gap_after })
}

/// Returns an unencrypted chain of this cluster that has grown since `own` began, and within the last `time`.
pub(super) fn growing_unencrypted_chain(context: &Context, own: ChainId, time: Duration) -> Option<ChainId> {
    let id = TopLevel::list(context).ok()?.chains.into_iter().rfind(|chain| !chain.is_encrypted)?;
    let written = Chain::list_end(&*context.target, id).ok()?.points().max()?.micros;
    // The id of a chain is the time at which it began.
    (written > own.id && context.since(written) < time).then_some(id)
}
