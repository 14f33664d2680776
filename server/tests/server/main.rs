//! End-to-end tests of the server. One binary, to save compile and link time.
//!
//! The tests share a process and spawn children concurrently. A test that measures its own process belongs in
//! `../bounded_memory/`, and one that reopens a data directory in process belongs in `../driver.rs`.
#![allow(clippy::unwrap_used)]

#[path = "../../../lib/tls/tests/authority/mod.rs"]
mod authority;
#[path = "../../member/tests/shared/import.rs"]
mod import;

mod api;
mod cluster;
mod http;
mod peer;
mod process;
mod proxy;
mod support;
mod v2;
