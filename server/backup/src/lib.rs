//! Continuous backup and point-in-time restore.
//!
//! An archive holds *chains*, each with one history of one cluster. A chain consists of *pieces*: a *base* is a
//! snapshot, and a *segment* is a run of committed log entries. `docs/internals/format-backup.md` specifies them.
//!
//! Nothing here reads a clock or starts a thread, so the simulator runs the same code as the server and the tools.
#![forbid(unsafe_code)]

mod blocks;
mod catalog;
mod error;
mod name;
mod piece;
mod restore;
mod secrets;
pub mod writer;

pub use catalog::{Chain, Span, chains};
pub use error::PieceError;
pub use name::{BaseName, ChainId, Point, SegmentName};
pub use piece::{Base, EncodedBase, Entry, Hash, Mark, Segment, Settings, encode_base, encode_segment};
pub use restore::{Goal, Problem, Restore, RestoreError, Restored, choose};
