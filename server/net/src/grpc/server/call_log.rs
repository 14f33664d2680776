//! The log lines of one call. They omit metadata, messages and error details, which may contain secrets.

use std::net::SocketAddr;

use trilith_rpc::status::Code;
use trilith_telemetry::metrics::Stopwatch;

/// Logs the start of a call when created, and its end when dropped.
#[derive(Debug)]
pub(super) struct CallLog {
    service: &'static str,
    method: &'static str,
    peer: String,
    stopwatch: Stopwatch,
    /// The outcome. It stays `Canceled` if the client leaves first.
    pub(super) code: Code,
}

impl CallLog {
    /// `path` is `None` for an unknown method, and `remote` on a unix socket.
    pub(super) fn begin(path: Option<&'static str>, remote: Option<SocketAddr>) -> CallLog {
        let names = path.and_then(|path| path.trim_start_matches('/').split_once('/'));
        let (service, method) = names.unwrap_or(("unknown", "unknown"));
        let peer = remote.map(|remote| remote.to_string()).unwrap_or_default();
        log::info!("grpc.service" = service, "grpc.method" = method, "peer.address":% = peer; "started call");
        CallLog { service, method, peer, stopwatch: Stopwatch::start(), code: Code::Canceled }
    }
}

impl Drop for CallLog {
    fn drop(&mut self) {
        log::info!("grpc.service" = self.service, "grpc.method" = self.method, "peer.address":% = self.peer,
            "grpc.code":? = self.code, took:? = self.stopwatch.elapsed(); "finished call");
    }
}
