//! The options for opening a store.

use std::path::PathBuf;
use std::sync::Arc;

use trilith_disk::Disk;

/// How to open a store.
#[derive(Debug, Clone)]
pub struct Options {
    /// The store's file.
    pub path: PathBuf,
    /// The disk that holds the file.
    pub disk: Arc<dyn Disk>,
    /// The memory for the cache and the dirty nodes together, in bytes. The cache yields to the dirty nodes, down to
    /// an eighth of this.
    pub cache_bytes: usize,
    /// While the file has at most this many bytes, the operating system's cache is a second tier. A longer file is
    /// read with O_DIRECT, and kept out of that cache.
    pub os_cache_bytes: u64,
    /// A checkpoint is due when dirty nodes take this many bytes. Those of the index may raise the total to a
    /// quarter of `cache_bytes`.
    pub dirty_bytes_max: usize,
    /// Whether to compress large values where that saves space.
    pub compress: bool,
}
