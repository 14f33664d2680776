//! Compresses and checksums the large values of a tree on several threads, ahead of the thread that writes them.
//!
//! The values are divided into batches, which the threads take in turn. Each thread is at most three batches ahead,
//! which bounds the memory. The caller decides how many threads there are; with none, nothing here runs.

use std::sync::mpsc::{Receiver, sync_channel};
use std::thread::{self, Scope};

use bytes::Bytes;

use crate::page::compress::Compressor;
use crate::page::extent::{CellPart, LargeRef};
use crate::tree::blob::Blob;
use crate::tree::node::Node;

/// A batch ends with the value that makes it this long. That takes about half a millisecond to compress.
const BATCH_BYTES: usize = 256 << 10;
/// A thread is worth starting for this many batches.
const THREAD_BATCHES_MIN: usize = 4;
const QUEUED_BATCHES_MAX: usize = 2;

/// A key or value as the file stores it, and its reference without a location.
pub(super) type Prepared = (Bytes, LargeRef);

/// The large keys and values of a subtree that are in memory, in the order in which a checkpoint writes them.
#[derive(Default)]
struct Batches<'n> {
    batches: Vec<Vec<(&'n Blob, CellPart)>>,
    /// The bytes that still fit into the last batch.
    room: usize,
}

impl<'n> Batches<'n> {
    fn add(&mut self, node: &'n Node) {
        for (_, part, location) in node.memory_parts() {
            let blob: &Blob = node.blob(location);
            match self.batches.last_mut().filter(|_| self.room > 0) {
                Some(batch) => batch.push((blob, part)),
                None => {
                    self.batches.push(vec![(blob, part)]);
                    self.room = BATCH_BYTES;
                }
            }
            self.room = self.room.saturating_sub(blob.len());
        }

        if !node.page().is_leaf() {
            for location in (0..node.page().count()).filter_map(|i| node.child_in_memory(i)) {
                self.add(node.child_at(location));
            }
        }
    }
}

/// The results of the threads. Dropping it ends them.
#[derive(Default)]
pub(super) struct Workers {
    results: Vec<Receiver<Vec<Prepared>>>,
    received_batches: usize,
    batch: std::vec::IntoIter<Prepared>,
}

impl Workers {
    /// Starts up to `threads_max` threads for the subtree. They compress as `compressor` would.
    pub(super) fn start<'s>(
        scope: &'s Scope<'s, '_>,
        top: &'s Node,
        compressor: &Compressor,
        threads_max: usize,
    ) -> Workers {
        let mut all = Batches::default();
        if threads_max > 0 {
            all.add(top);
        }

        let mut workers = Workers::default();
        let threads = threads_max.min(all.batches.len() / THREAD_BATCHES_MIN);
        for first in 0..threads {
            let own: Vec<_> =
                all.batches.iter_mut().skip(first).step_by(threads).map(std::mem::take).collect();
            let (mut compressor, (sender, receiver)) =
                (compressor.sibling(), sync_channel(QUEUED_BATCHES_MAX));
            let work = move || {
                own.into_iter().try_for_each(|batch| sender.send(prepare(&batch, &mut compressor))).is_ok()
            };

            if let Err(error) = thread::Builder::new().name("compress".to_owned()).spawn_scoped(scope, work) {
                log::warn!("cannot start a thread to compress values; using a single one: {error}");
                return Workers::default();
            }
            workers.results.push(receiver);
        }
        workers
    }

    /// Waits for the next key or value. None if there are no threads, so that the caller does the work itself.
    pub(super) fn next(&mut self) -> Option<Prepared> {
        if self.batch.len() == 0 && !self.results.is_empty() {
            let received = self.results[self.received_batches % self.results.len()].recv();
            self.batch = received.expect("a thread sends all its batches").into_iter();
            self.received_batches += 1;
        }
        self.batch.next()
    }
}

fn prepare(batch: &[(&Blob, CellPart)], compressor: &mut Compressor) -> Vec<Prepared> {
    batch.iter().map(|(blob, part)| blob.stored_form(*part, compressor)).collect()
}
