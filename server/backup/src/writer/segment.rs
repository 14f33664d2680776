//! Stores the next segment of a chain.

use std::io;
use std::time::Duration;

use trilith_engine::Root;
use trilith_member::core::Entries;

use super::context::Context;
use super::position::{Position, point_of};
use crate::name::SegmentName;
use crate::piece::{Hash, Mark, encode_segment};

#[derive(Debug)]
pub(super) enum Shipped {
    Stored {
        name: SegmentName,
        entry_bytes: u64,
        hash_time: Option<Duration>,
    },
    /// The entries have left memory, but are not in the log's files yet.
    Postponed,
    /// The next entry cannot be read, for this reason.
    Lost(String),
}

#[derive(Debug)]
pub(super) struct Shipment {
    position: Position,
    /// The entries if they are in memory, and their marks.
    recent: Option<(Entries, Vec<Mark>)>,
    /// The state after those entries.
    root: Option<Root>,
    /// Whether to record HashKV, which can be expensive.
    with_hash: bool,
}

impl Shipment {
    /// Runs between two steps of the core, so entries, marks and root end at the same index.
    pub(super) fn new(context: &Context, position: Position, with_hash: bool) -> Shipment {
        let first = position.written.last + 1;
        let recent = context.tap.recent(first).map(|entries| with_marks(context, first, entries));
        let root = recent.as_ref().and_then(|_| context.root());
        Shipment { position, recent, root, with_hash }
    }

    pub(super) fn run(self, context: &Context) -> io::Result<Shipped> {
        let Position { chain, written, next_number: number, .. } = self.position;
        let first = written.last + 1;
        let (entries, mut marks) = match self.recent {
            Some(recent) => recent,
            None => match context.tap.read(first) {
                Ok(Some(entries)) => with_marks(context, first, entries),
                Ok(None) => return Ok(Shipped::Postponed),
                Err(error) => return Ok(Shipped::Lost(error.to_string())),
            },
        };
        // This drops the root before the target can hang.
        let hash_time = self.root.and_then(|root| {
            let mark = marks.last_mut().filter(|mark| mark.point.index == root.applied().0)?;
            // The store reports its own damage, and the entries are valid without a hash.
            mark.uncompacted_hash = root.view().hash_uncompacted().ok();
            self.with_hash.then(|| {
                let started = context.clock.micros();
                mark.hash = Hash::of(root.view()).ok();
                context.since(started)
            })
        });
        let point = marks.last().map_or(written.point, |mark| mark.point);
        let name = SegmentName { chain, first, last: entries.last(), number, point };
        let encoded = encode_segment(&name, context.settings, &marks, entries.iter())?;
        context.store(&name.to_string(), encoded, None)?;
        Ok(Shipped::Stored { name, entry_bytes: entries.bytes() as u64, hash_time })
    }
}

fn with_marks(context: &Context, first: u64, entries: Entries) -> (Entries, Vec<Mark>) {
    let stamps = context.tap.stamps(first..=entries.last());
    (
        entries,
        stamps
            .into_iter()
            .map(|stamp| Mark { point: point_of(stamp), hash: None, uncompacted_hash: None })
            .collect(),
    )
}
