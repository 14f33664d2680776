//! Continuous backup and point-in-time restore.
//!
//! An archive holds *chains*, each with one history of one cluster. A chain consists of *pieces*: a *base* is a
//! snapshot, and a *backup segment* is a run of committed log entries. In this crate, "segment" never means a file of
//! the write-ahead log. A *sample* records the live store's revision and hash after an entry, so that a restore can
//! check its replay. `docs/internals/format-backup.md` specifies them all.
//!
//! Objects in an archive are outside input: other members write there too, and operators delete and copy them. So
//! whatever is wrong with a piece is an error. Assertions cover only the state that this process has built itself.
//!
//! Nothing here reads a clock or starts a thread, so the simulator runs the same code as the server and the tools.
//! Only encryption takes random numbers from the system. They decide nothing but the encrypted bytes.
#![forbid(unsafe_code)]

mod blocks;
mod catalog;
mod encryption;
mod error;
mod name;
mod piece;
mod restore;
mod secrets;
pub mod writer;

pub use blocks::VERSION as FORMAT;
pub use catalog::{Chain, Span, chains};
pub use encryption::{DecryptError, Decrypting, Encrypter, Identities, Recipients, is_encrypted};
pub use error::PieceError;
pub use name::{BaseName, ChainId, Point, SegmentName};
pub use piece::{Base, EncodedBase, Entry, Hash, Sample, Segment, Settings, encode_base, encode_segment};
pub use restore::salvage::{Losses, REPLACED_LEASE_TTL_SECONDS, Salvage, Salvaged, UnprovenKeys};
pub use restore::{
    BaseStage, ClockStep, Goal, KeyChange, Problem, Restore, RestoreError, RestoreJob, Restored, choose,
};

// Former names.
#[doc(hidden)]
pub use piece::Sample as Mark;
