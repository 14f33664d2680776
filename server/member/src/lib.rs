//! One member of an etcd cluster, without sockets, HTTP, TLS or an async runtime.
//!
//! `core` owns raft, the log and the store's writer, and is stepped by one task. `start` opens it, and `upkeep` has
//! its maintenance work. `apply` turns committed entries into changes, `watch` delivers them, and `auth` identifies
//! callers. `service` has the request handlers, and `activity` observes their calls.
//!
//! The server and the simulator embed this crate. They step the core, carry its messages, and supply a
//! [`runtime::Runtime`].
#![forbid(unsafe_code)]

pub mod agreement;
mod answers;
pub mod apply;
pub mod auth;
mod cold;
pub mod config;
pub mod core;
pub mod error;
pub mod forecast;
pub mod lease;
pub mod membership;
pub mod pace;
pub mod quarantine;
pub mod request_log;
pub mod service;
mod start;
mod storage;
pub mod upkeep;
pub mod watch;

pub use start::{history, repair, v2_nodes};
pub use trilith_rpc::{activity, blocking, fields, pool, reply, runtime, scope, status, url};
pub use trilith_telemetry::{log_value, metrics};

/// The former path of [`repair`].
#[doc(hidden)]
pub mod rescue {
    pub use crate::repair::{Entries, Fetched, Peers, StartupRepair as Rescue, has_run_before};
}

// The former path of a module that has moved.
#[doc(hidden)]
pub use request_log::slow;
