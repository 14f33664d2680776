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
        let titles = [&["Latency, ms"][..], &QUANTILE_NAMES, &["max", "stalls", "ops/s", "samples"]].concat();
        let mut rows = Vec::new();
        for (workload, latencies) in self.measured() {
            rows.push(latency_row(workload.name(), latencies));
            let fio = self.fio.iter().find(|(other, _)| *other == workload);
            rows.extend(fio.map(|(_, latencies)| latency_row("  with fio", latencies)));
        }
        let mut lines = vec![table(&titles, &rows, |cells| {
            cells[1..].iter().fold(format!("{:<13}", cells[0]), |line, cell| format!("{line} {cell:>7}"))
        })];
        lines.push(format!("The log's ops/s are syncs per second. A stall lasts {STALL:?} or more."));
        lines.push("A percentile shows \"-\" if it needs more samples: raise --duration.\n".to_owned());

        lines.push("Puts per second".to_owned());
        let rows = Vec::from_iter(self.puts().map(|((clients, limit), predicted)| {
            let rate = predicted.map_or("-".to_owned(), |rate| rate.to_string());
            let command = predicted.map(|rate| benchmark(clients, rate)).unwrap_or_default();
            vec![clients.to_string(), limit.to_string(), rate, command]
        }));
        lines.push(table(&["clients", "upper bound", "predicted", ""], &rows, |cells| {
            format!("{:>7} {:>12} {:>10}  {}", cells[0], cells[1], cells[2], cells[3])
        }));
        lines.push("Upper bound: the log alone, with one put of each client in every sync.".to_owned());
        if let Some(Prediction { server, .. }) = &self.prediction {
            lines.push(format!(
                "Predicted: the median of {ROUNDS} short trials against a scratch member on this disk,"
            ));
            lines.push(format!("run with {server:?} and local clients."));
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

/// Formats the titles and each row with `line`, within the width of the terminal.
fn table(titles: &[&str], rows: &[Vec<String>], line: fn(&[&str]) -> String) -> String {
    let text = crate::print::fit(titles, rows, crate::terminal::columns(), |titles, rows| {
        let rows = rows.iter().map(|row| line(&Vec::from_iter(row.iter().map(String::as_str))));
        Vec::from_iter([line(titles)].into_iter().chain(rows)).join("\n")
    });
    Vec::from_iter(text.lines().map(str::trim_end)).join("\n")
}

fn latency_row(title: &str, found: &Latencies) -> Vec<String> {
    let times = found.seconds.into_iter().chain([Some(found.max_seconds)]);
    let times = times.map(|seconds| Some(format!("{:.3}", seconds? * 1e3)));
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
