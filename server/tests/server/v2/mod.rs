//! The v2 API: on a member, through `--proxy`, and as a means of discovery.

mod auth;
mod cluster;
mod differential;
mod keys;
mod limits;
mod quota;
mod support;
mod watch;
