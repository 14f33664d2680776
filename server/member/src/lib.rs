//! One member of an etcd cluster, without sockets, HTTP, TLS or an async runtime.
//!
//! `core` owns raft, the log and the store's writer, and is stepped by one task. `start` opens it, and `maintenance`
//! has its background work. `service` has the request handlers. The core applies committed entries with
//! `trilith_state`, and passes their changes to `trilith_watch`.
//!
//! The server and the simulator embed this crate. They step the core, carry its messages, and supply a
//! [`runtime::Runtime`].
#![forbid(unsafe_code)]

pub mod agreement;
pub mod config;
pub mod core;
pub mod decision;
pub mod dry_run;
pub mod error;
pub mod incarnation;
pub mod maintenance;
pub mod pace;
pub mod priority;
pub mod quarantine;
pub mod request_log;
mod responses;
pub mod service;
mod start;
mod storage;

pub use start::{history, repair, restore, v2_nodes};
pub use trilith_rpc::{activity, blocking, fields, pool, reply, runtime, scope, status, url};
pub use trilith_state::{apply, auth, lease, membership};
pub use trilith_telemetry::{log_value, metrics};
pub use trilith_watch as watch;

/// The former path of [`dry_run`].
#[doc(hidden)]
pub mod forecast {
    pub use crate::dry_run::{StartOutcome as Forecast, predict as forecast};
}

/// The former path of [`repair`].
#[doc(hidden)]
pub mod rescue {
    pub use crate::repair::{Entries, Fetched, Peers, StartupRepair as Rescue, has_run_before};
}

// The former paths of modules that have moved.
#[doc(hidden)]
pub use maintenance as upkeep;
#[doc(hidden)]
pub use request_log::slow;
