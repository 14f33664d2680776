//! Flags for plain HTTP: its extra listeners, and which hosts and origins it accepts.

pub use trilith_net::http::{Access, Allowlist};
use trilith_rpc::url::{self, Url};

use super::flags::Flags;
use super::listen_urls;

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
    /// --trilith-console: serve the web console. Never without the gateway.
    pub console: bool,
    /// --metrics=extensive: measure how long gRPC calls take.
    pub extensive_metrics: bool,
}

impl Web {
    pub(super) fn read(flags: &Flags) -> Result<Web, String> {
        let urls = |name: &str| match flags.string(name) {
            "" => Ok(Vec::new()),
            _ => listen_urls(flags, name),
        };

        let origins = match flags.string("cors") {
            "" | "*" => Vec::new(),
            value => url::parse_list(value).map_err(|error| format!("--cors: {error}"))?,
        };
        let origins = origins.iter().map(Url::to_string).collect();

        Ok(Web {
            extensive_metrics: flags.string("metrics") == "extensive",
            gateway: flags.bool("enable-grpc-gateway"),
            console: flags.bool("enable-grpc-gateway") && flags.bool("trilith-console"),
            client_urls: urls("listen-client-http-urls")?,
            metrics_urls: urls("listen-metrics-urls")?,
            access: Access {
                hosts: Allowlist::new(flags.list("host-whitelist")),
                origins: Allowlist::new(origins),
            },
        })
    }
}
