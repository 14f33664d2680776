//! Measures the latency of the disk while a server uses it: a control thread writes and syncs small blocks directly,
//! in place, like a write-ahead log. Only what the server's clients wait beyond that is caused by the server.

use std::fs::OpenOptions;
use std::io::Write;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use trilith_system::Result;
use trilith_system::latency::Latencies;

const BLOCK_BYTES: usize = 4096;
const BLOCKS: u64 = 1024;
/// The flag of Linux that makes each write durable before it returns.
const O_DSYNC: i32 = 0o10_000;
/// The pause after each write.
const PAUSE: Duration = Duration::from_millis(1);

/// A thread that writes.
#[derive(Debug)]
pub(crate) struct Writer {
    stop: Arc<AtomicBool>,
    thread: JoinHandle<std::io::Result<Latencies>>,
}

impl Writer {
    pub(crate) fn start(dir: &Path) -> Result<Writer> {
        let path = dir.join("syncs");
        let mut file = std::fs::File::create(&path)?;
        (0..BLOCKS).try_for_each(|_| file.write_all(&[1; BLOCK_BYTES]))?;
        file.sync_all()?;
        let file = OpenOptions::new().write(true).custom_flags(O_DSYNC).open(&path)?;
        let stop = Arc::new(AtomicBool::new(false));
        let stopped = stop.clone();
        let thread = std::thread::spawn(move || {
            let mut latencies = Latencies::default();
            for n in 0.. {
                if stopped.load(Ordering::Relaxed) {
                    break;
                }
                let begin = Instant::now();
                file.write_all_at(&[n as u8; BLOCK_BYTES], n % BLOCKS * BLOCK_BYTES as u64)?;
                latencies.add(begin.elapsed());
                std::thread::sleep(PAUSE);
            }
            Ok(latencies)
        });
        Ok(Writer { stop, thread })
    }

    /// Stops the thread. Returns the latencies of its writes.
    pub(crate) fn end(self) -> Result<Latencies> {
        self.stop.store(true, Ordering::Relaxed);
        Ok(self.thread.join().map_err(|_| "the writer panicked")??)
    }
}
