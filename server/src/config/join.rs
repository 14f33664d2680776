//! Flags with which a member that has no data joins a running cluster.

use trilith_net::grpc::client::endpoint;

use super::advertise::lists_cluster;
use super::discovery::{self, Service};
use super::flags::Flags;

/// The settings of `--trilith-join`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Options {
    /// The cluster's client URLs, with the credentials and time limits of the `--discovery-` flags.
    pub service: Service,
    /// `--trilith-bootstrap`: whether the members of `--initial-cluster` create the cluster if none of them has data.
    pub may_bootstrap: bool,
}

/// Parses the flags; None without `--trilith-join`.
pub(super) fn read(flags: &Flags) -> Result<Option<Options>, String> {
    let (endpoints, may_bootstrap) = (flags.list("trilith-join"), flags.bool("trilith-bootstrap"));
    let is_new = lists_cluster(flags) && flags.string("initial-cluster-state") != "existing";
    if may_bootstrap && (endpoints.is_empty() || !is_new) {
        return Err(
            "--trilith-bootstrap needs --trilith-join, --initial-cluster and --initial-cluster-state=new"
                .to_owned(),
        );
    }
    if endpoints.is_empty() {
        return Ok(None);
    }

    for url in &endpoints {
        endpoint::parse(url, false).map_err(|error| format!("--trilith-join takes client URLs: {error}"))?;
    }
    Ok(Some(Options { service: discovery::service(flags, endpoints), may_bootstrap }))
}
