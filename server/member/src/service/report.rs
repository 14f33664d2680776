//! The part of a member's report that its core knows. The server adds metrics, settings and disks.

use trilith_proto::trilithpb::member_report::Progress;
use trilith_proto::trilithpb::{LeaderChange, MemberReport};
use trilith_rpc::status::Status;

use super::{activity, cluster, maintenance, overview};
use crate::core::Handle;

/// Describes this member. It checks no permission, so the caller must remove what its client may not see.
pub fn report(handle: &Handle) -> Result<MemberReport, Status> {
    let leaders = handle.metrics().leaders.list().into_iter();
    let elections = leaders.map(|(unix_millis, (term, leader))| LeaderChange { unix_millis, term, leader });

    // The writer waits while watchers are listed, so that is left out while none can be behind.
    let counts = handle.hub().counts();
    let watcher = if counts.lagging > 0 || counts.queued > 0 {
        activity::list_watchers(handle, 1).0.next()
    } else {
        None
    };

    Ok(MemberReport {
        id: handle.status().member_id,
        unix_seconds: handle.unix_seconds() as i64,
        status: Some(maintenance::own_status(handle)?),
        members: cluster::current_members(handle)?,
        progress: handle.progress().into_iter().map(|(id, matched)| Progress { id, matched }).collect(),
        backup: Some(overview::backup_state(handle)),
        watcher: Some(watcher.unwrap_or_default()),
        elections: elections.collect(),
        ..MemberReport::default()
    })
}
