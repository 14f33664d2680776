//! The gRPC client API of a single member.

mod activity;
mod audit;
mod cold;
mod errors;
mod jwt;
mod jwt_issuers;
mod limits;
mod locks;
mod membership;
mod snapshot;
mod streams;
mod tls;
mod watch_history;
