//! Rebuilds the newest provable state from the damaged store and log of a stopped member. It only reads them.
//!
//! An attempt copies one checkpoint, or begins with an empty store, and replays the log from there. Each attempt is
//! correct by itself, so the one that loses least counts.

mod key_states;
mod log;
mod redo;
mod replay;

use std::cmp::Reverse;
use std::path::PathBuf;

use trilith_engine::salvage::{DamagedFile, Gaps, KeyState};
use trilith_engine::{Header, KeySpan, Options, Root, Store, StoreError, TreeId};
use trilith_state::apply::{ApplyError, auth};

use self::key_states::KeyStates;
use self::log::Log;
use self::replay::Replay;

/// The TTL of a lease whose record is lost, but whose keys are not.
pub const REPLACED_LEASE_TTL_SECONDS: i64 = 3600;

/// The files of a salvage.
#[derive(Debug)]
pub struct Salvage {
    /// The member's store. It may be missing.
    pub store: Options,
    /// The member's log, on the same disk. It may be missing.
    pub log_dir: PathBuf,
    /// The temporary stores have these options, and extensions of this path. Up to eight are open at a time. The
    /// caller removes them.
    pub scratch: Options,
    /// Whether to turn authentication off in the result.
    pub disables_auth: bool,
}

/// What becomes of a lost key whose last known value is intact. A lost revision may have replaced or deleted it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum UnprovenKeys {
    /// The result has no version of it.
    Remove,
    /// The result has that value. The key is still listed as lost.
    Keep,
}

/// What a salvage could not prove.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Losses {
    /// The number of [`Salvaged::lost_keys`].
    pub key_count: u64,
    /// Ranges in which further keys may be missing.
    pub ranges: Vec<KeySpan>,
    /// The trees of leases and authentication that have lost records.
    pub trees: Vec<TreeId>,
    /// Whether old revisions are lost. The result is then compacted.
    pub history: bool,
    /// The first and the last index of each run of lost log entries. At the end of the log, the last is unknown.
    pub entries: Vec<(u64, Option<u64>)>,
    /// The index and the revision after which any key may have had changes that are lost.
    pub unproven_after: Option<(u64, i64)>,
    /// Later revisions may have other numbers than they had.
    pub renumbered_after: Option<i64>,
}

/// The result of a salvage.
#[derive(Debug)]
pub struct Salvaged {
    /// The state, without alarms. It lacks the lost keys, except for [`UnprovenKeys::Keep`].
    pub root: Root,
    /// The number of its keys.
    pub key_count: u64,
    /// What it lacks.
    pub losses: Losses,
    /// Describes each damaged place in the log, even if it costs nothing.
    pub log_damage: Vec<String>,
    /// The number of lost keys that are [`UnprovenKeys`].
    pub unproven_key_count: u64,
    /// The number of keys in `root` that are not lost.
    proven_key_count: u64,
    keys: KeyStates,
}

impl Salvaged {
    /// The keys whose current state is unknown, in order.
    pub fn lost_keys(&self) -> impl Iterator<Item = Result<Vec<u8>, StoreError>> {
        self.keys.list(&[KeyState::ValueLost, KeyState::Unknown])
    }

    /// Whether nothing is lost.
    pub fn is_complete(&self) -> bool {
        self.losses == Losses::default()
    }

    fn quality(&self) -> impl Ord + use<> {
        let Losses { key_count, ranges, trees, history, unproven_after, .. } = &self.losses;
        let proven_index = unproven_after.map_or(u64::MAX, |(index, _)| index);
        (proven_index, self.proven_key_count, Reverse((trees.len(), ranges.len(), *key_count, *history)))
    }
}

/// What is intact of one checkpoint.
struct Copied {
    store: Store,
    keys: KeyStates,
    gaps: Gaps,
}

impl Salvage {
    /// Returns None if neither file has anything to begin with.
    ///
    /// # Errors
    /// A temporary store fails, the store cannot be opened, or a later release has written the files.
    pub fn run(&self) -> Result<Option<Salvaged>, ApplyError> {
        self.run_with(UnprovenKeys::Remove)
    }

    /// Like [`Salvage::run`], with a choice about the keys that may have changed unnoticed.
    pub fn run_with(&self, unproven: UnprovenKeys) -> Result<Option<Salvaged>, ApplyError> {
        let mut file =
            self.store.disk.exists(&self.store.path).then(|| DamagedFile::open(&self.store)).transpose()?;
        let checkpoints = file.as_ref().map(DamagedFile::checkpoints).unwrap_or_default();
        let newest = checkpoints.first().copied().flatten();
        let header = Header::read(&*self.store.disk, &self.store.path).ok().flatten();
        let applied = newest.map_or(0, |(index, _)| index);
        let applied_term = header.map_or(0, |header| header.applied.1);
        let stores = [self.temporary("log", 0)?, self.temporary("puts", 0)?];
        let log = Log::read(&*self.store.disk, &self.log_dir, (applied, applied_term), stores)?;

        let has_beginning = log.began_empty && log.next_after(0)?.is_some_and(|entry| entry.index == 1);
        let mut best: Option<Salvaged> = None;
        for n in 0..checkpoints.len() + usize::from(has_beginning) {
            let mut copy = self.copy(file.as_ref(), n, &log, n)?;
            if n == 0
                && newest.is_some()
                && !copy.gaps.ranges.is_empty()
                && let Some(file) = &mut file
                && self.redo_history(file, &copy, &log)?
            {
                drop(copy);
                copy = self.copy(Some(file), 0, &log, checkpoints.len() + 1)?;
            }

            let Copied { store, keys, gaps } = copy;
            let guessed_revision = gaps.guessed_revision;
            let mut replay = Replay::new(store, keys, gaps)?;
            if let Some(revision) = guessed_revision {
                let index = guess_index(&replay.machine.store, revision, &log)?;
                replay.machine.store.set_applied(index, 0);
                replay.lose_track(revision);
            }
            if replay_log(&mut replay, &log, newest)? {
                let attempt = replay.finish(self.disables_auth, unproven)?;
                best = best.filter(|best| best.quality() >= attempt.quality()).or(Some(attempt));
            }
            if best.as_ref().is_some_and(Salvaged::is_complete) {
                break;
            }
        }
        Ok(best.map(|best| Salvaged { log_damage: log.damage, ..best }))
    }

    /// Copies the n-th checkpoint, or returns an empty store if there is none. `attempt` names the temporary stores.
    fn copy(
        &self,
        file: Option<&DamagedFile>,
        n: usize,
        log: &Log,
        attempt: usize,
    ) -> Result<Copied, StoreError> {
        let mut store = self.temporary("state", attempt)?;
        let mut keys = KeyStates { store: self.temporary("keys", attempt)?, ranges: Vec::new() };
        let mut gaps = Gaps::default();
        if let Some(file) = file
            && let Some(checkpoint) = file.checkpoints().get(n)
        {
            let last = checkpoint.map_or(u64::MAX, |(index, _)| index);
            gaps = file.copy(
                n,
                (&mut store, self.temporary("work", attempt)?),
                &|key, visit| log.puts(key, last, |_, value| visit(value)),
                &mut |key, state| keys.set(key, state),
            )?;
        }
        Ok(Copied { store, keys, gaps })
    }

    /// Returns whether the file has accepted the result.
    fn redo_history(
        &self,
        file: &mut DamagedFile,
        checkpoint: &Copied,
        log: &Log,
    ) -> Result<bool, ApplyError> {
        // A put needs its lease, which it had either before or afterwards.
        let mut tree_sets = vec![&[TreeId::Lease][..]];
        // A put may have been denied. This guess comes second, since the permissions may have changed meanwhile.
        if auth::user(checkpoint.store.view(), auth::ROOT)?.is_some() {
            tree_sets.push(&[TreeId::Lease, TreeId::Auth, TreeId::AuthUsers, TreeId::AuthRoles]);
        }
        // If the records of leases are lost, a put with an unknown one may have succeeded, or been refused.
        let lacks_leases = checkpoint.gaps.trees.contains(&TreeId::Lease);
        let lease_guesses: &[bool] = if lacks_leases { &[true, false] } else { &[false] };

        for trees in tree_sets {
            for &puts_had_leases in lease_guesses {
                let guess = redo::Guess { trees, puts_had_leases };
                if self.redo_with(file, checkpoint, log, guess).or_else(as_failed_guess)? {
                    return Ok(true);
                }
            }
        }
        Ok(false)
    }

    /// Returns whether the file has accepted the result of one guess.
    fn redo_with(
        &self,
        file: &mut DamagedFile,
        checkpoint: &Copied,
        log: &Log,
        guess: redo::Guess<'_>,
    ) -> Result<bool, ApplyError> {
        let mut scanned = self.temporary("scan", 0)?;
        let work = self.temporary("scan", 1)?;
        file.copy(file.checkpoints().len(), (&mut scanned, work), &|_, _| Ok(()), &mut |_, _| Ok(()))?;

        let redone_after = scanned.view().revision();
        let history = redo::up_to(&checkpoint.store, scanned, log, guess)?;
        let (applied, _) = checkpoint.store.applied();
        Ok(file.offer_history(history, redone_after, &|key, visit| {
            log.puts(key, applied, |_, value| visit(value))
        })?)
    }

    /// Creates an empty store. It replaces the one of a failed guess.
    fn temporary(&self, name: &str, attempt: usize) -> Result<Store, StoreError> {
        let path = self.scratch.path.with_extension(format!("{name}{attempt}"));
        if self.scratch.disk.exists(&path) {
            let failed = |source| StoreError::Io { path: path.clone(), action: "remove", source };
            self.scratch.disk.remove(&path).map_err(failed)?;
        }
        Store::open(Options { path, ..self.scratch.clone() })
    }
}

/// A wrong guess can violate any invariant. A failure of the temporary stores says nothing about the guess.
fn as_failed_guess(error: ApplyError) -> Result<bool, ApplyError> {
    if matches!(error, ApplyError::Store(StoreError::Io { .. })) { Err(error) } else { Ok(false) }
}

/// Returns false if the replay contradicts the index and revision of the newest checkpoint. The store was then
/// changed without the log, for example by the conversion of v2 keys.
fn replay_log(replay: &mut Replay, log: &Log, newest: Option<(u64, i64)>) -> Result<bool, ApplyError> {
    loop {
        let is_exact = replay.losses.renumbered_after.is_none() && replay.losses.unproven_after.is_none();
        if is_exact
            && newest
                .is_some_and(|(index, revision)| index == replay.index() && revision != replay.revision())
        {
            return Ok(false);
        }
        let Some(entry) = log.next_after(replay.index())? else { break };
        if entry.index - 1 > replay.index() {
            replay.skip(Some(entry.index - 1));
        }
        replay.apply(entry)?;
    }

    if log.has_lost_tail || log.end > replay.index() {
        replay.skip((!log.has_lost_tail).then_some(log.end));
    }
    Ok(true)
}

/// An index that a store without a meta page has applied: the first entry with its last put up to `revision`, or
/// else the one before the log.
fn guess_index(store: &Store, revision: i64, log: &Log) -> Result<u64, StoreError> {
    let mut index = log.next_after(0)?.map_or(0, |entry| entry.index - 1);
    if let Some(pair) = redo::last_put(store, revision)? {
        log.puts(&pair.key, u64::MAX, |at, value| {
            index = if *value == *pair.value { at } else { index };
            true
        })?;
    }
    Ok(index)
}
