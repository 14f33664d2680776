//! Named objects in a folder or an S3 bucket.
//!
//! [`open`] turns a URL into a [`BackupTarget`]. An object appears whole or not at all, and no error contains
//! credentials.

mod folder;
mod location;
mod s3;
mod target;

pub use folder::Folder;
pub use location::{Location, UrlError, open};
pub use s3::Bucket;
pub use target::{BackupTarget, Listing, Object};

// Former names.
#[doc(hidden)]
pub use target::BackupTarget as Target;
