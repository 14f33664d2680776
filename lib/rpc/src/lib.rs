//! What a transport and a request handler share. It knows no sockets, no store and no raft.
//!
//! | subject | modules |
//! | --- | --- |
//! | requests | [`url`], [`credentials`], [`fields`], [`txn`] |
//! | responses | [`status`], [`response`] |
//! | the current call | [`scope`], [`activity`], [`slow_call`], [`text_format`] |
//! | admission to memory | [`pool`], [`holder`], [`lasting`], [`allowance`], [`slow_readers`], [`page_turns`] |
//! | admission to threads | [`blocking`], [`runtime`] |
#![forbid(unsafe_code)]

pub mod activity;
pub mod allowance;
pub mod blocking;
pub mod credentials;
pub mod fields;
mod gate;
pub mod holder;
pub mod lasting;
mod ledger;
pub mod page_turns;
pub mod pool;
pub mod response;
pub mod runtime;
pub mod scope;
pub mod slow_call;
pub mod slow_readers;
pub mod text_format;
pub mod txn;
pub mod url;

pub use trilith_proto::status;

/// The former name of [`response`].
pub use response as reply;
