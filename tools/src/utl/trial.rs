//! Loads a snapshot as a restore would, to verify it.

use std::fmt;
use std::path::Path;

use trilith_backup::Identities;
use trilith_engine::snapshot::Format;
use trilith_engine::{KeyRange, StoreError, View};

use super::files::open_bolt;
use super::snapshot::{Accept, Snapshot};
use super::unpack;
use crate::exit::Failure;

/// What a restore of a snapshot contains.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Verified {
    pub(crate) revision: i64,
    pub(crate) compact_revision: i64,
    /// The keys that are live at the revision.
    pub(crate) keys: u64,
    pub(crate) hash_kv: u32,
}

impl Verified {
    pub(super) fn of(view: View<'_>) -> Result<Verified, StoreError> {
        let (hash_kv, compact_revision, revision) = view.hash_kv(0)?;
        // Skips the empty key that `--bump-revision` adds, which no client can read.
        let keys = view.keys(KeyRange { start: b"\0", end: Some(b"") }, 0)?.remaining()?;
        Ok(Verified { revision, compact_revision, keys, hash_kv })
    }
}

impl fmt::Display for Verified {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Verified { revision, compact_revision, keys, hash_kv } = self;
        write!(f, "revision={revision} keys={keys} hashkv={hash_kv} compact-revision={compact_revision}")
    }
}

/// Checks the SHA-256, the structure and the entries of a snapshot.
pub(crate) async fn verify_snapshot(path: &Path, identities: Identities) -> Result<Verified, Failure> {
    let path = path.to_owned();
    let verify = move || {
        unpack::unpack(&path, &identities)?;
        let snapshot = Snapshot::open(&path)?;
        let store = snapshot.load(Accept::Verified)?;
        match snapshot.format {
            // The import has read every entry, but not the freelist.
            Format::Bolt => open_bolt(&path)?.check()?,
            // Their pages are read only on demand.
            Format::Image | Format::Store => store.check()?,
        }
        Ok(Verified::of(store.view())?)
    };
    tokio::task::spawn_blocking(verify).await.map_err(Failure::error)?
}
