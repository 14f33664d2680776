//! The set of keys that permissions cover, which tells whether it contains a whole range.
//!
//! It is a sorted list of half-open intervals that neither overlap nor touch. Adjacent grants are merged into one
//! interval, so a range is covered only if a single interval contains it. A look-up is one binary search. A set never
//! changes once built.

use bytes::{Bytes, BytesMut};
use trilith_engine::KeyRange;

/// The keys from `start` up to, but not including, `end`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Interval {
    /// The first key.
    pub start: Bytes,
    /// The first key after the interval. None if it has no end.
    pub end: Option<Bytes>,
}

impl Interval {
    /// The keys of a range. None if the range is empty.
    pub(super) fn of(range: KeyRange<'_>) -> Option<Interval> {
        let start = Bytes::copy_from_slice(range.start);
        let end = match range.end {
            None => {
                let mut next = BytesMut::from(range.start);
                next.extend_from_slice(&[0]);
                Some(next.freeze())
            }
            Some([]) => None,
            Some(end) if end > range.start => Some(Bytes::copy_from_slice(end)),
            Some(_) => return None,
        };
        Some(Interval { start, end })
    }

    /// The keys that begin with a prefix.
    pub fn of_prefix(prefix: &[u8]) -> Interval {
        let last = prefix.iter().rposition(|byte| *byte != 0xff);
        let end = last.map(|last| [&prefix[..last], &[prefix[last] + 1]].concat().into());
        Interval { start: Bytes::copy_from_slice(prefix), end }
    }

    /// The keys that are in both intervals. None if there are none.
    pub fn intersection(&self, other: &Interval) -> Option<Interval> {
        let start = (&self.start).max(&other.start).clone();
        let common = Interval { start, end: self.end.iter().chain(&other.end).min().cloned() };
        common.ends_after(&common.start).then_some(common)
    }

    /// The same keys, for a read of the store.
    pub fn range(&self) -> KeyRange<'_> {
        KeyRange { start: &self.start, end: Some(self.end.as_deref().unwrap_or_default()) }
    }

    /// Whether the end of the interval is above the key.
    pub fn ends_after(&self, key: &[u8]) -> bool {
        self.end.as_ref().is_none_or(|end| key < &end[..])
    }
}

/// A set of keys, as sorted intervals that neither overlap nor touch.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Intervals(Vec<Interval>);

impl FromIterator<Interval> for Intervals {
    fn from_iter<I: IntoIterator<Item = Interval>>(given: I) -> Intervals {
        let mut given: Vec<Interval> = given.into_iter().collect();
        given.sort_unstable_by(|a, b| a.start.cmp(&b.start));

        let mut merged: Vec<Interval> = Vec::with_capacity(given.len());
        for interval in given {
            match merged.last_mut() {
                Some(last) if last.end.as_ref().is_none_or(|end| interval.start <= *end) => {
                    let longer = match (&last.end, &interval.end) {
                        (None, _) => false,
                        (Some(_), None) => true,
                        (Some(end), Some(other)) => other > end,
                    };
                    if longer {
                        last.end = interval.end;
                    }
                }
                _ => merged.push(interval),
            }
        }

        debug_assert!(
            merged.windows(2).all(|pair| pair[0].end.as_ref().is_some_and(|end| *end < pair[1].start)),
            "merged intervals neither overlap nor touch"
        );
        Intervals(merged)
    }
}

impl Intervals {
    /// The interval that contains the key.
    pub(super) fn containing(&self, key: &[u8]) -> Option<&Interval> {
        let after = self.0.partition_point(|interval| *interval.start <= *key);
        let last = &self.0[after.checked_sub(1)?];
        last.ends_after(key).then_some(last)
    }

    /// The parts of an interval that the set contains, in order.
    pub(super) fn within(&self, interval: &Interval) -> Vec<Interval> {
        self.0.iter().filter_map(|own| own.intersection(interval)).collect()
    }

    /// Whether the set contains all keys of a range. For a range that ends before it starts, as in etcd, only its
    /// start counts.
    pub(super) fn cover(&self, range: KeyRange<'_>) -> bool {
        let Some(containing) = self.containing(range.start) else { return false };
        match (range.end, &containing.end) {
            (None, _) | (_, None) => true,
            (Some([]), Some(_)) => false,
            (Some(end), Some(last)) => end <= &last[..],
        }
    }
}

#[cfg(test)]
mod tests {
    use trilith_testkit::{Rng, seeds};

    use super::*;

    /// All strings of at most `len_max` bytes over an alphabet of three, in order. Zero is part of the alphabet, since
    /// it ends the interval of a single key.
    fn all_keys(len_max: u32) -> Vec<Vec<u8>> {
        let mut all = vec![Vec::new()];
        let mut longest = all.clone();
        for _ in 0..len_max {
            longest = longest
                .iter()
                .flat_map(|text| [0, b'a', b'b'].map(|byte| [&text[..], &[byte]].concat()))
                .collect();
            all.extend_from_slice(&longest);
        }
        all.sort();
        all
    }

    fn holds(range: KeyRange<'_>, key: &[u8]) -> bool {
        range.start <= key
            && match range.end {
                None => key == range.start,
                Some([]) => true,
                Some(end) => key < end,
            }
    }

    fn range(rng: &mut Rng, edges: &[Vec<u8>]) -> (Vec<u8>, Option<Vec<u8>>) {
        let start = edges[rng.below(edges.len())].clone();
        let end = match rng.below(8) {
            0 | 1 => None,
            2 => Some(Vec::new()),
            _ => Some(edges[1 + rng.below(edges.len() - 1)].clone()),
        };
        (start, end)
    }

    /// The bounds of a set are starts, ends, or single keys followed by a zero byte. All of them are strings of at
    /// most one byte more than the edges. So a range that contains no such string outside the set contains no key
    /// outside it.
    #[test]
    fn a13_coverage_matches_a_plain_list_of_ranges() {
        let (edges, keys) = (all_keys(2), all_keys(3));
        let mut covered = 0;
        for seed in seeds(0..20_000) {
            let mut rng = Rng::new(seed);
            let granted: Vec<_> = (0..rng.below(6)).map(|_| range(&mut rng, &edges)).collect();
            let granted: Vec<KeyRange<'_>> =
                granted.iter().map(|(start, end)| KeyRange { start, end: end.as_deref() }).collect();
            let set: Intervals = granted.iter().filter_map(|range| Interval::of(*range)).collect();
            let in_set = |key: &[u8]| granted.iter().any(|range| holds(*range, key));
            let (start, end) = range(&mut rng, &edges);
            let query = KeyRange { start: &start, end: end.as_deref() };
            let expected =
                in_set(&start) && keys.iter().filter(|key| holds(query, key)).all(|key| in_set(key));
            assert_eq!(set.cover(query), expected, "seed {seed}: {query:?} in {granted:?}");
            covered += u32::from(expected);
            for key in &keys {
                assert_eq!(set.containing(key).is_some(), in_set(key), "seed {seed}: {key:?} in {granted:?}");
            }
            for pair in set.0.windows(2) {
                assert!(pair[0].end.as_ref().is_some_and(|end| *end < pair[1].start), "{set:?}");
            }
        }
        assert!(covered > 1000, "too few queries were covered: {covered}");
    }
}
