//! An archive as the commands see it: listed once, decrypted, and downloaded ahead.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;
use std::time::UNIX_EPOCH;

use trilith_backup::{
    Base, Chain, Decrypting, Goal, Identities, PieceError, Restore, RestoreError, RestoreJob, Restored,
    SegmentName, chains, choose,
};
use trilith_engine::Options;
use trilith_gocompat::pflag::FlagSet;
use trilith_objects::Location;

use super::progress::ReplayProgress;
use super::read_ahead::{self, ReadAhead};
use super::report;
use crate::exit::Failure;
use crate::terminal::print_err;
use crate::utl::encrypted::identities;
use crate::utl::files::{MEMORY_BYTES, cores, disk, store_options};

/// How far the clock of a member may be ahead of the local one.
const CLOCK_SKEW_SECONDS: u64 = 300;

/// A sample that is this far ahead of the local clock shows that one of the clocks was wrong.
const SAMPLE_LEAD_MICROS_MAX: u64 = 5_000_000;

/// A listed archive.
pub(super) struct Archive {
    target: ReadAhead,
    /// The chains that have pieces, in the order of their last writes.
    pub(super) chains: Vec<Chain>,
    /// The position of the one that `--chain` names.
    named: Option<usize>,
}

impl Archive {
    /// Lists an archive, and applies `--identity` and `--chain`.
    pub(super) fn open(url: &str, flags: &FlagSet) -> Result<Archive, Failure> {
        let archive = Archive::list(url, identities(flags)?)?;
        let name = flags.string("chain").trim_end_matches('/');
        let named = archive.chains.iter().position(|chain| chain.id.to_string().eq_ignore_ascii_case(name));
        if flags.changed("chain") && named.is_none() {
            let contents = report::contents(&archive.chains);
            return Err(Failure::error(format_args!(
                "the backup has no chain {name:?}; it has:\n{contents}"
            )));
        }
        Ok(Archive { named, ..archive })
    }

    pub(super) fn list(url: &str, identities: Identities) -> Result<Archive, Failure> {
        let location: Location = url.parse().map_err(Failure::bad_args)?;

        let failed = |error| Failure::error(format_args!("cannot read the backup at {location}: {error}"));
        let target = location.open().map_err(failed)?;
        let listed = chains(&*target).map_err(failed)?.into_iter().map(|id| read_ahead::list(&*target, id));
        let mut chains = listed.collect::<Result<Vec<_>, _>>().map_err(failed)?;
        chains.retain(|chain| chain.points().next().is_some());
        chains.sort_by_cached_key(|chain| chain.points().max().map(|point| point.micros));
        if chains.is_empty() {
            return Err(Failure::error(format_args!(
                "{location} holds no backup: it has no folder chain-* with pieces; use the URL in --trilith-backup-url"
            )));
        }

        Ok(Archive {
            target: ReadAhead::new(Arc::new(Decrypting { target, identities })),
            chains,
            named: None,
        })
    }

    /// Forgets some chains, but not the one that `--chain` names.
    pub(super) fn ignore(&mut self, is_ignored: impl Fn(&Chain) -> bool) {
        let named = self.named.map(|position| self.chains[position].id);
        self.chains.retain(|chain| Some(chain.id) == named || !is_ignored(chain));
        self.named = self.chains.iter().position(|chain| Some(chain.id) == named);
    }

    pub(super) fn selected(&self) -> &[Chain] {
        self.named.map_or(&self.chains, |position| &self.chains[position..=position])
    }

    fn is_in_future(&self, micros: u64) -> bool {
        UNIX_EPOCH.elapsed().is_ok_and(|now| micros / 1_000_000 > now.as_secs() + CLOCK_SKEW_SECONDS)
            && self.chains.iter().flat_map(Chain::points).all(|point| point.micros < micros)
    }

    /// Fails if the chain is encrypted and no identity opens any of its bases. A replay would name every piece.
    pub(super) fn check_identities(&self, chain: &Chain) -> Result<(), Failure> {
        let (mut tried, mut locked) = (BTreeSet::new(), None);
        for base in
            chain.bases.iter().rev().filter(|base| chain.id.is_encrypted && tried.insert(base.recipients))
        {
            match Base::open(&self.target, base) {
                Err(PieceError::Locked { cause, .. }) => locked = Some(cause),
                _ => return Ok(()),
            }
        }
        locked.map_or(Ok(()), |cause| {
            Err(Failure::error(format_args!("{} cannot be decrypted: {cause}", chain.id)))
        })
    }

    pub(super) fn restore(&self, goal: Goal, scratch: &Path) -> Result<(&Chain, Restored), Failure> {
        // A mistaken zone would restore the very changes that the user wants to undo.
        if matches!(goal, Goal::Time(micros) if self.is_in_future(micros)) {
            return Err(Failure::bad_args(
                "--to-time is in the future; check its time zone, or omit it for the newest revision",
            ));
        }
        let chain =
            choose(self.selected(), goal).map_err(|error| report::failure(&error, None, self.selected()))?;
        if self.selected().len() > 1 {
            print_err(format_args!(
                "Using {}, one of {} histories in the backup",
                chain.id,
                self.chains.len()
            ));
        }
        self.check_identities(chain)?;
        if let Goal::Time(micros) = goal
            && let Some(step) = self.read(scratch, |restore| restore.clock_step(chain, micros))
        {
            return Err(report::clock_step(chain, step, micros));
        }

        let restored = self.replay(scratch, |restore| restore.run(chain, goal));
        let restored = restored.map_err(|error| report::failure(&error, Some(chain), &self.chains))?;
        match goal {
            Goal::Newest => report::end(chain),
            Goal::Time(micros) => {
                check_next_sample(&restored, micros)?;
                report::selected_time(chain, &restored, micros);
            }
            Goal::Revision(_) => {}
        }
        Ok((chain, restored))
    }

    pub(super) fn replay(
        &self,
        scratch: &Path,
        run: impl FnOnce(RestoreJob<'_>) -> Result<Restored, RestoreError>,
    ) -> Result<Restored, RestoreError> {
        self.read(scratch, run).inspect(report::warnings)
    }

    /// Runs a replay, with a progress bar and downloads ahead.
    pub(super) fn read<T>(&self, scratch: &Path, run: impl FnOnce(RestoreJob<'_>) -> T) -> T {
        let progress = ReplayProgress::new();
        let upcoming = |segments: &[SegmentName]| {
            progress.segment(segments.len(), self.target.read_bytes());
            self.target.prefetch(segments);
        };
        let scratch = Options { dirty_bytes_max: MEMORY_BYTES / 4, ..store_options(disk(), scratch) };
        let restore = Restore { target: &self.target, scratch, upcoming: &upcoming };
        run(restore.job(cores(), &|stage, done, total| progress.base(stage, done, total)))
    }
}

/// Fails if a past time is followed by a sample from the future, whose changes may really precede that time. No later
/// sample reveals such a clock if the cluster has been idle since.
fn check_next_sample(restored: &Restored, micros: u64) -> Result<(), Failure> {
    let now = UNIX_EPOCH.elapsed().unwrap_or_default().as_micros() as u64;
    match restored.marks {
        Some((before, Some(after))) if micros <= now && after.micros > now + SAMPLE_LEAD_MICROS_MAX => {
            Err(report::future_sample(before, after, micros))
        }
        _ => Ok(()),
    }
}
