//! Stores the next backup segment of a chain. Its entries come from memory, or from the log's files after an outage.

use std::io;
use std::time::Duration;

use trilith_engine::Root;
use trilith_member::core::Entries;

use super::context::Context;
use super::position::{Position, point_of};
use crate::encryption::{KeyCount, RequestId, Summary, encrypt_piece};
use crate::name::SegmentName;
use crate::piece::{Hash, Sample, encode_segment};

#[derive(Debug)]
pub(super) enum SegmentOutcome {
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
pub(super) struct SegmentUpload {
    position: Position,
    /// The entries if they are in memory, and their samples.
    recent: Option<(Entries, Vec<Sample>)>,
    /// The state after those entries.
    root: Option<Root>,
    /// Whether to record HashKV, which can be expensive.
    with_hash: bool,
}

impl SegmentUpload {
    /// Runs between two steps of the core, so entries, samples and root end at the same index.
    pub(super) fn new(context: &Context, position: Position, with_hash: bool) -> SegmentUpload {
        let first = position.written.last + 1;
        let recent = context.feed.recent(first).map(|entries| with_samples(context, first, entries));
        let root = recent.as_ref().and_then(|_| context.root());
        SegmentUpload { position, recent, root, with_hash }
    }

    pub(super) fn run(self, context: &Context) -> io::Result<SegmentOutcome> {
        let Position { chain, written, next_number: number, .. } = self.position;
        let first = written.last + 1;
        let (entries, mut samples) = match self.recent {
            Some(recent) => recent,
            None => match context.feed.read(first) {
                Ok(Some(entries)) => with_samples(context, first, entries),
                Ok(None) => return Ok(SegmentOutcome::Postponed),
                Err(error) => return Ok(SegmentOutcome::Lost(error.to_string())),
            },
        };

        let final_root =
            self.root.as_ref().filter(|root| chain.is_encrypted && root.applied().0 == entries.last());
        let state = final_root.and_then(|root| KeyCount::of(root.view(), root.view().revision()));

        // This drops the root before the target can hang.
        let hash_time = self.root.and_then(|root| {
            let sample = samples.last_mut().filter(|sample| sample.point.index == root.applied().0)?;
            // The store reports its own damage, and the entries are valid without a hash.
            sample.uncompacted_hash = root.view().hash_uncompacted().ok();
            self.with_hash.then(|| {
                let started = context.clock.micros();
                sample.hash = Hash::of(root.view()).ok();
                context.since(started)
            })
        });

        let point = samples.last().map_or(written.point, |sample| sample.point);
        let recipients = context.recipients_id();
        let name = SegmentName { chain, first, last: entries.last(), number, point, recipients };
        assert!(point.index <= name.last, "a listing ignores a segment whose sample is beyond its end");
        let encoded = encode_segment(&name, context.settings, &samples, entries.iter())?;
        match &context.recipients {
            Some(recipients) => {
                let encrypted = encrypt_piece(recipients, &summarize(&name, &entries, state), encoded);
                context.store(&name.to_string(), encrypted, None)?
            }
            None => context.store(&name.to_string(), encoded, None)?,
        };
        Ok(SegmentOutcome::Stored { name, entry_bytes: entries.bytes() as u64, hash_time })
    }
}

/// `state` is that after the last entry.
fn summarize(name: &SegmentName, entries: &Entries, state: Option<KeyCount>) -> Summary {
    let requests = (name.first..).zip(entries.iter()).filter(|(_, (_, data))| !data.is_empty());
    Summary {
        name: name.to_string(),
        term: entries.iter().last().map_or(0, |(term, _)| term),
        request: requests.last().map(|(index, (term, data))| RequestId::of(index, term, data)),
        // A reader takes the state's revision from the name.
        state: state.filter(|_| name.point.index == name.last),
    }
}

fn with_samples(context: &Context, first: u64, entries: Entries) -> (Entries, Vec<Sample>) {
    let stamps = context.feed.stamps(first..=entries.last());
    (
        entries,
        stamps
            .into_iter()
            .map(|stamp| Sample { point: point_of(stamp), hash: None, uncompacted_hash: None })
            .collect(),
    )
}
