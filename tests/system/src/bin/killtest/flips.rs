//! Flips random bits in the files of a member that is stopped or suspended.

use std::fs::File;
use std::io::{BufReader, Read};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use trilith_system::Result;
use trilith_testkit::Rng;

/// Damage that fewer batches follow may look like a torn write (docs/internals/format-wal.md).
const SPARED_BATCHES: usize = 5;
/// The start of the record that ends a batch: field 1, the type, is 4.
const CRC_RECORD: [u8; 2] = [0x08, 4];
const STORE: &str = "member/snap/db";
/// The two meta pages at the start of the store (docs/format.md).
const META_BYTES: u64 = 2 * 4096;

/// Flips bits anywhere in the store, including its meta pages and free pages.
pub(crate) fn in_store(data_dir: &Path, bits: usize, rng: &mut Rng) -> Result<()> {
    let path = data_dir.join(STORE);
    flip(&path, path.metadata()?.len(), bits, rng)
}

pub(crate) fn in_meta_pages(data_dir: &Path, bits: usize, rng: &mut Rng) -> Result<()> {
    flip(&data_dir.join(STORE), META_BYTES, bits, rng)
}

/// Flips bits in the records of the log, equally many in each segment.
pub(crate) fn in_log(data_dir: &Path, mut bits: usize, rng: &mut Rng) -> Result<()> {
    let mut segments: Vec<(PathBuf, u64)> = Vec::new();
    for entry in std::fs::read_dir(data_dir.join("member/wal"))? {
        let path = entry?.path();
        if path.extension().is_some_and(|extension| extension == "wal") {
            segments.extend(batch_ends(&path)?.iter().nth_back(SPARED_BATCHES).map(|end| (path, *end)));
        }
    }
    segments.sort();
    for (done, (path, len)) in segments.iter().enumerate() {
        let share = bits / (segments.len() - done);
        flip(path, *len, share, rng)?;
        bits -= share;
    }
    if bits == 0 { Ok(()) } else { Err("the log is too short to be damaged".into()) }
}

fn batch_ends(segment: &Path) -> Result<Vec<u64>> {
    let mut file = BufReader::new(File::open(segment)?);
    let (mut length, mut start) = ([0; 8], [0; 2]);
    let (mut ends, mut offset) = (Vec::new(), 0);
    while file.read_exact(&mut length).is_ok() && length != [0; 8] && file.read_exact(&mut start).is_ok() {
        // The last byte describes the padding.
        length[7] = 0;
        let padded = u64::from_le_bytes(length).next_multiple_of(8);
        file.seek_relative(padded as i64 - start.len() as i64)?;
        offset += length.len() as u64 + padded;
        if start == CRC_RECORD {
            ends.push(offset);
        }
    }
    Ok(ends)
}

fn flip(path: &Path, len: u64, bits: usize, rng: &mut Rng) -> Result<()> {
    let file = File::options().read(true).write(true).open(path)?;
    for _ in 0..bits {
        let (offset, mut byte) = (rng.below_u64(len), [0]);
        file.read_exact_at(&mut byte, offset)?;
        file.write_all_at(&[byte[0] ^ (1 << rng.below(8))], offset)?;
    }
    Ok(file.sync_data()?)
}
