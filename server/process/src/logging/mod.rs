//! The process's logger, configured by the `--log-*` flags: level, format, outputs and rotation.
//!
//! The thread that logs a line formats it. A separate thread writes it (`queue.rs`), so a slow output delays no
//! request. If an output fails, the line goes to standard error instead.
//!
//! The audit log has its own file and thread (`audit.rs`), and shares only the rotation.

mod audit;
mod file;
mod format;
mod journal;
mod outputs;
mod queue;
mod rotation;
mod sampler;
mod sinks;

use std::path::Path;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use log::{LevelFilter, Log, Metadata, Record};
use trilith_telemetry::log_value::{Timestamp, zone};

use format::Line;
use queue::Queue;
use sampler::Sampler;

pub use audit::{AuditOptions, start_audit};
pub use format::FATAL;
pub use outputs::{Output, read as read_outputs};
pub use rotation::Rotation;

/// How long the process waits at its end for an output that accepts no lines.
pub const FLUSH_TIMEOUT: Duration = Duration::from_secs(1);

/// The logger's configuration.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Options {
    /// The least important level to log.
    pub level: LevelFilter,
    /// True for JSON, false for tab-separated text.
    pub json: bool,
    /// Every output gets every line. Without outputs, nothing is logged.
    pub outputs: Vec<Output>,
    /// When to start a new log file; None if the file may grow without bound.
    pub rotation: Option<Rotation>,
}

impl Default for Options {
    /// JSON on standard error, from level info on.
    fn default() -> Options {
        Options { level: LevelFilter::Info, json: true, outputs: vec![Output::Stderr], rotation: None }
    }
}

/// Parses one of etcd's level names, in upper or lower case. Trilith logs nothing above level error, so `dpanic`,
/// `panic` and `fatal` mean `error`.
pub fn parse_level(name: &str) -> Option<LevelFilter> {
    Some(match &*name.to_ascii_lowercase() {
        "debug" => LevelFilter::Debug,
        "info" | "" => LevelFilter::Info,
        "warn" | "warning" => LevelFilter::Warn,
        "error" | "dpanic" | "panic" | "fatal" => LevelFilter::Error,
        _ => return None,
    })
}

/// Opens the outputs and installs the process's logger. The error names the output that cannot be opened.
pub fn init(options: &Options) -> Result<(), String> {
    zone::read();
    let sinks = sinks::open(options, Path::new(sinks::JOURNAL_SOCKET))?;

    let queue = Arc::new(Queue::default());
    let writer_queue = Arc::clone(&queue);
    std::thread::Builder::new()
        .name("log".to_owned())
        .spawn(move || writer_queue.write_all(sinks))
        .map_err(|error| format!("cannot start the thread that writes the log: {error}"))?;

    let logger = Logger { json: options.json, queue, sampler: Mutex::default() };
    log::set_boxed_logger(Box::new(logger)).map_err(|error| error.to_string())?;
    log::set_max_level(options.level);
    Ok(())
}

struct Logger {
    json: bool,
    queue: Arc<Queue>,
    sampler: Mutex<Sampler>,
}

impl Log for Logger {
    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        // Lines of other crates, such as h2 and mio, do not help operators.
        metadata.level() <= log::max_level() && metadata.target().starts_with("trilith")
            || metadata.target().starts_with("etcd")
    }

    fn log(&self, record: &Record<'_>) {
        if !self.enabled(record.metadata()) {
            return;
        }

        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        let call_site = (record.file().unwrap_or_default(), record.line().unwrap_or_default());
        if !self.sampler.lock().unwrap_or_else(PoisonError::into_inner).admits(call_site, now.as_secs()) {
            return;
        }

        let cause = record.key_values().get("error".into()).map(|error| format!(": {error}"));
        if record.level() == log::Level::Error || record.level() == log::Level::Warn && cause.is_some() {
            trilith_telemetry::recent::add_error(&format!("{}{}", record.args(), cause.unwrap_or_default()));
        }

        let caller = format::caller(call_site.0);
        self.queue.push(Line {
            level: record.level(),
            package: caller.split('/').next().unwrap_or_default().to_owned(),
            text: format::line(self.json, record, Timestamp::local(now)),
        });
    }

    /// Waits until all lines are written, for at most [`FLUSH_TIMEOUT`].
    fn flush(&self) {
        self.queue.flush(FLUSH_TIMEOUT);
    }
}
