//! `etcd grpc-proxy` in front of running members.

mod process;
mod support;
