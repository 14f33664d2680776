//! Calls every RPC and every route of the gateway, and fails if the descriptors have one that was not called.
//!
//! The sizes are ten times those of a busy Kubernetes cluster: 20 clients, values of 10 KiB, pages of 1 MB. All
//! clients run the same script at once, half of them through the gateway.

use std::time::Duration;

use serde_json::{Value, json};
use trilith_system::Result;
use trilith_system::idle::Protocol;
use trilith_testkit::{Rng, free_address};

use super::loads::Sizes;
use super::schema::{self, base64, integer};
use super::session::Session;
use super::stage::{Stage, all_keys, in_all};

const VALUE_BYTES: usize = 100 << 10;
const LISTED_VALUE_BYTES: usize = 2000;
/// A list has this fraction of --megabytes: 10 MB by default.
const LIST_DIVISOR: usize = 15;
const TXN_PUTS: usize = 100;
/// The number of permissions of a role.
const PERMISSIONS: usize = 10;
/// The error of a membership change while a connection between members is younger than five seconds.
const UNHEALTHY: &str = "etcdserver: unhealthy cluster";

pub(super) async fn call_all(stage: &Stage, sizes: Sizes) -> Result<()> {
    let keys = sizes.megabytes * 1_000_000 / LIST_DIVISOR / LISTED_VALUE_BYTES;
    stage.fill(keys, LISTED_VALUE_BYTES, 0).await?;
    let sessions = stage.sessions(sizes.clients.into(), &[0, 1, 2]).await?;

    // Snapshots come before the writes, which would make them much larger.
    in_all(&sessions, async move |session| reads(&session, keys * LISTED_VALUE_BYTES).await).await?;
    in_all(&sessions, async |session| {
        keys_and_watches(&session).await?;
        locks_and_elections(&session).await?;
        users_and_roles(&session).await
    })
    .await?;
    in_all(&sessions, async |session| maintenance(&session).await).await?;

    // Only one of these changes can be in progress in a cluster.
    for protocol in Protocol::ALL {
        let session = stage.session(protocol, stage.leader).await?;
        membership(&session, stage.cluster.ids[stage.leader]).await?;
        authentication(&session, &sessions).await?;
    }
    check_coverage(stage)
}

fn check_coverage(stage: &Stage) -> Result<()> {
    let (methods, called) = (schema::methods(), stage.tally.paths.borrow());
    let paths = methods.iter().map(schema::grpc_path).chain(methods.iter().flat_map(schema::gateway_paths));
    let missing: Vec<_> = paths.filter(|path| !called.contains(path)).collect();
    if !missing.is_empty() {
        return Err(format!("no script calls {}; add a call to routes.rs", missing.join(", ")).into());
    }
    println!("    {} methods and routes called", called.len());
    Ok(())
}

fn value(session: &Session, bytes: usize) -> Value {
    base64(Rng::new(session.number as u64).bytes(bytes))
}

async fn reads(session: &Session, list_bytes: usize) -> Result<()> {
    session.drain("KV.Range", all_keys(json!({})), list_bytes).await?;
    let sorted = all_keys(json!({ "sort_target": "MOD", "sort_order": "DESCEND" }));
    session.drain("KV.Txn", json!({ "success": [{ "request_range": sorted }] }), list_bytes).await?;
    session.drain("Maintenance.Snapshot", json!({}), list_bytes).await?;
    session.call("Inspect.Usage", json!({ "depth": 3, "largest": 10 })).await?;
    session.call("Inspect.Find", json!({ "text": base64("absent"), "values": true })).await?;
    for name in [
        "Inspect.Activity",
        "Inspect.SlowRequests",
        "Inspect.Watchers",
        "Inspect.Overview",
        "Inspect.Diagnose",
        "Inspect.ListFaults",
    ] {
        session.call(name, json!({})).await?;
    }
    if session.is_grpc() {
        session.drain("KV.RangeStream", all_keys(json!({})), list_bytes).await?;
        for name in ["Health.Check", "Health.List", "Health.Watch"] {
            session.call(name, json!({})).await?;
        }
    }
    Ok(())
}

async fn keys_and_watches(session: &Session) -> Result<()> {
    let (number, lease) = (session.number, 1000 + session.number);
    let (first, end) = (base64(format!("/own/{number}/")), base64(format!("/own/{number}0")));
    let watch = json!({ "create_request": { "key": first, "range_end": end, "prev_kv": true } });
    let (_, mut events) = session.open("Watch.Watch", watch).await?;
    session.call("Lease.LeaseGrant", json!({ "ID": lease, "TTL": 10_000 })).await?;

    for _ in 0..2 {
        let put = json!({ "key": first, "value": value(session, VALUE_BYTES), "prev_kv": true });
        session.call("KV.Put", put).await?;
    }
    session.call("Inspect.History", json!({ "key": first, "decode": true })).await?;
    let part = value(session, 10 * VALUE_BYTES / TXN_PUTS);
    let key = |n| base64(format!("/own/{number}/{n}"));
    let put = |n| json!({ "request_put": { "key": key(n), "value": part, "lease": lease } });
    session.call("KV.Txn", json!({ "success": (0..TXN_PUTS).map(put).collect::<Value>() })).await?;

    session.call("Lease.LeaseKeepAlive", json!({ "ID": lease })).await?;
    session.call("Lease.LeaseTimeToLive", json!({ "ID": lease, "keys": true })).await?;
    session.call("Lease.LeaseLeases", json!({})).await?;
    let delete = json!({ "key": first, "range_end": end, "prev_kv": true });
    session.drain("KV.DeleteRange", delete, 10 * VALUE_BYTES).await?;
    session.call("Lease.LeaseRevoke", json!({ "ID": lease })).await?;
    events.expect_events(2 * TXN_PUTS + 3).await
}

/// Ten clients compete for each lock and each election.
async fn locks_and_elections(session: &Session) -> Result<()> {
    let lease = session.call("Lease.LeaseGrant", json!({ "TTL": 10_000 })).await?["ID"].take();
    let name = base64(format!("/lock/{}", session.number / 10));
    let lock = session.call("Lock.Lock", json!({ "name": name, "lease": lease })).await?;
    session.call("Lock.Unlock", json!({ "key": lock["key"] })).await?;

    let (name, value) =
        (base64(format!("/election/{}", session.number / 10)), value(session, VALUE_BYTES / 10));
    let campaign = json!({ "name": name, "lease": lease, "value": value });
    let leader = session.call("Election.Campaign", campaign).await?["leader"].take();
    session.call("Election.Proclaim", json!({ "leader": leader, "value": value })).await?;
    session.call("Election.Leader", json!({ "name": name })).await?;
    session.call("Election.Observe", json!({ "name": name })).await?;
    session.call("Election.Resign", json!({ "leader": leader })).await.map(drop)
}

async fn users_and_roles(session: &Session) -> Result<()> {
    let name = format!("client-{}", session.number);
    session.call("Auth.UserAdd", json!({ "name": name, "password": "old" })).await?;
    session.call("Auth.UserChangePassword", json!({ "name": name, "password": "new" })).await?;
    session.call("Auth.RoleAdd", json!({ "name": name })).await?;
    for number in 0..PERMISSIONS {
        let permission = json!({ "permType": "READWRITE", "key": base64(number.to_string()) });
        session.call("Auth.RoleGrantPermission", json!({ "name": name, "perm": permission })).await?;
    }

    for (method, request) in [
        ("Auth.UserGrantRole", json!({ "user": name, "role": name })),
        ("Auth.UserGet", json!({ "name": name })),
        ("Auth.RoleGet", json!({ "role": name })),
        ("Auth.UserList", json!({})),
        ("Auth.RoleList", json!({})),
        ("Auth.AuthStatus", json!({})),
        ("Auth.RoleRevokePermission", json!({ "role": name, "key": base64("0") })),
        ("Auth.UserRevokeRole", json!({ "name": name, "role": name })),
        ("Auth.RoleDelete", json!({ "role": name })),
        ("Auth.UserDelete", json!({ "name": name })),
    ] {
        session.call(method, request).await?;
    }
    Ok(())
}

async fn maintenance(session: &Session) -> Result<()> {
    for name in ["Maintenance.Alarm", "Maintenance.Hash", "Maintenance.HashKV", "Cluster.MemberList"] {
        session.call(name, json!({})).await?;
    }
    let revision = integer(&session.call("Maintenance.Status", json!({})).await?["header"]["revision"]);
    match session.call("KV.Compact", json!({ "revision": revision.to_string(), "physical": true })).await {
        // Another client was faster.
        Err(error) if error.to_string().contains("has been compacted") => {}
        outcome => drop(outcome?),
    }
    session.call("Maintenance.Defragment", json!({})).await?;
    session.call("Maintenance.Downgrade", json!({ "action": "VALIDATE", "version": "3.6" })).await.map(drop)
}

/// Adds and removes a learner that never starts, and moves the leadership to the leader.
async fn membership(session: &Session, leader: u64) -> Result<()> {
    let urls = || json!([format!("http://{}", free_address())]);
    let added = loop {
        match session.call("Cluster.MemberAdd", json!({ "peerURLs": urls(), "isLearner": true })).await {
            Err(error) if error.to_string().contains(UNHEALTHY) => {}
            outcome => break outcome?,
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    };

    let id = &added["member"]["ID"];
    session
        .call_failing("Cluster.MemberPromote", json!({ "ID": id }), "can only promote a learner member")
        .await?;
    session.call("Cluster.MemberUpdate", json!({ "ID": id, "peerURLs": urls() })).await?;
    session.call("Cluster.MemberRemove", json!({ "ID": id })).await?;
    session.call("Maintenance.MoveLeader", json!({ "targetID": leader.to_string() })).await.map(drop)
}

/// Enables authentication, lets all clients log in and read, and disables it.
async fn authentication(session: &Session, all: &[Session]) -> Result<()> {
    async fn log_in(session: &Session) -> Result<Session> {
        let response = session.call("Auth.Authenticate", json!({ "name": "root", "password": "p" })).await?;
        Ok(session.with_token(response["token"].as_str().ok_or("the response has no token")?))
    }

    session.call("Auth.UserAdd", json!({ "name": "root", "password": "p" })).await?;
    session.call("Auth.UserGrantRole", json!({ "user": "root", "role": "root" })).await?;
    session.call("Auth.AuthEnable", json!({})).await?;
    in_all(all, async |session| {
        log_in(&session).await?.call("KV.Range", json!({ "key": base64("k") })).await
    })
    .await?;
    log_in(session).await?.call("Auth.AuthDisable", json!({})).await?;
    session.call("Auth.UserDelete", json!({ "name": "root" })).await.map(drop)
}
