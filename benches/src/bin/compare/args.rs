//! The flags of `compare`.

use std::path::PathBuf;

use clap::Parser;

#[derive(Debug, Parser)]
#[command(about = "Compares the speed of Trilith and a real etcd")]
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
}

impl Args {
    /// Whether `--only` selects the result with this name.
    pub(crate) fn selects(&self, name: &str) -> bool {
        self.only.iter().any(|text| name.contains(text))
    }
}
