//! The store, the keys and the clock of `mvcc_bench` and `sums_bench`.

use std::error::Error;
use std::sync::Arc;
use std::time::Duration;

use trilith_disk::RealDisk;
use trilith_engine::{Options, Store};
use trilith_testkit::TempDir;

/// Changes per publish, as on a loaded server.
pub(crate) const BATCH: usize = 100;

type Outcome<T> = Result<T, Box<dyn Error>>;

/// Opens an empty store. Also returns the number of keys and the value that the command line selects.
pub(crate) fn prepare(name: &str, keys: usize) -> Outcome<(TempDir, Store, usize, Vec<u8>)> {
    let mut arguments = std::env::args().skip(1);
    let keys = arguments.next().map_or(Ok(keys), |word| word.parse())?;
    let value_bytes = arguments.next().map_or(Ok(256), |word| word.parse())?;
    let dir = TempDir::new(name);
    let store = Store::open(Options {
        path: dir.join("db"),
        disk: Arc::new(RealDisk),
        cache_bytes: usize::MAX,
        os_cache_bytes: u64::MAX,
        dirty_bytes_max: usize::MAX,
        compress: true,
    })?;
    Ok((dir, store, keys, vec![b'v'; value_bytes]))
}

pub(crate) fn key(number: usize) -> [u8; 8] {
    (number as u64).wrapping_mul(0x9e3779b97f4a7c15).to_be_bytes()
}

/// CPU time used by this thread.
pub(crate) fn cpu_time() -> Duration {
    let text = std::fs::read_to_string("/proc/thread-self/schedstat").unwrap_or_default();
    Duration::from_nanos(text.split(' ').next().and_then(|word| word.parse().ok()).unwrap_or_default())
}
