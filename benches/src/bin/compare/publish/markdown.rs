//! Formats the published tables, and puts them between the markers of a page.
//!
//! A ratio is bold if and only if its printed value is worse than 1. The README's tables are an extract of the page,
//! so they agree with it whichever sections have run.

use trilith_benches::stats::median;
use trilith_system::Result;

use crate::table::{Cell, Figure, Lines, median_ratio};

/// The README has the rows that begin like this, and all rows with a loss.
const HEADLINES: [&str; 7] = [
    "3 members",
    "30 ms",
    "Kubernetes",
    "put, 1 client",
    "put, 1000",
    "linearizable range, 1000",
    "after a burst, linearizable range, 1000",
];

/// One quantity of a table.
pub(super) struct Column<T> {
    title: &'static str,
    of: fn(&T) -> f64,
    more_is_better: bool,
    /// Whether both servers' values are shown beside the ratio.
    has_values: bool,
}

impl<T> Column<T> {
    const fn gain(title: &'static str, of: fn(&T) -> f64) -> Self {
        Column { title, of, more_is_better: true, has_values: true }
    }

    const fn cost(title: &'static str, of: fn(&T) -> f64) -> Self {
        Column { title, of, more_is_better: false, has_values: true }
    }

    const fn cost_ratio(title: &'static str, of: fn(&T) -> f64) -> Self {
        Column { title, of, more_is_better: false, has_values: false }
    }

    fn titles(&self) -> Vec<String> {
        match self.has_values {
            true => vec![format!("{}: etcd", self.title), "Trilith".into()],
            false => vec![self.title.into()],
        }
    }

    fn cells(&self, etcd: &[T], ours: &[T]) -> Vec<String> {
        let ratio = median_ratio(ours, etcd, self.of).map(|ratio| {
            let ratio = (ratio * 100.0).round() / 100.0;
            let is_loss = if self.more_is_better { ratio < 1.0 } else { ratio > 1.0 };
            if is_loss { format!("**{ratio:.2}x**") } else { format!("{ratio:.2}x") }
        });
        let [etcd, ours] = [etcd, ours].map(|rounds| number(median(rounds.iter().map(self.of))));
        match (self.has_values, ratio) {
            (true, Some(ratio)) => vec![etcd, format!("{ours} ({ratio})")],
            (true, None) => vec![etcd, ours],
            (false, ratio) => vec![ratio.unwrap_or_default()],
        }
    }
}

pub(super) const THROUGHPUT: &[Column<Cell>] = &[
    Column::gain("req/s", |cell| cell.rate),
    Column::cost_ratio("p99", |cell| cell.p99_us),
    Column::cost_ratio("CPU per request", |cell| cell.cpu_ms_per_1000),
    Column::cost_ratio("bytes written", |cell| if cell.is_read { 0.0 } else { cell.written_per_1000 }),
    Column::cost_ratio("resident set", |cell| cell.rss_bytes),
];
pub(super) const LATENCY: &[Column<Cell>] = &[
    Column::cost("median, ms", |cell| cell.p50_us / 1e3),
    Column::cost("p99, ms", |cell| cell.p99_us / 1e3),
];
pub(super) const DISK: &[Column<Cell>] = &[
    Column::gain("puts/s", |cell| cell.rate),
    Column::gain("share of fio", |cell| cell.share_of_fio),
    Column::cost("CPU, ns per byte", |cell| cell.cpu_ns_per_byte),
];
pub(super) const FIGURES: &[Column<Figure>] = &[Column::cost("size or time", |figure| figure.value)];

fn number(value: f64) -> String {
    let decimals = usize::from(value < 100.0) + usize::from(value < 10.0);
    format!("{value:.decimals$}")
}

/// A row for each line and each server but the first, which is etcd. A server's name is appended to its rows' names.
pub(super) fn table<T>(lines: &Lines<T>, servers: &[String], columns: &[Column<T>]) -> String {
    let titles = Vec::from_iter(columns.iter().flat_map(Column::titles));
    let mut table = format!("| | {} |\n|{}\n", titles.join(" | "), " --- |".repeat(1 + titles.len()));
    for (name, rounds) in lines {
        for (server, ours) in servers.iter().zip(rounds).skip(1) {
            let variant = server.strip_prefix("Trilith").unwrap_or(server);
            let cells = Vec::from_iter(columns.iter().flat_map(|column| column.cells(&rounds[0], ours)));
            table += &format!("| {name}{variant} | {} |\n", cells.join(" | "));
        }
    }
    table
}

/// Splits a page into the parts before, between and after the markers with this name.
pub(super) fn split<'p>(page: &'p str, name: &str) -> Result<[&'p str; 3]> {
    let (begin, end) = (format!("<!-- begin {name} -->"), format!("<!-- end {name} -->"));
    let missing = || format!("a page lacks the lines {begin} and {end}; add them");
    let (before, rest) = page.split_at(page.find(&begin).ok_or_else(missing)? + begin.len());
    let (between, after) = rest.split_at(rest.find(&end).ok_or_else(missing)?);
    Ok([before, between, after])
}

pub(super) fn replace(page: &str, name: &str, content: &str) -> Result<String> {
    let [before, _, after] = split(page, name)?;
    Ok(format!("{before}\n\n{}\n\n{after}", content.trim()))
}

/// The README's rows of the tables in `sections`. Tables with the same columns become one.
pub(super) fn extract(sections: &str) -> String {
    let is_kept = |row: &&str| {
        row.contains("**") || HEADLINES.iter().any(|start| row.trim_start_matches("| ").starts_with(start))
    };
    let mut tables: Vec<Vec<&str>> = Vec::new();
    for table in sections.split("\n\n").map(str::trim).filter(|paragraph| paragraph.starts_with('|')) {
        let (head, rows) = (Vec::from_iter(table.lines().take(2)), table.lines().skip(2).filter(is_kept));
        match tables.iter_mut().find(|known| known.starts_with(&head)) {
            Some(known) => known.extend(rows),
            None => tables.push(head.into_iter().chain(rows).collect()),
        }
    }
    tables.iter().filter(|lines| lines.len() > 2).map(|lines| lines.join("\n") + "\n\n").collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn one_row(name: &str, rate: f64, p99_us: f64) -> String {
        let rounds = |rate, p99_us| vec![Cell { rate, p99_us, ..Cell::default() }];
        let lines = vec![(name.to_owned(), vec![rounds(100.0, 100.0), rounds(rate, p99_us)])];
        table(&lines, &["etcd".into(), "Trilith".into()], &THROUGHPUT[..2])
    }

    #[test]
    fn the_readme_has_the_headlines_and_every_loss_in_bold() {
        let rows = [("3 members", 200.0, 50.0), ("a", 99.9, 100.1), ("b", 90.0, 50.0), ("c", 200.0, 110.0)];
        let sections = rows.map(|(name, rate, p99)| one_row(name, rate, p99)).join("\nProse.\n\n");
        let expected = "| | req/s: etcd | Trilith | p99 |\n| --- | --- | --- | --- |\n\
                        | 3 members | 100 | 200 (2.00x) | 0.50x |\n\
                        | b | 100 | 90.0 (**0.90x**) | 0.50x |\n\
                        | c | 100 | 200 (2.00x) | **1.10x** |\n\n";
        assert_eq!(extract(&sections), expected);
    }

    #[test]
    fn only_the_part_between_the_markers_changes() {
        let page = "a\n<!-- begin x -->\nold\n<!-- end x -->\nb";
        assert_eq!(replace(page, "x", "new").unwrap(), page.replace("old", "\nnew\n"));
        assert!(replace(page, "y", "new").is_err());
    }
}
