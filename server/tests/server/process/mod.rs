//! The `etcd` process as an operator sees it: flags, signals, logs and traces.

pub(crate) mod backup;
mod compaction_lines;
mod config_file;
mod help;
mod hosts;
mod http_proxy;
mod lifecycle;
mod logs;
mod tcp_gateway;
mod threads;
mod tracing;
