//! Stores a base, slowly while the member is busy.
//!
//! The upload pins a root, and with it pages of the store. If the target stops reading, the writer takes the root away
//! without waiting for the blocked job.

use std::io::{self, Read};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use super::context::Context;
use crate::name::{BaseName, ChainId, Point};
use crate::piece::encode_base;

/// An upload that reads nothing for this time loses its root.
const MAX_STALL: Duration = Duration::from_secs(60);
/// While entries are applied, each slice of work is followed by a pause this many times as long.
const PAUSE_PER_WORK: u32 = 9;
const MIN_SLICE: Duration = Duration::from_millis(2);
/// A longer slice has mostly waited for a processor or the disk.
const MAX_SLICE: Duration = Duration::from_millis(20);

#[derive(Default)]
struct Source {
    stream: Option<Box<dyn Read + Send>>,
    /// Since when the target has not read, in the writer's time.
    unread_since: Option<Duration>,
}

/// An upload, shared by its job and the writer.
#[derive(Clone, Default)]
pub(super) struct Upload(Arc<Mutex<Source>>);

impl Upload {
    fn source(&self) -> MutexGuard<'_, Source> {
        self.0.lock().expect("no holder of this lock panics")
    }

    /// Stores the published root as a base.
    pub(super) fn run(&self, context: &Context, chain: ChainId) -> io::Result<()> {
        let root = context.member.root();
        let (index, revision) = (root.applied().0, root.view().revision());
        let name = BaseName { chain, point: Point { index, revision, micros: context.clock.micros() } };
        let stream = Box::new(encode_base(&name, root)?);
        *self.source() = Source { stream: Some(stream), unread_since: None };
        let mut paced = Paced { upload: self, context, applied: index, worked: Duration::ZERO, bytes: 0 };
        let stored = context.target.put(&name.to_string(), &mut paced);
        self.source().stream = None;
        stored?;
        context.metrics().written_bytes.inc_by(paced.bytes);
        context.metrics().bases.inc();
        log::info!(name:%, revision, bytes = paced.bytes; "wrote a base backup");
        Ok(())
    }

    /// Releases the root if the target has stalled. Never blocks.
    pub(super) fn abandon_if_stalled(&self, now: Duration) {
        if let Ok(mut source) = self.0.try_lock()
            && now >= *source.unread_since.get_or_insert(now) + MAX_STALL
        {
            source.stream = None;
        }
    }
}

struct Paced<'a> {
    upload: &'a Upload,
    context: &'a Context,
    /// The member's applied index at the end of the last slice.
    applied: u64,
    worked: Duration,
    bytes: u64,
}

impl Read for Paced<'_> {
    fn read(&mut self, buf: &mut [u8]) -> io::Result<usize> {
        if self.worked >= MIN_SLICE {
            let (worked, applied) = (std::mem::take(&mut self.worked), self.context.member.facts().applied);
            if std::mem::replace(&mut self.applied, applied) != applied {
                self.context.clock.pause(worked.min(MAX_SLICE) * PAUSE_PER_WORK);
            }
        }
        let started = self.context.clock.micros();
        let mut source = self.upload.source();
        source.unread_since = None;
        let stalled =
            || io::Error::other(format!("the target accepted nothing of the base for {MAX_STALL:?}"));
        let read = source.stream.as_mut().ok_or_else(stalled)?.read(buf)?;
        self.worked += self.context.since(started);
        self.bytes += read as u64;
        Ok(read)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stalled_upload_loses_its_stream() {
        let (upload, pinned) = (Upload::default(), Arc::<[u8]>::from([0]));
        upload.source().stream = Some(Box::new(io::Cursor::new(pinned.clone())));
        let holders_at = |seconds| {
            upload.abandon_if_stalled(Duration::from_secs(seconds));
            Arc::strong_count(&pinned) - 1
        };
        assert_eq!([100, 159, 160].map(holders_at), [1, 1, 0]);
    }
}
