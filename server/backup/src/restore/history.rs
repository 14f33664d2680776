//! Lists the changes of keys in a chain, with their times.
//!
//! Only a replay shows what a transaction or an expired lease has changed. It continues at the next base after a
//! problem. Each change is listed once, in the order of the revisions.

use std::ops::ControlFlow;

use prost::Message;
use trilith_engine::StoreError;
use trilith_proto::mvccpb::KeyValue;

use super::error::{Problem, RestoreError};
use super::machine::Scratch;
use super::replay::Replay;
use super::segments::Segments;
use crate::name::BaseName;

/// A put or a deletion of one key.
#[derive(Debug, Clone, PartialEq)]
pub struct KeyChange {
    /// The revision that made it.
    pub revision: i64,
    /// The time of the first sample that has it, in microseconds since 1970. None if no such sample was replayed.
    pub micros: Option<u64>,
    /// Whether it is a deletion. Then `pair` has only the key.
    pub is_deletion: bool,
    /// The key after the change.
    pub pair: KeyValue,
}

/// Bounds the changes that wait for a sample. A member that catches up from its log records none.
const UNTIMED_BYTES_MAX: usize = 64 << 20;

/// The state of a listing.
pub(super) struct History<'a> {
    is_selected: &'a dyn Fn(&[u8]) -> bool,
    visit: &'a mut dyn FnMut(KeyChange) -> ControlFlow<()>,
    is_stopped: bool,
    /// The newest revision whose changes have been collected.
    revision: i64,
    untimed: Vec<KeyChange>,
    untimed_bytes: usize,
}

impl<'a> History<'a> {
    pub(super) fn new(
        is_selected: &'a dyn Fn(&[u8]) -> bool,
        visit: &'a mut dyn FnMut(KeyChange) -> ControlFlow<()>,
    ) -> History<'a> {
        History { is_selected, visit, is_stopped: false, revision: 0, untimed: Vec::new(), untimed_bytes: 0 }
    }

    /// Replays from the first of `bases` to the end of the chain. Returns the problems that hide changes.
    pub(super) fn run<'c>(
        mut self,
        bases: &[BaseName],
        segments: impl Fn() -> Segments<'c>,
        scratch: &Scratch<'_>,
    ) -> Result<Vec<Problem>, RestoreError> {
        let (mut problems, mut next_index) = (Vec::new(), 0);
        for base in bases {
            if base.point.index < next_index {
                continue;
            }
            let outcome = Replay::start(base, segments(), scratch).and_then(|mut replay| {
                let outcome = self.follow(&mut replay);
                next_index = replay.index() + 1;
                outcome
            });
            self.flush(None);
            match outcome {
                Ok(()) => break,
                Err(error) => problems.extend(error.into_problems()?.0),
            }
        }
        Ok(problems)
    }

    fn follow(&mut self, replay: &mut Replay<'_>) -> Result<(), RestoreError> {
        // A base has the changes that no compaction had removed, but not their times.
        self.collect(replay)?;
        self.flush(None);

        while !self.is_stopped {
            let index = replay.index();
            replay.run_until(|replay| replay.index() > index)?;
            if replay.index() == index {
                break;
            }
            self.collect(replay)?;
            if replay.sampled.index == replay.index() {
                self.flush(Some(replay.sampled.micros));
            }
        }
        Ok(())
    }

    fn collect(&mut self, replay: &Replay<'_>) -> Result<(), StoreError> {
        for change in replay.machine.store.view().changes(self.revision + 1, replay.revision())? {
            let change = change?;
            // `--bump-revision` adds the empty key, which no client sees.
            if change.key.is_empty() || !(self.is_selected)(&change.key) {
                continue;
            }

            // The copy does not pin the larger buffer that the pair is part of.
            let pair = KeyValue::decode(&change.kv[..]);
            let pair = pair.map_err(|error| StoreError::Inconsistent(error.to_string()))?;
            let revision = change.revision.main;
            self.untimed.push(KeyChange { revision, micros: None, is_deletion: change.deleted, pair });
            self.untimed_bytes += size_of::<KeyChange>() + change.kv.len();
            if self.untimed_bytes > UNTIMED_BYTES_MAX {
                self.flush(None);
            }
        }
        self.revision = self.revision.max(replay.revision());
        Ok(())
    }

    fn flush(&mut self, micros: Option<u64>) {
        self.untimed_bytes = 0;
        for change in self.untimed.drain(..) {
            self.is_stopped = self.is_stopped || (self.visit)(KeyChange { micros, ..change }).is_break();
        }
    }
}
