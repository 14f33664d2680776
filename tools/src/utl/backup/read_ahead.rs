//! Overlaps the requests to a target. A day has up to 86,400 small segments, so latency decides how long it takes.

use std::collections::HashMap;
use std::io::{self, BufRead, Cursor, Read};
use std::sync::{Arc, Mutex, MutexGuard};
use std::thread::{self, JoinHandle};

use indicatif::ProgressBar;
use trilith_backup::{Chain, ChainId, SegmentName};
use trilith_objects::{BackupTarget, Listing};

const PARALLEL_REQUESTS: usize = 16;
/// The rest of a longer object is downloaded when it is needed.
const BUFFERED_BYTES_MAX: u64 = 4 << 20;

type Download = JoinHandle<io::Result<Box<dyn Read + Send>>>;

/// A target that begins to download segments before they are requested.
#[derive(Debug)]
pub(super) struct ReadAhead {
    target: Arc<dyn BackupTarget>,
    downloads: Mutex<HashMap<String, Download>>,
    /// Counts the bytes that callers have read. It is never shown.
    counter: ProgressBar,
}

impl ReadAhead {
    pub(super) fn new(target: Arc<dyn BackupTarget>) -> ReadAhead {
        ReadAhead { target, downloads: Mutex::default(), counter: ProgressBar::hidden() }
    }

    /// The bytes that have been read from all objects.
    pub(super) fn read_bytes(&self) -> u64 {
        self.counter.position()
    }

    /// Downloads the first of these segments, and abandons all others.
    pub(super) fn prefetch(&self, segments: &[SegmentName]) {
        let mut downloads = self.downloads();
        let mut running = std::mem::take(&mut *downloads);
        for name in segments.iter().take(PARALLEL_REQUESTS).map(SegmentName::to_string) {
            // Without a thread, `get` downloads the segment itself.
            if let Some(download) = running.remove(&name).or_else(|| self.download(name.clone()).ok()) {
                downloads.insert(name, download);
            }
        }
    }

    fn download(&self, name: String) -> io::Result<Download> {
        let target = self.target.clone();
        thread::Builder::new().spawn(move || {
            let (mut rest, mut start) = (target.get(&name)?, Vec::new());
            rest.by_ref().take(BUFFERED_BYTES_MAX).read_to_end(&mut start)?;
            Ok(Box::new(Cursor::new(start).chain(rest)) as _)
        })
    }

    fn downloads(&self) -> MutexGuard<'_, HashMap<String, Download>> {
        self.downloads.lock().expect("no holder of this lock panics")
    }
}

impl BackupTarget for ReadAhead {
    fn get(&self, name: &str) -> io::Result<Box<dyn Read + Send>> {
        let content = match self.downloads().remove(name) {
            Some(download) => download.join().expect("a download does not panic"),
            None => self.target.get(name),
        };
        Ok(Box::new(self.counter.wrap_read(content?)))
    }

    fn list(&self, folder: &str) -> io::Result<Listing> {
        self.target.list(folder)
    }

    fn put(&self, _: &str, _: &mut dyn BufRead) -> io::Result<()> {
        Err(io::ErrorKind::ReadOnlyFilesystem.into())
    }

    fn delete(&self, _: &[String]) -> io::Result<()> {
        Err(io::ErrorKind::ReadOnlyFilesystem.into())
    }
}

/// Like [`Chain::list`], but lists several groups at once.
pub(super) fn list(target: &dyn BackupTarget, id: ChainId) -> io::Result<Chain> {
    let mut chain = Chain::list_bases(target, id)?;
    let list_group = |group| {
        let mut part = Chain { id, bases: Vec::new(), segments: Vec::new(), groups: Vec::new(), bytes: 0 };
        part.list_group(target, group).map(|()| part)
    };

    for groups in chain.groups.chunks(PARALLEL_REQUESTS) {
        thread::scope(|scope| {
            let start = |&group| thread::Builder::new().spawn_scoped(scope, move || list_group(group));
            for listing in groups.iter().map(start).collect::<io::Result<Vec<_>>>()? {
                let part = listing.join().expect("a listing does not panic")?;
                chain.segments.extend(part.segments);
                chain.bytes = chain.bytes.saturating_add(part.bytes);
            }
            io::Result::Ok(())
        })?;
    }

    chain.segments.sort();
    Ok(chain)
}
