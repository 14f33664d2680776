//! What the backup commands print: results on standard output, and warnings and advice on standard error.

use trilith_backup::{BaseName, Chain, ClockStep, PieceError, Point, Problem, RestoreError, Restored, Span};
use trilith_telemetry::log_value::human_bytes;

use super::time;
use crate::exit::Failure;
use crate::terminal::{print_err, print_out};
use crate::utl::print::{Column, Printer};
use crate::utl::trial::Verified;

/// A restored sample that is older than the requested time by more than this may deserve a warning.
const TIME_TOLERANCE_MICROS: u64 = 1_000_000;

/// The numbers of bases and segments in a span.
fn count_pieces(chain: &Chain, span: &Span) -> (usize, usize) {
    let indexes = span.from.index..=span.last;
    let bases = chain.bases.iter().filter(|base| indexes.contains(&base.point.index)).count();
    (bases, chain.segments.iter().filter(|segment| indexes.contains(&segment.last)).count())
}

/// The restorable revisions and the gaps of each chain.
pub(super) fn contents(chains: &[Chain]) -> String {
    let mut lines = Vec::new();
    for chain in chains {
        lines.push(format!("{} ({})", chain.id, human_bytes(chain.bytes)));
        if chain.bases.is_empty() {
            lines.push("  nothing to restore: the base is missing, or is still being written".to_owned());
        }

        for span @ Span { from, to, last } in chain.spans() {
            let (since, until) = (time::text(from.micros), time::text(to.micros));
            let (bases, segments) = count_pieces(chain, &span);
            lines.push(format!(
                "  revisions {} to {}, {since} to {until}, bases: {bases}, segments: {segments}",
                from.revision, to.revision
            ));
            if last < chain.last_index() {
                lines.push(format!("  gap: changes after revision {} are missing", to.revision));
            }
        }
    }
    lines.join("\n")
}

pub(super) fn list(chains: &[Chain], printer: Printer) -> Result<(), Failure> {
    if printer.is_simple() {
        return print_out((contents(chains) + "\n").as_bytes());
    }
    let row = |chain: &Chain, span: Span| {
        let (bases, segments) = count_pieces(chain, &span);
        vec![
            Column::text("CHAIN", "Chain", "chain", chain.id.to_string()),
            Column::number("FIRST REVISION", "First revision", "firstRevision", span.from.revision),
            Column::number("LAST REVISION", "Last revision", "lastRevision", span.to.revision),
            Column::text("FIRST TIME", "First time", "firstTime", time::text(span.from.micros)),
            Column::text("LAST TIME", "Last time", "lastTime", time::text(span.to.micros)),
            Column::number("BASES", "Bases", "bases", bases as i64),
            Column::number("SEGMENTS", "Segments", "segments", segments as i64),
        ]
    };
    let rows = chains.iter().flat_map(|chain| chain.spans().into_iter().map(move |span| row(chain, span)));
    printer.print_rows(&rows.collect::<Vec<_>>())
}

pub(super) fn state(verb: &str, chain: &Chain, state: Verified, printer: Printer) -> Result<(), Failure> {
    if printer.is_simple() {
        return print_out(format!("{verb} {state}\n").as_bytes());
    }
    printer.print(&[
        Column::number("REVISION", "Revision", "revision", state.revision),
        Column::number("KEYS", "Keys", "keys", state.keys as i64),
        Column::number("HASHKV", "HashKV", "hashkv", state.hash_kv.into()),
        Column::number("COMPACT REVISION", "Compact revision", "compactRevision", state.compact_revision),
        Column::text("CHAIN", "Chain", "chain", chain.id.to_string()),
    ])
}

/// Warns about problems that a restore has avoided, and about revisions that no hash confirms.
pub(super) fn warnings(restored: &Restored) {
    for problem in &restored.problems {
        print_err(format_args!("Warning: {problem}"));
    }
    if restored.checked_revision < restored.root.view().revision() {
        print_err(format_args!(
            "Warning: the last readable HashKV is at revision {}; later changes are verified by checksums only",
            restored.checked_revision
        ));
    }
}

/// Says when a chain was last written. A backup that stopped weeks ago is intact too.
pub(super) fn end(chain: &Chain) {
    if let Some(end) = chain.points().max() {
        print_err(format_args!("The last record of {} is from {}", chain.id, time::text(end.micros)));
    }
}

/// Says which state a time has selected, and warns if changes before that time may be absent.
pub(super) fn selected_time(chain: &Chain, restored: &Restored, micros: u64) {
    let Some((before, after)) = restored.marks else { return };
    let (wanted, found, revision) = (time::text(micros), time::text(before.micros), before.revision);
    print_err(format_args!("The last state recorded by {wanted} is revision {revision}, from {found}"));
    match after {
        None if micros > before.micros => print_err(format_args!(
            "Warning: the backup records no later time: the cluster was idle, or its backup had stopped"
        )),
        Some(after) if after.revision > revision + 1 && micros - before.micros > TIME_TOLERANCE_MICROS => {
            print_err(format_args!(
                "Warning: the next is revision {}, from {}; those in between have no time, and need --to-revision",
                after.revision,
                time::text(after.micros)
            ));
        }
        _ => {}
    }

    if let Some(ClockStep { from, to }) = ClockStep::largest(chain) {
        print_err(format_args!(
            "Warning: {} is followed by {}. If that clock was also wrong at the requested time, this state is off by \
             as much; check it with 'etcdutl backup history'",
            sample(from),
            sample(to)
        ));
    }
    let is_left_out = |point: &Point| point.revision > revision && point.micros <= micros;
    if let Some(Point { revision, micros, .. }) = chain.points().filter(is_left_out).max() {
        print_err(format_args!(
            "Warning: the recorded times go backwards: revision {revision} is from {}, but needs --to-revision",
            time::text(micros)
        ));
    }
}

/// The error for a time that a clock step has made ambiguous.
pub(super) fn clock_step(chain: &Chain, ClockStep { from, to }: ClockStep, micros: u64) -> Failure {
    let newest = chain.points().filter(|point| point.micros <= micros).max();
    let hint = newest.map(|point| format!(". The last piece with an earlier time ends at {}", sample(point)));
    wrong_clock(
        micros,
        &format!("{} is followed by {}{}", sample(from), sample(to), hint.unwrap_or_default()),
    )
}

/// The error for a time whose next sample is from the future.
pub(super) fn future_sample(before: Point, after: Point, micros: u64) -> Failure {
    wrong_clock(
        micros,
        &format!("{} is followed by {}, which is in the future", sample(before), sample(after)),
    )
}

fn sample(point: Point) -> String {
    format!("revision {} from {}", point.revision, time::text(point.micros))
}

fn wrong_clock(micros: u64, evidence: &str) -> Failure {
    Failure::error(format_args!(
        "cannot tell the state at {}, because a clock was wrong: {evidence}.\n\
         Find the revision with 'etcdutl backup history', and give --to-revision instead",
        time::text(micros)
    ))
}

/// Points to a base beyond the last `complete` revision, so that the operator gives up no more changes than necessary.
fn later_base(chain: &Chain, problems: &[Problem], complete: i64) -> Option<String> {
    let is_damaged = |base: &BaseName| {
        problems.iter().any(|problem| {
            matches!(problem, Problem::Piece(PieceError::Damaged { name, .. }) if *name == base.to_string())
        })
    };
    let base = chain.bases.iter().find(|base| base.point.revision > complete && !is_damaged(base))?;
    Some(format!("\nRevisions from {} on have a later base, and may be complete too", base.point.revision))
}

/// An error with what the user can do about it. `chain` is the one of `chains` that was being read.
pub(super) fn failure(error: &RestoreError, chain: Option<&Chain>, chains: &[Chain]) -> Failure {
    let is_unread = |problem: &Problem| matches!(problem, Problem::Piece(PieceError::Unreadable { .. }));
    let is_locked = |problem: &Problem| matches!(problem, Problem::Piece(PieceError::Locked { .. }));
    let retry = match error {
        RestoreError::Incomplete { problems, .. } if problems.iter().any(is_unread) => {
            "\nA piece that cannot be read may be intact: check the access to the backup, and try again first"
        }
        RestoreError::Incomplete { problems, .. } if problems.iter().any(is_locked) => {
            "\nIf the recipients have changed over time, repeat --identity for each key"
        }
        _ => "",
    };
    let advice = match error {
        RestoreError::Incomplete { problems, complete: Some(revision) } => {
            let later = chain.and_then(|chain| later_base(chain, problems, *revision)).unwrap_or_default();
            let chain = chain.filter(|_| chains.len() > 1).map(|chain| format!(" --chain {}", chain.id));
            let flags = format!("--to-revision {revision}{}", chain.unwrap_or_default());
            format!(
                "\nThe newest complete revision before that is {revision}; restore it with {flags}{later}"
            )
        }
        RestoreError::Incomplete { complete: None, .. } => {
            format!(
                "\nThis chain has no complete revision before that. The backup lists:\n{}",
                contents(chains)
            )
        }
        RestoreError::Outside if chain.is_none() && chains.len() > 1 => {
            format!("; it has:\n{}\nFor the last state of a chain, give only --chain", contents(chains))
        }
        RestoreError::Outside => format!("; it has:\n{}", contents(chains)),
        RestoreError::Ambiguous(_) => format!("; choose one with --chain:\n{}", contents(chains)),
        RestoreError::Scratch(_) => "; set TMPDIR to a directory with enough space".to_owned(),
    };
    Failure::error(format_args!("{error}{retry}{advice}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_timeout_is_not_presented_as_a_loss() {
        let unread =
            PieceError::Unreadable { name: "piece".into(), source: std::io::ErrorKind::TimedOut.into() };
        let error = RestoreError::Incomplete { problems: vec![unread.into()], complete: Some(3) };
        assert!(failure(&error, None, &[]).text.contains("try again first\nThe newest complete revision"));
    }
}
