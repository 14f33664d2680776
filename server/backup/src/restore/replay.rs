//! Replays a chain from a base, and compares the store with every sample and base that it passes.

use std::fmt::Display;
use std::iter::Peekable;

use trilith_engine::StoreError;
use trilith_state::apply::ApplyError;

use super::error::{Problem, RestoreError};
use super::machine::{Machine, Scratch};
use super::segments::Segments;
use crate::name::{BaseName, Point, SegmentName};
use crate::piece::{Base, Entry, Hash, Sample, Settings};

/// The unapplied rest of a segment.
struct Pending {
    name: SegmentName,
    settings: Settings,
    entries: Box<dyn Iterator<Item = Entry>>,
    samples: Peekable<std::vec::IntoIter<Sample>>,
}

/// A replay. It cannot continue after an error.
pub(super) struct Replay<'a> {
    pub(super) machine: Machine,
    /// The newest state whose hash has matched the recorded one.
    pub(super) checked: Option<Point>,
    /// The last sample that the replay has passed.
    pub(super) sampled: Point,
    /// The segments that have been read.
    pub(super) intact: Vec<SegmentName>,
    segments: Segments<'a>,
    pending: Option<Pending>,
}

impl<'a> Replay<'a> {
    pub(super) fn start(
        name: &BaseName,
        segments: Segments<'a>,
        scratch: &Scratch<'_>,
    ) -> Result<Replay<'a>, RestoreError> {
        let base = Base::open(segments.target, name)?;
        let (term, sample) =
            (base.term, Sample { point: name.point, hash: Some(base.hash), uncompacted_hash: None });
        let mut machine = Machine::load(name, base, scratch)?;
        machine.store.set_applied(name.point.index, term);

        let mut replay = Replay {
            machine,
            checked: None,
            sampled: name.point,
            intact: Vec::new(),
            segments,
            pending: None,
        };
        replay.check(name, sample)?;
        Ok(replay)
    }

    pub(super) fn index(&self) -> u64 {
        self.machine.store.applied().0
    }

    pub(super) fn revision(&self) -> i64 {
        self.machine.store.view().revision()
    }

    /// Applies entries until `reached` holds or the chain ends.
    pub(super) fn run_until(&mut self, reached: impl Fn(&Replay<'_>) -> bool) -> Result<(), RestoreError> {
        while !reached(self) {
            let Some(mut pending) = self.take_pending()? else { break };
            let Some(entry) = pending.entries.next() else {
                assert_eq!(self.index(), pending.name.last, "a segment is replayed to its end");
                assert!(pending.samples.peek().is_none(), "every sample of a segment is compared");
                continue;
            };

            let index = entry.index;
            self.machine.apply(entry, pending.settings).map_err(|error| match error {
                ApplyError::Store(error @ StoreError::Io { .. }) => error.into(),
                error => self.mismatch(pending.name, index, format!("cannot apply it: {error}")),
            })?;

            while let Some(sample) = pending.samples.next_if(|sample| sample.point.index == index) {
                self.check(pending.name, sample)?;
            }
            self.check_base(index)?;
            self.pending = Some(pending);
        }
        Ok(())
    }

    /// The rest of the current segment, or else the next one. None at the end of the chain.
    fn take_pending(&mut self) -> Result<Option<Pending>, RestoreError> {
        if self.pending.is_some() {
            return Ok(self.pending.take());
        }

        let next = self.index() + 1;
        let segment = self.segments.read_at(next).map_err(|problem| problem.after(Some(self.revision())))?;
        let Some(mut segment) = segment else { return Ok(None) };
        self.intact.push(segment.name);

        // The segment may overlap the base or its predecessor. Skip what has been applied.
        segment.marks.retain(|sample| sample.point.index >= next);
        Ok(Some(Pending {
            name: segment.name,
            settings: segment.settings,
            entries: Box::new(segment.entries().skip_while(move |entry| entry.index < next)),
            samples: segment.marks.into_iter().peekable(),
        }))
    }

    /// Compares the store with a base at `index`. The replay does not need that base, so it may be unreadable.
    fn check_base(&mut self, index: u64) -> Result<(), RestoreError> {
        let bases = &self.segments.chain.bases;
        let Ok(found) = bases.binary_search_by_key(&index, |base| base.point.index) else { return Ok(()) };
        let name = bases[found];
        let Ok(Base { hash, .. }) = Base::open(self.segments.target, &name) else { return Ok(()) };
        self.check(name, Sample { point: name.point, hash: Some(hash), uncompacted_hash: None })
    }

    fn check(&mut self, name: impl Display, sample: Sample) -> Result<(), RestoreError> {
        let Sample { point, hash, uncompacted_hash } = sample;
        assert_eq!(point.index, self.index(), "a sample is compared with the state after its own entry");
        self.sampled = point;

        if point.revision != self.revision() {
            let difference =
                format!("it records revision {}, but the replay gives {}", point.revision, self.revision());
            return Err(self.mismatch(name, point.index, difference));
        }
        hash.map_or(Ok(()), |recorded| self.check_hash_kv(&name, point, recorded))?;
        uncompacted_hash.map_or(Ok(()), |recorded| self.check_uncompacted(name, point, recorded))
    }

    fn check_hash_kv(
        &mut self,
        name: impl Display,
        point: Point,
        recorded: Hash,
    ) -> Result<(), RestoreError> {
        let found = Hash::of(self.machine.store.view())?;
        if found != recorded {
            let text =
                |Hash { hash, compact_revision }| format!("{hash} (compact revision {compact_revision})");
            let difference =
                format!("it records HashKV {}, but the replay gives {}", text(recorded), text(found));
            return Err(self.mismatch(name, point.index, difference));
        }
        self.checked = Some(point);
        Ok(())
    }

    fn check_uncompacted(
        &mut self,
        name: impl Display,
        point: Point,
        recorded: u32,
    ) -> Result<(), RestoreError> {
        let view = self.machine.store.view();
        let found = view.hash_uncompacted()?;
        if found != recorded {
            let difference = format!("it records history hash {recorded}, but the replay gives {found}");
            return Err(self.mismatch(name, point.index, difference));
        }
        // This hash says nothing about compacted revisions, so an earlier one must have covered them.
        if self.checked.is_some_and(|checked| checked.revision >= view.compact_revision()) {
            self.checked = Some(point);
        }
        Ok(())
    }

    /// Any entry since the last matching hash may be the cause, so only that revision is known to be complete.
    fn mismatch(&self, name: impl Display, index: u64, difference: String) -> RestoreError {
        Problem::Mismatch { name: name.to_string(), index, difference }
            .after(self.checked.map(|point| point.revision))
    }
}
