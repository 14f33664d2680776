//! Flags for plain HTTP: its extra listeners, and which hosts and origins it accepts.

use trilith_member::url::{self, Url};

use super::parse::Given;
use super::{flag_is_true, list, listen_urls};

/// The configuration of plain HTTP.
#[derive(Debug, Clone, Default)]
pub struct Web {
    /// --listen-client-http-urls: listeners for plain HTTP only. If there are any, the client URLs serve gRPC only.
    pub client_urls: Vec<Url>,
    /// --listen-metrics-urls: more listeners for metrics and health checks.
    pub metrics_urls: Vec<Url>,
    /// Which hosts and origins are accepted.
    pub access: Access,
    /// --enable-grpc-gateway: serve the JSON gateway.
    pub gateway: bool,
    /// --metrics=extensive: measure how long gRPC calls take.
    pub extensive_metrics: bool,
}

impl Web {
    pub(super) fn read(given: &Given) -> Result<Web, String> {
        let urls = |name: &str| match given.text(name) {
            "" => Ok(Vec::new()),
            _ => listen_urls(given, name),
        };
        let origins = match given.text("cors") {
            "" | "*" => Vec::new(),
            text => url::parse_list(text).map_err(|error| format!("--cors: {error}"))?,
        };
        let origins = origins.iter().map(Url::to_string).collect();
        Ok(Web {
            extensive_metrics: given.text("metrics") == "extensive",
            gateway: flag_is_true(given, "enable-grpc-gateway"),
            client_urls: urls("listen-client-http-urls")?,
            metrics_urls: urls("listen-metrics-urls")?,
            access: Access { hosts: Names::new(list(given, "host-whitelist")), origins: Names::new(origins) },
        })
    }
}

/// Names that are let in.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Names(Vec<String>);

impl Names {
    /// Only these; everybody when there are none, or `*` is among them.
    pub fn new(names: Vec<String>) -> Names {
        Names(if names.iter().any(|name| name == "*") { Vec::new() } else { names })
    }

    pub(crate) fn has_all(&self) -> bool {
        self.0.is_empty()
    }

    pub(crate) fn has(&self, name: &str) -> bool {
        self.has_all() || self.0.iter().any(|other| other == name)
    }
}

/// Who may ask.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Access {
    /// Names of this member that requests without TLS may come to.
    pub hosts: Names,
    /// Where the pages come from whose scripts may read answers.
    pub origins: Names,
}
