//! An external merge sort, for more records than fit into memory: sorted runs in temporary files, which are merged.
//!
//! Memory stays within the budget, plus one block per run. The merge frees each block that it has read, and the files
//! are removed when the sorter is dropped. A block has whole records, and its checksum detects changed data.

use std::cmp::Ordering;
use std::path::PathBuf;
use std::sync::Arc;

use trilith_disk::{Disk, File, Open};

use crate::error::StoreError;
use crate::page::order::Order;
use crate::page::{PAGE, get_u32};

/// Size in bytes of the two lengths before the key and value of a record.
const LENGTHS_BYTES: usize = 8;
/// A block of a run ends with the record that makes it this long.
const BLOCK_BYTES: usize = 256 << 10;

/// A sorted run in a file.
#[derive(Debug)]
struct Run {
    path: PathBuf,
    file: Arc<dyn File>,
    /// The offset, the length and the checksum of each block.
    blocks: Vec<(u64, usize, u32)>,
}

/// Takes records in any order, and returns them sorted by key.
#[derive(Debug)]
pub(crate) struct Sorter {
    disk: Arc<dyn Disk>,
    /// The prefix of the run files' paths.
    stem: PathBuf,
    order: Order,
    budget: usize,
    data: Vec<u8>,
    /// The offset of each record in `data`.
    offsets: Vec<usize>,
    runs: Vec<Run>,
}

/// Splits the record at the beginning of `bytes` into key and value.
fn record(bytes: &[u8]) -> (&[u8], &[u8]) {
    let (key, value) = (get_u32(bytes, 0) as usize, get_u32(bytes, 4) as usize);
    bytes[LENGTHS_BYTES..LENGTHS_BYTES + key + value].split_at(key)
}

impl Sorter {
    /// Creates a sorter. `budget` is its memory in bytes, `stem` the prefix of the run files' paths.
    pub(crate) fn new(disk: Arc<dyn Disk>, stem: PathBuf, order: Order, budget: usize) -> Sorter {
        Sorter { disk, stem, order, budget, data: Vec::new(), offsets: Vec::new(), runs: Vec::new() }
    }

    /// Adds a record. Errors: Io.
    pub(crate) fn push(&mut self, key: &[u8], value: &[u8]) -> Result<(), StoreError> {
        let bytes = LENGTHS_BYTES + key.len() + value.len();
        let buffered = self.data.len() + self.offsets.len() * size_of::<usize>();
        if !self.offsets.is_empty() && buffered + bytes > self.budget {
            self.spill()?;
        }

        self.offsets.push(self.data.len());
        for len in [key.len(), value.len()] {
            self.data.extend_from_slice(&(len as u32).to_le_bytes());
        }
        self.data.extend_from_slice(key);
        self.data.extend_from_slice(value);
        Ok(())
    }

    fn sort(&mut self) {
        let (data, order) = (&self.data, self.order);
        self.offsets.sort_unstable_by(|a, b| order.compare(record(&data[*a..]).0, record(&data[*b..]).0));
    }

    /// Writes the records in memory as a run.
    fn spill(&mut self) -> Result<(), StoreError> {
        self.sort();

        let mut name = self.stem.clone().into_os_string();
        name.push(format!(".sort{}", self.runs.len()));
        let path = PathBuf::from(name);
        let io = |action| {
            let path = path.clone();
            move |source| StoreError::Io { path, action, source }
        };
        let file = self.disk.open(&path, Open::OpenOrCreate).map_err(io("open"))?;
        // Registered before anything is written, so that the file is removed in any case.
        self.runs.push(Run { path: path.clone(), file: file.clone(), blocks: Vec::new() });
        let blocks = &mut self.runs.last_mut().expect("the run was just added").blocks;
        file.set_len(0).map_err(io("truncate"))?;

        let (mut block, mut len) = (Vec::with_capacity(BLOCK_BYTES), 0);
        for (i, offset) in self.offsets.iter().enumerate() {
            let (key, value) = record(&self.data[*offset..]);
            block.extend_from_slice(&self.data[*offset..*offset + LENGTHS_BYTES + key.len() + value.len()]);
            if block.len() >= BLOCK_BYTES || i + 1 == self.offsets.len() {
                file.write_all_at(&block, len).map_err(io("write"))?;
                blocks.push((len, block.len(), crc32c::crc32c(&block)));
                len += block.len() as u64;
                block.clear();
            }
        }

        self.data.clear();
        self.offsets.clear();
        Ok(())
    }

    /// Calls `each` with every record, sorted by key. Errors: Io, and those of `each`.
    pub(crate) fn drain(
        mut self,
        mut each: impl FnMut(&[u8], &[u8]) -> Result<(), StoreError>,
    ) -> Result<(), StoreError> {
        if self.runs.is_empty() {
            self.sort();
            for offset in &self.offsets {
                let (key, value) = record(&self.data[*offset..]);
                each(key, value)?;
            }
            return Ok(());
        }

        if !self.offsets.is_empty() {
            self.spill()?;
        }
        (self.data, self.offsets) = Default::default();
        let mut readers = Vec::with_capacity(self.runs.len());
        for run in &self.runs {
            let mut reader = RunReader { run, blocks_read: 0, block: Vec::new(), begin: 0 };
            if reader.read_block()? {
                readers.push(reader);
            }
        }

        // The readers stay in descending order, so a record costs one binary search among the runs.
        readers.sort_by(|a, b| self.compare(b, a));
        while let Some(mut least) = readers.pop() {
            let (key, value) = least.record();
            each(key, value)?;
            if least.advance()? {
                let at = readers.partition_point(|other| self.compare(other, &least).is_gt());
                readers.insert(at, least);
            }
        }
        Ok(())
    }

    fn compare(&self, a: &RunReader<'_>, b: &RunReader<'_>) -> Ordering {
        self.order.compare(a.record().0, b.record().0)
    }
}

impl Drop for Sorter {
    fn drop(&mut self) {
        for run in &self.runs {
            // A file that cannot be removed does no harm: the next import overwrites it.
            let _ = self.disk.remove(&run.path);
        }
    }
}

/// A reader of a run. The current record begins at `begin` in `block`.
#[derive(Debug)]
struct RunReader<'r> {
    run: &'r Run,
    blocks_read: usize,
    block: Vec<u8>,
    begin: usize,
}

impl RunReader<'_> {
    fn record(&self) -> (&[u8], &[u8]) {
        record(&self.block[self.begin..])
    }

    /// Moves to the next record. Returns false at the end.
    fn advance(&mut self) -> Result<bool, StoreError> {
        let (key, value) = self.record();
        self.begin += LENGTHS_BYTES + key.len() + value.len();
        Ok(self.begin < self.block.len() || self.read_block()?)
    }

    /// Moves to the first record of the next block. Returns false at the end.
    fn read_block(&mut self) -> Result<bool, StoreError> {
        let Some(&(offset, len, crc)) = self.run.blocks.get(self.blocks_read) else { return Ok(false) };
        (self.blocks_read, self.begin) = (self.blocks_read + 1, 0);
        self.block = vec![0; len];

        let io = |source| StoreError::Io { path: self.run.path.clone(), action: "read", source };
        self.run.file.read_exact_at(&mut self.block, offset).map_err(io)?;
        if crc32c::crc32c(&self.block) != crc {
            return Err(io(std::io::Error::other("the bytes are not those that were written")));
        }

        // The caller writes the sorted records, often to the same disk.
        let from = offset - offset % PAGE as u64;
        self.run.file.discard(from, offset + len as u64 - from);
        Ok(true)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use trilith_disk::RealDisk;
    use trilith_disk::sim::SimDisk;
    use trilith_testkit::{Rng, TempDir};

    #[test]
    fn records_come_back_in_order_with_and_without_files() {
        let mut rng = Rng::new(3);
        for budget in [1 << 20, 4000, 500] {
            let disk = SimDisk::new();
            disk.create_dir_all("d".as_ref()).unwrap();
            let mut sorter = Sorter::new(Arc::new(disk.clone()), "d/x".into(), Order::Bytes, budget);
            let mut expected = Vec::new();
            for i in 0..800u32 {
                let mut key = vec![0; rng.below(20)];
                key.iter_mut().for_each(|byte| *byte = rng.next() as u8);
                key.extend_from_slice(&i.to_be_bytes());
                let value = vec![i as u8; rng.below(if i == 77 { 1 << 20 } else { 40 })];
                sorter.push(&key, &value).unwrap();
                expected.push((key, value));
            }
            assert_eq!(sorter.runs.is_empty(), budget == 1 << 20);
            expected.sort();
            let mut found = Vec::new();
            sorter
                .drain(|key, value| {
                    found.push((key.to_vec(), value.to_vec()));
                    Ok(())
                })
                .unwrap();
            assert!(found == expected, "budget {budget}");
            assert!(disk.list("d".as_ref()).unwrap().is_empty(), "no file is left");
        }
    }

    #[test]
    fn the_merge_frees_the_space_of_what_it_has_read() {
        const RECORDS: u32 = 8000;
        let dir = TempDir::new("sort");
        let mut sorter = Sorter::new(Arc::new(RealDisk), dir.join("x"), Order::Bytes, 4 << 20);
        for n in 0..RECORDS {
            sorter.push(&n.to_be_bytes(), &[1; 1000]).unwrap();
        }

        let first_run = Arc::clone(&sorter.runs[0].file);
        let written = first_run.usage().allocated;
        sorter.drain(|_, _| Ok(())).unwrap();
        assert!(first_run.usage().allocated < written / 10);
    }

    #[test]
    fn a_corrupt_run_is_detected() {
        let disk = SimDisk::new();
        disk.create_dir_all("d".as_ref()).unwrap();
        let mut sorter = Sorter::new(Arc::new(disk.clone()), "d/x".into(), Order::Bytes, 200);
        for i in 0..20u8 {
            sorter.push(&[i; 10], &[i; 10]).unwrap();
        }
        disk.corrupt("d/x.sort0".as_ref(), 20, 1).unwrap();
        let error = sorter.drain(|_, _| Ok(())).unwrap_err().to_string();
        assert!(error.contains("d/x.sort0: read: the bytes are not"), "{error}");
    }
}
