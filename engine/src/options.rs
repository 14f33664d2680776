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
    /// Whether to read clean pages through a memory map. Otherwise, and always on a simulated disk, they are read
    /// with pread into a bounded cache.
    pub map: bool,
    /// A checkpoint is due when dirty nodes take this many bytes. Also the capacity of the cache.
    pub dirty_bytes_max: usize,
    /// Whether to compress large values where that saves space.
    pub compress: bool,
}
