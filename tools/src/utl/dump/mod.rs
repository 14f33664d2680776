//! `wal dump` and `db dump`: print a log or a store with one line for each record, as they read it.
//!
//! They write no file. They never print passwords, their hashes or tokens, nor undecodable bytes that may hold them.

pub(super) mod db;
mod fields;
mod output;
pub(super) mod wal;
