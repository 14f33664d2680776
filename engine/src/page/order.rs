//! The order of keys in a tree.

use std::cmp::Ordering;

use crate::tree_id::TreeId;

/// Bytes of the revision at the end of a key of the index: main (8) and sub (4).
pub(crate) const REVISION_BYTES: usize = 12;
/// One instruction compares this many bytes.
const WORD_BYTES: usize = 8;

/// How keys compare.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Order {
    /// As bytes.
    Bytes,
    /// By all but the last [`REVISION_BYTES`] bytes, then by those: a user key, then its revisions.
    KeyThenRevision,
}

impl Order {
    pub(crate) fn of(tree: TreeId) -> Order {
        Order::of_number(tree as u8)
    }

    /// The order of the tree with this number in the file.
    pub(crate) fn of_number(tree: u8) -> Order {
        let has_revisions = tree == TreeId::Index as u8 || tree == TreeId::IndexDelta as u8;
        if has_revisions { Order::KeyThenRevision } else { Order::Bytes }
    }

    /// The *stem* of a key, which is compared first: the whole key, or the part before the revision.
    #[inline]
    pub(crate) fn stem(self, key: &[u8]) -> &[u8] {
        match self {
            Order::Bytes => key,
            Order::KeyThenRevision => Order::split(key).0,
        }
    }

    fn split(key: &[u8]) -> (&[u8], &[u8]) {
        key.split_at(key.len().saturating_sub(REVISION_BYTES))
    }

    #[inline]
    pub(crate) fn compare(self, a: &[u8], b: &[u8]) -> Ordering {
        match self {
            Order::Bytes => a.cmp(b),
            Order::KeyThenRevision => {
                let ((a_key, a_revision), (b_key, b_revision)) = (Order::split(a), Order::split(b));
                a_key.cmp(b_key).then_with(|| a_revision.cmp(b_revision))
            }
        }
    }

    /// Compares a large key by the prefix in its cell. None if the prefix does not decide.
    pub(crate) fn compare_prefix(self, prefix: &[u8], b: &[u8]) -> Option<Ordering> {
        let b = self.stem(b);
        if b.len() < prefix.len() {
            // The large key is longer than `b`.
            return Some(prefix[..b.len()].cmp(b).then(Ordering::Greater));
        }
        Some(prefix.cmp(&b[..prefix.len()])).filter(|order| order.is_ne())
    }

    /// Returns a short separator with left < separator <= right. None if `left` is not less than `right`.
    pub(crate) fn separator(self, left: &[u8], right: &[u8]) -> Option<Vec<u8>> {
        if self.compare(left, right).is_ge() {
            return None;
        }
        Some(match self {
            Order::Bytes => right[..=common_prefix_len(left, right)].to_vec(),
            Order::KeyThenRevision => {
                let (left_key, right_key) = (Order::split(left).0, Order::split(right).0);
                let common_prefix_len = common_prefix_len(left_key, right_key);
                if common_prefix_len == right_key.len() || right.len() < REVISION_BYTES {
                    return Some(right.to_vec());
                }
                let mut separator = right_key[..=common_prefix_len].to_vec();
                separator.extend_from_slice(&[0; REVISION_BYTES]);
                separator
            }
        })
    }
}

#[inline]
pub(crate) fn common_prefix_len(left: &[u8], right: &[u8]) -> usize {
    let words = left.as_chunks::<WORD_BYTES>().0.iter().zip(right.as_chunks::<WORD_BYTES>().0);
    let len = WORD_BYTES * words.take_while(|(a, b)| a == b).count();
    len + left[len..].iter().zip(&right[len..]).take_while(|(a, b)| a == b).count()
}

#[inline]
pub(crate) fn common_suffix_len(left: &[u8], right: &[u8]) -> usize {
    let words =
        left.as_rchunks::<WORD_BYTES>().1.iter().rev().zip(right.as_rchunks::<WORD_BYTES>().1.iter().rev());
    let len = WORD_BYTES * words.take_while(|(a, b)| a == b).count();
    let rest = left[..left.len() - len].iter().rev().zip(right[..right.len() - len].iter().rev());
    len + rest.take_while(|(a, b)| a == b).count()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn separators_sort_between_their_neighbours() {
        let suffix = |key: &str, n: u8| [key.as_bytes(), &[n; 12]].concat();
        let keys = ["", "a", "ab", "abc", "ac", "b"];
        for (i, left) in keys.iter().enumerate() {
            for right in &keys[i + 1..] {
                let s = Order::Bytes.separator(left.as_bytes(), right.as_bytes()).unwrap();
                assert!(left.as_bytes() < &s[..] && &s[..] <= right.as_bytes());
                let (left, right) = (suffix(left, 9), suffix(right, 1));
                let s = Order::KeyThenRevision.separator(&left, &right).unwrap();
                assert!(Order::KeyThenRevision.compare(&left, &s).is_lt());
                assert!(Order::KeyThenRevision.compare(&s, &right).is_le());
            }
        }
        let s = Order::KeyThenRevision.separator(&suffix("a", 1), &suffix("a", 2));
        assert_eq!(s, Some(suffix("a", 2)));
        assert_eq!(Order::KeyThenRevision.separator(&suffix("a", 2), &suffix("a", 2)), None);
        assert_eq!(Order::Bytes.separator(b"ab", b"a"), None);
    }

    #[test]
    fn a_prefix_sorts_before_longer_keys() {
        let index = Order::KeyThenRevision;
        let (a, ab) = ([&b"a"[..], &[0xff; 12]].concat(), [&b"ab"[..], &[0; 12]].concat());
        assert!(index.compare(&a, &ab).is_lt());
        assert_eq!(index.compare_prefix(b"ab", &a), Some(Ordering::Greater));
        assert_eq!(index.compare_prefix(b"a", &ab), None);
        assert_eq!(Order::Bytes.compare_prefix(b"a", b"b"), Some(Ordering::Less));
    }
}
