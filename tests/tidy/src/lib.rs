//! The house rules, as tests that read the source tree: `cargo test -p trilith-tidy`.
//!
//! | module | rules |
//! | --- | --- |
//! | `dependencies` | crates and modules depend on each other in one direction |
//! | `style` | length of files, functions and lines; module comments; unsafe code; planted bugs |
//! | `determinism` | where server code may use clocks, threads and randomness |
//! | `facts` | every fact about etcd in `proto/reference/` has a unique code and a test; the tests of its past bugs exist |
//!
//! Each exception is listed next to its rule, with the reason.
#![cfg(test)]

mod dependencies;
mod determinism;
mod facts;
mod lexer;
mod style;
mod tree;
