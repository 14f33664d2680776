//! Stores a base, slowly while the member is busy.
//!
//! The upload pins a root, and with it pages of the store. If the target stops reading, the writer takes the root away
//! without waiting for the blocked job.

use std::io::{self, BufReader, Read};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use super::context::Context;
use super::pace::{Pace, Pacer};
use crate::blocks::BLOCK_BYTES;
use crate::name::{BaseName, ChainId, Point};
use crate::piece::encode_base;

/// An upload that reads nothing for this time loses its root.
const MAX_STALL: Duration = Duration::from_secs(60);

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
        let mut pacer = context.pacer();
        let stream = Box::new(encode_base(&name, root, &mut || pacer.pause_if_due())?);
        *self.source() = Source { stream: Some(stream), unread_since: None };
        let paced = BufReader::with_capacity(BLOCK_BYTES, Paced { upload: self, pacer });
        let stored = context.store(&name.to_string(), paced);
        self.source().stream = None;
        let bytes = stored?;
        context.metrics().bases.inc();
        log::info!(name:%, revision, bytes; "wrote a base backup");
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

    fn read(&self, buf: &mut [u8]) -> io::Result<usize> {
        let mut source = self.source();
        source.unread_since = None;
        let stalled =
            || io::Error::other(format!("the target accepted nothing of the base for {MAX_STALL:?}"));
        source.stream.as_mut().ok_or_else(stalled)?.read(buf)
    }
}

struct Paced<'a, P> {
    upload: &'a Upload,
    pacer: Pacer<'a, P>,
}

impl<P: FnMut() -> Pace> Read for Paced<'_, P> {
    fn read(&mut self, buf: &mut [u8]) -> io::Result<usize> {
        self.pacer.resume();
        let read = self.upload.read(buf)?;
        self.pacer.pause_if_due();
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
