//! Fills a new store in key order: for an import, a conversion or a salvage.

pub(crate) mod loader;
pub(crate) mod sort;
pub(crate) mod task;
