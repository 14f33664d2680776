//! Keys and values as readers get them, and their size limits.

use std::ops::Range;

use bytes::{Buf, Bytes};

/// Longest key, in bytes.
pub const KEY_MAX: usize = 64 << 20;
/// Longest value, in bytes.
pub const VALUE_MAX: usize = 64 << 20;

/// Bytes of a key or value: borrowed from a page where possible.
#[derive(Debug, Clone)]
pub enum Value<'a> {
    /// In a page or node that the view keeps.
    Page(&'a [u8]),
    /// In a buffer that this value shares, mostly with the cache.
    Shared(Bytes),
    /// In a buffer of its own.
    Owned(Vec<u8>),
}

impl Value<'_> {
    /// The bytes, copied unless they are shared.
    pub(crate) fn to_bytes(&self) -> Bytes {
        if let Value::Shared(bytes) = self { bytes.clone() } else { Bytes::copy_from_slice(self) }
    }

    /// The bytes, copied only if they are borrowed.
    pub fn into_bytes(self) -> Bytes {
        match self {
            Value::Page(bytes) => Bytes::copy_from_slice(bytes),
            Value::Shared(bytes) => bytes,
            Value::Owned(bytes) => bytes.into(),
        }
    }

    /// Narrows the value to a part of its bytes.
    #[inline]
    pub(crate) fn narrow(mut self, part: Range<usize>) -> Self {
        match &mut self {
            Value::Page(bytes) => *bytes = &bytes[part],
            Value::Shared(bytes) => {
                bytes.truncate(part.end);
                bytes.advance(part.start);
            }
            Value::Owned(bytes) => *bytes = bytes[part].to_vec(),
        }
        self
    }
}

impl Default for Value<'_> {
    fn default() -> Self {
        Value::Page(&[])
    }
}

impl std::ops::Deref for Value<'_> {
    type Target = [u8];
    #[inline]
    fn deref(&self) -> &[u8] {
        match self {
            Value::Page(bytes) => bytes,
            Value::Shared(bytes) => bytes,
            Value::Owned(bytes) => bytes,
        }
    }
}
