//! What the meta page says about a store, read without opening, locking or changing the file.

use std::io;
use std::path::Path;

use trilith_disk::{Disk, Open};

use crate::file::meta::{HISTORY_ID, Meta};
use crate::tree_id::TreeId;

/// A summary of a store's newest checkpoint.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Header {
    /// Raft index and term of the last applied entry.
    pub applied: (u64, u64),
    /// The counter [`HISTORY_ID`].
    pub history: u64,
    /// The number of members in the cluster.
    pub members: u64,
    /// Whether the store has a key or a cluster version. A new cluster gets neither before it has a leader.
    pub has_data: bool,
}

impl Header {
    /// Returns None if neither meta page is readable and intact. Errors: the file cannot be opened.
    pub fn read(disk: &dyn Disk, path: &Path) -> io::Result<Option<Header>> {
        let file = disk.open(path, Open::ReadOnly)?;
        Ok(Meta::newest(file.as_ref()).map(|meta| {
            let entries = |tree: TreeId| meta.roots[tree as usize].map_or(0, |link| link.sums.count);
            Header {
                applied: meta.applied,
                history: meta.counters[HISTORY_ID],
                members: entries(TreeId::Members),
                has_data: entries(TreeId::Key) > 0 || entries(TreeId::Cluster) > 0,
            }
        }))
    }
}
