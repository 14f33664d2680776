//! `backup list`, `backup verify` and `backup restore`. They never write to the archive.
//!
//! The history is replayed into a temporary store. The output is created only after that has passed its checks.

mod output;
mod read_ahead;
mod report;
mod revision;
mod time;

use std::path::Path;
use std::time::UNIX_EPOCH;

use trilith_backup::{Chain, Goal, Problem, Restore, RestoreError, Restored, SegmentName, chains, choose};
use trilith_engine::Options;
use trilith_gocompat::pflag::{FlagSet, Positional};
use trilith_objects::Location;

use self::output::Output;
use self::read_ahead::ReadAhead;
use super::files::{MEMORY_BYTES, ScratchDir, disk, store_options};
use super::print::Printer;
use super::trial::Verified;
use crate::exit::Failure;
use crate::signals::Signals;
use crate::terminal::{print_err, progress_bar};

/// How far the clock of a member may be ahead of the local one.
const CLOCK_SKEW_SECONDS: u64 = 300;
/// The exit code of `verify` for an archive whose only problems are past gaps.
const EXIT_ONLY_GAPS: u8 = 2;

pub(super) fn list(rest: &Positional, flags: &FlagSet) -> Result<(), Failure> {
    let printer = Printer::supported(flags.string("write-out"))?;
    report::list(Archive::open(rest, flags)?.selected(), printer)
}

pub(super) fn verify(rest: &Positional, flags: &FlagSet) -> Result<(), Failure> {
    let (printer, goal) = (Printer::supported(flags.string("write-out"))?, goal(flags)?);
    let archive = Archive::open(rest, flags)?;
    let print = move |chain: &Chain, restored: Restored| {
        report::state("Verified", chain, Verified::of(restored.root.view())?, printer)
    };

    with_scratch(move |scratch| {
        if goal != Goal::Newest {
            return archive.restore(goal, scratch).and_then(|(chain, restored)| print(chain, restored));
        }

        let (mut failures, mut code) = (Vec::new(), EXIT_ONLY_GAPS);
        for chain in archive.selected() {
            report::end(chain);
            match archive.replay(scratch, |restore| restore.verify(chain)) {
                Ok(restored) => print(chain, restored)?,
                Err(error) => {
                    let failure = report::failure(&error, Some(chain), &archive.chains);
                    if !has_only_past_gaps(chain, &error) {
                        code = failure.code;
                    }
                    failures.push(failure.text);
                }
            }
        }
        if failures.is_empty() { Ok(()) } else { Err(Failure { code, text: failures.join("\n") }) }
    })
}

/// Whether all pieces are intact, and a base follows each gap. A long outage of the target leaves a chain like that.
fn has_only_past_gaps(chain: &Chain, error: &RestoreError) -> bool {
    let RestoreError::Incomplete { problems, .. } = error else { return false };
    problems.iter().all(|problem| matches!(problem, Problem::Gap { .. }))
        && chain.spans().last().is_some_and(|span| span.last == chain.last_index())
}

pub(super) fn restore(rest: &Positional, flags: &FlagSet) -> Result<(), Failure> {
    let (printer, goal) = (Printer::supported(flags.string("write-out"))?, goal(flags)?);
    let (output, archive, flags) = (Output::new(flags)?, Archive::open(rest, flags)?, flags.clone());
    with_scratch(move |scratch| {
        let (chain, restored) = archive.restore(goal, scratch)?;
        let bump = revision::bump(&flags, &archive.chains, restored.root.view().revision());
        let state = output.write(restored.root, &flags, bump, scratch)?;
        revision::warn_if_lower(&archive.chains, state.revision);
        report::state("Restored", chain, state, printer)
    })
}

fn goal(flags: &FlagSet) -> Result<Goal, Failure> {
    match (flags.changed("to-revision"), flags.changed("to-time")) {
        (false, false) => Ok(Goal::Newest),
        (true, true) => Err(Failure::bad_args("give either --to-revision or --to-time, not both")),
        (true, false) => match flags.int("to-revision") {
            revision @ 1.. => Ok(Goal::Revision(revision)),
            _ => Err(Failure::bad_args("--to-revision must be at least 1; omit it for the newest revision")),
        },
        (false, true) => {
            let text = flags.string("to-time");
            time::parse(text, UNIX_EPOCH.elapsed().unwrap_or_default()).map(Goal::Time).ok_or_else(|| {
                Failure::bad_args(format_args!(
                    "--to-time {text:?} is invalid or ambiguous; write it like 2026-03-01T12:30:00Z, \
                     1772368200 (Unix seconds) or '10m ago'"
                ))
            })
        }
    }
}

/// Runs `work` with the path of a temporary store. That copy of the user's data is removed after a signal too.
fn with_scratch(work: impl FnOnce(&Path) -> Result<(), Failure> + Send + 'static) -> Result<(), Failure> {
    let runtime =
        tokio::runtime::Builder::new_current_thread().enable_all().build().map_err(Failure::error)?;
    let outcome = runtime.block_on(async {
        let mut signals = Signals::new()?.with_hangup()?;
        let scratch = ScratchDir::new()?;
        let path = scratch.path("db");
        tokio::select! {
            outcome = tokio::task::spawn_blocking(move || work(&path)) => outcome.map_err(Failure::error)?,
            _ = signals.recv() => Err(Failure::interrupted("interrupted by a signal")),
        }
    });
    runtime.shutdown_background();
    outcome
}

/// A listed archive.
struct Archive {
    target: ReadAhead,
    /// The chains that have pieces, in the order of their last writes.
    chains: Vec<Chain>,
    /// The position of the one that `--chain` names.
    named: Option<usize>,
}

impl Archive {
    fn open(rest: &Positional, flags: &FlagSet) -> Result<Archive, Failure> {
        let [url] = rest.args.as_slice() else {
            return Err(Failure::bad_args(
                "expected one argument: the backup's folder, or s3://BUCKET/PREFIX",
            ));
        };
        let url = str::from_utf8(url).map_err(|_| Failure::bad_args("the backup's URL is not UTF-8"))?;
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

        let name = flags.string("chain").trim_end_matches('/');
        let named = chains.iter().position(|chain| chain.id.to_string().eq_ignore_ascii_case(name));
        if flags.changed("chain") && named.is_none() {
            let contents = report::contents(&chains);
            return Err(Failure::error(format_args!(
                "the backup has no chain {name:?}; it has:\n{contents}"
            )));
        }

        Ok(Archive { target: ReadAhead::new(target), chains, named })
    }

    fn selected(&self) -> &[Chain] {
        self.named.map_or(&self.chains, |position| &self.chains[position..=position])
    }

    fn is_in_future(&self, micros: u64) -> bool {
        UNIX_EPOCH.elapsed().is_ok_and(|now| micros / 1_000_000 > now.as_secs() + CLOCK_SKEW_SECONDS)
            && self.chains.iter().flat_map(Chain::points).all(|point| point.micros < micros)
    }

    fn restore(&self, goal: Goal, scratch: &Path) -> Result<(&Chain, Restored), Failure> {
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
        let restored = self.replay(scratch, |restore| restore.run(chain, goal));
        let restored = restored.map_err(|error| report::failure(&error, Some(chain), &self.chains))?;
        match goal {
            Goal::Newest => report::end(chain),
            Goal::Time(micros) => report::selected_time(chain, &restored, micros),
            Goal::Revision(_) => {}
        }
        Ok((chain, restored))
    }

    fn replay(
        &self,
        scratch: &Path,
        run: impl FnOnce(Restore<'_>) -> Result<Restored, RestoreError>,
    ) -> Result<Restored, RestoreError> {
        let bar = progress_bar(0);
        let upcoming = |segments: &[SegmentName]| {
            self.target.prefetch(segments);
            bar.set_length(bar.position() + segments.len() as u64);
            bar.inc(1);
        };
        let scratch = Options { dirty_bytes_max: MEMORY_BYTES / 4, ..store_options(disk(), scratch) };
        let outcome = run(Restore { target: &self.target, scratch, upcoming: &upcoming });
        bar.finish_and_clear();
        outcome.inspect(report::warnings)
    }
}
