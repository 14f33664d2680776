//! `--namespace`: maps clients' keys to the cluster's keys below a prefix, and back.
//!
//! No interval that a client can name maps to a key outside the prefix.

use bytes::Bytes;

/// The range end that stands for the end of the key space.
pub(super) const NO_END: &[u8] = b"\0";

/// A key prefix. The empty prefix changes nothing.
#[derive(Debug, Clone, Default)]
pub(crate) struct Namespace(Bytes);

impl Namespace {
    pub(crate) fn new(prefix: impl AsRef<[u8]>) -> Namespace {
        Namespace(Bytes::copy_from_slice(prefix.as_ref()))
    }

    /// The length of the prefix in bytes.
    pub(super) fn len(&self) -> usize {
        self.0.len()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Whether a key of the cluster lies in the namespace.
    pub(super) fn contains(&self, key: &[u8]) -> bool {
        key.starts_with(&self.0)
    }

    /// The cluster's key for a client's key.
    pub(super) fn key(&self, key: &[u8]) -> Bytes {
        [&self.0, key].concat().into()
    }

    /// The cluster's key and range end for those of a client.
    pub(super) fn interval(&self, key: &[u8], range_end: &[u8]) -> (Bytes, Bytes) {
        let end = match range_end {
            [] => Bytes::new(),
            NO_END => self.end(),
            _ => self.key(range_end),
        };
        (self.key(key), end)
    }

    /// Turns a key of the cluster into the client's key.
    pub(super) fn strip(&self, key: &mut Bytes) {
        if self.contains(key) {
            *key = key.slice(self.0.len()..);
        }
    }

    /// The first key after the namespace. Trailing 0xff bytes are dropped: carrying over would end `a\xff` at `b\0`,
    /// which includes the foreign key `b`.
    fn end(&self) -> Bytes {
        match self.0.iter().rposition(|&byte| byte != 0xff) {
            Some(last) => [&self.0[..last], &[self.0[last] + 1]].concat().into(),
            None => Bytes::from_static(NO_END),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_open_interval_ends_with_the_namespace() {
        let ends: [(&[u8], &[u8]); 4] =
            [(b"a/", b"a0"), (b"a\xff\xff", b"b"), (b"\xff\xff", NO_END), (b"", NO_END)];
        for (prefix, end) in ends {
            assert_eq!(Namespace::new(prefix).interval(b"k", NO_END).1, end);
        }
    }
}
