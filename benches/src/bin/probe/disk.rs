//! Measures the latency of the disk while a server uses it: a control thread writes and syncs small blocks directly,
//! in place, like a write-ahead log. Only what the server's clients wait beyond that is caused by the server.

use std::fs::{File, OpenOptions};
use std::io::Write;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use trilith_system::Result;
use trilith_system::latency::Latencies;

const BLOCK_BYTES: usize = 4096;
const BLOCKS: u64 = 1024;
/// The flag of Linux that makes each write durable before it returns.
const O_DSYNC: i32 = 0o10_000;
/// The pause after each write.
const PAUSE: Duration = Duration::from_millis(1);

/// Creates the file with all its blocks, so that no later write allocates one.
pub(crate) fn prepare(dir: &Path) -> Result<File> {
    let path = dir.join("syncs");
    let mut file = File::create(&path)?;
    (0..BLOCKS).try_for_each(|_| file.write_all(&[1; BLOCK_BYTES]))?;
    file.sync_all()?;
    Ok(OpenOptions::new().write(true).custom_flags(O_DSYNC).open(&path)?)
}

/// Writes until `stop` is set. Returns the latencies of the writes.
pub(crate) fn write(file: &File, stop: &AtomicBool) -> Result<Latencies> {
    let mut latencies = Latencies::default();
    for n in (0_u64..).take_while(|_| !stop.load(Ordering::Relaxed)) {
        let begin = Instant::now();
        file.write_all_at(&[n as u8; BLOCK_BYTES], n % BLOCKS * BLOCK_BYTES as u64)?;
        latencies.add(begin.elapsed());
        std::thread::sleep(PAUSE);
    }
    Ok(latencies)
}
