//! `backup list`, `verify`, `restore` and `history`. They never write to the archive.
//!
//! The history is replayed into a temporary store. The output is created only after that has passed its checks.

mod archive;
mod history;
mod output;
mod progress;
mod read_ahead;
mod report;
mod rerun;
mod revision;
mod time;

use std::path::Path;
use std::time::UNIX_EPOCH;

use trilith_backup::{Chain, Goal, Identities, Problem, RestoreError, Restored};
use trilith_engine::Root;
use trilith_gocompat::pflag::{FlagSet, Positional};

use self::archive::Archive;
use self::history::Listing;
use self::output::Output;
use self::rerun::Rerun;
use super::print::Printer;
use super::trial::Verified;
use super::unnamed::ScratchDir;
use crate::exit::Failure;
use crate::key_pattern::KeyPatterns;
use crate::signals::{Signals, block_on};

/// The exit code of `verify` for an archive whose only problems are past gaps.
const EXIT_ONLY_GAPS: u8 = 2;

pub(super) fn list(rest: &Positional, flags: &FlagSet) -> Result<(), Failure> {
    let printer = Printer::supported(flags.string("write-out"))?;
    report::list(open(&rest.args, flags)?.selected(), printer)
}

pub(super) fn verify(rest: &Positional, flags: &FlagSet) -> Result<(), Failure> {
    let (printer, goal) = (Printer::supported(flags.string("write-out"))?, goal(flags)?);
    let archive = open(&rest.args, flags)?;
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
            if let Err(failure) = archive.check_identities(chain) {
                code = failure.code;
                failures.push(failure.text);
                continue;
            }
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
    if super::restore::is_skipped(flags)? {
        return Ok(());
    }
    let (output, mut archive, flags) = (Output::new(flags)?, open(&rest.args, flags)?, flags.clone());
    with_scratch(move |scratch| {
        let rerun = match output {
            Output::DataDir => Rerun::detect(&archive, &flags)?,
            Output::Snapshot(_) => Rerun::New,
        };
        archive.ignore(|chain| rerun.has_written(chain, &flags));

        let (chain, restored) = archive.restore(goal, scratch)?;
        let bump = rerun.bump(&flags, &archive.chains, restored.root.view().revision())?;
        let state = output.write(restored.root, &flags, bump, scratch)?;
        revision::warn_if_lower(&archive.chains, state.revision);
        report::state("Restored", chain, state, printer)
    })
}

pub(super) fn history(rest: &Positional, flags: &FlagSet) -> Result<(), Failure> {
    let printer = Printer::supported(flags.string("write-out"))?;
    let (url, keys) = rest.args.split_at(rest.args.len().min(1));
    if keys.is_empty() {
        return Err(Failure::bad_args("expected the backup's URL, and a key or pattern"));
    }
    let since = if flags.changed("since") { time_flag(flags, "since")? } else { 0 };
    let listing = Listing { keys: KeyPatterns::new(keys, flags.bool("prefix"))?, since, printer };
    let archive = open(url, flags)?;
    with_scratch(move |scratch| listing.print(&archive, scratch))
}

/// Where in a backup a state comes from.
pub(crate) struct Provenance {
    pub(crate) cluster_id: u64,
    /// The time of the chain's last record, if `--to-time` is later.
    pub(crate) early_end: Option<String>,
}

/// Restores the state that the flags select into a temporary store.
pub(super) fn load(url: &str, flags: &FlagSet, scratch: &Path) -> Result<(Root, Provenance), Failure> {
    let (goal, archive) = (goal(flags)?, Archive::open(url, flags)?);
    let (chain, restored) = archive.restore(goal, scratch)?;
    let early_end = match (goal, restored.marks) {
        (Goal::Time(micros), Some((last, None))) if last.micros < micros => Some(time::text(last.micros)),
        _ => None,
    };
    Ok((restored.root, Provenance { cluster_id: chain.id.cluster, early_end }))
}

/// How much `snapshot restore --bump-from-backup` raises the `revision` of its snapshot.
pub(super) fn snapshot_bump(flags: &FlagSet, revision: i64, identities: Identities) -> Result<u64, Failure> {
    let archive = Archive::list(flags.string("bump-from-backup"), identities)?;
    Rerun::detect(&archive, flags)?.bump(flags, &archive.chains, revision)
}

fn goal(flags: &FlagSet) -> Result<Goal, Failure> {
    match (flags.changed("to-revision"), flags.changed("to-time")) {
        (false, false) => Ok(Goal::Newest),
        (true, true) => Err(Failure::bad_args("give either --to-revision or --to-time, not both")),
        (true, false) => match flags.int("to-revision") {
            revision @ 1.. => Ok(Goal::Revision(revision)),
            _ => Err(Failure::bad_args("--to-revision must be at least 1; omit it for the newest revision")),
        },
        (false, true) => time_flag(flags, "to-time").map(Goal::Time),
    }
}

fn time_flag(flags: &FlagSet, name: &str) -> Result<u64, Failure> {
    let text = flags.string(name);
    time::parse(text, UNIX_EPOCH.elapsed().unwrap_or_default()).ok_or_else(|| {
        Failure::bad_args(format_args!(
            "--{name} {text:?} is invalid or ambiguous; write it like 2026-03-01T12:30:00Z, \
             1772368200 (Unix seconds) or '10m ago'"
        ))
    })
}

/// Opens the archive that the only argument names.
fn open(args: &[Vec<u8>], flags: &FlagSet) -> Result<Archive, Failure> {
    let [url] = args else {
        return Err(Failure::bad_args("expected one argument: the backup's folder, or s3://BUCKET/PREFIX"));
    };
    Archive::open(str::from_utf8(url).map_err(|_| Failure::bad_args("the backup's URL is not UTF-8"))?, flags)
}

/// Runs `work` with the path of a temporary store. A signal ends it with an error.
fn with_scratch(work: impl FnOnce(&Path) -> Result<(), Failure> + Send + 'static) -> Result<(), Failure> {
    block_on(async {
        let mut signals = Signals::new()?.with_hangup()?;
        let scratch = ScratchDir::new()?;
        let path = scratch.path("db");
        tokio::select! {
            outcome = tokio::task::spawn_blocking(move || work(&path)) => outcome.map_err(Failure::error)?,
            _ = signals.recv() => {
                // The worker still uses the files. They have no names, so they vanish with the process.
                std::mem::forget(scratch);
                Err(Failure::interrupted("interrupted by a signal"))
            }
        }
    })
}
