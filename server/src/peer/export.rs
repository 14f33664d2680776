//! Streams a root as an etcd database file, and rewinds to resume an interrupted snapshot transfer.
//!
//! The receiver reports how many bytes it has and their CRC-32C. The transfer resumes only if they match this stream.
//! Recent cursors are saved to make a short rewind cheap; a longer one reads again from the start.

use std::collections::VecDeque;

use bytes::{Bytes, BytesMut};
use trilith_engine::bolt::Export;
use trilith_engine::{Root, StoreError};

/// Kept small: the connection's task writes a chunk without yielding.
const PART: usize = 128 << 10;
/// Distance between saved cursors.
const STEP: u64 = 4 << 20;
/// Covers more than the bytes in flight plus those that the receiver has not synced.
const COPIES: usize = 8;

/// A position in the stream.
#[derive(Debug, Clone)]
struct Place {
    export: Export,
    /// The unread rest of the export's last chunk.
    rest: Bytes,
    /// The offset, and the CRC-32C of all bytes before it.
    at: u64,
    crc: u32,
}

/// A rewindable export. It pins its root until it is dropped.
#[derive(Debug)]
pub(super) struct Database {
    now: Place,
    begin: Place,
    /// Oldest first.
    copies: VecDeque<Place>,
}

impl Place {
    /// Reads up to `max_bytes`. Returns `None` at the end.
    fn read(&mut self, most: u64) -> Result<Option<Bytes>, StoreError> {
        if self.rest.is_empty() {
            match self.export.next_chunk()? {
                Some(chunk) => self.rest = chunk,
                None => return Ok(None),
            }
        }
        let bytes = self.rest.split_to(self.rest.len().min(usize::try_from(most).unwrap_or(usize::MAX)));
        self.at += bytes.len() as u64;
        self.crc = crc32c::crc32c_append(self.crc, &bytes);
        Ok(Some(bytes))
    }
}

impl Database {
    /// Scans all trees of the root to compute the length.
    pub(super) fn new(root: Root) -> Result<Database, StoreError> {
        let begin = Place { export: Export::new(root)?.without_hash(), rest: Bytes::new(), at: 0, crc: 0 };
        Ok(Database { now: begin.clone(), begin, copies: VecDeque::new() })
    }

    /// The total length in bytes.
    pub(super) fn len(&self) -> u64 {
        self.now.export.total_bytes()
    }

    /// Returns the next chunk, or `None` at the end.
    pub(super) fn next(&mut self) -> Result<Option<Bytes>, StoreError> {
        if self.now.at >= self.copies.back().map_or(0, |copy| copy.at) + STEP {
            self.copies.push_back(self.now.clone());
            if self.copies.len() > COPIES {
                self.copies.pop_front();
            }
        }
        let mut part = BytesMut::with_capacity(PART);
        while part.len() < PART {
            match self.now.read((PART - part.len()) as u64)? {
                Some(bytes) => part.extend_from_slice(&bytes),
                None => break,
            }
        }
        Ok(Some(part.freeze()).filter(|part| !part.is_empty()))
    }

    /// Moves to offset `at`. Returns whether the bytes before it have this CRC-32C.
    pub(super) fn go_to(&mut self, at: u64, crc: u32) -> Result<bool, StoreError> {
        self.copies.retain(|copy| copy.at <= at);
        self.now = self.copies.back().unwrap_or(&self.begin).clone();
        while self.now.at < at {
            if self.now.read(at - self.now.at)?.is_none() {
                return Ok(false);
            }
        }
        Ok(self.now.crc == crc)
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;
    use std::sync::Arc;

    use trilith_disk::Disk;
    use trilith_disk::sim::SimDisk;
    use trilith_engine::{Options, Store, TreeId};

    use super::*;

    fn database() -> Database {
        let disk = SimDisk::new();
        disk.create_dir_all(Path::new("d")).unwrap();
        let disk: Arc<dyn Disk> = Arc::new(disk);
        let options =
            Options { path: "d/db".into(), disk, map: false, dirty_bytes_max: 1 << 30, compress: false };
        let mut store = Store::open(options).unwrap();
        for number in 0..60u32 {
            let value: Vec<u8> =
                (0..1_000_000u32).map(|at| (at.wrapping_mul(number + 7) >> 3) as u8).collect();
            store.insert(TreeId::Key, &number.to_be_bytes(), &value).unwrap();
        }
        store.publish();
        Database::new(store.reader().root()).unwrap()
    }

    fn rest(database: &mut Database) -> Vec<u8> {
        let mut bytes = Vec::new();
        while let Some(part) = database.next().unwrap() {
            assert!(part.len() <= PART);
            bytes.extend_from_slice(&part);
        }
        bytes
    }

    #[test]
    fn from_wherever_it_begins_again_the_rest_is_the_same() {
        let mut database = database();
        let all = rest(&mut database);
        assert_eq!(all.len() as u64, database.len());
        assert_eq!(database.copies.len(), COPIES);
        for back in [0, 1, 77, STEP, 5 * STEP + 3, 12 * STEP, all.len() as u64 - 1, all.len() as u64] {
            let at = all.len() - back as usize;
            let crc = crc32c::crc32c(&all[..at]);
            assert!(database.go_to(at as u64, crc).unwrap());
            assert!(rest(&mut database) == all[at..], "from {at}");
        }
        assert!(!database.go_to(5000, 1).unwrap(), "somebody else's bytes");
        assert!(!database.go_to(all.len() as u64 + 1, 0).unwrap(), "more than there are");
    }
}
