//! Stores of formats 2 and 3: their conversion, and what a verification or a salvage must know about them.
//!
//! Their pages are also valid in the current format: they only lack encoded leaves and the optional fields of links.
//! But their index has one entry for each version, which only this module decodes.

mod convert;
pub(crate) mod index;
mod retired;

pub use convert::{convert, needs_conversion, read_buckets};
pub use retired::{MigrationPiece, MigrationScan};
