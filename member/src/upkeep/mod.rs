//! Maintenance of the store and the log: checkpoints, compaction, shrinking, scrubbing, log truncation, and handling
//! a full disk.

pub(crate) mod auto_compaction;
pub(crate) mod checkpoints;
pub(crate) mod compaction;
pub(crate) mod log_truncation;
pub(crate) mod pressure;
pub(crate) mod scrub;
pub(crate) mod shrink;

pub use log_truncation::LogRead;
pub use scrub::ScrubJob;
