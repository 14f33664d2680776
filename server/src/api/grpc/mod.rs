//! Routes gRPC calls to their handlers, with one function per service, after the checks that apply to every call.

mod health;
mod inspect;
mod watch;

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
use trilith_proto::etcdserverpb::{LeaseKeepAliveRequest, RangeRequest, SnapshotRequest};
use trilith_proto::healthpb::HealthListRequest;
use trilith_proto::v3electionpb::LeaderRequest;
use trilith_rpc::activity::{self, Phase};
use trilith_rpc::status::{self, Code, Status};
use trilith_wal::disk_check::DiskCheck;

use self::watch::Watches;

/// The memory for a batch of a snapshot's messages, and for the buffers that build it.
const SNAPSHOT_CHUNK_BYTES: usize = 1 << 20;
/// Renewals in progress may take as much memory as the pool of calls divided by this.
const RENEWAL_MEMORY_DIVISOR: usize = 4;
/// The estimated memory of a renewal's channel, and of its places in queues.
const RENEWAL_BYTES: usize = 384;
/// How long the response to a renewal waits for earlier ones, unless this member is applying a long entry. The leader
/// may still be applying one.
const RENEWAL_ORDER_TIMEOUT: Duration = Duration::from_secs(1);

/// Starts the handler for a method of one service.
///
/// Each handler is spawned as its own future type, so a put does not allocate the state of a larger, rarer call.
type RouteFn = fn(&Api, Handle, &str, Call);

/// The path prefix of each service. Searched in order, so KV comes first.
const SERVICES: [(&str, RouteFn); 10] = [
    ("/etcdserverpb.KV/", route_kv),
    ("/etcdserverpb.Watch/", route_watch),
    ("/etcdserverpb.Lease/", route_lease),
    ("/etcdserverpb.Cluster/", route_cluster),
    ("/etcdserverpb.Maintenance/", route_maintenance),
    ("/etcdserverpb.Auth/", route_auth),
    ("/v3lockpb.Lock/", route_lock),
    ("/v3electionpb.Election/", route_election),
    ("/grpc.health.v1.Health/", route_health),
    (inspect::PREFIX, inspect::route),
];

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
        let watches = Watches { hub: core.hub(), fragment_bytes, progress_interval };
        let keep_alives =
            KeepAliveStreams::new(core.pools().calls.limit() / RENEWAL_MEMORY_DIVISOR, RENEWAL_BYTES);
        Api {
            core,
            peers,
            calls,
            watches: Arc::new(watches),
            keep_alives,
            pages: None,
            disk_check: Arc::default(),
            diversion: Diversion::default(),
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
        match SERVICES.iter().find(|(prefix, _)| path.starts_with(prefix)) {
            Some((_, route)) => route(self, core, path, call),
            None => call.refuse(no_such_method(path)),
        }
    }
}

impl Routes for Api {
    fn route(&self, path: &str, call: Call) {
        // KV calls are short-lived, so they need credentials only if authentication is already enabled.
        let anonymous = path.starts_with("/etcdserverpb.KV/") && !self.core.auth_enabled();
        let core = if anonymous { self.core.clone() } else { self.core.called_by(call.caller()) };
        if !core.is_behind_caller() || self.diversion.reason().is_some() {
            return self.dispatch(core, path, call);
        }
        let (api, path) = (self.clone(), path.to_owned());
        tokio::task::spawn_local(async move {
            // Catch up with the login that issued the token. If that fails, the token is rejected as unknown.
            let _ = core.read_point().await;
            api.dispatch(core, &path, call);
        });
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

fn route_kv(_: &Api, core: Handle, path: &str, call: Call) {
    match path {
        "/etcdserverpb.KV/Put" => call.unary(move |request| kv::put(&core, request)),
        "/etcdserverpb.KV/Range" => {
            call.unary_in_parts(async move |request| kv::range(&core, request).await);
        }
        "/etcdserverpb.KV/Txn" => call.unary_in_parts(async move |request| kv::txn(&core, request).await),
        "/etcdserverpb.KV/DeleteRange" => {
            call.unary_in_parts(move |request| kv::delete_range(&core, request))
        }
        "/etcdserverpb.KV/Compact" => call.unary(move |request| kv::compact(&core, request)),
        "/etcdserverpb.KV/RangeStream" => {
            call.server_streaming(async move |request, responses: &mut Responses| {
                range_stream(&core, request, responses).await
            })
        }
        _ => call.refuse(no_such_method(path)),
    }
}

fn route_watch(api: &Api, core: Handle, path: &str, call: Call) {
    match path {
        "/etcdserverpb.Watch/Watch" => {
            let watches = api.watches.clone();
            let leader_required = requires_leader(call.headers());
            call.streaming(async move |requests: &mut Requests, responses: &mut Responses| {
                until_leader_lost(&core, leader_required, watches.serve(&core, requests, responses)).await
            });
        }
        _ => call.refuse(no_such_method(path)),
    }
}

fn route_lease(api: &Api, core: Handle, path: &str, call: Call) {
    match path {
        "/etcdserverpb.Lease/LeaseGrant" => {
            call.unary(async move |request| lease::grant(&core, request).await)
        }
        "/etcdserverpb.Lease/LeaseRevoke" => {
            call.unary(async move |request| lease::revoke(&core, request).await)
        }
        "/etcdserverpb.Lease/LeaseKeepAlive" => {
            let streams = api.keep_alives.clone();
            let leader_required = requires_leader(call.headers());
            call.streaming(async move |requests: &mut Requests, responses: &mut Responses| {
                until_leader_lost(&core, leader_required, keep_alive(&core, &streams, requests, responses))
                    .await
            });
        }
        "/etcdserverpb.Lease/LeaseTimeToLive" => {
            call.unary_in_parts(async move |request| lease::time_to_live(&core, request).await);
        }
        "/etcdserverpb.Lease/LeaseLeases" => {
            call.unary(async move |request| lease::leases(&core, request).await)
        }
        _ => call.refuse(no_such_method(path)),
    }
}

fn route_cluster(api: &Api, core: Handle, path: &str, call: Call) {
    match path {
        "/etcdserverpb.Cluster/MemberList" => {
            call.unary(async move |request| cluster::member_list(&core, request).await);
        }
        "/etcdserverpb.Cluster/MemberAdd" => {
            let peers = api.peers.clone();
            call.unary(async move |request| cluster::member_add(&core, &*peers, request).await);
        }
        "/etcdserverpb.Cluster/MemberRemove" => {
            let peers = api.peers.clone();
            call.unary(async move |request| cluster::member_remove(&core, &*peers, request).await);
        }
        "/etcdserverpb.Cluster/MemberUpdate" => {
            call.unary(async move |request| cluster::member_update(&core, request).await);
        }
        "/etcdserverpb.Cluster/MemberPromote" => {
            let peers = api.peers.clone();
            call.unary(async move |request| cluster::member_promote(&core, &*peers, request).await);
        }
        _ => call.refuse(no_such_method(path)),
    }
}

fn route_maintenance(_: &Api, core: Handle, path: &str, call: Call) {
    match path {
        "/etcdserverpb.Maintenance/MoveLeader" => {
            call.unary(async move |request| maintenance::move_leader(&core, request).await);
        }
        "/etcdserverpb.Maintenance/Alarm" => {
            call.unary(async move |request| maintenance::alarm(&core, request).await);
        }
        "/etcdserverpb.Maintenance/Status" => {
            call.unary(async move |request| maintenance::status(&core, request).await);
        }
        "/etcdserverpb.Maintenance/Hash" => {
            call.unary(async move |request| maintenance::hash(&core, request).await);
        }
        "/etcdserverpb.Maintenance/Defragment" => {
            call.unary(async move |request| maintenance::defragment(&core, request).await);
        }
        "/etcdserverpb.Maintenance/Downgrade" => {
            call.unary(async move |request| downgrade::downgrade(&core, request).await);
        }
        "/etcdserverpb.Maintenance/HashKV" => {
            call.unary(async move |request| maintenance::hash_kv(&core, request).await);
        }
        "/etcdserverpb.Maintenance/Snapshot" => {
            call.server_streaming(async move |request, responses: &mut Responses| {
                send_snapshot(&core, request, responses).await
            })
        }
        _ => call.refuse(no_such_method(path)),
    }
}

fn route_auth(_: &Api, core: Handle, path: &str, call: Call) {
    match path {
        "/etcdserverpb.Auth/AuthEnable" => call.unary(move |request| auth::enable(&core, request)),
        "/etcdserverpb.Auth/AuthDisable" => call.unary(move |request| auth::disable(&core, request)),
        "/etcdserverpb.Auth/AuthStatus" => {
            call.unary(async move |request| auth::status(&core, request).await);
        }
        "/etcdserverpb.Auth/Authenticate" => {
            call.unary(async move |request| auth::authenticate(&core, request).await);
        }
        "/etcdserverpb.Auth/UserAdd" => {
            call.unary(async move |request| auth::user_add(&core, request).await);
        }
        "/etcdserverpb.Auth/UserGet" => {
            call.unary(async move |request| auth::user_get(&core, request).await);
        }
        "/etcdserverpb.Auth/UserList" => {
            call.unary(async move |request| auth::user_list(&core, request).await);
        }
        "/etcdserverpb.Auth/UserDelete" => call.unary(move |request| auth::user_delete(&core, request)),
        "/etcdserverpb.Auth/UserChangePassword" => {
            call.unary(async move |request| auth::user_change_password(&core, request).await);
        }
        "/etcdserverpb.Auth/UserGrantRole" => {
            call.unary(move |request| auth::user_grant_role(&core, request));
        }
        "/etcdserverpb.Auth/UserRevokeRole" => {
            call.unary(move |request| auth::user_revoke_role(&core, request));
        }
        "/etcdserverpb.Auth/RoleAdd" => call.unary(move |request| auth::role_add(&core, request)),
        "/etcdserverpb.Auth/RoleGet" => {
            call.unary(async move |request| auth::role_get(&core, request).await);
        }
        "/etcdserverpb.Auth/RoleList" => {
            call.unary(async move |request| auth::role_list(&core, request).await);
        }
        "/etcdserverpb.Auth/RoleDelete" => call.unary(move |request| auth::role_delete(&core, request)),
        "/etcdserverpb.Auth/RoleGrantPermission" => {
            call.unary(move |request| auth::role_grant_permission(&core, request));
        }
        "/etcdserverpb.Auth/RoleRevokePermission" => {
            call.unary(move |request| auth::role_revoke_permission(&core, request));
        }
        _ => call.refuse(no_such_method(path)),
    }
}

fn route_lock(_: &Api, core: Handle, path: &str, call: Call) {
    match path {
        "/v3lockpb.Lock/Lock" => call.unary(async move |request| lock::lock(&core, request).await),
        "/v3lockpb.Lock/Unlock" => call.unary(async move |request| lock::unlock(&core, request).await),
        _ => call.refuse(no_such_method(path)),
    }
}

fn route_election(_: &Api, core: Handle, path: &str, call: Call) {
    match path {
        "/v3electionpb.Election/Campaign" => {
            call.unary(async move |request| election::campaign(&core, request).await);
        }
        "/v3electionpb.Election/Proclaim" => {
            call.unary(async move |request| election::proclaim(&core, request).await);
        }
        "/v3electionpb.Election/Leader" => {
            call.unary(async move |request| election::leader(&core, request).await);
        }
        "/v3electionpb.Election/Resign" => {
            call.unary(async move |request| election::resign(&core, request).await);
        }
        "/v3electionpb.Election/Observe" => {
            let leader_required = requires_leader(call.headers());
            call.server_streaming(async move |request, responses: &mut Responses| {
                until_leader_lost(&core, leader_required, observe(&core, request, responses)).await
            })
        }
        _ => call.refuse(no_such_method(path)),
    }
}

fn route_health(_: &Api, _: Handle, path: &str, call: Call) {
    match path {
        "/grpc.health.v1.Health/Check" => call.unary(async |request| health::check(&request)),
        "/grpc.health.v1.Health/List" => call.unary(async |_: HealthListRequest| Ok(health::list())),
        "/grpc.health.v1.Health/Watch" => call.server_streaming(health::watch),
        _ => call.refuse(no_such_method(path)),
    }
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
    // A chunk may have twice the size that the stream aims at.
    let chunk_bytes = 2 * core.max_request_bytes();
    let mut stream = kv::range_stream(core, request).await?;
    loop {
        activity::enter_phase(Phase::Send);
        let memory = responses.reserve_chunk(chunk_bytes).await?;
        activity::enter_phase(Phase::Apply);
        let (Some(response), rest) = stream.next_chunk().await? else { return Ok(()) };
        if responses.send_chunk(vec![response.into()], memory).is_err() {
            return Ok(());
        }
        stream = rest;
    }
}

/// Streams the leaders of an election until the client disconnects.
async fn observe(core: &Handle, request: LeaderRequest, responses: &mut Responses) -> Result<(), Status> {
    let mut observer = election::Observer::new(core, request);
    // Sending fails only if the client is gone, so the status does not matter.
    while responses.send(observer.next().await?).await.is_ok() {}
    Ok(())
}

/// Streams a snapshot. Another thread reads the next part while one is sent.
async fn send_snapshot(
    core: &Handle,
    request: SnapshotRequest,
    responses: &mut Responses,
) -> Result<(), Status> {
    let mut snapshot = snapshot::begin(core, request)?;
    loop {
        let memory = responses.reserve_chunk(SNAPSHOT_CHUNK_BYTES).await?;
        let part = snapshot.next_part().await?;
        if part.is_empty() || responses.send_chunk(part, memory).is_err() {
            return Ok(());
        }
    }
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
