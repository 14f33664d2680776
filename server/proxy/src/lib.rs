//! The two proxies that the binary `etcd` runs in front of a cluster. Neither has a store.
//!
//! | module | command | job |
//! | --- | --- | --- |
//! | [`grpc`] | `etcd grpc-proxy start` | serves etcd's API, shares watches and lease renewals, and caches reads |
//! | [`tcp`] | `etcd gateway start` | forwards TCP connections without reading them |
//!
//! Both parse their flags with `subcommand`, and can find their endpoints in DNS with `srv`. The JSON gateway is a
//! different thing: it is part of a client port, in `trilith_net`.
#![forbid(unsafe_code)]

pub mod grpc;
mod srv;
mod subcommand;
pub mod tcp;
