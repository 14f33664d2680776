//! Keeps a restore from moving the revision backwards unnoticed.
//!
//! Clients remember the revisions of every earlier history, also of one that a previous restore has bumped. So all
//! chains count, whichever of them is restored.

use trilith_backup::Chain;

use crate::terminal::print_err;

/// A revision that no chain exceeds.
pub(super) fn highest(chains: &[Chain]) -> u64 {
    chains.iter().map(revision_bound).max().unwrap_or(0)
}

/// A revision that no entry of the chain exceeds. Each entry after the last sample may have added one.
fn revision_bound(chain: &Chain) -> u64 {
    let Some(mark) = chain.points().max() else { return 0 };
    mark.revision.unsigned_abs() + chain.last_index().saturating_sub(mark.index)
}

/// Warns if a chain has recorded a higher revision than the result of the restore has.
pub(super) fn warn_if_lower(chains: &[Chain], revision: i64) {
    let marks = chains.iter().flat_map(|chain| chain.points().map(|mark| (mark.revision, chain.id)));
    if let Some((highest, chain)) = marks.max().filter(|(highest, _)| *highest > revision) {
        print_err(format_args!(
            "Warning: the revision goes back from {highest}, which {chain} has reached, to {revision}. Clients that \
             have seen a higher revision, such as Kubernetes, miss changes or stall. Before they use the result, \
             restore again with --bump-from-highest --bump-revision 1000000000 --mark-compacted"
        ));
    }
}
