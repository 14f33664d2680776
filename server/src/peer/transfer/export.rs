//! Streams a root as a bbolt file or an image, and rewinds to resume an interrupted transfer.
//!
//! The receiver reports how many bytes it has and their CRC-32C. The transfer resumes only if they match this stream.
//! Recent cursors are saved to make a short rewind cheap; a longer one reads again from the start.

use std::collections::VecDeque;

use bytes::{Bytes, BytesMut};
use trilith_engine::bolt::Export;
use trilith_engine::snapshot::Encoder;
use trilith_engine::{IMAGE_VERSION, Image, Root, StoreError};
use trilith_process::worker;

/// The path at which a Trilith member returns the version of the images that it accepts. etcd answers 404.
pub(in crate::peer) const IMAGE_VERSION_PATH: &str = "/raft/image-version";

/// Kept small: the connection's task writes a chunk without yielding.
const CHUNK_BYTES: usize = 128 << 10;
/// Distance between saved cursors.
const SAVE_INTERVAL_BYTES: u64 = 4 << 20;
/// Covers more than the bytes in flight plus those that the receiver has not synced.
const SAVED_CURSORS_MAX: usize = 8;

/// The form in which a peer gets a store.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::peer) enum Format {
    /// A bbolt file, which every peer accepts.
    Bolt,
    /// Much cheaper for both sides, but only for a peer with the same store format.
    Image,
}

impl Format {
    /// The best format for a peer that has named the version of its images.
    pub(in crate::peer) fn for_image_version(version: &[u8]) -> Format {
        if version == IMAGE_VERSION.to_string().as_bytes() { Format::Image } else { Format::Bolt }
    }
}

/// A position in the stream.
#[derive(Debug, Clone)]
struct Cursor {
    encoder: Encoder,
    /// The unread rest of the encoder's last chunk.
    rest: Bytes,
    /// The offset, and the CRC-32C of all bytes before it.
    at: u64,
    crc: u32,
}

/// A rewindable export. It pins its root until it is dropped.
#[derive(Debug)]
pub(in crate::peer) struct ResumableExport {
    current: Cursor,
    start: Cursor,
    /// Oldest first.
    saved: VecDeque<Cursor>,
    /// Declared last, so that it outlives the references of the cursors.
    _root: LastReference,
}

/// Drops a root on another thread: its last reference may free a lot of memory, which is slow.
#[derive(Debug)]
struct LastReference(Option<Root>);

impl Drop for LastReference {
    fn drop(&mut self) {
        let root = self.0.take();
        drop(worker::spawn(move || drop(root)));
    }
}

impl Cursor {
    /// Reads up to `max_bytes`. Returns `None` at the end.
    fn read(&mut self, max_bytes: u64) -> Result<Option<Bytes>, StoreError> {
        if self.rest.is_empty() {
            match self.encoder.next_chunk()? {
                Some(chunk) => self.rest = chunk,
                None => return Ok(None),
            }
        }

        let bytes = self.rest.split_to(self.rest.len().min(usize::try_from(max_bytes).unwrap_or(usize::MAX)));
        self.at += bytes.len() as u64;
        self.crc = crc32c::crc32c_append(self.crc, &bytes);
        Ok(Some(bytes))
    }
}

impl ResumableExport {
    /// For a bbolt file, scans all trees of the root to compute the length.
    pub(in crate::peer) fn new(root: Root, format: Format) -> Result<ResumableExport, StoreError> {
        let _root = LastReference(Some(root.clone()));
        let encoder = match format {
            Format::Bolt => Encoder::Bolt(Box::new(Export::new(root)?.without_hash())),
            Format::Image => Encoder::Image(Image::new(root)),
        };
        let start = Cursor { encoder, rest: Bytes::new(), at: 0, crc: 0 };
        Ok(ResumableExport { current: start.clone(), start, saved: VecDeque::new(), _root })
    }

    /// The total length in bytes. That of an image is not known in advance.
    pub(in crate::peer) fn len(&self) -> Option<u64> {
        match &self.current.encoder {
            Encoder::Bolt(export) => Some(export.total_bytes()),
            Encoder::Image(_) => None,
        }
    }

    /// The offset of the next chunk.
    pub(in crate::peer) fn position(&self) -> u64 {
        self.current.at
    }

    /// Returns the next chunk, or `None` at the end.
    pub(in crate::peer) fn next(&mut self) -> Result<Option<Bytes>, StoreError> {
        if self.current.at >= self.saved.back().map_or(0, |cursor| cursor.at) + SAVE_INTERVAL_BYTES {
            self.saved.push_back(self.current.clone());
            if self.saved.len() > SAVED_CURSORS_MAX {
                self.saved.pop_front();
            }
        }

        let mut chunk = BytesMut::with_capacity(CHUNK_BYTES);
        while chunk.len() < CHUNK_BYTES {
            match self.current.read((CHUNK_BYTES - chunk.len()) as u64)? {
                Some(bytes) => chunk.extend_from_slice(&bytes),
                None => break,
            }
        }
        Ok(Some(chunk.freeze()).filter(|chunk| !chunk.is_empty()))
    }

    /// Moves to offset `at`. Returns whether the bytes before it have this CRC-32C.
    pub(in crate::peer) fn seek(&mut self, at: u64, crc: u32) -> Result<bool, StoreError> {
        self.saved.retain(|cursor| cursor.at <= at);
        self.current = self.saved.back().unwrap_or(&self.start).clone();
        while self.current.at < at {
            if self.current.read(at - self.current.at)?.is_none() {
                return Ok(false);
            }
        }
        assert_eq!(self.current.at, at, "a seek never passes its offset");
        Ok(self.current.crc == crc)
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

    fn database(format: Format) -> ResumableExport {
        let disk = SimDisk::new();
        disk.create_dir_all(Path::new("d")).unwrap();
        let disk: Arc<dyn Disk> = Arc::new(disk);
        let options = Options {
            path: "d/db".into(),
            disk,
            cache_bytes: 2 << 20,
            os_cache_bytes: u64::MAX,
            dirty_bytes_max: 1 << 30,
            compress: false,
        };
        let mut store = Store::open(options).unwrap();
        for number in 0..60u32 {
            let value: Vec<u8> =
                (0..1_000_000u32).map(|at| (at.wrapping_mul(number + 7) >> 3) as u8).collect();
            store.insert(TreeId::Key, &number.to_be_bytes(), &value).unwrap();
        }
        store.publish();
        ResumableExport::new(store.reader().root(), format).unwrap()
    }

    fn rest(database: &mut ResumableExport) -> Vec<u8> {
        let mut bytes = Vec::new();
        while let Some(chunk) = database.next().unwrap() {
            assert!(chunk.len() <= CHUNK_BYTES);
            bytes.extend_from_slice(&chunk);
        }
        bytes
    }

    #[test]
    fn resumes_with_identical_bytes_at_any_offset() {
        resume(Format::Bolt);
        resume(Format::Image);
    }

    fn resume(format: Format) {
        let mut database = database(format);
        let all = rest(&mut database);
        assert_eq!(database.len(), (format == Format::Bolt).then_some(all.len() as u64));
        assert_eq!(database.saved.len(), SAVED_CURSORS_MAX);
        for back in [
            0,
            1,
            77,
            SAVE_INTERVAL_BYTES,
            5 * SAVE_INTERVAL_BYTES + 3,
            12 * SAVE_INTERVAL_BYTES,
            all.len() as u64 - 1,
            all.len() as u64,
        ] {
            let at = all.len() - back as usize;
            let crc = crc32c::crc32c(&all[..at]);
            assert!(database.seek(at as u64, crc).unwrap());
            assert!(rest(&mut database) == all[at..], "from {at}");
        }
        assert!(!database.seek(5000, 1).unwrap(), "wrong checksum");
        assert!(!database.seek(all.len() as u64 + 1, 0).unwrap(), "offset beyond the end");
    }
}
