//! S3 and compatible storage.

mod bucket;
mod credentials;
mod settings;
mod transport;

pub use bucket::Bucket;
