//! Notices a job that the target blocks, and makes its further calls fail.
//!
//! A blocked system call cannot be interrupted, so the writer observes its jobs from outside. Only the time since the
//! last progress counts: a transfer may take any time while it moves.

use std::io::{self, BufRead, Read};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use trilith_objects::{BackupTarget, Listing};

/// A deletion shows progress after this many objects.
const NAMES_PER_DELETION: usize = 32;

#[derive(Debug, Default)]
struct State {
    /// The job is in a call to the target.
    is_waiting: bool,
    is_put: bool,
    /// When the writer first saw the current wait.
    since: Option<Duration>,
    is_abandoned: bool,
}

/// One job's view of the target. Clones share their state.
#[derive(Debug, Clone)]
pub(super) struct WatchedTarget {
    target: Arc<dyn BackupTarget>,
    state: Arc<Mutex<State>>,
}

impl WatchedTarget {
    pub(super) fn new(target: Arc<dyn BackupTarget>) -> WatchedTarget {
        WatchedTarget { target, state: Arc::default() }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().expect("no holder of this lock panics")
    }

    /// For how long the job has waited for the target without progress. Never blocks on the target.
    pub(super) fn stalled_for(&self, now: Duration) -> Duration {
        let mut state = self.state();
        if !state.is_waiting || (state.is_put && self.target.is_sending()) {
            state.since = None;
        }
        now - *state.since.get_or_insert(now)
    }

    /// Makes all further calls of the job fail.
    pub(super) fn abandon(&self) {
        self.state().is_abandoned = true;
    }

    pub(super) fn is_abandoned(&self) -> bool {
        self.state().is_abandoned
    }

    /// Whether the job or its result still exists.
    pub(super) fn has_job(&self) -> bool {
        Arc::strong_count(&self.state) > 1
    }

    /// Records progress, and whether the job now waits for the target.
    fn set_waiting(&self, is_waiting: bool) -> io::Result<()> {
        let mut state = self.state();
        (state.is_waiting, state.since) = (is_waiting, None);
        if state.is_abandoned { Err(io::Error::other("the job was abandoned")) } else { Ok(()) }
    }

    fn call<T>(&self, is_put: bool, call: impl FnOnce() -> io::Result<T>) -> io::Result<T> {
        self.state().is_put = is_put;
        self.set_waiting(true)?;
        let result = call();
        self.set_waiting(false).and(result)
    }
}

impl BackupTarget for WatchedTarget {
    fn put(&self, name: &str, content: &mut dyn BufRead) -> io::Result<()> {
        self.call(true, || self.target.put(name, &mut Content { content, watched: self }))
    }

    fn put_bounded(&self, name: &str, content: &mut dyn BufRead, max_bytes: u64) -> io::Result<()> {
        self.call(true, || self.target.put_bounded(name, &mut Content { content, watched: self }, max_bytes))
    }

    fn exists(&self, name: &str) -> io::Result<bool> {
        self.call(false, || self.target.exists(name))
    }

    fn get(&self, name: &str) -> io::Result<Box<dyn Read + Send>> {
        Ok(Box::new(Download { object: self.call(false, || self.target.get(name))?, watched: self.clone() }))
    }

    fn list(&self, folder: &str) -> io::Result<Listing> {
        self.call(false, || self.target.list(folder))
    }

    fn delete(&self, names: &[String]) -> io::Result<()> {
        names.chunks(NAMES_PER_DELETION).try_for_each(|names| self.call(false, || self.target.delete(names)))
    }
}

/// The content of a put. The time that it takes to produce does not count as waiting for the target.
struct Content<'a> {
    content: &'a mut dyn BufRead,
    watched: &'a WatchedTarget,
}

impl BufRead for Content<'_> {
    fn fill_buf(&mut self) -> io::Result<&[u8]> {
        self.watched.set_waiting(false)?;
        let filled = self.content.fill_buf();
        self.watched.set_waiting(true).and(filled)
    }

    fn consume(&mut self, bytes: usize) {
        self.content.consume(bytes);
    }
}

impl Read for Content<'_> {
    fn read(&mut self, buf: &mut [u8]) -> io::Result<usize> {
        let read = self.fill_buf()?.read(buf)?;
        self.consume(read);
        Ok(read)
    }
}

struct Download {
    object: Box<dyn Read + Send>,
    watched: WatchedTarget,
}

impl Read for Download {
    fn read(&mut self, buf: &mut [u8]) -> io::Result<usize> {
        self.watched.call(false, || self.object.read(buf))
    }
}
