//! A set of single keys and half-open intervals of keys.
//!
//! Insertions and look-ups take logarithmic time. So a transaction with many operations cannot make the member compare
//! each operation with every other.

use std::collections::{BTreeMap, HashSet};
use std::ops::Bound;

/// A set of keys and intervals, which borrows its keys from a request.
#[derive(Debug, Default)]
pub struct KeySet<'r> {
    keys: HashSet<&'r [u8]>,
    /// The end of each interval by its start. Intervals neither overlap nor touch.
    intervals: BTreeMap<&'r [u8], &'r [u8]>,
    /// If set, the set holds all keys from this one on.
    from: Option<&'r [u8]>,
}

impl<'r> KeySet<'r> {
    /// Adds a single key. It is not merged with the intervals.
    pub fn add_key(&mut self, key: &'r [u8]) {
        self.keys.insert(key);
    }

    /// Adds all keys from this one on.
    pub fn add_from(&mut self, key: &'r [u8]) {
        self.from = Some(self.from.map_or(key, |from| from.min(key)));
    }

    /// Adds the keys from `start` up to, but not including, `end`. An interval that ends before it starts is empty.
    pub fn add_interval(&mut self, start: &'r [u8], end: &'r [u8]) {
        if end <= start {
            return;
        }

        // An interval that begins earlier and reaches `start` becomes part of the new one.
        let (mut start, mut end) = (start, end);
        if let Some((before, until)) = self.intervals.range(..=start).next_back()
            && *until >= start
        {
            (start, end) = (*before, end.max(*until));
        }

        // So do all intervals that begin within the new one.
        let overlapping: Vec<_> = self.intervals.range(start..=end).map(|(start, _)| *start).collect();
        for other in overlapping {
            end = self.intervals.remove(other).map_or(end, |until| end.max(until));
        }
        self.intervals.insert(start, end);
    }

    /// Adds all keys of another set.
    pub fn merge(&mut self, other: KeySet<'r>) {
        self.keys.extend(other.keys);
        for (start, end) in other.intervals {
            self.add_interval(start, end);
        }
        if let Some(from) = other.from {
            self.add_from(from);
        }
    }

    /// Whether the set holds the key.
    pub fn covers(&self, key: &[u8]) -> bool {
        let before = self.intervals.range::<[u8], _>((Bound::Unbounded, Bound::Included(key))).next_back();
        self.keys.contains(key)
            || before.is_some_and(|(_, until)| key < *until)
            || self.from.is_some_and(|from| from <= key)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn merging_preserves_the_covered_keys() {
        let intervals: [(&[u8], &[u8]); 8] = [
            (b"d", b"f"),
            (b"a", b"b"),
            (b"b", b"c"),
            (b"p", b"a"),
            (b"e", b"j"),
            (b"0", b"\0"),
            (b"v", b"vx"),
            (b"u", b"w"),
        ];
        let mut halves = [KeySet::default(), KeySet::default()];
        for (i, (start, end)) in intervals.iter().enumerate() {
            halves[i % 2].add_interval(start, end);
        }
        halves[0].add_key(b"k");
        halves[1].add_from(b"z");
        halves[0].add_from(b"zz");
        let [mut set, other] = halves;
        set.merge(other);
        for byte in 0..=255_u8 {
            for key in [vec![byte], vec![byte, 0], vec![byte, b'x']] {
                let inside =
                    intervals.iter().any(|(start, end)| key.as_slice() >= *start && key.as_slice() < *end);
                let expected = inside || key == b"k" || key.as_slice() >= b"z".as_slice();
                assert_eq!(set.covers(&key), expected, "{key:?}");
            }
        }
    }
}
