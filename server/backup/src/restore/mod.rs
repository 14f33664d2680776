//! Restores a state from a chain, verifies a whole chain, and lists its changes. All only read the archive.
//!
//! A restore returns exactly the requested state or fails. It never falls back to an older state by itself.

mod clock;
mod error;
mod goal;
mod history;
mod machine;
mod replay;
pub(crate) mod salvage;
mod segments;

use std::collections::BTreeSet;
use std::ops::ControlFlow;

use trilith_engine::{Options, Root};
use trilith_objects::BackupTarget;

pub use self::clock::ClockStep;
pub use self::error::{Problem, RestoreError};
pub use self::goal::{Goal, choose};
use self::history::History;
pub use self::history::KeyChange;
pub use self::machine::BaseStage;
use self::machine::Scratch;
use self::replay::Replay;
use self::segments::Segments;
use crate::catalog::Chain;
use crate::error::PieceError;
use crate::name::{BaseName, Point, SegmentName};
use crate::piece::Segment;

/// The archive and the temporary store of a restore or a verification.
pub struct Restore<'a> {
    /// The archive, which is only read.
    pub target: &'a dyn BackupTarget,
    /// The temporary store. It and the files that share its name are replaced; the caller removes it.
    pub scratch: Options,
    /// Is called with a segment that is about to be read, and those after it. The caller may download ahead.
    pub upcoming: &'a dyn Fn(&[SegmentName]),
}

/// A restored state.
#[derive(Debug)]
pub struct Restored {
    /// The state, in the temporary store. It has no alarms, and the membership of its base.
    pub root: Root,
    /// The newest revision whose hash has matched. It is below the root's only if no later hash could be read.
    pub checked_revision: i64,
    /// For [`Goal::Time`]: the restored sample and the next one, if any.
    pub marks: Option<(Point, Option<Point>)>,
    /// Problems that did not prevent this restore.
    pub problems: Vec<Problem>,
}

impl Restore<'_> {
    /// Adds what a tool has: `cores` for loading a base, and a function that is called with the bytes done and the
    /// total of each stage.
    pub fn job<'j>(&'j self, cores: usize, progress: &'j dyn Fn(BaseStage, u64, u64)) -> RestoreJob<'j> {
        let scratch = Scratch { options: &self.scratch, cores, progress };
        RestoreJob { target: self.target, scratch, upcoming: self.upcoming }
    }

    /// A job that starts no threads, and reports no progress.
    fn plain_job(&self) -> RestoreJob<'_> {
        self.job(1, &|_, _, _| {})
    }

    /// See [`RestoreJob::clock_step`].
    pub fn clock_step(&self, chain: &Chain, micros: u64) -> Option<ClockStep> {
        self.plain_job().clock_step(chain, micros)
    }

    /// See [`RestoreJob::run`].
    pub fn run(&self, chain: &Chain, goal: Goal) -> Result<Restored, RestoreError> {
        self.plain_job().run(chain, goal)
    }

    /// See [`RestoreJob::verify`].
    pub fn verify(&self, chain: &Chain) -> Result<Restored, RestoreError> {
        self.plain_job().verify(chain)
    }

    /// See [`RestoreJob::history`].
    pub fn history(
        &self,
        chain: &Chain,
        since: u64,
        is_selected: &dyn Fn(&[u8]) -> bool,
        visit: &mut dyn FnMut(KeyChange) -> ControlFlow<()>,
    ) -> Result<Vec<Problem>, RestoreError> {
        self.plain_job().history(chain, since, is_selected, visit)
    }
}

/// A [`Restore`] with the resources for loading its bases.
pub struct RestoreJob<'a> {
    target: &'a dyn BackupTarget,
    scratch: Scratch<'a>,
    upcoming: &'a dyn Fn(&[SegmentName]),
}

impl RestoreJob<'_> {
    /// Finds proof that a clock was wrong, if the samples around this time may be affected.
    pub fn clock_step(&self, chain: &Chain, micros: u64) -> Option<ClockStep> {
        let (before, after) = goal::samples_around(self.segments(chain), micros)?;
        ClockStep::find(self.target, chain, before, after.ok()?)
    }

    /// Restores a state of a completely listed chain. A time means its first occurrence in the log, which is the state
    /// of that time only if there is no [`RestoreJob::clock_step`].
    pub fn run(&self, chain: &Chain, goal: Goal) -> Result<Restored, RestoreError> {
        if chain.bases.is_empty() {
            return Err(Problem::NoBase(chain.id).after(None));
        }
        match goal {
            Goal::Newest => self.restore_index(chain, chain.last_index()),
            Goal::Revision(revision) => self.restore_revision(chain, revision),
            Goal::Time(micros) => {
                let (before, after) =
                    goal::samples_around(self.segments(chain), micros).ok_or(RestoreError::Outside)?;
                let restored = self.restore_index(chain, before.index)?;
                let after = after.map_err(|problem| problem.after(Some(before.revision)))?;
                Ok(Restored { marks: Some((before, after)), ..restored })
            }
        }
    }

    /// Loads every base, replays the history up to the next one, and reads all other segments. Returns the newest
    /// state if there is no problem, and otherwise all problems, with the newest complete revision before the first.
    pub fn verify(&self, chain: &Chain) -> Result<Restored, RestoreError> {
        let oldest = chain.bases.first().ok_or_else(|| Problem::NoBase(chain.id).after(None))?;
        let (mut problems, mut complete, mut newest) = (Vec::new(), None, None);
        let mut intact = BTreeSet::new();

        let ends = chain.bases[1..].iter().map(|base| base.point.index).chain([chain.last_index()]);
        for (base, end) in chain.bases.iter().zip(ends) {
            // Frees the space of the previous store.
            newest = None;
            let outcome = Replay::start(base, self.segments(chain), &self.scratch).and_then(|mut replay| {
                let outcome = replay.run_until(|replay| replay.index() >= end);
                intact.extend(replay.intact.drain(..));
                outcome.map(|()| newest.insert(replay).revision())
            });

            let (found, reached) = match outcome {
                Ok(revision) => (Vec::new(), Some(revision)),
                Err(error) => error.into_problems()?,
            };
            if problems.is_empty() {
                complete = reached.or(complete);
            }
            problems.extend(found);
        }

        // Segments before the oldest base only wait for their deletion.
        let is_unread = |name: &SegmentName| name.last > oldest.point.index && !intact.contains(name);
        let unread: Vec<_> = chain.segments.iter().copied().filter(is_unread).collect();
        for (position, name) in unread.iter().enumerate() {
            (self.upcoming)(&unread[position..]);
            problems.extend(Segment::read(self.target, name).err().map(Problem::from));
        }

        // Two replays, or a replay and the loop above, can meet the same problem.
        let mut reported = BTreeSet::new();
        problems.retain(|problem| reported.insert(problem.to_string()));
        // A missing key concerns thousands of pieces alike.
        let mut locked = 0..;
        problems.retain(|problem| {
            !matches!(problem, Problem::Piece(PieceError::Locked { .. })) || locked.next() == Some(0)
        });
        match newest {
            Some(replay) if problems.is_empty() => finish(replay, |_| true),
            _ => Err(RestoreError::Incomplete { problems, complete }),
        }
    }

    /// Visits the changes of the selected keys, until `visit` breaks. Begins at the last base that is not later than
    /// `since`, in microseconds since 1970, or else at the first. Returns the problems that hide changes.
    pub fn history(
        &self,
        chain: &Chain,
        since: u64,
        is_selected: &dyn Fn(&[u8]) -> bool,
        visit: &mut dyn FnMut(KeyChange) -> ControlFlow<()>,
    ) -> Result<Vec<Problem>, RestoreError> {
        if chain.bases.is_empty() {
            return Ok(vec![Problem::NoBase(chain.id)]);
        }
        // A base from a clock that was behind must not hide the changes before it.
        let is_in_order = |pair: &&[BaseName]| (pair[0].point.micros..=since).contains(&pair[1].point.micros);
        let first = chain.bases.windows(2).take_while(is_in_order).count();
        History::new(is_selected, visit).run(&chain.bases[first..], || self.segments(chain), &self.scratch)
    }

    fn segments<'c>(&'c self, chain: &'c Chain) -> Segments<'c> {
        Segments { target: self.target, chain, upcoming: self.upcoming, rest: &chain.segments }
    }

    fn restore_index(&self, chain: &Chain, index: u64) -> Result<Restored, RestoreError> {
        let bases = chain.bases.iter().rev().filter(|base| base.point.index <= index);
        let restored = self.restore(chain, bases, |replay| replay.index() >= index)?;
        assert_eq!(restored.root.applied().0, index, "a restore stops exactly at the requested entry");
        Ok(restored)
    }

    fn restore_revision(&self, chain: &Chain, revision: i64) -> Result<Restored, RestoreError> {
        let reached = |replay: &Replay<'_>| replay.revision() >= revision;
        let older = chain.bases.iter().rev().filter(|base| base.point.revision < revision);
        // A base at the revision is the second choice: it may hold later compactions, leases and users.
        let equal = chain.bases.iter().filter(|base| base.point.revision == revision);
        match self.restore(chain, older, reached) {
            Err(RestoreError::Outside) => self.restore(chain, equal, reached),
            Err(error @ RestoreError::Incomplete { .. }) => {
                self.restore(chain, equal, reached).or(Err(error))
            }
            outcome => outcome,
        }
    }

    /// Replays from the first intact one of `bases`.
    fn restore<'c>(
        &self,
        chain: &Chain,
        bases: impl Iterator<Item = &'c BaseName>,
        reached: impl Fn(&Replay<'_>) -> bool,
    ) -> Result<Restored, RestoreError> {
        let mut skipped = Vec::new();
        for base in bases {
            let mut outcome = match Replay::start(base, self.segments(chain), &self.scratch) {
                Ok(replay) => finish(replay, &reached),
                Err(error) => {
                    skipped.extend(error.into_problems()?.0);
                    continue;
                }
            };
            if let Ok(Restored { problems, .. }) | Err(RestoreError::Incomplete { problems, .. }) =
                &mut outcome
            {
                problems.append(&mut skipped);
            }
            return outcome;
        }

        match skipped.is_empty() {
            true => Err(RestoreError::Outside),
            false => Err(RestoreError::Incomplete { problems: skipped, complete: None }),
        }
    }
}

/// Replays up to the goal and keeps that state. Then continues to the next recorded hash, which confirms it.
fn finish(mut replay: Replay<'_>, reached: impl Fn(&Replay<'_>) -> bool) -> Result<Restored, RestoreError> {
    replay.run_until(&reached)?;
    if !reached(&replay) {
        return Err(RestoreError::Outside);
    }

    let (root, index) = (replay.machine.root()?, replay.index());
    // A problem after the goal is fatal only if it casts doubt on the restored revision.
    let problems = match replay.run_until(|replay| replay.checked.is_some_and(|point| point.index >= index)) {
        Ok(()) => Vec::new(),
        Err(RestoreError::Incomplete { problems, complete }) if complete >= Some(root.view().revision()) => {
            problems
        }
        Err(error) => return Err(error),
    };
    Ok(Restored {
        root,
        checked_revision: replay.checked.unwrap_or_default().revision,
        marks: None,
        problems,
    })
}
