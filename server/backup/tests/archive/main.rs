//! The archive's format, and restores from it, on a simulated disk.
#![allow(clippy::unwrap_used)]

mod fixture;
mod format;
mod restore;
mod salvage;
mod stalls;
