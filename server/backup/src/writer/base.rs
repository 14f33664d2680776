//! Stores a base, slowly while the member is busy.
//!
//! The upload pins a root, and with it pages and the lock of the store. The writer owns that root, so it can release
//! it without waiting for a job that the target blocks.

use std::io::{self, BufReader, Read};
use std::sync::{Arc, Mutex, Weak};

use trilith_disk::slice;
use trilith_member::pace::Pacer;

use super::checksum::Recording;
use super::context::Context;
use crate::blocks::BLOCK_BYTES;
use crate::encryption::{KeyCount, Summary, encrypt_piece};
use crate::name::{BaseName, ChainId, Point};
use crate::piece::encode_base;

type Stream = Mutex<Box<dyn Read + Send>>;

/// The content of an upload. Dropping it releases the root, and makes the upload fail.
pub(super) struct BaseUpload(Arc<Stream>);

impl BaseUpload {
    /// Returns the upload, and the work that stores the published root as a base.
    pub(super) fn new(chain: ChainId) -> (BaseUpload, impl FnOnce(&Context) -> io::Result<()> + Send) {
        let upload = BaseUpload(Arc::new(Mutex::new(Box::new(io::empty()))));
        let stream = Arc::downgrade(&upload.0);
        (upload, move |context: &Context| run(context, chain, &stream))
    }
}

fn run(context: &Context, chain: ChainId, stream: &Weak<Stream>) -> io::Result<()> {
    let root = context.root().ok_or_else(released)?;
    let ((index, term), revision) = (root.applied(), root.view().revision());
    let point = Point { index, revision, micros: context.clock.micros() };
    let name = BaseName { chain, point, recipients: context.recipients_id() };
    let encryption = context.recipients.as_ref().map(|recipients| {
        let state = KeyCount::of(root.view(), revision);
        (recipients, Summary { name: name.to_string(), term, request: None, state })
    });

    let mut pacer = Pacer::default();
    // This pass owns the root, so dropping the upload can release it only by canceling the reads.
    let upload = stream.clone();
    let is_wanted = move || upload.strong_count() > 0;
    let encoded =
        slice::run(is_wanted.clone(), || encode_base(&name, root, &mut || context.pause(&mut pacer)))
            .map_err(|error| if is_wanted() { error } else { released() })?;
    let max_bytes = encoded.max_bytes;
    let content: Box<dyn Read + Send> = match encryption {
        Some((recipients, summary)) => Box::new(encrypt_piece(recipients, &summary, encoded)),
        None => Box::new(encoded),
    };
    *stream.upgrade().ok_or_else(released)?.lock().expect("no holder of this lock panics") = content;

    let recorded = Recording::new(&*context.target, name, PacedReader { context, stream, pacer });
    let paced = BufReader::with_capacity(BLOCK_BYTES, recorded);
    let bytes = context.store(&name.to_string(), paced, Some(max_bytes))?;
    context.metrics().bases.inc();
    log::info!(name:%, revision, bytes; "wrote a base backup");
    Ok(())
}

fn released() -> io::Error {
    io::Error::other(
        "the base was given up, because the target stalled, the member's disk is full, or it stops",
    )
}

/// Reads the encoded base, and pauses after each read.
struct PacedReader<'a> {
    context: &'a Context,
    stream: &'a Weak<Stream>,
    pacer: Pacer,
}

impl Read for PacedReader<'_> {
    fn read(&mut self, buf: &mut [u8]) -> io::Result<usize> {
        // The time since the last read was spent waiting for the target, and must not lengthen the pause.
        self.pacer.begin(self.context.now());
        let stream = self.stream.upgrade().ok_or_else(released)?;
        let read = stream.lock().expect("no holder of this lock panics").read(buf)?;
        drop(stream);
        self.context.pause(&mut self.pacer);
        Ok(read)
    }
}
