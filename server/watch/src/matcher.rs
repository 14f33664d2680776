//! Finds the watchers of a key. Single keys and prefixes are looked up in maps, other intervals in a tree.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::ops::RangeInclusive;

use bytes::Bytes;

use crate::interval_tree::{End, IntervalTree};

/// An interval of keys. `end` is None for a single key and empty if there is no upper bound; otherwise it is
/// exclusive.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(super) struct Interval {
    pub(super) start: Bytes,
    pub(super) end: Option<Bytes>,
}

impl Interval {
    /// Whether the interval contains exactly the keys that begin with its start.
    fn is_prefix(&self) -> bool {
        let (Some(end), Some(last)) = (&self.end, self.start.iter().rposition(|byte| *byte != 0xff)) else {
            return false;
        };
        end.len() == last + 1 && end[..last] == self.start[..last] && end[last] == self.start[last] + 1
    }

    pub(super) fn overlaps(&self, keys: &RangeInclusive<Bytes>) -> bool {
        keys.contains(&self.start) || self.contains(keys.start())
    }

    pub(super) fn contains(&self, key: &[u8]) -> bool {
        match &self.end {
            None => self.start == key,
            Some(end) => *self.start <= *key && (end.is_empty() || key < end),
        }
    }
}

/// An index of watchers by the keys that they watch. `K` identifies a watcher.
#[derive(Debug)]
pub(super) struct Matcher<K> {
    single: HashMap<Bytes, BTreeSet<K>>,
    prefixes: HashMap<Bytes, BTreeSet<K>>,
    /// The number of prefixes of each length.
    lengths: BTreeMap<usize, usize>,
    /// All other intervals.
    ranges: IntervalTree<K>,
}

fn add<K: Ord>(to: &mut HashMap<Bytes, BTreeSet<K>>, key: &Bytes, watcher: K) {
    to.entry(key.clone()).or_default().insert(watcher);
}

fn take<K: Ord>(from: &mut HashMap<Bytes, BTreeSet<K>>, key: &Bytes, watcher: K) {
    if let Some(watchers) = from.get_mut(key) {
        watchers.remove(&watcher);
        if watchers.is_empty() {
            from.remove(key);
        }
    }

    // No client is charged for the space of watchers that are gone.
    if from.len() < from.capacity() / 8 {
        from.shrink_to(2 * from.len());
    }
}

impl<K: Copy + Ord> Matcher<K> {
    pub(super) fn new() -> Matcher<K> {
        Matcher {
            single: HashMap::new(),
            prefixes: HashMap::new(),
            lengths: BTreeMap::new(),
            ranges: IntervalTree::new(),
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.single.is_empty() && self.prefixes.is_empty() && self.ranges.is_empty()
    }

    /// The number of lookups and comparisons that [`Matcher::matches`] needs for a key that no watcher wants.
    pub(super) fn cost(&self) -> usize {
        1 + self.lengths.len() + 2 * usize::from(self.ranges.height())
    }

    pub(super) fn insert(&mut self, watcher: K, interval: &Interval) {
        if interval.end.is_none() {
            add(&mut self.single, &interval.start, watcher);
        } else if interval.is_prefix() {
            add(&mut self.prefixes, &interval.start, watcher);
            *self.lengths.entry(interval.start.len()).or_default() += 1;
        } else {
            let end = interval.end.clone().filter(|end| !end.is_empty()).map_or(End::Unbounded, End::Before);
            self.ranges.insert(watcher, interval.start.clone(), end);
        }
    }

    pub(super) fn remove(&mut self, watcher: K, interval: &Interval) {
        if interval.end.is_none() {
            take(&mut self.single, &interval.start, watcher);
        } else if interval.is_prefix() {
            take(&mut self.prefixes, &interval.start, watcher);
            let len = interval.start.len();
            if let Some(count) = self.lengths.get_mut(&len) {
                *count -= 1;
                if *count == 0 {
                    self.lengths.remove(&len);
                }
            }
        } else {
            self.ranges.remove(watcher, &interval.start);
        }
    }

    /// Calls `hit` once for each watcher whose interval contains the key.
    pub(super) fn matches(&self, key: &[u8], mut hit: impl FnMut(K)) {
        for &watcher in self.single.get(key).into_iter().flatten() {
            hit(watcher);
        }
        for (&len, _) in self.lengths.range(..=key.len()) {
            for &watcher in self.prefixes.get(&key[..len]).into_iter().flatten() {
                hit(watcher);
            }
        }
        self.ranges.search(key, &mut hit);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn interval(start: &'static str, end: Option<&'static str>) -> Interval {
        Interval {
            start: Bytes::from_static(start.as_bytes()),
            end: end.map(|e| Bytes::from_static(e.as_bytes())),
        }
    }

    #[test]
    fn finds_exactly_the_watchers_of_a_key() {
        let all =
            [interval("b", None), interval("b", None), interval("a", Some("c")), interval("b", Some(""))];
        let mut matcher = Matcher::new();
        for (n, interval) in all.iter().enumerate() {
            matcher.insert(n, interval);
        }
        let hits = |matcher: &Matcher<usize>, key: &str| {
            let mut hits = Vec::new();
            matcher.matches(key.as_bytes(), |n| hits.push(n));
            hits
        };
        assert_eq!(hits(&matcher, "b"), [0, 1, 2, 3]);
        assert_eq!(hits(&matcher, "a"), [2]);
        assert_eq!(hits(&matcher, "c"), [3]);
        assert_eq!(hits(&matcher, ""), [] as [usize; 0]);
        for (n, interval) in all.iter().enumerate() {
            assert!(!matcher.is_empty());
            matcher.remove(n, interval);
            assert!(!hits(&matcher, "b").contains(&n));
        }
        assert!(matcher.is_empty());
    }

    #[test]
    fn many_ranges_cost_a_key_few_comparisons() {
        let mut matcher = Matcher::new();
        for n in 0..1 << 16 {
            let start = Bytes::from(format!("{n:05}/a"));
            matcher.insert(n, &Interval { start, end: Some(format!("{n:05}/m").into()) });
        }
        assert_eq!(matcher.cost(), 35);
    }

    /// Covers prefixes and intervals that are almost prefixes.
    #[test]
    fn agrees_with_a_linear_scan() {
        let bytes = [b'a', b'b', 0xfe, 0xff];
        let mut words: Vec<Vec<u8>> = vec![vec![]];
        for len in 0..3 {
            let longer: Vec<_> = words.iter().filter(|word| word.len() == len).cloned().collect();
            words.extend(longer.iter().flat_map(|word| bytes.map(|byte| [&word[..], &[byte]].concat())));
        }
        let end_of = |at: usize| (at > 0).then(|| Bytes::from(words[at - 1].clone()));
        let all: Vec<Interval> = words
            .iter()
            .flat_map(|start| {
                (0..words.len()).map(|at| Interval { start: start.clone().into(), end: end_of(at) })
            })
            .collect();
        assert!(all.iter().filter(|interval| interval.is_prefix()).count() > 40);
        let mut matcher = Matcher::new();
        for (n, interval) in all.iter().enumerate() {
            matcher.insert(n, interval);
        }
        for key in &words {
            let mut found = Vec::new();
            matcher.matches(key, |n| found.push(n));
            found.sort_unstable();
            let expected: Vec<_> = (0..all.len()).filter(|n| all[*n].contains(key)).collect();
            assert_eq!(found, expected, "{key:?}");
        }
        for (n, interval) in all.iter().enumerate() {
            matcher.remove(n, interval);
        }
        assert!(matcher.is_empty() && matcher.lengths.is_empty());
    }
}
