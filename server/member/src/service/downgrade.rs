//! Maintenance.Downgrade: validates, starts and cancels a downgrade of the cluster.
//!
//! Starting a downgrade only records it in the log. The leader then lowers the cluster version, and raises it again
//! after a cancellation.

use trilith_proto::etcdserverpb::downgrade_request::DowngradeAction;
use trilith_proto::etcdserverpb::{DowngradeRequest, DowngradeResponse};
use trilith_proto::membershippb::DowngradeInfoSetRequest;
use trilith_rpc::response::Response;
use trilith_rpc::status::{self, Status};
use trilith_state::apply::command::Command;
use trilith_state::apply::{downgrade, members};

use crate::core::Handle;

/// Validates, starts or cancels a downgrade. The response has the cluster version, `X.Y`.
pub async fn downgrade(handle: &Handle, request: DowngradeRequest) -> Result<Response, Status> {
    handle.require_root()?;
    let Ok(action) = DowngradeAction::try_from(request.action) else {
        return Err(status::UNKNOWN_METHOD);
    };

    match action {
        DowngradeAction::Validate => {
            validate(handle, &request.version).await?;
        }
        DowngradeAction::Enable => {
            let ver = validate(handle, &request.version).await?;
            handle
                .propose(&Command::DowngradeInfoSet(DowngradeInfoSetRequest { enabled: true, ver }))
                .await?;
        }
        DowngradeAction::Cancel => {
            let none = DowngradeInfoSetRequest { enabled: false, ver: String::new() };
            if let Err(error) = handle.propose(&Command::DowngradeInfoSet(none)).await {
                log::warn!(error:%; "failed to cancel the downgrade");
            }
        }
    }

    let root = handle.root();
    let version = members::cluster_version(root.view())?.unwrap_or_default();
    let version = minor_of(&version).map_or_else(String::new, |(major, minor)| format!("{major}.{minor}"));
    let header = Some(handle.header(root.view().revision(), root.applied().1));
    Ok(Response::of(&DowngradeResponse { header, version }))
}

/// Checks that the cluster can be downgraded to `target` now. Returns the target as `X.Y.0`.
async fn validate(handle: &Handle, target: &str) -> Result<String, Status> {
    let target = minor_of(target).ok_or(status::WRONG_DOWNGRADE_VERSION_FORMAT)?;
    handle.read_point().await?;

    let root = handle.root();
    let Some(cluster) = members::cluster_version(root.view())? else {
        return Err(status::CLUSTER_VERSION_UNAVAILABLE);
    };
    let below = minor_of(&cluster).and_then(|(major, minor)| Some((major, minor.checked_sub(1)?)));
    if below != Some(target) {
        return Err(status::INVALID_DOWNGRADE_TARGET_VERSION);
    }
    if downgrade::get(root.view())?.enabled {
        return Err(status::DOWNGRADE_IN_PROCESS);
    }
    Ok(format!("{}.{}.0", target.0, target.1))
}

/// The major and minor version of `X.Y` or `X.Y.Z`.
fn minor_of(version: &str) -> Option<(u32, u32)> {
    let whole = if version.matches('.').count() == 1 { format!("{version}.0") } else { version.to_owned() };
    members::parse_version(&whole).map(|(major, minor, _)| (major, minor))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn x14_a_target_has_two_parts_or_three() {
        assert_eq!(minor_of("3.6"), Some((3, 6)));
        assert_eq!(minor_of("3.6.11"), Some((3, 6)));
        assert_eq!(minor_of("3.6.0-rc"), Some((3, 6)));
        for bad in ["", "3", "3.", "3.x", "3.6.1.0", "v3.6", "-3.6"] {
            assert_eq!(minor_of(bad), None, "{bad}");
        }
    }
}
