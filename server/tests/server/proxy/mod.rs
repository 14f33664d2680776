//! `etcd grpc-proxy` in front of running members.

mod forward;
mod keep_alive;
mod kv;
mod kv_leasing;
mod large;
mod process;
pub(crate) mod support;
mod watch;
mod watch_catch_up;
mod watch_history;
mod watch_refusal;
mod watch_support;
