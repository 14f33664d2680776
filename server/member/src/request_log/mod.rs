//! Log lines about slow requests, in etcd's formats. They never contain values or passwords.
//!
//! [`slow`] reports that a request took too long, and `trace` which of its steps did.

mod entry_text;
pub mod slow;
pub(crate) mod trace;
