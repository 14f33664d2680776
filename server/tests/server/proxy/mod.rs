//! `etcd grpc-proxy` in front of running members.

mod kv;
mod kv_leasing;
mod process;
mod support;
