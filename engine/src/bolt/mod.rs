//! Support for bbolt files, the format of etcd's database: a reader, a writer, and an import into a store.
//!
//! [`BoltFile`] reads what etcd or [`Export`] has written: snapshots, which end with a SHA-256, and the database of a
//! data directory. [`import`] creates a store from such a file. [`Export`] streams a root as a snapshot.
//!
//! Memory is bounded, whatever the size of the file. A damaged or truncated file is refused with an error that names
//! the place, and never causes a panic or an endless loop. Entries are copied as they are: this module does not know
//! what a member or a lease is.
//!
//! Both directions run in stages that overlap, each of which hands one batch to the next. The SHA-256 needs page order
//! and the other stages key order, so it has its own reader.

mod buckets;
mod build;
mod entries;
mod eras;
mod error;
mod export;
mod file;
mod format;
mod hash_kv;
mod import;
mod key_pass;
mod kind;
mod part_file;
mod size;
mod status;

#[cfg(test)]
mod import_tests;
#[cfg(test)]
mod size_tests;
#[cfg(test)]
mod tests;

pub use buckets::Bucket;
pub use entries::{Entries, Entry};
pub use error::BoltError;
pub use export::{CHUNK_BYTES, Export, exported_entries};
pub use file::{BoltFile, announced_bytes};
pub use hash_kv::hash_kv;
pub use import::{Import, Imported, consume, import, import_unjudged};
pub use kind::{Kind, kind_of};
pub use status::{Summary, summarize, summarize_root, summarize_root_with_progress};

pub use crate::trailer::{ExportHash, Trailer};

/// Entries of bucket `meta` that our stores keep in the root instead of a tree: index and term of the last applied
/// entry, 8 bytes each, big endian.
const CONSISTENT_INDEX: &[u8] = b"consistent_index";
const TERM: &[u8] = b"term";
