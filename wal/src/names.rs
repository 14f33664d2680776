//! Segment file names: `SSSSSSSSSSSSSSSS-IIIIIIIIIIIIIIII.wal`.
//!
//! S is the sequence number. I is the index that follows the last entry of the previous segment. Both are hexadecimal.

use std::path::{Path, PathBuf};

use trilith_disk::Disk;

use crate::error::{WalError, io_error};

/// A parsed segment file name.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct SegmentName {
    pub(crate) seq: u64,
    pub(crate) index: u64,
    pub(crate) path: PathBuf,
}

impl SegmentName {
    pub(crate) fn new(dir: &Path, seq: u64, index: u64) -> SegmentName {
        SegmentName { seq, index, path: dir.join(format!("{seq:016x}-{index:016x}.wal")) }
    }

    fn parse(path: &Path) -> Option<SegmentName> {
        let stem = path.file_name()?.to_str()?.strip_suffix(".wal")?;
        let (seq, index) = stem.split_once('-')?;
        let hex = |s: &str| {
            let digits = s.len() == 16 && s.bytes().all(|b| b.is_ascii_hexdigit());
            digits.then(|| u64::from_str_radix(s, 16).ok()).flatten()
        };
        Some(SegmentName { seq: hex(seq)?, index: hex(index)?, path: path.to_owned() })
    }
}

/// Lists the segments in a directory by sequence number, ignoring other files.
pub(crate) fn list(disk: &dyn Disk, dir: &Path) -> Result<Vec<SegmentName>, WalError> {
    let paths = disk.list(dir).map_err(io_error("list", dir))?;
    let mut names: Vec<SegmentName> = paths.iter().filter_map(|p| SegmentName::parse(p)).collect();
    names.sort_by_key(|n| n.seq);
    Ok(names)
}

/// Finds the segment at which replay starts for a state at `index`, given the first index of each segment in order.
///
/// It is the newest one that begins at or before `index`. `index + 1` would suffice, but etcd uses `index`, and both
/// must start at the same segment.
pub(crate) fn replay_start(
    names: impl DoubleEndedIterator<Item = u64> + ExactSizeIterator,
    index: u64,
) -> Option<usize> {
    names.enumerate().rev().find(|(_, first)| *first <= index).map(|(i, _)| i)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_match_etcd() {
        let name = SegmentName::new(Path::new("d"), 0x1f, 0x2a);
        assert_eq!(name.path, Path::new("d/000000000000001f-000000000000002a.wal"));
        assert_eq!(SegmentName::parse(&name.path), Some(name));
        for bad in ["0.tmp", "0000000000000000-0000000000000000.wal.broken", "0-0.wal", "x.wal", ".wal"] {
            assert_eq!(SegmentName::parse(Path::new(bad)), None, "{bad}");
        }
    }

    #[test]
    fn the_start_is_the_newest_segment_that_begins_early_enough() {
        let names = [0, 11, 21, 19, 40];
        let start = |index| replay_start(names.iter().copied(), index);
        assert_eq!(start(0), Some(0));
        assert_eq!(start(10), Some(0));
        assert_eq!(start(11), Some(1));
        assert_eq!(start(19), Some(3), "a conflict can lower the index of a later segment");
        assert_eq!(start(50), Some(4));
        assert_eq!(replay_start([5u64].into_iter(), 4), None);
    }
}
