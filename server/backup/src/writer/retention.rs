//! Deletes the pieces that the policy no longer needs.
//!
//! Only recognised names in chains of this cluster id are deleted. No base is deleted before the newest one has been
//! read back intact. Bases go before their segments, so an interrupted run leaves nothing that only appears
//! restorable.

use std::io;
use std::time::Duration;

use trilith_member::pace::Pacer;
use trilith_objects::BackupTarget;

use super::checksum;
use super::context::{Context, Policy};
use super::orphans::TopLevel;
use crate::catalog::Chain;
use crate::error::PieceError;
use crate::name::{BaseName, ChainId};
use crate::piece::Base;

/// The most bases that one run deletes for their age. It limits the harm of a clock that jumps ahead.
const MAX_AGED_BASES_PER_RUN: usize = 2;

#[derive(Debug, thiserror::Error)]
pub(super) enum Failure {
    #[error(transparent)]
    Target(#[from] io::Error),
    #[error("{1}")]
    ReadBack(BaseName, PieceError),
}

/// Applies the policy to the member's chain and to its predecessors.
pub(super) fn run(context: &Context, id: ChainId) -> Result<(), Failure> {
    let (target, policy) = (&*context.target, &context.policy);
    let chain = Chain::list_bases(target, id)?;
    let Some(newest) = chain.bases.last() else { return Ok(()) };
    let ages: Vec<Duration> = chain.bases.iter().map(|base| context.since(base.point.micros)).collect();
    let expired = expired_bases(policy, &ages);
    let predecessors = expired_predecessors(context, newest)?;

    if expired > 0 || !predecessors.is_empty() {
        read_back(context, newest).map_err(|error| Failure::ReadBack(*newest, error))?;
        log::info!(bases = expired, chains = predecessors.len(); "deleting expired backups");
    }

    for chain in predecessors {
        assert!(
            chain.id < id && chain.id.cluster == id.cluster,
            "only earlier chains of this cluster expire"
        );
        delete(target, chain.bases.iter())?;
        checksum::delete_before(target, chain.id, None)?;
        delete_segments(target, chain, u64::MAX)?;
    }

    delete(target, chain.bases[..expired].iter())?;
    checksum::delete_before(target, id, Some(chain.bases[expired]))?;
    let oldest_kept = chain.bases[expired].point.index;
    Ok(delete_segments(target, chain, oldest_kept)?)
}

/// Whether a base that is gone may have expired, given the bases that are left.
pub(super) fn may_have_expired(context: &Context, gone: &BaseName, left: &[BaseName]) -> bool {
    let bases = [gone].into_iter().chain(left.iter().filter(|base| *base > gone));
    let ages: Vec<Duration> = bases.map(|base| context.since(base.point.micros)).collect();
    expired_bases(&context.policy, &ages) > 0
}

fn is_too_old(policy: &Policy, age: Duration) -> bool {
    !policy.max_age.is_zero() && age >= policy.max_age
}

/// How many bases have expired, given their ages from the oldest on. A base serves restores until the next one.
fn expired_bases(policy: &Policy, ages: &[Duration]) -> usize {
    let by_age = ages.iter().skip(1).take_while(|age| is_too_old(policy, **age)).count();
    let by_count = if policy.max_bases == 0 { 0 } else { ages.len().saturating_sub(policy.max_bases) };
    let expired = by_age.min(MAX_AGED_BASES_PER_RUN).max(by_count);
    assert!(expired < ages.len(), "the newest base never expires");
    expired
}

/// Earlier chains expire only by age, counted from the start of their successor, and once the own base has reached
/// their revision. An orphaned chain never expires: it may be all that is left of the cluster's data.
fn expired_predecessors(context: &Context, own: &BaseName) -> io::Result<Vec<Chain>> {
    let is_old = |micros| is_too_old(&context.policy, context.since(micros));
    let mut expired = Vec::new();
    let TopLevel { chains, markers } = TopLevel::list(context)?;
    let may_expire = |id: ChainId| id < own.chain && markers.iter().all(|marker| marker.orphan != id);
    for pair in chains.windows(2).filter(|pair| may_expire(pair[0]) && is_old(pair[1].id)) {
        let chain = Chain::list_end(&*context.target, pair[0])?;
        if chain.points().max().is_some_and(|end| is_old(end.micros) && end.revision <= own.point.revision) {
            expired.push(chain);
        }
    }
    Ok(expired)
}

fn read_back(context: &Context, name: &BaseName) -> Result<(), PieceError> {
    let mut pacer = Pacer::default();
    if name.chain.is_encrypted {
        return checksum::verify(&*context.target, name, || context.pause(&mut pacer));
    }

    let mut base = Base::open(&*context.target, name)?;
    while base.next_block()?.is_some() {
        context.pause(&mut pacer);
    }
    Ok(())
}

/// Deletes the segments that end before an entry.
fn delete_segments(target: &dyn BackupTarget, mut chain: Chain, index: u64) -> io::Result<()> {
    for group in std::mem::take(&mut chain.groups) {
        chain.segments.clear();
        chain.list_group(target, group)?;
        delete(target, chain.segments.iter().filter(|segment| segment.last < index))?;
        if chain.last_segment().is_some_and(|segment| segment.last >= index) {
            break;
        }
    }
    Ok(())
}

fn delete(target: &dyn BackupTarget, names: impl Iterator<Item = impl ToString>) -> io::Result<()> {
    let names: Vec<String> = names.map(|name| name.to_string()).collect();
    if names.is_empty() { Ok(()) } else { target.delete(&names) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_stricter_limit_wins_and_the_newest_base_stays() {
        let expired = |(max_age, max_bases)| {
            let policy =
                Policy { base_interval: Duration::MAX, max_age: Duration::from_secs(max_age), max_bases };
            expired_bases(&policy, &[40, 30, 20, 10].map(Duration::from_secs))
        };
        let limits = [(0, 0), (35, 0), (25, 0), (1, 0), (0, 9), (0, 1), (25, 2), (15, 3)];
        assert_eq!(limits.map(expired), [0, 0, 1, 2, 0, 3, 2, 2]);
    }
}
