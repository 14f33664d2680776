//! What a log entry does to the replicated state. It knows neither raft nor the log, so a restore and the tools replay
//! entries with this crate alone.
//!
//! [`apply`] turns a committed entry into changes of the store, and reads ranges. [`lease`] and [`auth`] hold what a
//! member derives from the entries: the deadlines of leases, and logins. [`membership`] gives an arriving store its
//! member list, and [`cold`] loads the pages that a request needs.
#![forbid(unsafe_code)]

pub mod apply;
pub mod auth;
pub mod cold;
pub mod lease;
pub mod membership;
