//! The `etcd` process as an operator sees it: flags, signals, logs and traces.

mod backup;
mod config_file;
mod help;
mod lifecycle;
mod logs;
mod tcp_gateway;
mod tracing;
