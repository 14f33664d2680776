//! Shows the parts of TLS files that are ignored. Also shows why a command that outlasts its connection cannot
//! reconnect, or cannot reload its certificate.
//!
//! Other commands stay quiet about connections: they end at their deadline, with an error that names the cause.

use std::sync::atomic::{AtomicBool, Ordering};

use log::{Level, LevelFilter, Log, Metadata, Record};
use serde_json::{Map, Value};

use crate::terminal::{info, warn};

static SHOWS_CONNECTIONS: AtomicBool = AtomicBool::new(false);

/// Writes the warnings about ignored parts of TLS files to standard error from now on.
pub(crate) fn install() {
    if log::set_logger(&Logger).is_ok() {
        log::set_max_level(LevelFilter::Info);
    }
}

/// Writes the log of the gRPC client and of the TLS files to standard error from now on.
pub(super) fn enable() {
    install();
    SHOWS_CONNECTIONS.store(true, Ordering::Relaxed);
}

struct Logger;

impl Log for Logger {
    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        let target = metadata.target();
        let is_about_connections =
            ["trilith_net::grpc::client", "trilith_tls"].iter().any(|module| target.starts_with(module));
        target == trilith_tls::ignored::LOG_TARGET
            || (is_about_connections && SHOWS_CONNECTIONS.load(Ordering::Relaxed))
    }

    fn log(&self, record: &Record<'_>) {
        if !self.enabled(record.metadata()) {
            return;
        }

        let mut fields = Map::new();
        for name in ["file", "error"] {
            if let Some(value) = record.key_values().get(name.into()) {
                fields.insert(name.to_owned(), value.to_string().into());
            }
        }
        let write = if record.level() > Level::Warn { info } else { warn };
        write(record.target(), &record.args().to_string(), Value::Object(fields));
    }

    fn flush(&self) {}
}
