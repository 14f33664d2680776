//! The result of a check in its three forms: text, JSON, and the figures that are saved for a member.

use std::path::PathBuf;
use std::time::UNIX_EPOCH;

use serde_json::{Map, Value, json};
use trilith_wal::disk_check::{CLIENTS, DiskCheck, FIO_JOB_FILE, QUANTILES, RESULT_FILE};

use super::latency::{Latencies, STALL};
use super::predict::{Prediction, ROUNDS, connections};
use super::verdict::{Verdict, timeouts, verdict};
use super::workload::Workload;

const QUANTILE_NAMES: [&str; QUANTILES.len()] = ["p50", "p90", "p99", "p99.9", "p99.99"];
/// About how long a printed `benchmark` command runs.
const BENCHMARK_SECONDS: f64 = 2.0;
/// The width that a table aims at in a pipe, whose output often ends up on a terminal.
const PIPE_COLUMNS: usize = 80;

pub(super) struct Report {
    pub(super) dir: PathBuf,
    pub(super) in_memory: bool,
    pub(super) uring: Option<Latencies>,
    pub(super) sync: Latencies,
    pub(super) reads: Latencies,
    pub(super) fio: Vec<(Workload, Latencies)>,
    /// The puts per second that the log alone allows for [`CLIENTS`].
    pub(super) limits: [f64; CLIENTS.len()],
    pub(super) prediction: Option<Prediction>,
    /// Missing or doubtful figures, with the reasons.
    pub(super) notes: Vec<String>,
}

impl Report {
    /// The I/O path that a member chooses by default.
    fn log(&self) -> &Latencies {
        self.uring.as_ref().unwrap_or(&self.sync)
    }

    fn measured(&self) -> impl Iterator<Item = (Workload, &Latencies)> {
        let uring = self.uring.iter().map(|uring| (Workload::Uring, uring));
        uring.chain([(Workload::Sync, &self.sync), (Workload::Reads, &self.reads)])
    }

    fn predicted(&self) -> [Option<f64>; CLIENTS.len()] {
        let rates =
            self.prediction.as_ref().map(|found| found.puts_per_second.map(|rate| Some(rate.round())));
        rates.unwrap_or_default()
    }

    fn puts(&self) -> impl Iterator<Item = ((usize, f64), Option<f64>)> {
        CLIENTS.into_iter().zip(self.limits.map(f64::round)).zip(self.predicted())
    }

    pub(super) fn verdict(&self) -> Verdict {
        verdict(self.log(), self.in_memory)
    }

    pub(super) fn saved(&self) -> DiskCheck {
        DiskCheck {
            timestamp_seconds: Some(UNIX_EPOCH.elapsed().unwrap_or_default().as_secs() as f64),
            syncs_per_second: Some(self.log().per_second.round()),
            stalls: self.log().stalls.map(|stalls| stalls as f64),
            sync_seconds: self.log().seconds,
            read_seconds: self.reads.seconds,
            puts_per_second: self.predicted(),
        }
    }

    pub(super) fn simple(&self) -> String {
        self.text(crate::terminal::columns())
    }

    /// The report for a terminal of this width, or for a pipe. The tables need at most 80 columns.
    fn text(&self, width: Option<usize>) -> String {
        let titles = [&["Latency, ms"][..], &QUANTILE_NAMES, &["max", "stalls", "ops/s", "samples"]].concat();
        let mut rows = Vec::new();
        for (workload, latencies) in self.measured() {
            rows.push(latency_row(workload.name(), latencies));
            let fio = self.fio.iter().find(|(other, _)| *other == workload);
            rows.extend(fio.map(|(_, latencies)| latency_row("  with fio", latencies)));
        }
        let mut lines = vec![table(&titles, &rows, width)];
        lines.push(format!("The log's ops/s are syncs per second. A stall lasts {STALL:?} or more."));
        lines.push("A percentile shows \"-\" if it needs more samples: raise --duration.\n".to_owned());

        lines.push("Puts per second".to_owned());
        let rows = Vec::from_iter(self.puts().map(|((clients, limit), predicted)| {
            let rate = predicted.map_or("-".to_owned(), |rate| rate.to_string());
            vec![clients.to_string(), limit.to_string(), rate]
        }));
        lines.push(table(&["clients", "upper bound", "predicted"], &rows, width));
        lines.push("Upper bound: the log alone, with one put of each client in every sync.".to_owned());
        if let Some(Prediction { server, .. }) = &self.prediction {
            lines.push(format!(
                "Predicted: the median of {ROUNDS} short trials against a scratch member on this disk,"
            ));
            lines.push(format!("run with {server:?} and local clients."));

            // The commands are not in the table, whose line breaks would be pasted with them.
            lines.push("To compare a running member with the predictions:".to_owned());
            for ((clients, _), predicted) in self.puts() {
                lines.extend(predicted.map(|rate| format!("  {}", benchmark(clients, rate))));
            }
        }

        lines.push(String::new());
        lines.extend(self.notes.iter().map(|note| format!("Note: {note}")));
        let (heartbeat, election) = timeouts(self.log());
        lines.push(format!(
            "Suggested on a local network: --heartbeat-interval={heartbeat} --election-timeout={election}"
        ));
        lines.push(format!("Saved {RESULT_FILE} and {FIO_JOB_FILE} in {:?}", self.dir));
        let Verdict { name, reason, .. } = self.verdict();
        lines.push(format!("Verdict: {name}: {reason}\n"));
        lines.join("\n")
    }

    pub(super) fn json(&self) -> String {
        let puts = self.puts().map(|((clients, limit), predicted)| {
            let command = predicted.map(|rate| benchmark(clients, rate));
            json!({"clients": clients, "upper_bound": limit, "predicted": predicted, "command": command})
        });
        let (heartbeat, election) = timeouts(self.log());
        let Verdict { name, reason, .. } = self.verdict();
        let report = json!({
            "directory": self.dir.to_string_lossy(),
            "workloads": latency_objects(self.measured()),
            "fio": latency_objects(self.fio.iter().map(|(workload, latencies)| (*workload, latencies))),
            "puts_per_second": puts.collect::<Value>(),
            "trial_server": self.prediction.as_ref().map(|found| found.server.to_string_lossy()),
            "heartbeat_interval_ms": heartbeat,
            "election_timeout_ms": election,
            "notes": self.notes,
            "verdict": name,
            "reason": reason,
        });
        format!("{report}\n")
    }
}

/// The command that a prediction stands for.
fn benchmark(clients: usize, rate: f64) -> String {
    let total = ((rate * BENCHMARK_SECONDS) as usize).max(clients).next_multiple_of(100);
    format!(
        "benchmark put --val-size=256 --clients={clients} --conns={} --total={total}",
        connections(clients)
    )
}

/// Formats a table within the width of the terminal, if there is one.
fn table(titles: &[&str], rows: &[Vec<String>], width: Option<usize>) -> String {
    let text = crate::print::fit(titles, rows, width, |titles, rows| align(titles, rows, width));
    Vec::from_iter(text.lines().map(str::trim_end)).join("\n")
}

/// Aligns the first column to the left, and the others to the right. Two spaces separate them, or one if the table
/// would otherwise be wider than the terminal.
fn align(titles: &[&str], rows: &[Vec<String>], width: Option<usize>) -> String {
    let mut lines = vec![Vec::from_iter(titles.iter().map(|title| (*title).to_owned()))];
    lines.extend_from_slice(rows);
    for column in 0..titles.len() {
        let widest = lines.iter().map(|line| line[column].len()).max().unwrap_or(0);
        for cell in lines.iter_mut().map(|line| &mut line[column]) {
            *cell = if column == 0 { format!("{cell:widest$}") } else { format!("{cell:>widest$}") };
        }
    }

    let has_room = lines[0].join("  ").len() <= width.unwrap_or(PIPE_COLUMNS);
    let gap = if has_room { "  " } else { " " };
    Vec::from_iter(lines.iter().map(|line| line.join(gap))).join("\n")
}

/// Formats a time in milliseconds. A longer one gets fewer decimals, so that a slow disk does not widen the table.
fn milliseconds(seconds: f64) -> String {
    match seconds * 1e3 {
        millis @ ..10.0 => format!("{millis:.3}"),
        millis @ ..1000.0 => format!("{millis:.1}"),
        millis => format!("{millis:.0}"),
    }
}

fn latency_row(title: &str, found: &Latencies) -> Vec<String> {
    let times = found.seconds.into_iter().chain([Some(found.max_seconds)]);
    let times = times.map(|seconds| seconds.map(milliseconds));
    let counts = [found.stalls, Some(found.per_second.round() as u64), Some(found.samples)];
    let cells = times.chain(counts.map(|count| Some(count?.to_string())));
    [title.to_owned()].into_iter().chain(cells.map(|cell| cell.unwrap_or_else(|| "-".to_owned()))).collect()
}

fn latency_objects<'a>(all: impl Iterator<Item = (Workload, &'a Latencies)>) -> Map<String, Value> {
    let object = |found: &Latencies| {
        let seconds = QUANTILE_NAMES.into_iter().zip(found.seconds).chain([("max", Some(found.max_seconds))]);
        json!({
            "seconds": seconds.collect::<Value>(),
            "stalls": found.stalls,
            "per_second": found.per_second.round(),
            "samples": found.samples,
        })
    };
    all.map(|(workload, found)| (workload.name().to_owned(), object(found))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_tables_of_fast_and_of_slow_disks_fit_80_columns() {
        for (seconds, shown) in [(0.000_123, "0.123"), (0.456_7, "456.7"), (61.0, "61000")] {
            let latencies = || Latencies {
                seconds: [Some(seconds); QUANTILES.len()],
                max_seconds: seconds,
                stalls: Some(123_456),
                per_second: 1_234_567.0,
                samples: 12_345_678_901,
            };
            let report = Report {
                dir: "/data".into(),
                in_memory: false,
                uring: Some(latencies()),
                sync: latencies(),
                reads: latencies(),
                fio: vec![(Workload::Sync, latencies())],
                limits: [1e7; CLIENTS.len()],
                prediction: Some(Prediction { server: "etcd".into(), puts_per_second: [1e6; CLIENTS.len()] }),
                notes: Vec::new(),
            };

            let text = report.text(Some(80));
            let lines = Vec::from_iter(text.lines().take_while(|line| !line.starts_with("Suggested")));
            assert!(lines.iter().all(|line| line.len() <= 80), "{text}");
            assert!(lines[..5].iter().all(|line| line.len() == lines[0].len()), "{text}");
            let cells = [&["log_io_uring"][..], &[shown; 6], &["123456", "1234567", "12345678901"]].concat();
            assert_eq!(Vec::from_iter(lines[1].split_whitespace()), cells);
            assert!(lines.iter().any(|line| line.trim() == benchmark(1000, 1e6)), "{text}");
        }
    }
}
