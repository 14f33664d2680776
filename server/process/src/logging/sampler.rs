//! Limits how often the same line is logged per second, as etcd's logger does.

use std::hash::{DefaultHasher, Hash, Hasher};

/// Lines from one place in the source that are all logged in each second.
const UNSAMPLED_LINES_PER_SECOND: u32 = 100;
/// Of further lines in that second, only one in this many is logged.
const LINES_PER_SAMPLE: u32 = 100;
/// Number of counters. Places in the source whose hashes select the same counter share it.
const SLOTS: usize = 4096;

/// For each counter: the second of its last line, and the number of lines in that second.
#[derive(Debug)]
pub(super) struct Sampler(Vec<(u64, u32)>);

impl Default for Sampler {
    fn default() -> Sampler {
        Sampler(vec![(0, 0); SLOTS])
    }
}

impl Sampler {
    /// Counts a line from this file and line number, and returns whether to log it.
    pub(super) fn admits(&mut self, call_site: (&str, u32), second: u64) -> bool {
        let mut hasher = DefaultHasher::new();
        call_site.hash(&mut hasher);
        let (counted, count) = &mut self.0[hasher.finish() as usize % SLOTS];
        if *counted != second {
            (*counted, *count) = (second, 0);
        }
        *count += 1;
        *count <= UNSAMPLED_LINES_PER_SECOND
            || (*count - UNSAMPLED_LINES_PER_SECOND).is_multiple_of(LINES_PER_SAMPLE)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn frequent_lines_are_sampled() {
        let mut sampler = Sampler::default();
        let mut admitted =
            |call_site, second| (0..1000).filter(|_| sampler.admits(call_site, second)).count();
        assert_eq!(admitted(("a", 1), 1), 109);
        assert_eq!((admitted(("a", 2), 1), admitted(("a", 1), 2)), (109, 109));
    }
}
