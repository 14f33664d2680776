//! Named objects in a folder or an S3 bucket.

mod folder;
mod location;
mod s3;
mod target;

pub use folder::Folder;
pub use location::{Location, UrlError, open};
pub use s3::Bucket;
pub use target::{Listing, Object, Target};
