//! Restores a snapshot into a temporary store, to verify it or to compute its HashKV.

use std::fmt;
use std::path::Path;

use trilith_backup::Identities;
use trilith_engine::bolt::{BoltError, BoltFile, Import, Imported};
use trilith_engine::{KeyRange, Store, StoreError, View};

use super::files::{cores, import_options, import_with_progress, open_bolt, read_store};
use super::unnamed::ScratchDir;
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

/// Checks the SHA-256, the structure and the entries of a snapshot. Dropping the future removes the temporary store.
pub(crate) async fn verify_snapshot(path: &Path, identities: Identities) -> Result<Verified, Failure> {
    let scratch = ScratchDir::new()?;
    let (from, to) = (path.to_owned(), scratch.path("db"));
    let verify = move || {
        unpack::unpack(&from, &identities)?;
        let file = open_bolt(&from).map_err(Failure::error)?;
        file.with_hash_check(cores(), || check_and_import(&file, &to)).map_err(Failure::error)?;
        Ok(Verified::of(read_store(&to)?.view())?)
    };
    tokio::task::spawn_blocking(verify).await.map_err(Failure::error)?
}

/// Like [`restore`], but also checks the SHA-256 if the file has one.
pub(super) fn restore_checked(from: &Path, to: &Path) -> Result<Store, Failure> {
    let file = open_bolt(from).map_err(Failure::error)?;
    let import = || check_and_import(&file, to);
    let imported = if file.has_hash() { file.with_hash_check(cores(), import) } else { import() };
    imported.map_err(Failure::error)?;
    read_store(to)
}

/// Checks the structure of a bbolt file, and imports it. The file needs no SHA-256.
pub(super) fn restore(from: &Path, to: &Path) -> Result<Store, Failure> {
    open_bolt(from).and_then(|file| check_and_import(&file, to)).map_err(Failure::error)?;
    read_store(to)
}

fn check_and_import(file: &BoltFile, to: &Path) -> Result<Imported, BoltError> {
    import_with_progress(file, &Import { skip_hash_check: true, ..import_options(to) })
}
