//! Serves profiles of CPU time, memory and threads at `/debug/pprof/`, with `--enable-pprof`.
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

pub use heap::{CallStack, CaptureStack, allocated, freed, is_enabled as counts_allocations};
pub use interrupts::{Signals, interrupted, set_signals};
pub use pages::{PREFIX, enable, page};
pub use unwind::{REGISTERS, STACK_POINTER};
