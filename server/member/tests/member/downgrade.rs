//! Downgrades and the cluster version on a single member (X14, X16 and X17 of `proto/reference/behaviours.md`).

use std::time::Duration;

use trilith_member::service;
use trilith_proto::etcdserverpb as pb;
use trilith_proto::etcdserverpb::downgrade_request::DowngradeAction;
use trilith_rpc::status::{self, Status};
use trilith_state::apply;

use crate::harness::TestNode;
use crate::messages::decode;

/// Longer than the interval at which the leader checks the cluster version.
const VERSION_CHECK_TIME: Duration = Duration::from_secs(5);

fn call(node: &mut TestNode, action: i32, version: &str) -> Result<pb::DowngradeResponse, Status> {
    let (handle, version) = (node.handle.clone(), version.to_owned());
    let request = pb::DowngradeRequest { action, version };
    node.run(async move { service::downgrade::downgrade(&handle, request).await }).map(decode)
}

fn downgrade(node: &mut TestNode, action: DowngradeAction, version: &str) -> Result<String, Status> {
    let revision = node.revision();
    let response = call(node, action as i32, version)?;
    assert_eq!(response.header.unwrap().revision, revision);
    Ok(response.version)
}

/// The cluster version, the storage version, and the downgrade that Status reports.
fn state(node: &mut TestNode) -> (String, String, bool, String) {
    let handle = node.handle.clone();
    let status: pb::StatusResponse = decode(
        node.run(async move { service::maintenance::status(&handle, pb::StatusRequest {}).await }).unwrap(),
    );
    let cluster = apply::members::cluster_version(node.handle.root().view()).unwrap().unwrap();
    let info = status.downgrade_info.unwrap();
    assert_eq!(status.version, "3.7.4");
    (cluster, status.storage_version, info.enabled, info.target_version)
}

fn versions(version: &str, enabled: bool, target: &str) -> (String, String, bool, String) {
    (version.into(), version.into(), enabled, target.into())
}

#[test]
fn x14_the_target_must_be_the_previous_minor_version() {
    let mut node = TestNode::new();
    for action in [DowngradeAction::Validate, DowngradeAction::Enable] {
        for bad in ["", "3", "3.x", "3.6.1.2", "v3.6"] {
            assert_eq!(
                downgrade(&mut node, action, bad),
                Err(status::WRONG_DOWNGRADE_VERSION_FORMAT),
                "{bad}"
            );
        }
        for bad in ["3.7", "3.5.0", "3.8", "2.6", "4.6"] {
            assert_eq!(
                downgrade(&mut node, action, bad),
                Err(status::INVALID_DOWNGRADE_TARGET_VERSION),
                "{bad}"
            );
        }
    }
    assert_eq!(call(&mut node, 3, "3.6").map(|response| response.version), Err(status::UNKNOWN_METHOD));
    assert_eq!(state(&mut node), versions("3.7.0", false, ""));
}

#[test]
fn x14_x16_x17_a_downgrade_lowers_the_versions_and_cancelling_restores_them() {
    let mut node = TestNode::new();
    assert_eq!(downgrade(&mut node, DowngradeAction::Validate, "3.6.9"), Ok("3.7".into()));
    assert_eq!(state(&mut node), versions("3.7.0", false, ""), "validation changes nothing");
    assert_eq!(downgrade(&mut node, DowngradeAction::Enable, "3.6"), Ok("3.7".into()));
    assert_eq!(state(&mut node), versions("3.7.0", true, "3.6.0"));
    assert_eq!(downgrade(&mut node, DowngradeAction::Enable, "3.6"), Err(status::DOWNGRADE_IN_PROCESS));
    node.advance(VERSION_CHECK_TIME);
    assert_eq!(state(&mut node), versions("3.6.0", true, "3.6.0"));

    let mut node = node.kill();
    node.advance(VERSION_CHECK_TIME);
    assert_eq!(state(&mut node), versions("3.6.0", true, "3.6.0"), "the downgrade survives a restart");
    assert_eq!(downgrade(&mut node, DowngradeAction::Validate, "3.5"), Err(status::DOWNGRADE_IN_PROCESS));
    assert_eq!(downgrade(&mut node, DowngradeAction::Cancel, ""), Ok("3.6".into()));
    assert_eq!(state(&mut node), versions("3.6.0", false, ""));
    node.advance(VERSION_CHECK_TIME);
    assert_eq!(state(&mut node), versions("3.7.0", false, ""));
    assert_eq!(
        downgrade(&mut node, DowngradeAction::Cancel, ""),
        Ok("3.7".into()),
        "cancelling without a downgrade succeeds"
    );
}
