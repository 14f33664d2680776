//! Selects keys by patterns or prefixes. In a pattern, `*` stands for any bytes, including `/`.

use bytes::Bytes;
use trilith_gocompat::pflag::{Flag, Kind, flag};

use crate::exit::Failure;
use crate::key_range::{ZERO_KEY, prefix_range};

/// Changes the meaning of the arguments.
pub(crate) const PREFIX_FLAG: Flag =
    flag("prefix", Kind::Bool, "false", "Take each key as a prefix, in which * has no special meaning");

/// The keys that match any of some patterns. Each pattern is stored as its parts between the stars.
#[derive(Debug, Clone)]
pub(crate) struct KeyPatterns(Vec<Vec<Bytes>>);

impl KeyPatterns {
    /// # Errors
    /// Code 128: there is no argument, or an empty key.
    pub(crate) fn new(args: &[Vec<u8>], are_prefixes: bool) -> Result<KeyPatterns, Failure> {
        if args.is_empty() || (!are_prefixes && args.iter().any(Vec::is_empty)) {
            return Err(Failure::bad_args(
                "expected keys, patterns such as '/registry/*/team-a/*', or prefixes with --prefix",
            ));
        }
        let parts = |arg: &Vec<u8>| match are_prefixes {
            true => vec![Bytes::copy_from_slice(arg), Bytes::new()],
            false => arg.split(|byte| *byte == b'*').map(Bytes::copy_from_slice).collect(),
        };
        Ok(KeyPatterns(args.iter().map(parts).collect()))
    }

    pub(crate) fn matches(&self, key: &[u8]) -> bool {
        self.0.iter().any(|parts| match parts.as_slice() {
            [first, middle @ .., last] => {
                let rest = key.strip_prefix(&first[..]).and_then(|rest| rest.strip_suffix(&last[..]));
                rest.is_some_and(|rest| {
                    middle.iter().try_fold(rest, |rest, part| after(rest, part)).is_some()
                })
            }
            whole => whole == [key],
        })
    }

    /// Ascending, disjoint ranges that contain all matching keys, in etcd's encoding.
    pub(crate) fn ranges(&self) -> Vec<(Bytes, Bytes)> {
        let range = |parts: &Vec<Bytes>| match parts.as_slice() {
            [key] => (key.clone(), [key, ZERO_KEY].concat().into()),
            _ => prefix_range(parts[0].clone()),
        };
        let mut ranges: Vec<_> = self.0.iter().map(range).collect();

        // Two of these ranges are disjoint, or one contains the other. The larger one sorts first.
        ranges.sort_by_key(|(start, end)| (start.clone(), end != ZERO_KEY, std::cmp::Reverse(end.clone())));
        ranges.dedup_by(|(start, _), (_, earlier_end)| *earlier_end == ZERO_KEY || start < earlier_end);
        ranges
    }
}

/// What follows the first occurrence of `part`.
fn after<'a>(bytes: &'a [u8], part: &[u8]) -> Option<&'a [u8]> {
    (0..=bytes.len()).find_map(|at| bytes[at..].strip_prefix(part))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn patterns(line: &str, are_prefixes: bool) -> KeyPatterns {
        KeyPatterns::new(&line.split(' ').map(Vec::from).collect::<Vec<_>>(), are_prefixes).unwrap()
    }

    #[test]
    fn a_pattern_matches_whole_keys_and_a_prefix_is_literal() {
        for (line, are_prefixes, matching, others) in [
            (
                "/r/*/a/* /r/ns/a",
                false,
                "/r/pods/a/x /r/svc/specs/a/ /r/ns/a",
                "/r/ns/ab /r/a/x /r/pods/ab/x",
            ),
            ("ab*ba", false, "abba ab/ba", "aba abbax"),
            ("**x", false, "x yx", "xy"),
            ("a*", true, "a* a*b", "a ab"),
        ] {
            let patterns = patterns(line, are_prefixes);
            assert!(matching.split(' ').all(|key| patterns.matches(key.as_bytes())), "{line}");
            assert!(!others.split(' ').any(|key| patterns.matches(key.as_bytes())), "{line}");
        }
    }

    #[test]
    fn each_key_is_in_one_range() {
        for (line, expected) in [
            ("c a/b* a a*x c", &[("a", "b"), ("c", "c\0")][..]),
            ("b* a*", &[("a", "b"), ("b", "c")]),
            ("a ab", &[("a", "a\0"), ("ab", "ab\0")]),
            ("a *b", &[("\0", "\0")]),
        ] {
            let expected: Vec<(Bytes, Bytes)> = expected.iter().map(|&(a, b)| (a.into(), b.into())).collect();
            assert_eq!(patterns(line, false).ranges(), expected, "{line}");
        }
    }
}
