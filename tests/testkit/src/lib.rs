//! Test support shared by all crates: fuzzing, random numbers, free ports, temporary directories, child processes,
//! members and clusters of etcd and Trilith, clients for gRPC and HTTP, archives and a mock HTTP proxy.
//!
//! Only tests, examples and harnesses may depend on it.

mod archive;
#[cfg(feature = "grpc")]
pub mod cluster;
mod first_process;
mod fuzz;
#[cfg(feature = "grpc")]
pub mod grpc;
#[cfg(feature = "grpc")]
pub mod http;
mod http_proxy;
mod launch;
mod length;
#[cfg(feature = "grpc")]
pub mod links;
mod machine;
#[cfg(feature = "grpc")]
pub mod member;
#[cfg(feature = "grpc")]
pub mod namespaces;
mod ports;
mod process;
mod real_etcd;
mod rng;
mod seed;
pub mod store_file;
mod temp_dir;

pub use archive::unpack;
pub use first_process::FirstProcess;
#[allow(deprecated)]
pub use fuzz::run;
pub use fuzz::{fuzz, mutate};
pub use http_proxy::MockHttpProxy;
pub use launch::{Launcher, member_flags};
pub use length::length;
pub use machine::{skip, under_load};
pub use ports::free_address;
pub use process::{IO_THREADS, Process, run_tool};
pub use real_etcd::real_etcd;
pub use rng::{Rng, fresh_seed};
pub use seed::{seed, seeds};
pub use temp_dir::TempDir;
