//! The state of a cluster downgrade, stored as JSON in the tree `Cluster`.
//!
//! The bytes are the same as etcd's, because members hash them and other tools read them.

use serde::{Deserialize, Serialize};
use trilith_engine::{Store, StoreError, TreeId, View};
use trilith_proto::membershippb::DowngradeInfoSetRequest;

const DOWNGRADE: &[u8] = b"downgrade";

/// Whether the cluster is being downgraded, and to which version.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Downgrade {
    /// The target version, `X.Y.0`. Empty if there is no downgrade.
    #[serde(rename = "target-version")]
    pub target_version: String,
    /// Whether a downgrade is in progress.
    pub enabled: bool,
}

/// Reads the state. A store without a record has no downgrade.
pub fn get(view: View<'_>) -> Result<Downgrade, StoreError> {
    let Some(value) = view.get(TreeId::Cluster, DOWNGRADE)? else { return Ok(Downgrade::default()) };
    serde_json::from_slice(&value)
        .map_err(|error| StoreError::Inconsistent(format!("cluster/downgrade: {error}")))
}

/// Starts or cancels a downgrade.
pub(super) fn set(store: &mut Store, request: &DowngradeInfoSetRequest) -> Result<(), StoreError> {
    let target_version = if request.enabled { request.ver.clone() } else { String::new() };
    let json = serde_json::to_vec(&Downgrade { target_version, enabled: request.enabled });
    store.insert(TreeId::Cluster, DOWNGRADE, &json.expect("a string and a bool always encode"))
}
