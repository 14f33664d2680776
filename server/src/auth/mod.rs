//! Turns the authentication flags into the member's options, and supplies the member with signed tokens.

mod claims;
mod jwt;
mod key_formats;
mod keys;
mod options;

pub use options::open;
