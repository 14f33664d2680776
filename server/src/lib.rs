//! The etcd server: connects a member (`trilith_member`) to the outside world.
//!
//! | module | job |
//! | --- | --- |
//! | [`run`] | the process from its arguments to its exit: opens the member, binds its ports and stops it |
//! | [`config`] | flags, environment variables and the configuration file |
//! | [`api`] | the gRPC methods and HTTP pages of the client ports |
//! | [`driver`] | steps the member's core and its backup on tokio |
//! | [`peer`] | the protocol between members |
//! | [`discovery`] | finds the members of a new cluster |
//! | [`corruption`] | compares the keys of members |
//! | [`auth`] | signed tokens |
//! | `release` | the release, commit and formats of this build |
//!
//! The network stack is `trilith_net`. Logging, profiles and the memory limit are in `trilith_process`. The
//! binary also runs the two proxies of `trilith_proxy`, and serves the v2 API of `trilith_v2`.
#![forbid(unsafe_code)]

pub mod api;
pub mod auth;
mod compat;
// The fields of its enum variants are self-explanatory.
#[allow(missing_docs)]
pub mod config;
pub mod corruption;
pub mod discovery;
pub mod driver;
pub mod peer;
mod release;
pub mod run;

#[doc(hidden)]
pub use compat::*;
