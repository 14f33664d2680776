//! Online shrinking of the file, which replaces etcd's blocking defragmentation.
//!
//! Allocation takes the lowest free page, and each checkpoint truncates the unused end of the file. So shrinking only
//! has to rewrite the pages near the end and pack sparse ones. `schedule` decides when, `scan` finds the pages, and
//! `relocate` makes them dirty.
//!
//! Dictionaries make the values smaller: `training` builds one, and `census` finds those that can be freed.
//!
//! A defragmentation also erases removed data: `search` finds it, and `renewal` replaces a dictionary.

mod census;
pub(crate) mod dictionaries;
pub(crate) mod fast_cover;
pub(crate) mod job;
mod relocate;
pub(crate) mod renewal;
pub(crate) mod scan;
pub(crate) mod schedule;
pub(crate) mod search;
pub(crate) mod training;
