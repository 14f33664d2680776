//! What `undo` prints: a line for each key once its outcome is known, and a summary.

use std::fmt;

use serde_json::{Value, json};
use trilith_gocompat::escape;
use trilith_gocompat::pflag::FlagSet;

use crate::exit::Failure;
use crate::gojson::{bytes, encode, omit_empty};
use crate::terminal::print_out;

pub(super) enum Outcome {
    Create,
    Overwrite,
    Skip(Skip),
}

/// Why a key is not written.
pub(super) enum Skip {
    Same,
    /// With the revision of its last change.
    Changed(i64),
    /// With the revision of its creation.
    Recreated(i64),
    LeaseGone(i64),
    Concurrent,
    TooLarge,
}

impl fmt::Display for Skip {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Skip::Same => write!(f, "it has that value already"),
            Skip::Changed(revision) => {
                write!(f, "it was changed at revision {revision}; --overwrite replaces it")
            }
            Skip::Recreated(revision) => {
                write!(f, "it was created again at revision {revision}; --overwrite replaces it")
            }
            Skip::LeaseGone(id) => {
                write!(f, "its lease {id:016x} is gone; --drop-expired-leases writes it without")
            }
            Skip::Concurrent => write!(f, "another client changed it while this command ran"),
            Skip::TooLarge => write!(f, "it exceeds the members' --max-request-bytes"),
        }
    }
}

#[derive(Default)]
pub(super) struct Report {
    is_json: bool,
    is_dry_run: bool,
    is_namespace: bool,
    created: u64,
    overwritten: u64,
    skipped: u64,
    too_large: u64,
    transactions: u64,
}

impl Report {
    pub(super) fn new(flags: &FlagSet) -> Result<Report, Failure> {
        match flags.string("write-out") {
            format @ ("simple" | "json") => Ok(Report {
                is_json: format == "json",
                is_dry_run: flags.bool("dry-run"),
                is_namespace: flags.changed("kubernetes-namespace"),
                ..Report::default()
            }),
            _ => Err(Failure::bad_feature("unsupported output format; use simple or json")),
        }
    }

    pub(super) fn count_transaction(&mut self) {
        self.transactions += 1;
    }

    pub(super) fn skip(&mut self, key: &[u8], reason: Skip) -> Result<(), Failure> {
        self.key(key, Outcome::Skip(reason))
    }

    pub(super) fn key(&mut self, key: &[u8], outcome: Outcome) -> Result<(), Failure> {
        self.too_large += u64::from(matches!(outcome, Outcome::Skip(Skip::TooLarge)));
        let (count, action, reason) = match outcome {
            Outcome::Create => (&mut self.created, "create", String::new()),
            Outcome::Overwrite => (&mut self.overwritten, "overwrite", String::new()),
            Outcome::Skip(reason) => (&mut self.skipped, "skip", reason.to_string()),
        };
        *count += 1;

        let separator = if reason.is_empty() { "" } else { ": " };
        self.print(
            format_args!("{action} {}{separator}{reason}", escape(key)),
            omit_empty(json!({"action": action, "key": bytes(key), "reason": reason})),
        )
    }

    fn print(&self, simple: fmt::Arguments<'_>, json: Value) -> Result<(), Failure> {
        let line = if self.is_json { encode(&json) } else { simple.to_string() };
        print_out((line + "\n").as_bytes())
    }

    /// Prints the summary, or adds to an error how far the command has come. `revision` is that of the source.
    pub(super) fn finish(self, revision: i64, outcome: Result<(), Failure>) -> Result<(), Failure> {
        let Report { is_dry_run, created, overwritten, skipped, too_large, transactions, .. } = self;
        let written = created + overwritten;
        match outcome {
            Err(failure) if written > 0 && !is_dry_run && !failure.text.is_empty() => {
                let text = format!(
                    "{}\nAt least {written} keys were written; run the command again for the rest",
                    failure.text
                );
                return Err(Failure { text, ..failure });
            }
            outcome => outcome?,
        }
        if written + skipped == 0 {
            let advice = match self.is_namespace {
                true => "check the namespace's name and --kubernetes-prefix",
                false => "add --prefix for a prefix",
            };
            return Err(Failure::error(format_args!(
                "no such key existed at revision {revision}; choose an earlier one, or {advice}"
            )));
        }

        let title = if is_dry_run { "Dry run" } else { "Copied" };
        let counts = format!("created={created} overwritten={overwritten} skipped={skipped}");
        self.print(
            format_args!("{title} revision={revision} {counts} transactions={transactions}"),
            json!({
                "dryRun": is_dry_run,
                "revision": revision,
                "created": created,
                "overwritten": overwritten,
                "skipped": skipped,
                "transactions": transactions,
            }),
        )?;
        match too_large {
            0 => Ok(()),
            _ => Err(Failure::error(format_args!(
                "{too_large} of the keys are too large; raise the members' --max-request-bytes, and try again"
            ))),
        }
    }
}
