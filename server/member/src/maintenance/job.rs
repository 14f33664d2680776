//! Blocking work that the core hands to its driver.
//!
//! After each step, the driver calls `Core::begin_job` for every [`JobKind`] that has no job running. It runs the
//! [`Job`] wherever blocking is allowed, and passes the [`JobResult`] to `Core::finish_job`. The server uses threads,
//! the simulator a delayed event, and tests run the job in place.

use trilith_engine::{
    CheckpointDone, CheckpointJob, CompactionJob, MigrationPiece, MigrationScan, ObsoleteRevisions,
    ShrinkPlan, ShrinkScan, StoreError,
};
use trilith_proto::raftpb;
use trilith_wal::{EntryReader, ScrubStep, WalError};

use super::install::{InstallJob, InstallResult};
use super::long_entry::{LongEntryJob, LongEntryResult};
use super::repair::{RepairJob, RepairResult};
use super::scrub::{ScrubJob, ScrubProgress};

/// The kinds of jobs. At most one job of each kind may run at a time.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum JobKind {
    /// Writes the store's changes to its file.
    Checkpoint,
    /// Finds the revisions that a compaction has made obsolete.
    CompactionScan,
    /// Verifies the checksums of the next part of the store.
    Scrub,
    /// Finds pages to relocate so that the file can shrink, trains a dictionary, or finds unused ones.
    ShrinkScan,
    /// Never due: opening converts a store completely.
    MigrationScan,
    /// Reads old entries from the log for a lagging follower.
    LogRead,
    /// Verifies the checksums of the next part of the log.
    LogScrub,
    /// Runs one phase of a snapshot installation.
    Install,
    /// Locates damage, or checks the content that a peer has sent for it.
    Repair,
    /// Applies an entry that has too much work for a step.
    LongEntry,
}

impl JobKind {
    /// All kinds, in the order in which to begin them. `kind as usize` is the position in this list.
    pub const ALL: [JobKind; 10] = [
        Self::Checkpoint,
        Self::CompactionScan,
        Self::Scrub,
        Self::ShrinkScan,
        Self::MigrationScan,
        Self::LogRead,
        Self::LogScrub,
        Self::Install,
        Self::Repair,
        Self::LongEntry,
    ];
}

/// Work that may block. It owns its inputs, so the core keeps running meanwhile.
#[derive(Debug)]
#[allow(missing_docs, reason = "see JobKind")]
pub enum Job {
    Checkpoint(Box<CheckpointJob>),
    CompactionScan(CompactionJob),
    Scrub(ScrubJob),
    ShrinkScan(ShrinkScan),
    MigrationScan(MigrationScan),
    /// None if the log no longer has the entries.
    LogRead(Option<EntryReader>),
    LogScrub(ScrubStep),
    Install(Box<InstallJob>),
    Repair(RepairJob),
    LongEntry(LongEntryJob),
}

/// The result of a [`Job`]. The core decides which errors are fatal.
#[derive(Debug)]
#[must_use = "the core waits for this result"]
#[allow(missing_docs, reason = "see JobKind")]
pub enum JobResult {
    Checkpoint(Result<Box<CheckpointDone>, StoreError>),
    CompactionScan(Result<Box<ObsoleteRevisions>, StoreError>),
    Scrub(ScrubProgress),
    ShrinkScan(Result<ShrinkPlan, StoreError>),
    MigrationScan(Result<MigrationPiece, StoreError>),
    LogRead(Result<Option<Vec<raftpb::Entry>>, WalError>),
    LogScrub(ScrubStep),
    Install(InstallResult),
    Repair(RepairResult),
    LongEntry(Box<LongEntryResult>),
}

impl Job {
    /// Whether the recovery of a member, or every write, waits for the job. It must not get a lower priority then.
    pub fn is_recovery(&self) -> bool {
        match self {
            Job::LogRead(_) | Job::Install(_) | Job::Repair(_) | Job::LongEntry(_) => true,
            Job::Scrub(job) => job.is_fast,
            Job::MigrationScan(_) => false,
            Job::Checkpoint(_) | Job::CompactionScan(_) | Job::ShrinkScan(_) | Job::LogScrub(_) => false,
        }
    }

    /// Lets the job start up to this many more threads. Without this call it starts none.
    pub fn with_threads(self, threads: usize) -> Job {
        match self {
            Job::Checkpoint(job) => Job::Checkpoint(Box::new(job.with_threads(threads))),
            other => other,
        }
    }

    /// Runs the job on the calling thread.
    pub fn run(self) -> JobResult {
        match self {
            Job::Checkpoint(job) => JobResult::Checkpoint(job.run().map(Box::new)),
            Job::CompactionScan(job) => JobResult::CompactionScan(job.run().map(Box::new)),
            Job::Scrub(job) => JobResult::Scrub(job.run()),
            Job::ShrinkScan(job) => JobResult::ShrinkScan(job.run()),
            Job::MigrationScan(job) => JobResult::MigrationScan(job.run()),
            Job::LogRead(reader) => JobResult::LogRead(reader.map(EntryReader::run).transpose()),
            Job::LogScrub(step) => JobResult::LogScrub(step.run()),
            Job::Install(job) => JobResult::Install(job.run()),
            Job::Repair(job) => JobResult::Repair(job.run()),
            Job::LongEntry(job) => JobResult::LongEntry(Box::new(job.run())),
        }
    }
}
