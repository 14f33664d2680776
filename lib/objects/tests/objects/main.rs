//! Tests of the targets. Those in `minio` need a real S3 server.

#![allow(clippy::unwrap_used, reason = "tests")]

mod contract;
mod folder;
mod http;
mod location;
mod minio;
mod mocked;
