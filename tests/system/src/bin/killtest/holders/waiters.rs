//! Small calls that make the member read or create something large, and then wait or leave it behind.

use bytes::Bytes;
use trilith_proto::etcdserverpb::*;
use trilith_proto::v3electionpb::{LeaderKey, ProclaimRequest};
use trilith_proto::v3lockpb::LockRequest;
use trilith_system::Result;
use trilith_system::client::{Client, frame, path};

use super::serve;
use super::target::{LEAKING_USER, Target};

const VALUE_BYTES: usize = 1_000_000;
/// Their names take about 1 MB.
const ROLES: usize = 32;
const ROLE_NAME_BYTES: usize = 30_000;
/// If each call kept its megabyte, they would take twice the limit.
const CALLS_PER_MIB: u64 = 2;
/// More than fit into the member, which gets half of the limit in that round.
const LEASES_PER_MIB: u64 = 1200;
const CALLS_IN_FLIGHT: u64 = 500;

/// Waits for a lock many times, with a lease whose key has a large value.
pub(super) async fn wait_for_lock(target: &Target, memory_mib: u64) -> Result<()> {
    let mut client = target.dialer.connect(false).await?;
    for id in [1, 2] {
        client.call::<_, ()>(path::LEASE_GRANT, &LeaseGrantRequest { id, ttl: 600 }).await?;
    }
    client.call::<_, ()>(path::LOCK, &LockRequest { name: "lock".into(), lease: 1 }).await?;
    let value = Bytes::from(vec![0; VALUE_BYTES]);
    client
        .call::<_, ()>(path::PUT, &PutRequest { key: "lock/2".into(), value, lease: 2, ..Default::default() })
        .await?;

    let mut waits = Vec::new();
    for _ in 0..memory_mib * CALLS_PER_MIB {
        let mut wait = client.stream(path::LOCK).await?;
        wait.send_bytes(frame(&LockRequest { name: "lock".into(), lease: 2 }), true)?;
        waits.push(wait);
        // This write follows the claim through the log.
        client.call::<_, ()>(path::PUT, &PutRequest { key: "other".into(), ..Default::default() }).await?;
    }
    serve(target.dialer.connect(false).await?).await
}

/// Logs in many times at once with a wrong password, as a user whose roles have long names.
pub(super) async fn wait_for_login(target: &Target, memory_mib: u64) -> Result<()> {
    let mut client = target.dialer.connect(false).await?;
    grant_long_roles(&mut client).await?;

    let login = frame(&AuthenticateRequest { name: LEAKING_USER.into(), password: "wrong".into() });
    fail_at_once(&mut client, path::AUTHENTICATE, &login, memory_mib * CALLS_PER_MIB).await?;
    serve(client).await
}

async fn grant_long_roles(client: &mut Client) -> Result<()> {
    for number in 0..ROLES {
        let name = format!("{number:0ROLE_NAME_BYTES$}");
        client
            .call::<_, ()>("/etcdserverpb.Auth/RoleAdd", &AuthRoleAddRequest { name: name.clone() })
            .await?;
        let grant = AuthUserGrantRoleRequest { user: LEAKING_USER.into(), role: name };
        client.call::<_, ()>(path::USER_GRANT_ROLE, &grant).await?;
    }
    Ok(())
}

/// Each call that names no lease gets a new one. Those must count for their client.
pub(super) async fn leak_implicit_leases(target: &Target, memory_mib: u64) -> Result<()> {
    let mut leaking = target.dialer.connect(false).await?;
    let leader = LeaderKey { name: "e".into(), key: "e/1".into(), rev: 7, lease: 0 };
    let request = frame(&ProclaimRequest { leader: Some(leader), value: Bytes::new() });
    for _ in 0..memory_mib * LEASES_PER_MIB / CALLS_IN_FLIGHT {
        fail_at_once(&mut leaking, path::PROCLAIM, &request, CALLS_IN_FLIGHT).await?;
    }
    serve(target.dialer.connect(false).await?).await
}

/// Makes calls that must all fail, and waits for them.
async fn fail_at_once(client: &mut Client, method: &str, request: &Bytes, count: u64) -> Result<()> {
    let mut calls = Vec::new();
    for _ in 0..count {
        let mut call = client.stream(method).await?;
        call.send_bytes(request.clone(), true)?;
        calls.push(call);
    }
    for call in &mut calls {
        call.early_status().await?.ok_or_else(|| format!("{method} has succeeded"))?;
    }
    Ok(())
}
