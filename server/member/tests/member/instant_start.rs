//! A start reads only the necessary parts of the store, however large it is.

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use trilith_disk::{AlignedBuf, File, Layer, Layered};
use trilith_member::config::Config;
use trilith_testkit::Rng;

use crate::harness::{TestNode, config};

/// Counts the bytes read from the store's file.
#[derive(Debug)]
struct ReadCounter(Arc<AtomicU64>);

impl Layer for ReadCounter {
    type FileState = Option<Arc<AtomicU64>>;

    fn opened(&self, path: &Path) -> Self::FileState {
        path.ends_with("snap/db").then(|| self.0.clone())
    }

    fn read_exact_at(read: &Self::FileState, file: &dyn File, buf: &mut [u8], offset: u64) -> io::Result<()> {
        if let Some(read) = read {
            read.fetch_add(buf.len() as u64, Ordering::Relaxed);
        }
        file.read_exact_at(buf, offset)
    }

    fn read_direct_at(
        read: &Self::FileState,
        file: &dyn File,
        offset: u64,
        len: usize,
    ) -> io::Result<AlignedBuf> {
        if let Some(read) = read {
            read.fetch_add(len as u64, Ordering::Relaxed);
        }
        file.read_direct_at(offset, len)
    }
}

/// The number of bytes that a start reads from the store until the first linearizable read has succeeded, and the size
/// of the store.
fn bytes_read_at_start(keys: usize) -> (u64, u64) {
    let mut node = TestNode::new();
    for n in 0..keys {
        node.put(&format!("k{n:06}"), &Rng::new(n as u64).bytes(130).escape_ascii().to_string());
    }
    let disk = node.restart().disk;
    let read = Arc::new(AtomicU64::new(0));
    let counting = Layered(Arc::new(disk.clone()), ReadCounter(Arc::clone(&read)));
    let config = Config { disk: Arc::new(counting), ..config(&disk) };
    let mut node = TestNode::with(config, disk).unwrap();
    assert!(node.get("k000000").is_some());
    (read.load(Ordering::Relaxed), node.handle.status().db_size_in_use)
}

#[test]
fn bytes_read_at_start_barely_grow_with_the_store() {
    let (small, small_size) = bytes_read_at_start(20);
    let (large, large_size) = bytes_read_at_start(12_000);
    assert!(large_size > 50 * small_size, "{small_size} and {large_size} bytes in use");
    // The meta pages, bitmaps and roots, and a few more levels of the trees that are searched.
    assert!(large <= small + 20 * 4096, "{large} bytes read of {large_size}, {small} of {small_size}");
    assert!(large < large_size / 20, "{large} bytes read of {large_size}");
}
