//! Protects the backup of a cluster that has started empty by mistake.
//!
//! An *orphaned* chain holds data of this cluster id that a later, empty cluster did not begin with. That can be told
//! only while the new chain is young: its revision may overtake the old one, and retention deletes its beginning. So
//! the writer stores a marker for each orphan before the first base of a chain, without which retention deletes
//! nothing. Only an operator removes a marker.

use std::{fmt, io};

use super::compare::is_own_history;
use super::context::{Context, Founding};
use crate::catalog::Chain;
use crate::error::PieceError;
use crate::name::ChainId;

const MARKER_CONTENT: &str = "A cluster started without the data of the first chain in this file's name. \
                              Delete this file to end the alert, and to let that chain expire.\n";

/// An object that keeps a chain from expiring. It displays as the object's name.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Marker {
    pub(super) orphan: ChainId,
    /// The chain of the cluster that started empty.
    pub(super) successor: ChainId,
}

impl Marker {
    fn parse(name: &str) -> Option<Marker> {
        let (orphan, successor) = name.strip_prefix("keep-")?.split_once("-orphaned-by-")?;
        Some(Marker { orphan: ChainId::parse(orphan)?, successor: ChainId::parse(successor)? })
    }
}

impl fmt::Display for Marker {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "keep-{}-orphaned-by-{}", self.orphan, self.successor)
    }
}

/// The top level of an archive.
#[derive(Debug, Default)]
pub(super) struct TopLevel {
    /// The chains with this member's cluster id, oldest first.
    pub(super) chains: Vec<ChainId>,
    pub(super) markers: Vec<Marker>,
}

impl TopLevel {
    pub(super) fn list(context: &Context) -> io::Result<TopLevel> {
        let listing = match context.target.list("") {
            // The first put creates the folder.
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(TopLevel::default()),
            listing => listing?,
        };
        let chains = listing.folders.iter().filter_map(|name| ChainId::parse(name));
        let mut chains: Vec<_> = chains.filter(|chain| chain.cluster == context.cluster_id).collect();
        chains.sort();

        let markers = listing.objects.iter().filter_map(|object| Marker::parse(&object.name));
        let markers = markers.filter(|marker| chains.contains(&marker.orphan)).collect();
        Ok(TopLevel { chains, markers })
    }
}

/// Stores a marker for each chain that the chain `own` orphans.
pub(super) fn write_markers(context: &Context, own: ChainId) -> io::Result<()> {
    // An entry adds at most one revision, so a store with a higher revision began with data.
    let newest = context.feed.newest();
    if context.founding == Founding::WithData || newest.revision.unsigned_abs() > newest.index {
        return Ok(());
    }

    let TopLevel { chains, markers } = TopLevel::list(context)?;
    for orphan in chains.into_iter().filter(|chain| *chain < own) {
        let marker = Marker { orphan, successor: own };
        if !markers.contains(&marker) && is_orphaned(context, &Chain::list_end(&*context.target, orphan)?)? {
            context.store(&marker.to_string(), MARKER_CONTENT.as_bytes(), None)?;
        }
    }
    Ok(())
}

fn is_orphaned(context: &Context, chain: &Chain) -> io::Result<bool> {
    let Some(end) = chain.points().max().filter(|end| end.revision > 1) else { return Ok(false) };
    let newest = context.feed.newest();
    if end.revision > newest.revision {
        return Ok(true);
    }
    if context.founding != Founding::Automatic {
        return Ok(false);
    }

    // The empty cluster may have overtaken the chain before it reached the target. In doubt, the chain stays.
    match (chain.last_index() <= newest.index).then(|| is_own_history(context, chain)) {
        Some(Err(error @ PieceError::Unreadable { .. })) => Err(io::Error::other(error)),
        is_own => Ok(!matches!(is_own, Some(Ok(true)))),
    }
}
