//! Formats etcd's reports: the text, and the JSON for Perfdash.

use std::fmt::Write;
use std::time::Duration;

use trilith_gocompat::{format_duration, format_float};

use crate::load::{Measurements, Totals};

const PERCENTILES: [f64; 8] = [10.0, 25.0, 50.0, 75.0, 90.0, 95.0, 99.0, 99.9];
const BUCKETS: u32 = 10;
const BAR_LENGTH: u64 = 40;

/// Formats the report. `precise` prints all digits, `sample` adds the figures of each second.
pub(super) fn text(measured: &Measurements, precise: bool, sample: bool) -> String {
    let show = |figure: f64| if precise { format_float(figure) } else { format!("{figure:.4}") };
    let (mut out, totals) = (String::new(), measured.totals);

    if totals.count > 0 {
        let _ = writeln!(out, "\nSummary:");
        for (name, figure) in [
            ("Total", measured.elapsed.as_secs_f64()),
            ("Slowest", totals.max.as_secs_f64()),
            ("Fastest", totals.min.as_secs_f64()),
            ("Average", totals.mean().as_secs_f64()),
            ("Stddev", totals.deviation()),
        ] {
            let _ = writeln!(out, "  {name}:\t{} secs.", show(figure));
        }
        let _ = writeln!(out, "  Requests/sec:\t{}", show(measured.rate()));

        histogram(measured, &mut out, show);

        let _ = writeln!(out, "\nLatency distribution:");
        for percent in PERCENTILES {
            if let Some(seconds) = percentile(measured, percent) {
                let _ = writeln!(out, "  {percent}% in {} secs.", show(seconds));
            }
        }

        if sample {
            samples(measured, &mut out);
        }
    }

    if !measured.errors.is_empty() {
        let _ = writeln!(out, "\nError distribution:");
        for (text, count) in &measured.errors {
            let _ = writeln!(out, "  [{count}]\t{text}");
        }
    }
    out
}

/// The first latency after the fastest `percent`, in seconds. As in etcd, a short run lacks the high percentiles.
fn percentile(measured: &Measurements, percent: f64) -> Option<f64> {
    let count = measured.totals.count as f64;
    let faster = (percent * count / 100.0).ceil();
    (faster < count).then(|| measured.quantile((faster + 0.5) / count).as_secs_f64())
}

pub(super) fn perfdash(operation: &str, measured: &Measurements) -> String {
    let millis = |percent| (percentile(measured, percent).unwrap_or(0.0) * 1e7).round() / 1e4;
    let item = serde_json::json!({
        "data": { "Perc50": millis(50.0), "Perc90": millis(90.0), "Perc99": millis(99.0) },
        "labels": { "Operation": operation.to_uppercase() },
        "unit": "ms",
    });
    format!("{:#}", serde_json::json!({ "version": "v1", "dataItems": [item] }))
}

/// Divides the range from the fastest to the slowest request into ten steps, and counts the requests of each.
fn histogram(measured: &Measurements, out: &mut String, show: impl Fn(f64) -> String) {
    let step = (measured.totals.max - measured.totals.min) / BUCKETS;
    let mut limits: Vec<Duration> = (0..BUCKETS).map(|nth| measured.totals.min + step * nth).collect();
    limits.push(measured.totals.max);

    let mut counts = vec![0u64; limits.len()];
    for latency in measured.latencies.iter_recorded() {
        let value = measured.totals.clamp(measured.latencies.lowest_equivalent(latency.value_iterated_to()));
        let bucket = limits.iter().position(|limit| value <= *limit).unwrap_or(limits.len() - 1);
        counts[bucket] += latency.count_since_last_iteration();
    }

    let max_count = counts.iter().copied().max().unwrap_or(0).max(1);
    let _ = writeln!(out, "\nResponse time histogram:");
    for (limit, count) in limits.iter().zip(&counts) {
        let bar = "∎".repeat((count * BAR_LENGTH / max_count) as usize);
        let _ = writeln!(out, "  {} [{count}]\t|{bar}", show(limit.as_secs_f64()));
    }
}

fn samples(measured: &Measurements, out: &mut String) {
    let _ = writeln!(out, "\nSample in one second (unix latency throughput):");
    let _ = writeln!(out, "UNIX-SECOND,MIN-LATENCY-MS,AVG-LATENCY-MS,MAX-LATENCY-MS,AVG-THROUGHPUT");
    let seconds = || measured.samples.keys().copied();
    for second in seconds().min().unwrap_or(0)..=seconds().max().unwrap_or(0) {
        let totals: Totals = measured.samples.get(&second).copied().unwrap_or_default();
        let latencies = [totals.min, totals.mean(), totals.max].map(format_duration).join(",");
        let _ = writeln!(out, "{second},{latencies},{}", totals.count);
    }
    out.push('\n');
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_report_has_etcds_format() {
        let full = format!("\t|{}", "∎".repeat(40));
        let report = text(&Measurements::example(), false, true);
        let (summary, rest) = report.split_once("\nResponse time histogram:\n").unwrap();
        assert_eq!(
            summary,
            "\nSummary:\n  Total:\t2.5000 secs.\n  Slowest:\t0.1000 secs.\n  Fastest:\t0.0010 secs.\n  \
             Average:\t0.0505 secs.\n  Stddev:\t0.0289 secs.\n  Requests/sec:\t40.0000\n"
        );
        let (histogram, rest) = rest.split_once("\nLatency distribution:\n").unwrap();
        let lines: Vec<_> = histogram.lines().collect();
        assert_eq!(lines[0], "  0.0010 [1]\t|∎∎∎∎");
        assert!(lines.len() == 11 && lines[10].starts_with("  0.1000 ["), "{lines:?}");
        assert!(lines.iter().any(|line| line.ends_with(&full)));
        let sum: u64 =
            lines.iter().map(|l| l.split(['[', ']']).nth(1).unwrap().parse::<u64>().unwrap()).sum();
        assert_eq!(sum, 100);
        assert_eq!(
            rest,
            "  10% in 0.0110 secs.\n  25% in 0.0260 secs.\n  50% in 0.0510 secs.\n  75% in 0.0760 secs.\n  \
             90% in 0.0910 secs.\n  95% in 0.0960 secs.\n  99% in 0.1000 secs.\n\
             \nSample in one second (unix latency throughput):\n\
             UNIX-SECOND,MIN-LATENCY-MS,AVG-LATENCY-MS,MAX-LATENCY-MS,AVG-THROUGHPUT\n\
             1700000000,1ms,30ms,59ms,59\n1700000001,0s,0s,0s,0\n1700000002,60ms,80ms,100ms,41\n\n\
             \nError distribution:\n  [2]\tetcdserver: too many requests\n"
        );
        assert_eq!(text(&crate::load::Recorder::start().finish(), false, true), "");
    }
}
