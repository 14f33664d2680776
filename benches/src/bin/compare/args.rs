//! The flags of `compare`, and the servers that they select.

use std::path::PathBuf;

use clap::{Parser, ValueEnum};
use trilith_benches::kubernetes::PodLoad;
use trilith_benches::target::Target;
use trilith_system::Result;
use trilith_system::member::trilith_binary;
use trilith_testkit::real_etcd;

/// A million keys with their history exceed the default quota of 2 GiB.
const QUOTA: &str = "--quota-backend-bytes=8589934592";

#[derive(Debug, Parser)]
#[command(about = "Compares the speed of Trilith and a real etcd", args_override_self = true)]
pub(crate) struct Args {
    /// Number of rounds. Each round measures every server once.
    #[arg(long, default_value_t = 3)]
    pub(crate) rounds: usize,
    /// Measured seconds per result.
    #[arg(long, default_value_t = 20.0)]
    pub(crate) seconds: f64,
    /// Seconds of load before each measurement.
    #[arg(long, default_value_t = 0.7)]
    pub(crate) warm: f64,
    /// Seconds between compactions while keys are written; 0 for none.
    #[arg(long, default_value_t = 5)]
    pub(crate) compact_seconds: u64,
    /// Measure only results whose name contains this text. Can be repeated.
    #[arg(long, default_value = "")]
    only: Vec<String>,
    /// Number of pods in Kubernetes' load and in its snapshots.
    #[arg(long, default_value_t = 30_000)]
    pub(crate) pods: u64,
    /// File with the pods' values, for `benchmark kubernetes --objects`. Default: generated ones.
    #[arg(long)]
    pub(crate) objects: Option<PathBuf>,
    /// Number of keys.
    #[arg(long, default_value_t = 100_000)]
    pub(crate) keys: u64,
    /// Number of keys for measuring memory and the start after SIGKILL; 0 skips these.
    #[arg(long, default_value_t = 1_000_000)]
    pub(crate) memory_keys: u64,
    /// Number of members: 1 compares single servers, 3 compares clusters.
    #[arg(long, default_value_t = 1)]
    pub(crate) members: usize,
    /// Comma-separated values of --trilith-wal-io. Each gets its own row; an empty value omits the flag.
    #[arg(long, default_value = "auto")]
    pub(crate) wal_io: String,
    /// Comma-separated values of --trilith-io-threads, like --wal-io.
    #[arg(long, default_value = "")]
    pub(crate) io_threads: String,
    /// Real etcd binary. Default: the one in the directory that ETCD37 names.
    #[arg(long)]
    pub(crate) etcd: Option<PathBuf>,
    /// Trilith binary, with its tools beside it. Repeat it to compare builds. Default: the one beside this program.
    #[arg(long)]
    pub(crate) ours: Vec<PathBuf>,
    /// Directory for the data. It determines the disk that is measured.
    #[arg(long = "folder", default_value_os_t = std::env::temp_dir())]
    pub(crate) dir: PathBuf,
    /// Write the tables of README.md and docs/benchmarks.md below this directory.
    #[arg(long, conflicts_with_all = ["only", "members", "wal_io", "io_threads"])]
    pub(crate) publish: Option<PathBuf>,
    /// Comma-separated sections to publish. Default: all.
    #[arg(long, value_delimiter = ',', requires = "publish")]
    pub(crate) sections: Vec<Section>,
    /// Print only these comma-separated parts of the section `storage`, and publish nothing.
    #[arg(long, value_delimiter = ',', conflicts_with_all = ["publish", "members"])]
    pub(crate) storage: Vec<StoragePart>,
    /// Number of keys in the registry that the section `storage` defragments. Default: ten times --keys.
    #[arg(long)]
    pub(crate) registry_keys: Option<u64>,
    /// What the published tables call Trilith's build.
    #[arg(long, default_value = "an unnamed build")]
    pub(crate) build: String,
}

/// A part of docs/benchmarks.md. The README has their rows in this order.
#[derive(Debug, Clone, Copy, ValueEnum)]
pub(crate) enum Section {
    Zones,
    Distance,
    Latency,
    Kubernetes,
    Requests,
    Storage,
    Disk,
    LimitedDisk,
    RamDisk,
}

/// A table of the section `storage`.
#[derive(Debug, Clone, Copy, ValueEnum)]
pub(crate) enum StoragePart {
    Space,
    Peak,
    Reads,
    Written,
    Defragment,
}

impl Section {
    /// Its name in `--sections` and in the page's markers.
    pub(crate) fn name(self) -> String {
        self.to_possible_value().expect("no variant is skipped").get_name().to_owned()
    }
}

impl Args {
    /// Whether `--only` selects the result with this name.
    pub(crate) fn selects(&self, name: &str) -> bool {
        self.only.iter().any(|text| name.contains(text))
    }

    pub(crate) fn pod_load(&self) -> PodLoad<'_> {
        let Args { pods, seconds, compact_seconds, .. } = *self;
        PodLoad { pods, objects: self.objects.as_deref(), seconds, compact_seconds }
    }

    /// etcd, and then each variant of Trilith.
    pub(crate) fn targets(&self) -> Result<Vec<Target>> {
        let etcd = Target {
            name: "etcd".into(),
            binary: self.etcd.clone().map_or_else(|| real_etcd("etcd"), Ok)?,
            flags: vec![QUOTA.into(), "--log-level=error".into()],
        };
        let binaries = if self.ours.is_empty() { vec![trilith_binary()] } else { self.ours.clone() };
        let mut targets = vec![etcd];
        for binary in &binaries {
            let name = if binaries.len() == 1 { "ours".into() } else { binary.display().to_string() };
            let plain = Target { name, binary: binary.clone(), flags: vec![QUOTA.into()] };
            for io in self.wal_io.split(',') {
                let target = with_flag(&plain, "wal-io", io, io);
                let with_threads =
                    |count| with_flag(&target, "io-threads", count, &format!("I/O threads: {count}"));
                targets.extend(self.io_threads.split(',').map(with_threads));
            }
        }
        Ok(targets)
    }
}

/// Adds `--trilith-FLAG` and a label for it, unless the value is empty.
pub(crate) fn with_flag(target: &Target, flag: &str, value: &str, label: &str) -> Target {
    let mut target = target.clone();
    if !value.is_empty() {
        target.flags.push(format!("--trilith-{flag}={value}"));
        target.name += &format!(", {label}");
    }
    target
}
