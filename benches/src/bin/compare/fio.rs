//! Measures a disk with fio. `prefix` is a command that runs fio, such as one that enters a cgroup.

use std::path::Path;
use std::process::Command;

use trilith_system::{Result, run_tool};

/// The size of a put of 8 + 256 bytes in etcd's log, with its entry and padding.
pub(crate) const LOG_RECORD_BYTES: usize = 320;
const LARGE_WRITE_BYTES: usize = 1 << 20;

/// The number of fdatasyncs per second that the disk currently does: one per record, on preallocated blocks.
pub(crate) fn syncs_per_second(dir: &Path, prefix: &[String]) -> Result<f64> {
    writes_per_second(dir, prefix, LOG_RECORD_BYTES, &["--ioengine=psync", "--fdatasync=1", "--size=16m"])
}

/// The bandwidth of sequential, direct writes, with as many in flight as the log has.
pub(crate) fn bytes_per_second(dir: &Path, prefix: &[String]) -> Result<f64> {
    let flags = ["--ioengine=libaio", "--iodepth=4", "--direct=1", "--end_fsync=1", "--size=256m"];
    Ok(writes_per_second(dir, prefix, LARGE_WRITE_BYTES, &flags)? * LARGE_WRITE_BYTES as f64)
}

fn writes_per_second(dir: &Path, prefix: &[String], write_bytes: usize, flags: &[&str]) -> Result<f64> {
    let mut command = Command::new("env");
    command.args(prefix).args(["fio", "--name=fio", "--rw=write", "--overwrite=1", "--unlink=1"]).args(flags);
    command.args(["--time_based", "--runtime=2", "--output-format=terse", "--terse-version=3"]);
    let report = run_tool(command.arg(format!("--bs={write_bytes}")).current_dir(dir))?;

    // In terse format version 3, field 49 is the number of writes per second.
    let rate = report.lines().find_map(|line| line.split(';').nth(48)?.parse().ok());
    Ok(rate.ok_or_else(|| format!("fio's report has no rate: {report}"))?)
}
