//! Copy-on-write B+trees.
//!
//! A tree mixes clean pages in the file with dirty nodes in memory (`node`). `search`, `cursor`, `sums` and `skip`
//! read it, `edit` changes it, and `check` verifies it. Nothing here writes to the file.

pub(crate) mod blob;
pub(crate) mod check;
pub(crate) mod cursor;
pub(crate) mod edit;
pub(crate) mod leaf_run;
pub(crate) mod node;
pub(crate) mod pack;
mod page_buffer;
mod read_ahead;
pub(crate) mod search;
pub(crate) mod skip;
pub(crate) mod sums;
pub(crate) mod versions;
mod written_at;
