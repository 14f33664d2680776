//! The Maintenance service: alarms, status, defragmentation, leadership transfer and hashes.

use trilith_engine::{StoreError, View};
use trilith_proto::ETCD_VERSION;
use trilith_proto::etcdserverpb::alarm_request::AlarmAction;
use trilith_proto::etcdserverpb::{
    AlarmRequest, DefragmentRequest, DefragmentResponse, DowngradeInfo, HashKvRequest, HashKvResponse,
    HashRequest, HashResponse, MoveLeaderRequest, MoveLeaderResponse, ResponseHeader, StatusRequest,
    StatusResponse,
};
use trilith_rpc::blocking;
use trilith_rpc::response::Response;
use trilith_rpc::status::{self, Status};
use trilith_state::apply::alarm::{self, Alarms};
use trilith_state::apply::command::Command;
use trilith_state::apply::{downgrade, members};
use trilith_telemetry::metrics::InFlight;

use crate::core::Handle;

/// Lists, activates or deactivates alarms, through the log. Every user may list them; the rest needs root.
pub async fn alarm(handle: &Handle, request: AlarmRequest) -> Result<Response, Status> {
    match request.action == AlarmAction::Get as i32 {
        true => handle.require_user()?,
        false => handle.require_root()?,
    }
    handle.propose(&Command::Alarm(request)).await
}

/// Returns the member's version, raft state and sizes, and the conditions that an operator must know of.
pub async fn status(handle: &Handle, _: StatusRequest) -> Result<Response, Status> {
    handle.require_user()?;
    Ok(Response::of(&own_status(handle)?))
}

pub(super) fn own_status(handle: &Handle) -> Result<StatusResponse, Status> {
    let member_status = handle.status();
    let root = handle.root();

    let no_leader = (member_status.leader == 0).then(|| status::NO_LEADER.message.into_owned());
    let alarms: Vec<String> = Alarms::restore(root.view())?.list().map(|found| alarm::text(&found)).collect();
    let disk_full = handle.is_disk_full().then(|| "trilith: no space left on the disk".to_owned());
    let damaged = handle.is_damaged().then(|| status::STORE_DAMAGED.to_owned());
    let downgrade = downgrade::get(root.view())?;
    let downgrade_info =
        DowngradeInfo { enabled: downgrade.enabled, target_version: downgrade.target_version };
    let this = members::get(root.view(), member_status.member_id)?;

    Ok(StatusResponse {
        header: Some(handle.header(root.view().revision(), root.applied().1)),
        version: ETCD_VERSION.into(),
        db_size: member_status.db_size as i64,
        leader: member_status.leader,
        raft_index: member_status.commit,
        raft_term: member_status.term,
        raft_applied_index: member_status.applied,
        errors: no_leader.into_iter().chain(alarms).chain(disk_full).chain(damaged).collect(),
        db_size_in_use: member_status.db_size_in_use as i64,
        is_learner: this.is_some_and(|member| member.is_learner),
        storage_version: members::storage_version(root.view())?.unwrap_or_default(),
        db_size_quota: handle.quota().bytes(),
        downgrade_info: Some(downgrade_info),
    })
}

/// Defragments the store. Unlike in etcd, requests go on meanwhile. The response has no header, as in etcd.
pub async fn defragment(handle: &Handle, _: DefragmentRequest) -> Result<Response, Status> {
    handle.require_root()?;
    let metrics = handle.metrics();
    let _in_flight = InFlight::begin(&metrics.defragmenting, &metrics.defragmentations);
    handle.defragment().await?;
    Ok(Response::of(&DefragmentResponse::default()))
}

/// Transfers leadership to another member. The response has no header, as in etcd.
pub async fn move_leader(handle: &Handle, request: MoveLeaderRequest) -> Result<Response, Status> {
    handle.require_root()?;
    handle.transfer_leader(request.target_id).await?;
    Ok(Response::of(&MoveLeaderResponse::default()))
}

/// Returns the hash of the whole store.
pub async fn hash(handle: &Handle, _: HashRequest) -> Result<Response, Status> {
    handle.require_root()?;
    let _timer = handle.metrics().hashes.start_timer();
    let (header, hash) = scan_latest_root(handle, |view| view.hash()).await?;
    Ok(Response::of(&HashResponse { header: Some(header), hash }))
}

/// Returns the hash of the history up to a revision.
pub async fn hash_kv(handle: &Handle, request: HashKvRequest) -> Result<Response, Status> {
    handle.require_root()?;
    handle.with_repair(|| hash_history(handle, request.revision)).await
}

async fn hash_history(handle: &Handle, revision: i64) -> Result<Response, Status> {
    let _timer = handle.metrics().revision_hashes.start_timer();
    let (header, (hash, compact_revision, hash_revision)) =
        scan_latest_root(handle, move |view| view.hash_kv(revision)).await?;
    Ok(Response::of(&HashKvResponse { header: Some(header), hash, compact_revision, hash_revision }))
}

/// Scans the root that is the latest when the scan's turn comes. So the queue of scans pins no old ones.
async fn scan_latest_root<T: Send + 'static>(
    handle: &Handle,
    scan: impl FnOnce(View<'_>) -> Result<T, StoreError> + Send + 'static,
) -> Result<(ResponseHeader, T), Status> {
    let _turn = handle.turn_to_hash().await;
    let member = handle.clone();
    blocking::scan_unless_evicted(handle.runtime(), move || {
        let root = member.root();
        let header = member.header(root.view().revision(), root.applied().1);
        Ok((header, scan(root.view().scanning())?))
    })
    .await
}
