//! Compares administrative requests about members, alarms, versions and other parts. Most are refused, with equal
//! errors. Alarms must have equal effects on other requests.

use trilith_proto::etcdserverpb::alarm_request::AlarmAction;
use trilith_proto::etcdserverpb::downgrade_request::DowngradeAction;
use trilith_proto::etcdserverpb::*;
use trilith_system::Result;
use trilith_system::client::{Client, path};

use crate::actor::{Actor, Call, call};
use crate::run::{Pair, Setup};

/// The number of leases for `time_left`.
const FRESH_LEASES: i64 = 5;
/// An id that no member has.
const UNKNOWN_MEMBER: u64 = 77;

/// Compares new servers with one member each. The error contains all differences.
pub(crate) async fn compare(setup: &Setup) -> Result<()> {
    let mut pair = Pair::start(setup, "operate").await?;
    let (etcd, ours) = (time_left(&mut pair.etcd.client).await?, time_left(&mut pair.ours.client).await?);
    if etcd != ours {
        return Err(format!("time left after a grant and a renewal: etcd {etcd:?}, Trilith {ours:?}").into());
    }
    let mut actor = Actor::anonymous(&pair);
    let mut differences = Vec::new();
    for request in [members(), versions(), alarms(), users()].into_iter().flatten() {
        differences.extend(actor.compare(&request).await.err());
    }
    for request in server_specific_calls() {
        differences.extend(actor.compare_status(&request).await.err());
    }
    if differences.is_empty() {
        return Ok(());
    }
    let texts: Vec<String> = differences.iter().map(ToString::to_string).collect();
    Err(texts.join("\n").into())
}

/// The remaining seconds of a lease right after its grant and after a renewal. Returns the maximum of several leases,
/// since a second may pass before the server is asked.
async fn time_left(client: &mut Client) -> Result<(i64, i64)> {
    let mut max = (0, 0);
    for id in 100..100 + FRESH_LEASES {
        let _: LeaseGrantResponse =
            client.call(path::LEASE_GRANT, &LeaseGrantRequest { id, ttl: 90 }).await?;
        let request = LeaseTimeToLiveRequest { id, keys: false };
        let granted: LeaseTimeToLiveResponse = client.call(path::LEASE_TIME_TO_LIVE, &request).await?;
        let _: LeaseKeepAliveResponse =
            client.call(path::LEASE_KEEP_ALIVE, &LeaseKeepAliveRequest { id }).await?;
        let renewed: LeaseTimeToLiveResponse = client.call(path::LEASE_TIME_TO_LIVE, &request).await?;
        max = (max.0.max(granted.ttl), max.1.max(renewed.ttl));
    }
    Ok(max)
}

fn members() -> Vec<Call> {
    let add = |urls: &[&str], is_learner| {
        let peer_ur_ls = urls.iter().map(|url| (*url).to_owned()).collect();
        call("/etcdserverpb.Cluster/MemberAdd", MemberAddRequest { peer_ur_ls, is_learner })
    };
    let update = |id, url: &str| {
        let request = MemberUpdateRequest { id, peer_ur_ls: vec![url.to_owned()] };
        call("/etcdserverpb.Cluster/MemberUpdate", request)
    };
    vec![
        add(&[], false),
        add(&[""], false),
        add(&["127.0.0.1:1"], true),
        add(&["http://127.0.0.1"], true),
        add(&["http://127.0.0.1:1/path"], true),
        add(&["ftp://127.0.0.1:1"], true),
        update(UNKNOWN_MEMBER, "http://127.0.0.1:1"),
        call("/etcdserverpb.Cluster/MemberPromote", MemberPromoteRequest { id: UNKNOWN_MEMBER }),
        call("/etcdserverpb.Cluster/MemberRemove", MemberRemoveRequest { id: UNKNOWN_MEMBER }),
        call("/etcdserverpb.Maintenance/MoveLeader", MoveLeaderRequest { target_id: UNKNOWN_MEMBER }),
        call("/etcdserverpb.Maintenance/MoveLeader", MoveLeaderRequest { target_id: 0 }),
    ]
}

fn versions() -> Vec<Call> {
    use DowngradeAction::{Cancel, Enable, Validate};
    let downgrade = |action: DowngradeAction, version: &str| {
        let request = DowngradeRequest { action: action as i32, version: version.to_owned() };
        call("/etcdserverpb.Maintenance/Downgrade", request)
    };
    vec![
        downgrade(Validate, ""),
        downgrade(Validate, "x"),
        downgrade(Validate, "3.7.0"),
        downgrade(Validate, "3.8.0"),
        downgrade(Validate, "3.6.0"),
        downgrade(Validate, "3.6"),
        downgrade(Validate, "3.5.0"),
        downgrade(Enable, "3.5.0"),
        downgrade(Cancel, ""),
        call("/etcdserverpb.Maintenance/Downgrade", DowngradeRequest { action: 9, version: "3.6.0".into() }),
    ]
}

fn alarms() -> Vec<Call> {
    use AlarmAction::{Activate, Deactivate, Get};
    let alarm = |action: AlarmAction, member_id, alarm: AlarmType| {
        let request = AlarmRequest { action: action as i32, member_id, alarm: alarm as i32 };
        call("/etcdserverpb.Maintenance/Alarm", request)
    };
    let put = || {
        let put = PutRequest { key: "alarmed".into(), value: "v".into(), ..Default::default() };
        call("/etcdserverpb.KV/Put", put)
    };
    let grant = || call("/etcdserverpb.Lease/LeaseGrant", LeaseGrantRequest { id: 9, ttl: 3600 });
    let delete = || {
        let delete = DeleteRangeRequest { key: "alarmed".into(), ..Default::default() };
        call("/etcdserverpb.KV/DeleteRange", delete)
    };
    let range = || {
        let range = RangeRequest { key: "alarmed".into(), ..Default::default() };
        call("/etcdserverpb.KV/Range", range)
    };
    let revoke = || call("/etcdserverpb.Lease/LeaseRevoke", LeaseRevokeRequest { id: 9 });
    let mut calls = vec![
        alarm(Get, 0, AlarmType::None),
        alarm(Deactivate, UNKNOWN_MEMBER, AlarmType::Nospace),
        alarm(Activate, UNKNOWN_MEMBER, AlarmType::None),
        alarm(Deactivate, UNKNOWN_MEMBER, AlarmType::None),
    ];
    for kind in [AlarmType::Nospace, AlarmType::Corrupt] {
        calls.extend([alarm(Activate, UNKNOWN_MEMBER, kind), alarm(Activate, UNKNOWN_MEMBER, kind)]);
        calls.extend([put(), grant(), range(), delete(), revoke()]);
        calls.extend([alarm(Get, UNKNOWN_MEMBER, kind), alarm(Get, UNKNOWN_MEMBER + 1, kind)]);
        calls.extend([alarm(Get, 0, AlarmType::None), alarm(Deactivate, UNKNOWN_MEMBER + 1, kind)]);
        calls.extend([alarm(Deactivate, UNKNOWN_MEMBER, kind), put(), delete()]);
    }
    calls
}

/// Requests about users while authentication is disabled.
fn users() -> Vec<Call> {
    let (name, password) = ("x".to_owned(), "y".to_owned());
    vec![
        call("/etcdserverpb.Auth/AuthStatus", AuthStatusRequest {}),
        call("/etcdserverpb.Auth/AuthDisable", AuthDisableRequest {}),
        call("/etcdserverpb.Auth/AuthEnable", AuthEnableRequest {}),
        call("/etcdserverpb.Auth/Authenticate", AuthenticateRequest { name, password }),
        call("/etcdserverpb.Auth/UserList", AuthUserListRequest {}),
        call("/etcdserverpb.Auth/RoleList", AuthRoleListRequest {}),
    ]
}

/// Requests whose answers contain the server's own ids, sizes and addresses.
fn server_specific_calls() -> Vec<Call> {
    let learner = |urls: &[&str]| {
        let peer_ur_ls = urls.iter().map(|url| (*url).to_owned()).collect();
        call("/etcdserverpb.Cluster/MemberAdd", MemberAddRequest { peer_ur_ls, is_learner: true })
    };
    vec![
        call("/etcdserverpb.Cluster/MemberList", MemberListRequest { linearizable: true }),
        call("/etcdserverpb.Maintenance/Status", StatusRequest {}),
        call("/etcdserverpb.Maintenance/Hash", HashRequest {}),
        call("/etcdserverpb.Maintenance/Defragment", DefragmentRequest {}),
        learner(&["http://127.0.0.1:1"]),
        // With the same URLs, the member id would be equal only within the same second.
        learner(&["http://127.0.0.1:1", "http://127.0.0.1:2"]),
        call("/etcdserverpb.Maintenance/Nothing", StatusRequest {}),
        call("/nobody.Knows/This", StatusRequest {}),
    ]
}
