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
//! | [`stored`] | what a member finds in its own store: TTLs, and the next event of a client |
//!
//! # Invariants
//!
//! - A request reads its path and its subtree at one revision. An expired directory hides its subtree.
//! - A write takes effect in one transaction, whose comparisons repeat what its decision depended on. It builds on no
//!   expired directory, and is never repeated if its outcome is unknown.
//! - A lease holds one key, and a record has a lease exactly if its request has a TTL.
//! - A revision has at most one event. A waiting client gets its events once and in order, or is disconnected.
//! - Clients share tokens and watches only if their credentials are equal.
//! - A request accounts for keys and values before it reads them. At most one holds memory outside the budget.
//!
//! v3 clients can write any key, so stored nodes are outside input, like requests and the cluster's responses.
//! Assertions cover only what this process has decided itself.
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
pub mod stored;
mod timers;
mod txn;
mod watch;
mod write;

pub use api::{Api, Options};
pub use path::Path;
pub use session::Cluster;
