//! A member's disk I/O without the member: appends to a real log, and random direct reads of pages.

use std::hash::{BuildHasher, RandomState};
use std::io;
use std::path::Path;
use std::time::Duration;

use trilith_disk::{ALIGNMENT, Disk, Open, RealDisk};
use trilith_proto::raftpb::{EntryType, HardState};
use trilith_wal::disk_check::CLIENTS;
use trilith_wal::{EntryRef, IoChoice, Metadata, Options, Wal, WalError};

use super::latency::{Latencies, measure};
use crate::utl::wal::log_options;

/// About the size of a put with a value of 256 bytes in the log.
const ENTRY_BYTES: usize = 290;
pub(super) const READ_FILE_BYTES: u64 = 128 << 20;
const FILL_CHUNK_BYTES: usize = 1 << 20;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Workload {
    Uring,
    Sync,
    Reads,
}

impl Workload {
    /// The name in the report and in the fio job file.
    pub(super) fn name(self) -> &'static str {
        match self {
            Workload::Uring => "log_io_uring",
            Workload::Sync => "log_fdatasync",
            Workload::Reads => "random_reads",
        }
    }
}

/// A log that recycles its segments, so that it stays small.
pub(super) struct Log {
    wal: Wal,
    last_index: u64,
}

impl Log {
    pub(super) fn create(dir: &Path, io: IoChoice) -> Result<Log, WalError> {
        let options = Options { io, max_segments: 2, ..log_options(dir.join("wal")) };
        Ok(Log { wal: Wal::create(options, Metadata::default())?, last_index: 0 })
    }

    /// Writes as a member does for one client.
    pub(super) async fn latencies(mut self, time: Duration) -> Result<Latencies, WalError> {
        measure(time, || self.commit(1).map(Some)).await
    }

    /// Makes a batch durable. Returns the log's own timing of the sync, which is what a member exports.
    fn commit(&mut self, entries: u64) -> Result<Duration, WalError> {
        let (previous, micros) = (self.last_index, self.wal.stats().sync_times.sum_micros);
        self.last_index += entries;
        let entry =
            |index| EntryRef { kind: EntryType::EntryNormal, term: 1, index, data: &[b'x'; ENTRY_BYTES] };
        let state = HardState { term: Some(1), vote: Some(1), commit: Some(previous) };
        self.wal.append((previous + 1..=self.last_index).map(entry), Some(&state), true);
        self.wal.poll()?;
        self.wal.flush()?;
        self.wal.release_to(previous)?;
        Ok(Duration::from_micros(self.wal.stats().sync_times.sum_micros - micros))
    }
}

/// The puts per second that the log alone allows for [`CLIENTS`]: every sync carries one put of each client.
pub(super) async fn put_limits(dir: &Path, time_each: Duration) -> Result<[f64; CLIENTS.len()], WalError> {
    let mut log = Log::create(dir, IoChoice::Auto)?;
    let mut limits = [0.0; CLIENTS.len()];
    for (limit, clients) in limits.iter_mut().zip(CLIENTS) {
        *limit =
            measure(time_each, || log.commit(clients as u64).map(Some)).await?.per_second * clients as f64;
    }
    Ok(limits)
}

/// Reads one page at a time, like a descent through a cold tree.
pub(super) async fn random_reads(dir: &Path, time: Duration) -> io::Result<Latencies> {
    let file = RealDisk.open(&dir.join("pages"), Open::CreateNew)?;
    let random = RandomState::new();

    // Storage may answer reads of zeros without touching the medium.
    let chunk: Vec<u8> = (0..FILL_CHUNK_BYTES / 8).flat_map(|n| random.hash_one(n).to_le_bytes()).collect();
    for offset in (0..READ_FILE_BYTES).step_by(FILL_CHUNK_BYTES) {
        file.write_all_at(&chunk, offset)?;
        tokio::task::yield_now().await;
    }
    file.sync_data()?;

    let (page_bytes, mut reads) = (ALIGNMENT as u64, 0u64);
    let read = || {
        reads += 1;
        let page = random.hash_one(reads) % (READ_FILE_BYTES / page_bytes);
        file.read_direct_at(page * page_bytes, ALIGNMENT).map(|_| None)
    };
    measure(time, read).await
}
