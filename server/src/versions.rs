//! The versions that a member reports at `/version`, to clients and to peers.

use serde::{Deserialize, Serialize};
use trilith_member::apply::members;
use trilith_member::core::Handle;
use trilith_member::status::Status;
use trilith_proto::ETCD_VERSION;

/// What a member says of its versions at /version.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Versions {
    /// Of the binary, `X.Y.Z`.
    pub etcdserver: String,
    /// Of the cluster, `X.Y.0`, or `not_decided`.
    pub etcdcluster: String,
    /// Of the store's content, `X.Y.0`, or `unknown`; empty from members before 3.6.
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
