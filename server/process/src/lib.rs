//! What a member and the proxies need from their process. The tools share its signals. Nothing here serves or
//! dials a network connection.
//!
//! | module | job |
//! | --- | --- |
//! | [`logging`] | the logger: etcd's format, outputs and rotation |
//! | [`profiles`], [`vars`], [`metrics`] | `/debug/pprof`, `/debug/vars`, and the process's part of `/metrics` |
//! | [`memory`], [`open_files`] | the limits of the process, and how its memory is divided |
//! | [`runtime`], [`worker`] | the member's runtime on tokio, and threads for blocking work |
//! | [`signals`], [`systemd`] | the signals that stop the process, and its readiness notification |
//!
//! The state of these modules is global: a process has one logger, one profiler and one memory limit.
#![forbid(unsafe_code)]

pub mod logging;
pub mod memory;
pub mod metrics;
pub mod open_files;
pub mod profiles;
pub mod runtime;
pub mod signals;
pub mod systemd;
pub mod vars;
pub mod worker;
