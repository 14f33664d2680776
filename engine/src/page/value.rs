//! Keys and values as readers get them, and their size limits.

use std::sync::Arc;

/// Longest key, in bytes.
pub const KEY_MAX: usize = 64 << 20;
/// Longest value, in bytes.
pub const VALUE_MAX: usize = 64 << 20;

/// Bytes of a key or value: borrowed from a page where possible.
#[derive(Debug, Clone)]
pub enum Value<'a> {
    /// In a page or node that the view keeps.
    Page(&'a [u8]),
    /// In a buffer that this value keeps.
    Shared(Arc<[u8]>, std::ops::Range<usize>),
}

impl std::ops::Deref for Value<'_> {
    type Target = [u8];
    fn deref(&self) -> &[u8] {
        match self {
            Value::Page(bytes) => bytes,
            Value::Shared(bytes, range) => &bytes[range.clone()],
        }
    }
}
