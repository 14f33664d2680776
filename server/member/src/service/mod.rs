//! Handlers of the gRPC services, independent of the transport: they take decoded requests and return encoded
//! responses.
//!
//! They validate requests in the same order as etcd, read from published roots and make all changes through the log. A
//! read that could take long starts on the current thread with a limited budget. If it exceeds that, it starts over on
//! a thread that may block.

pub mod activity;
pub mod auth;
mod claim;
pub mod cluster;
pub mod downgrade;
mod duplicate_keys;
pub mod election;
pub mod faults;
pub mod inspect;
pub mod kv;
mod leader_first;
pub mod lease;
mod lease_keys;
pub mod lock;
pub mod maintenance;
pub mod overview;
pub mod report;
pub mod snapshot;
pub mod watch;
