//! The store's file as an array of pages: verified reads, the meta page and free space.
//!
//! [`source::Source`] is the handle that readers, the writer and checkpoints share. This layer never follows a link
//! from one page to another.

pub(crate) mod access;
mod cache;
mod combine;
pub(crate) mod damage;
pub(crate) mod dictionaries;
pub(crate) mod map;
pub(crate) mod memory;
pub(crate) mod meta;
mod os_cache;
pub(crate) mod source;
pub(crate) mod space;
pub(crate) mod spare_meta;
pub(crate) mod window;
pub(crate) mod writers;
