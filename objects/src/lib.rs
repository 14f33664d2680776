//! Named objects in a folder or an S3 bucket.

mod target;

pub use target::{Listing, Object, Target};
