//! etcd's v2 API, as a layer over the v3 API. `docs/internals/v2.md` explains the design.
//!
//! Everything that lasts is in v3 keys and leases. The process keeps only tokens, shared watches and timers, and loses
//! nothing with them. Every v3 call carries the credentials of the client that caused it.
//!
//! | modules | job |
//! | --- | --- |
//! | `api`, `request`, `response`, `error` | routes, forms and responses |
//! | `path`, `record`, `event` | how nodes are stored, and how they are shown |
//! | `session`, `logins`, `memory`, `txn` | v3 calls, with their tokens and their memory |
//! | `lookup`, `list` | reads |
//! | `plan`, `write`, `timers` | writes, and the end of a TTL |
//! | `watch` | waiting clients |
//! | `members`, `stats` | the endpoints beside `/v2/keys` |
//! | [`import`] | the transactions of `etcdctl copy-v2` |
#![forbid(unsafe_code)]

mod api;
mod error;
mod event;
#[cfg(test)]
mod fuzz;
pub mod import;
mod list;
mod logins;
mod lookup;
mod members;
mod memory;
mod path;
mod plan;
mod record;
mod request;
mod response;
mod session;
mod stats;
mod timers;
mod txn;
mod watch;
mod write;

pub use api::{Api, Options};
pub use path::Path;
pub use session::Cluster;
