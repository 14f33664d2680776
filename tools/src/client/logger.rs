//! Shows why a command that outlasts its connection cannot reconnect, or cannot reload its certificate.
//!
//! Other commands stay quiet: they end at their deadline, with an error that names the cause.

use log::{Level, LevelFilter, Log, Metadata, Record};
use serde_json::json;

use crate::terminal::{info, warn};

/// Writes the log of the gRPC client and of the TLS files to standard error from now on.
pub(super) fn enable() {
    if log::set_logger(&Logger).is_ok() {
        log::set_max_level(LevelFilter::Info);
    }
}

struct Logger;

impl Log for Logger {
    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        ["trilith_net::grpc::client", "trilith_tls"]
            .iter()
            .any(|module| metadata.target().starts_with(module))
    }

    fn log(&self, record: &Record<'_>) {
        if !self.enabled(record.metadata()) {
            return;
        }

        let write = if record.level() > Level::Warn { info } else { warn };
        let error = record.key_values().get("error".into());
        let fields = error.map_or_else(|| json!({}), |error| json!({"error": error.to_string()}));
        write(record.target(), &record.args().to_string(), fields);
    }

    fn flush(&self) {}
}
