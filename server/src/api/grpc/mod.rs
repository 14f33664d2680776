//! Routes gRPC calls to their handlers, after the checks that apply to every call.

mod health;
mod inspect;
mod observe;
mod precedence;
mod snapshots;
mod v2_index;
mod watch;
mod watch_requests;

use std::sync::Arc;
use std::time::Duration;

use trilith_member::core::Handle;
use trilith_member::service::cluster::{self, Peers};
use trilith_member::service::{auth, downgrade, election, kv, lease, lock, maintenance, snapshot};
use trilith_net::grpc::metrics::CallMetrics;
use trilith_net::grpc::server::{
    Call, Diversion, KeepAliveStreams, PlainHttp, Requests, Responses, Routes, no_such_method,
    requires_leader,
};
use trilith_net::overload;
use trilith_proto::etcdserverpb::{LeaseKeepAliveRequest, MoveLeaderRequest, RangeRequest, SnapshotRequest};
use trilith_proto::healthpb::HealthListRequest;
use trilith_rpc::activity::{self, Phase};
use trilith_rpc::status::{self, Code, Status};
use trilith_v2::stored::NEXT_EVENT_METHOD;
use trilith_wal::disk_check::DiskCheck;

use self::watch::Watches;
use super::doctor::Doctor;
use crate::peer::Transport;

/// The estimated memory of a renewal's channel, and of its places in queues.
const RENEWAL_BYTES: usize = 384;
/// How long the response to a renewal waits for earlier ones, unless this member is applying a long entry. The leader
/// may still be applying one.
const RENEWAL_ORDER_TIMEOUT: Duration = Duration::from_secs(1);

/// All services of a member's client port. Clones share it.
#[derive(Debug, Clone)]
pub struct Api {
    core: Handle,
    peers: Arc<dyn Peers>,
    calls: Arc<CallMetrics>,
    watches: Arc<Watches>,
    keep_alives: KeepAliveStreams,
    pages: Option<Arc<dyn PlainHttp>>,
    disk_check: Arc<DiskCheck>,
    diversion: Diversion,
    doctor: Option<Arc<Doctor>>,
    transport: Option<Transport>,
}

impl Api {
    /// Creates the services. Watch responses of at least `fragment_bytes` are fragmented if the client allows it.
    /// `progress_interval` is the time between progress notifications.
    pub fn new(
        core: Handle,
        peers: Arc<dyn Peers>,
        calls: Arc<CallMetrics>,
        fragment_bytes: usize,
        progress_interval: Duration,
    ) -> Api {
        let watches =
            Watches { read_by: Default::default(), hub: core.hub(), fragment_bytes, progress_interval };
        let keep_alives = KeepAliveStreams::of(RENEWAL_BYTES);
        Api {
            core,
            peers,
            calls,
            watches: Arc::new(watches),
            keep_alives,
            pages: None,
            disk_check: Arc::default(),
            diversion: Diversion::default(),
            doctor: None,
            transport: None,
        }
    }

    /// Adds the saved result of `etcdutl disk check` to the overview.
    #[must_use]
    pub fn with_disk_check(self, check: DiskCheck) -> Api {
        Api { disk_check: Arc::new(check), ..self }
    }

    pub(crate) fn with_diversion(self, diversion: Diversion) -> Api {
        Api { diversion, ..self }
    }

    pub(crate) fn with_transport(self, transport: Transport) -> Api {
        Api { transport: Some(transport), ..self }
    }

    pub(crate) fn with_doctor(self, doctor: Doctor) -> Api {
        Api { doctor: Some(Arc::new(doctor)), ..self }
    }

    /// Also serves plain HTTP on the same port.
    #[must_use]
    pub fn with_pages(self, pages: Arc<dyn PlainHttp>) -> Api {
        Api { pages: Some(pages), ..self }
    }

    fn dispatch(&self, core: Handle, path: &str, mut call: Call) {
        call.count(&self.calls, path);
        call.observe(&core, path);
        if let Some(reason) = self.diversion.reason().filter(|_| !is_for_operators(path)) {
            let message = format!("trilith: this member is stalled: {reason}; use another endpoint");
            return call.refuse(Status { code: Code::Unavailable, message: message.into() });
        }
        if let Err(status) = admit(&core, path, &call) {
            return call.refuse(status);
        }
        route_unary(self, core, path, call);
    }
}

impl Routes for Api {
    fn route(&self, path: &str, call: Call) {
        // KV calls are short-lived, so they need credentials only if authentication is already enabled.
        let anonymous = path.starts_with("/etcdserverpb.KV/") && !self.core.auth_enabled();
        let core = if anonymous { self.core.clone() } else { self.core.called_by(call.caller()) };
        let must_wait = core.is_behind_caller() || (reports_local_state(path) && core.may_trail_followers());
        if !must_wait || self.diversion.reason().is_some() {
            return self.dispatch(core, path, call);
        }

        let waiting = core.clone();
        let is_local_report = reports_local_state(path);
        let wait = async move {
            if waiting.is_behind_caller() {
                // Catch up with the login that issued the token. If that fails, the token is rejected as unknown.
                let _ = waiting.read_point().await;
            } else if is_local_report {
                waiting.catch_up_with_followers().await;
            }
        };

        let api = self.clone();
        let path = path.to_owned();
        call.defer(wait, move |call| api.dispatch(core, &path, call));
    }

    fn begin_thread(&self) {
        tokio::task::spawn_local(self.core.relay());
    }

    fn diversion(&self) -> Option<&Diversion> {
        Some(&self.diversion)
    }

    fn pages(&self) -> Option<&dyn PlainHttp> {
        self.pages.as_deref()
    }
}

/// Starts the handler of a method. Each has its own future type, so a put does not allocate the state of a larger,
/// rarer call.
fn route_unary(api: &Api, core: Handle, path: &str, call: Call) {
    macro_rules! start {
        ($kind:ident, $handler:path) => {
            call.$kind(async move |request| $handler(&core, request).await)
        };
        ($kind:ident, $handler:path, $peers:expr) => {{
            let peers = Arc::clone(&$peers);
            call.$kind(async move |request| $handler(&core, &*peers, request).await)
        }};
    }
    // For the calls that may grant a lease.
    macro_rules! start_with_holder {
        ($handler:path) => {{
            let holder = call.lasting_holder();
            call.unary(async move |request| $handler(&core, &holder, request).await)
        }};
    }

    match path {
        "/etcdserverpb.KV/Put" => call.unary_in_parts(move |request| kv::put_in_parts(&core, request)),
        "/etcdserverpb.KV/Range" => start!(unary_in_parts, kv::range),
        "/etcdserverpb.KV/Txn" => start!(unary_in_parts, kv::txn),
        "/etcdserverpb.KV/DeleteRange" => {
            call.unary_in_parts(move |request| kv::delete_range(&core, request))
        }
        "/etcdserverpb.KV/Compact" => call.unary(move |request| kv::compact(&core, request)),
        "/etcdserverpb.Lease/LeaseGrant" => start_with_holder!(lease::grant_to),
        "/etcdserverpb.Lease/LeaseRevoke" => start!(unary, lease::revoke),
        "/etcdserverpb.Lease/LeaseTimeToLive" => start!(unary_in_parts, lease::time_to_live),
        "/etcdserverpb.Lease/LeaseLeases" => start!(unary, lease::leases),
        "/etcdserverpb.Cluster/MemberList" => start!(unary, cluster::member_list),
        "/etcdserverpb.Cluster/MemberAdd" => start!(unary, cluster::member_add, api.peers),
        "/etcdserverpb.Cluster/MemberRemove" => start!(unary, cluster::member_remove, api.peers),
        "/etcdserverpb.Cluster/MemberUpdate" => start!(unary, cluster::member_update),
        "/etcdserverpb.Cluster/MemberPromote" => start!(unary, cluster::member_promote, api.peers),
        "/etcdserverpb.Maintenance/MoveLeader" => move_leader(api, core, call),
        "/etcdserverpb.Maintenance/Alarm" => start!(unary, maintenance::alarm),
        "/etcdserverpb.Maintenance/Status" => start!(unary, maintenance::status),
        "/etcdserverpb.Maintenance/Hash" => start!(unary, maintenance::hash),
        "/etcdserverpb.Maintenance/Defragment" => start!(unary, maintenance::defragment),
        "/etcdserverpb.Maintenance/Downgrade" => start!(unary, downgrade::downgrade),
        "/etcdserverpb.Maintenance/HashKV" => start!(unary, maintenance::hash_kv),
        "/etcdserverpb.Auth/AuthEnable" => start!(unary, auth::enable),
        "/etcdserverpb.Auth/AuthDisable" => start!(unary, auth::disable),
        "/etcdserverpb.Auth/AuthStatus" => start!(unary, auth::status),
        "/etcdserverpb.Auth/Authenticate" => start!(unary, auth::authenticate),
        "/etcdserverpb.Auth/UserAdd" => start!(unary, auth::user_add),
        "/etcdserverpb.Auth/UserGet" => start!(unary, auth::user_get),
        "/etcdserverpb.Auth/UserList" => start!(unary, auth::user_list),
        "/etcdserverpb.Auth/UserDelete" => start!(unary, auth::user_delete),
        "/etcdserverpb.Auth/UserChangePassword" => start!(unary, auth::user_change_password),
        "/etcdserverpb.Auth/UserGrantRole" => start!(unary, auth::user_grant_role),
        "/etcdserverpb.Auth/UserRevokeRole" => start!(unary, auth::user_revoke_role),
        "/etcdserverpb.Auth/RoleAdd" => start!(unary, auth::role_add),
        "/etcdserverpb.Auth/RoleGet" => start!(unary, auth::role_get),
        "/etcdserverpb.Auth/RoleList" => start!(unary, auth::role_list),
        "/etcdserverpb.Auth/RoleDelete" => start!(unary, auth::role_delete),
        "/etcdserverpb.Auth/RoleGrantPermission" => start!(unary, auth::role_grant_permission),
        "/etcdserverpb.Auth/RoleRevokePermission" => start!(unary, auth::role_revoke_permission),
        "/v3lockpb.Lock/Lock" => start_with_holder!(lock::lock_for),
        "/v3lockpb.Lock/Unlock" => start!(unary, lock::unlock),
        "/v3electionpb.Election/Campaign" => start_with_holder!(election::campaign_for),
        "/v3electionpb.Election/Proclaim" => start_with_holder!(election::proclaim_for),
        "/v3electionpb.Election/Leader" => start!(unary, election::leader),
        "/v3electionpb.Election/Resign" => start!(unary, election::resign),
        "/grpc.health.v1.Health/Check" => call.unary(async |request| health::check(&request)),
        "/grpc.health.v1.Health/List" => call.unary(async |_: HealthListRequest| Ok(health::list())),
        NEXT_EVENT_METHOD => start!(unary, v2_index::respond),
        _ if path.starts_with(inspect::PREFIX) => inspect::route(api, core, path, call),
        _ => route_stream(api, core, path, call),
    }
}

/// A `move-leader` that succeeds counts as a handover, so that priorities do not undo it at once.
fn move_leader(api: &Api, core: Handle, call: Call) {
    let transport = api.transport.clone();
    call.unary(async move |request: MoveLeaderRequest| {
        let response = maintenance::move_leader(&core, request).await?;
        if let Some(transport) = &transport {
            transport.record_move(&core, request.target_id).await;
        }
        Ok(response)
    });
}

fn route_stream(api: &Api, core: Handle, path: &str, call: Call) {
    let leader_required = requires_leader(call.headers());
    match path {
        "/etcdserverpb.KV/RangeStream" => {
            call.server_streaming(async move |request, responses: &mut Responses| {
                range_stream(&core, request, responses).await
            })
        }
        "/etcdserverpb.Watch/Watch" => {
            let watches = api.watches.clone();
            let holder = call.lasting_holder();
            call.streaming(async move |requests: &mut Requests, responses: &mut Responses| {
                until_leader_lost(&core, leader_required, watches.serve(&core, holder, requests, responses))
                    .await
            });
        }
        "/etcdserverpb.Lease/LeaseKeepAlive" => {
            let streams = api.keep_alives.clone();
            call.streaming(async move |requests: &mut Requests, responses: &mut Responses| {
                until_leader_lost(&core, leader_required, keep_alive(&core, &streams, requests, responses))
                    .await
            });
        }
        "/etcdserverpb.Maintenance/Snapshot" => {
            let name = call.headers().get(snapshot::FORMAT_KEY);
            let format =
                name.map_or(Ok(snapshot::Format::Etcd), |name| snapshot::Format::parse(name.as_bytes()));
            let holder = call.lasting_holder();
            call.server_streaming(async move |_: SnapshotRequest, responses: &mut Responses| {
                snapshots::send(&core, &holder, format?, responses).await
            })
        }
        "/v3electionpb.Election/Observe" => {
            let holder = call.lasting_holder();
            call.server_streaming(async move |request, responses: &mut Responses| {
                until_leader_lost(
                    &core,
                    leader_required,
                    Box::pin(observe::serve(&core, holder, request, responses)),
                )
                .await
            })
        }
        "/grpc.health.v1.Health/Watch" => call.server_streaming(health::watch),
        _ => call.refuse(no_such_method(path)),
    }
}

/// The calls that answer from this member's state, with neither a log entry nor a read index. A watch stream decides
/// for each of its requests.
fn reports_local_state(path: &str) -> bool {
    matches!(
        path,
        "/etcdserverpb.Maintenance/Status"
            | "/etcdserverpb.Maintenance/Hash"
            | "/etcdserverpb.Maintenance/HashKV"
            | "/etcdserverpb.Maintenance/Snapshot"
            | "/etcdserverpb.Lease/LeaseLeases"
    ) || path.starts_with(inspect::PREFIX)
}

/// The calls that a member serves while it diverts its clients. A snapshot is not among them: it would be stale.
fn is_for_operators(path: &str) -> bool {
    path.strip_prefix("/etcdserverpb.Maintenance/").is_some_and(|method| method != "Snapshot")
        || path.starts_with(inspect::PREFIX)
        || matches!(
            path,
            "/etcdserverpb.Auth/Authenticate"
                | "/etcdserverpb.Cluster/MemberList"
                | "/etcdserverpb.KV/Compact"
        )
}

/// A learner serves only its status, local reads and Inspect. The Range handler checks that the read is serializable.
fn is_served_by_learners(path: &str) -> bool {
    matches!(
        path,
        "/etcdserverpb.KV/Range" | "/etcdserverpb.Maintenance/Status" | "/etcdserverpb.Maintenance/Snapshot"
    ) || path.starts_with(inspect::PREFIX)
}

/// Refuses a call that a learner does not serve, has an API version that is not UTF-8, or requires a leader while
/// there is none.
fn admit(core: &Handle, path: &str, call: &Call) -> Result<(), Status> {
    let headers = call.headers();
    if core.is_learner() && !is_served_by_learners(path) {
        return Err(status::NOT_SUPPORTED_FOR_LEARNER);
    }
    if let Some(version) = headers.get("client-api-version")
        && std::str::from_utf8(version.as_bytes()).is_err()
    {
        return Err(status::INVALID_CLIENT_API_VERSION);
    }
    call.count_version();
    if requires_leader(headers) && core.status().leader == 0 {
        return Err(status::NO_LEADER);
    }
    Ok(())
}

/// Runs a stream. If the client requires a leader, the stream ends once the member has had none for a while.
async fn until_leader_lost(
    core: &Handle,
    leader_required: bool,
    serve: impl Future<Output = Result<(), Status>>,
) -> Result<(), Status> {
    if !leader_required {
        return serve.await;
    }
    tokio::select! {
        outcome = serve => outcome,
        () = core.leader_lost() => Err(status::NO_LEADER),
    }
}

/// Streams a range, reading the next chunk while one is sent.
async fn range_stream(core: &Handle, request: RangeRequest, responses: &mut Responses) -> Result<(), Status> {
    let mut stream = kv::range_stream(core, request).await?;
    let sending = async {
        while let Some(bytes) = stream.memory_bytes() {
            activity::enter_phase(Phase::Send);
            let memory = responses.reserve_chunk(bytes).await?;
            activity::enter_phase(Phase::Apply);
            let (chunk, rest) = stream.attempt_chunk().await?;
            if let Some(chunk) = chunk
                && responses.send_chunk(vec![chunk.into()], memory).is_err()
            {
                break;
            }
            stream = rest;
        }
        Ok(())
    };
    overload::unless_root_is_costly(core.pools().budget(), Box::pin(sending)).await
}

/// Renews leases until the client half-closes.
async fn keep_alive(
    core: &Handle,
    streams: &KeepAliveStreams,
    requests: &mut Requests,
    responses: &mut Responses,
) -> Result<(), Status> {
    let renew = |request: Result<LeaseKeepAliveRequest, Status>| async move {
        let request =
            request.inspect_err(|status| core.metrics().receive_failed("lease-keepalive", status))?;
        loop {
            match lease::keep_alive(core, request).await {
                // An error would end the stream, and with it the renewals of all other leases.
                Err(error) if error == status::TIMEOUT && core.is_in_long_entry() => {}
                outcome => return outcome,
            }
        }
    };
    let may_overtake = |waited| core.is_in_long_entry() || waited >= core.peer_timeout(RENEWAL_ORDER_TIMEOUT);
    streams.serve(requests, responses, renew, may_overtake).await
}
