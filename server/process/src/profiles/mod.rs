//! Serves profiles (`/debug/pprof/`, with `--enable-pprof`) and variables of the process (`/debug/vars`).
//!
//! Paths, parameters and formats are Go's, so `go tool pprof` and tools that use it work with Trilith. Sampling needs
//! unsafe code, which the binary provides: its allocator calls [`allocated`] and [`freed`], and its signal handler
//! calls [`interrupted`].
//!
//! Without `--enable-pprof`, nothing is sampled. One CPU profile runs at a time, and beside it one profile of another
//! kind.

mod cpu;
mod heap;
mod interrupts;
mod modules;
mod pages;
mod profile;
mod symbols;
mod threads;
mod unwind;
mod vars;

pub use heap::{CallStack, CaptureStack, allocated, freed, is_enabled as counts_allocations};
pub use interrupts::{Signals, interrupted, set_signals};
pub(crate) use pages::{PREFIX, enable, page};
pub use unwind::{REGISTERS, STACK_POINTER};
pub(crate) use vars::page as vars;
