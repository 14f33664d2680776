//! The versions that a member reports at `/version`, to clients and to peers.

use serde::{Deserialize, Serialize};
use trilith_member::core::Handle;
use trilith_proto::ETCD_VERSION;
use trilith_rpc::status::Status;
use trilith_state::apply::members;

/// The body of a `/version` response.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Versions {
    /// The server version, `X.Y.Z`.
    pub etcdserver: String,
    /// The cluster version, `X.Y.0` or `not_decided`.
    pub etcdcluster: String,
    /// The storage version, `X.Y.0` or `unknown`. Empty before etcd 3.6.
    pub storage: String,
}

impl Versions {
    /// The versions of this member and its cluster.
    pub(crate) fn of(core: &Handle) -> Result<Versions, Status> {
        let root = core.root();
        let known = |version: Option<String>, unknown: &str| version.unwrap_or_else(|| unknown.to_owned());
        Ok(Versions {
            etcdserver: ETCD_VERSION.to_owned(),
            etcdcluster: known(members::cluster_version(root.view())?, "not_decided"),
            storage: known(members::storage_version(root.view())?, "unknown"),
        })
    }
}
