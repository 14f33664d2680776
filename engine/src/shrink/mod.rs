//! Online shrinking of the file, which replaces etcd's blocking defragmentation.
//!
//! Allocation takes the lowest free page, and each checkpoint truncates the unused end of the file. So shrinking only
//! has to rewrite the pages near the end and pack sparse ones. `schedule` decides when, `scan` finds the pages by the
//! rules of `select`, and `relocate` makes them dirty. A value that only moves stays compressed, with its dictionary.
//!
//! Each member also trains its own zstd dictionaries for the history. They all stay in memory, at about 250 KiB each,
//! so a read never waits for one. `dictionaries` schedules these steps:
//!
//! 1. `training` samples the history. It runs when the store first has enough for a sample, when recent values
//!    compress worse than the last sample did, after many writes, and for a defragmentation.
//! 2. The next checkpoint stores the new dictionary, if it saves a tenth, and compresses with it.
//! 3. A pass of shrinking recompresses the older values, if that saves a quarter or a store with one dictionary is
//!    being defragmented. A restart ends it.
//! 4. A usage scan in `search` finds the older dictionaries that no value uses, and a checkpoint frees them.
//!
//! A defragmentation also erases removed data: `search` finds it, and `renewal` replaces a dictionary.

pub(crate) mod dictionaries;
pub(crate) mod fast_cover;
pub(crate) mod job;
mod position;
pub(crate) mod relocate;
pub(crate) mod renewal;
pub(crate) mod scan;
pub(crate) mod schedule;
pub(crate) mod search;
mod select;
pub(crate) mod training;
