//! Describes the workloads as fio jobs, and runs them for comparison. A failure of fio never fails the check.

use std::path::Path;
use std::process::Command;
use std::time::Duration;
use std::{fs, io};

use serde_json::Value;
use trilith_wal::disk_check::QUANTILES;

use super::child::{Child, SETUP_TIMEOUT, find_program};
use super::latency::{Latencies, quantiles};
use super::workload::{READ_FILE_BYTES, Workload};

/// A job file that runs the workloads in `dir`, one after the other.
pub(super) fn job_file(dir: &Path, workloads: &[Workload], time_each: Duration) -> String {
    let mut text = format!(
        "# The workloads of etcdutl disk check.\n[global]\n{}\nfilename_format=trilith-disk-check.$jobname\n\
         unlink=1\nthread\nbs=4k\ntime_based\nruntime={}ms\nlat_percentiles=1\npercentile_list={}\n",
        directory_line(dir),
        time_each.as_millis(),
        QUANTILES.map(|q| format!("{:.2}", q * 100.0)).join(":"),
    );
    // The log zeroes a segment in advance, so its syncs only overwrite blocks.
    let log = "rw=write\noverwrite=1\nsize=64m";
    for workload in workloads {
        let options = match workload {
            Workload::Uring => format!("{log}\nioengine=io_uring\ndirect=1\nsync=dsync"),
            Workload::Sync => format!("{log}\nioengine=psync\nfdatasync=1"),
            Workload::Reads => format!("rw=randread\nsize={READ_FILE_BYTES}\nioengine=psync\ndirect=1"),
        };
        text += &format!("\n[{}]\nstonewall\n{options}\n", workload.name());
    }
    text
}

/// fio can escape colons, but not the characters that begin comments and variables.
fn directory_line(dir: &Path) -> String {
    let special = |c: char| c.is_control() || "#;$\\".contains(c);
    match dir.to_str().filter(|dir| !dir.contains(special) && !dir.ends_with(' ')) {
        Some(dir) => format!("directory={}", dir.replace(':', "\\:")),
        None => {
            "# fio cannot express the path of this directory. Change to it before you run fio.".to_owned()
        }
    }
}

/// Runs the workloads with fio. `notes` receives the reason for each missing result.
pub(super) async fn compare(
    dir: &Path,
    workloads: &[Workload],
    time_each: Duration,
    notes: &mut Vec<String>,
) -> Vec<(Workload, Latencies)> {
    let mut results = Vec::new();
    let Some(fio) = find_program("fio", None) else {
        notes.push("no comparison: fio is not on PATH".to_owned());
        return results;
    };
    for &workload in workloads {
        match run(&fio, dir, workload, time_each).await {
            Ok(latencies) => results.push((workload, latencies)),
            Err(error) => notes.push(format!("fio failed to run {}: {error}", workload.name())),
        }
    }
    results
}

async fn run(fio: &Path, dir: &Path, workload: Workload, time: Duration) -> io::Result<Latencies> {
    fs::write(dir.join("job"), job_file(Path::new("."), &[workload], time))?;
    let mut child =
        Child::spawn(Command::new(fio).args(["--output-format=json", "--output=report", "job"]), dir)?;
    child.wait(None, time + SETUP_TIMEOUT).await?;
    let report = fs::read_to_string(dir.join("report"))?;
    parse(&report, workload).ok_or_else(|| io::Error::other("its report has no latencies; use a newer fio"))
}

fn parse(report: &str, workload: Workload) -> Option<Latencies> {
    // Warnings may precede the JSON.
    let report: Value = serde_json::from_str(&report[report.find('{')?..]).ok()?;
    let job = &report["jobs"][0];
    let transfers = &job[if workload == Workload::Reads { "read" } else { "write" }];
    let nanos = if workload == Workload::Sync { &job["sync"]["lat_ns"] } else { &transfers["lat_ns"] };
    let samples = transfers["total_ios"].as_u64()?;
    Some(Latencies {
        samples,
        per_second: transfers["iops"].as_f64()?,
        seconds: quantiles(samples, |q| nanos["percentile"][format!("{:.6}", q * 100.0)].as_f64()),
        max_seconds: nanos["max"].as_f64()? / 1e9,
        stalls: None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_path_is_escaped_or_left_out() {
        assert_eq!(directory_line(Path::new("/a b:c")), "directory=/a b\\:c");
        for path in ["/a\nsize=1", "/a#b", "/a;b", "/${HOME}", "/a "] {
            assert!(directory_line(Path::new(path)).starts_with("# fio cannot"), "{path}");
        }
    }

    #[test]
    fn fdatasync_is_timed_without_its_write() {
        let report = r#"a warning
            {"jobs": [{"write": {"total_ios": 50, "iops": 25.0, "lat_ns": {"max": 1}},
            "sync": {"lat_ns": {"max": 9000000, "percentile": {"50.000000": 2000000, "99.000000": 9000000}}}}]}"#;
        let found = parse(report, Workload::Sync).unwrap();
        assert_eq!((found.samples, found.per_second, found.max_seconds), (50, 25.0, 0.009));
        assert_eq!(found.seconds, [Some(0.002), None, None, None, None]);
        assert!(parse(report, Workload::Reads).is_none());
    }
}
