//! `backup history`: lists the changes of keys, so that the user can find the revision before an accident.

use std::ops::ControlFlow;
use std::path::Path;

use trilith_backup::{Chain, KeyChange};
use trilith_gocompat::escape;

use super::archive::Archive;
use super::{report, time};
use crate::exit::Failure;
use crate::key_pattern::KeyPatterns;
use crate::terminal::{print_err, print_out};
use crate::utl::print::{Column, Printer};

/// How much of a value is shown.
const SHOWN_VALUE_BYTES: usize = 40;

pub(super) struct Listing {
    pub(super) keys: KeyPatterns,
    /// In microseconds since 1970.
    pub(super) since: u64,
    pub(super) printer: Printer,
}

impl Listing {
    /// Prints the changes in each selected chain. The simple format prints them as they are found.
    pub(super) fn print(&self, archive: &Archive, scratch: &Path) -> Result<(), Failure> {
        let (mut rows, mut problems, mut count) = (Vec::new(), Vec::new(), 0);
        for chain in archive.selected() {
            if archive.selected().len() > 1 {
                print_err(format_args!("Reading {}", chain.id));
            }
            if let Err(failure) = archive.check_identities(chain) {
                problems.push(failure.text);
                continue;
            }

            let mut printed = Ok(());
            let mut visit = |change: KeyChange| {
                count += 1;
                match self.printer.is_simple() {
                    true => printed = print_out(line(&change).as_bytes()),
                    false => rows.push(row(chain, &change)),
                }
                if printed.is_ok() { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
            };
            let is_selected = |key: &[u8]| self.keys.matches(key);
            let found =
                archive.read(scratch, |restore| restore.history(chain, self.since, &is_selected, &mut visit));
            printed?;
            let found = found.map_err(|error| report::failure(&error, Some(chain), &archive.chains))?;
            problems.extend(found.iter().map(ToString::to_string));
        }

        if !self.printer.is_simple() {
            self.printer.print_rows(&rows)?;
        }
        if !problems.is_empty() {
            return Err(Failure::error(format_args!("changes may be missing:\n{}", problems.join("\n"))));
        }
        if count == 0 {
            print_err(format_args!("The backup has no change of such a key; for a prefix, add --prefix"));
        }
        Ok(())
    }
}

fn action(change: &KeyChange) -> &'static str {
    match change.pair.version {
        _ if change.is_deletion => "delete",
        1 => "create",
        _ => "update",
    }
}

/// The start of the value, escaped.
fn value(change: &KeyChange) -> String {
    match change.pair.value.split_at_checked(SHOWN_VALUE_BYTES) {
        Some((start, [_, ..])) => escape(start) + "...",
        _ => escape(&change.pair.value),
    }
}

fn line(change: &KeyChange) -> String {
    let time = change.micros.map_or("-".to_owned(), time::text);
    let value = if change.is_deletion { String::new() } else { format!(" \"{}\"", value(change)) };
    format!("{} {time} {} {}{value}\n", change.revision, action(change), escape(&change.pair.key))
}

fn row(chain: &Chain, change: &KeyChange) -> Vec<Column> {
    vec![
        Column::number("REVISION", "Revision", "revision", change.revision),
        Column::text("TIME", "Time", "time", change.micros.map(time::text).unwrap_or_default()),
        Column::text("CHANGE", "Change", "change", action(change).to_owned()),
        Column::text("KEY", "Key", "key", escape(&change.pair.key)),
        Column::number("SIZE", "Size", "size", change.pair.value.len() as i64),
        Column::text("VALUE", "Value", "value", value(change)),
        Column::text("CHAIN", "Chain", "chain", chain.id.to_string()),
    ]
}
