//! Detects that another process has written to a file.
//!
//! The modification time alone is not enough: it may count whole seconds, and a network file system may cache it. But
//! each commit of bbolt changes a meta page, and bbolt overwrites the pages of a state only after a later commit.

use std::time::SystemTime;

use trilith_disk::{ALIGNMENT, File};

/// Both meta pages of a bbolt file are within this many bytes, with the largest page size.
const HEAD_BYTES: u64 = 128 << 10;

/// The state of a file at one moment. A part that cannot be read is None, and proves nothing.
#[derive(Debug)]
pub(super) struct Stamp {
    len: Option<u64>,
    modified: Option<SystemTime>,
    head: Option<Vec<u8>>,
}

impl Stamp {
    pub(super) fn of(file: &dyn File) -> Stamp {
        let len = file.len().ok();
        let head_bytes = len.unwrap_or(0).min(HEAD_BYTES) as usize / ALIGNMENT * ALIGNMENT;
        // The page cache of a network file system may still have the old pages.
        let head = file.read_direct_at(0, head_bytes).ok().map(|head| head.to_vec());
        Stamp { len, modified: modified(file), head }
    }

    pub(super) fn differs_from(&self, other: &Stamp) -> bool {
        differ(&self.len, &other.len)
            || differ(&self.modified, &other.modified)
            || differ(&self.head, &other.head)
    }
}

fn differ<T: PartialEq>(one: &Option<T>, other: &Option<T>) -> bool {
    matches!((one, other), (Some(one), Some(other)) if one != other)
}

fn modified(file: &dyn File) -> Option<SystemTime> {
    std::fs::File::from(file.fd()?.try_clone_to_owned().ok()?).metadata().ok()?.modified().ok()
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::FileExt;

    use trilith_disk::{Disk, Open, RealDisk};
    use trilith_testkit::TempDir;

    use super::*;

    #[test]
    fn a_commit_is_seen_although_length_and_time_stay() {
        let dir = TempDir::new("stamp");
        let path = dir.join("db");
        std::fs::write(&path, vec![0; 1 << 20]).unwrap();
        let writer = std::fs::File::options().write(true).open(&path).unwrap();
        let time = writer.metadata().unwrap().modified().unwrap();
        let file = RealDisk.open(&path, Open::ReadOnly).unwrap();

        // The transaction id of the first meta page, and of the second with pages of 4 and 64 KiB.
        for offset in [64, 4096 + 64, 65536 + 64] {
            let before = Stamp::of(&*file);
            assert!(!before.differs_from(&Stamp::of(&*file)));

            writer.write_all_at(&[1], offset).unwrap();
            writer.set_modified(time).unwrap();
            assert!(before.differs_from(&Stamp::of(&*file)), "{offset}");
        }
    }
}
