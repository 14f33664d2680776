//! Trilith's engine, LMDB and redb behind one trait. `main.rs` measures them in CPU time, `benches/engine.rs` in
//! elapsed time.
//!
//! Each engine stores what etcd needs: a tree from revision to pair, and an index from key and revision to the data
//! that the next put needs. A put looks up the newest version of its key and adds an entry to both trees. 100 puts
//! form one transaction. It becomes visible at once but is not synced, since the raft log makes it durable.

mod lmdb;
mod ours;
mod redb;

pub use lmdb::Lmdb;
pub use ours::Ours;
pub use redb::Redb;

use std::path::Path;

/// The server's allocator.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// Any error ends the run.
pub type Outcome<T> = Result<T, Box<dyn std::error::Error>>;

/// Puts per transaction.
pub const BATCH: usize = 100;
/// Puts between two syncs.
pub const SYNC_EVERY: usize = 200_000;
/// Size of a value in bytes.
pub const VALUE_BYTES: usize = 256;
/// Pairs read by a scan.
pub const SCANNED: usize = 100_000;

/// A storage engine to measure.
pub trait Engine: Sized {
    /// The name in the results.
    const NAME: &'static str;

    /// Creates an empty store in an empty directory.
    fn create(dir: &Path) -> Outcome<Self>;

    /// Puts the keys in one transaction, all with the same value.
    fn put(&mut self, keys: &[[u8; 8]], value: &[u8]) -> Outcome<()>;

    /// Makes all earlier puts durable.
    fn sync(&mut self) -> Outcome<()>;

    /// Calls `each` with the newest pair of each key.
    fn get(&self, keys: &[[u8; 8]], each: &mut dyn FnMut(&[u8])) -> Outcome<()>;

    /// Calls `each` with the first `count` pairs, in order of their revisions.
    fn scan(&self, count: usize, each: &mut dyn FnMut(&[u8])) -> Outcome<()>;
}

/// The key of a pair: main revision, `_` and sub revision.
pub fn revision_key(main: u64, sub: u64) -> [u8; 17] {
    let mut key = [b'_'; 17];
    key[..8].copy_from_slice(&main.to_be_bytes());
    key[9..].copy_from_slice(&sub.to_be_bytes());
    key
}

/// The key of an index entry: user key, main and sub revision.
pub fn index_key(key: &[u8; 8], main: u64) -> [u8; 20] {
    let mut bytes = [0; 20];
    bytes[..8].copy_from_slice(key);
    bytes[8..16].copy_from_slice(&main.to_be_bytes());
    bytes
}

/// An index value for the other engines, as long as ours: version and create revision.
pub fn index_value(version: u32, created: u64) -> [u8; 8] {
    let mut bytes = [0; 8];
    bytes[..3].copy_from_slice(&version.to_le_bytes()[..3]);
    bytes[3..].copy_from_slice(&created.to_le_bytes()[..5]);
    bytes
}

/// Decodes an index value: version and create revision.
pub fn parse_index_value(bytes: &[u8]) -> (u32, u64) {
    let (mut version, mut created) = ([0; 4], [0; 8]);
    version[..3].copy_from_slice(&bytes[..3]);
    created[..5].copy_from_slice(&bytes[3..8]);
    (u32::from_le_bytes(version), u64::from_le_bytes(created))
}

/// Encodes a pair about as long as etcd's: key, value and three numbers.
pub fn pair(buffer: &mut Vec<u8>, key: &[u8; 8], value: &[u8], main: u64, version: u32, created: u64) {
    buffer.clear();
    buffer.extend_from_slice(key);
    buffer.extend_from_slice(&main.to_le_bytes()[..5]);
    buffer.extend_from_slice(&index_value(version, created));
    buffer.extend_from_slice(value);
}
