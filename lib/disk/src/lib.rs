//! The interface through which a member accesses its files.
//!
//! All file I/O goes through [`Disk`] and [`File`]. The same code therefore runs on real files ([`RealDisk`]) and on a
//! simulated disk ([`sim::SimDisk`]) that can lose power at any operation. The exceptions are the write-ahead log's
//! direct I/O and asynchronous reads ([`RingReader`], [`ThreadReader`]), which use file descriptors.
//!
//! `write_all_at` writes everything or fails. Data is durable only after `sync_data`, and directory entries only after
//! `sync_dir`. This crate never caches data and never retries a failed write or sync.

mod aligned;
mod file;
mod layer;
mod overlay;
mod read_time;
mod reads;
mod real;
mod seccomp;
pub mod sim;
pub mod slice;
mod space;
pub mod turns;

pub use aligned::{ALIGNMENT, AlignedBuf};
pub use file::{Disk, Entry, File, Open, Usage, is_no_space};
pub use layer::{Layer, Layered};
pub use overlay::Overlay;
pub use read_time::{time_in_reads, timed_read};
pub use reads::{APPLY_CONNECTION, ReadRequest, RingReader, ThreadReader};
pub use real::{RealDisk, ignore_unsyncable, is_bad_sector};
pub use seccomp::OptionalCall;
pub use space::{free_bytes, privileged_bytes, unused_bytes, writable_bytes_max};
