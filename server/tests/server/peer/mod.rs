//! The peer transport, run in process with a fake core.

mod endpoints;
mod faults;
mod older_builds;
mod transport;
