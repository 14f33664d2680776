//! Thousands of connected clients put or get at the same moment, or one makes thousands of calls.

use futures_util::future::join_all;
use tokio::task::JoinSet;
use trilith_proto::etcdserverpb::*;
use trilith_system::Result;
use trilith_system::client::{Client, frame, path};
use trilith_testkit::Rng;

use super::serve;
use super::target::Target;

/// Nearly as many as the member admits, with and without TLS.
const TLS_CLIENTS_PER_MIB: u64 = 12;
const PLAIN_CLIENTS_PER_MIB: u64 = 16;
/// Every connection may always hold a request of the first size, and the beginning of one of the second.
const VALUE_BYTES: [usize; 2] = [15_000, 60_000];
const SMALL_PUTS_PER_CLIENT: usize = 12;
/// Slightly more than the member lists in one piece.
const LEASED_KEYS: usize = 2100;
const LISTS_PER_MIB: u64 = 16;
const TXN_CLIENTS: usize = 50;
const TXNS_PER_MIB: u64 = 80;
/// The request stays below 1 KiB, and the response needs a long read.
const GETS_PER_TXN: usize = 100;
const TXN_VALUE_BYTES: usize = 1000;
const NESTING_CLIENTS: usize = 8;
/// On each of three levels.
const NESTED_OPERATIONS: usize = 35;
/// So many connections make the member's lasting memory scarce, and let responses overdraw the budget.
const UNREADING_CLIENTS_PER_MIB: u64 = 7;
const UNREAD_VALUE_BYTES: usize = 900_000;

/// Single calls must all succeed. Bursts of several may be refused, or cost their client its connection.
pub(super) async fn put_at_once(target: &Target, memory_mib: u64, uses_tls: bool) -> Result<()> {
    let bystander = target.dialer.connect(false).await?;
    let mut clients = Vec::new();
    for _ in 0..memory_mib * if uses_tls { TLS_CLIENTS_PER_MIB } else { PLAIN_CLIENTS_PER_MIB } {
        let mut client = target.dialer.connect(uses_tls).await?;
        put(&mut client, PutRequest { key: "burst".into(), ..Default::default() }).await?;
        clients.push(client);
    }

    for bytes in VALUE_BYTES {
        let value = Rng::new(1).bytes(bytes).into();
        let request = PutRequest { key: "burst".into(), value, ..Default::default() };
        let mut puts = JoinSet::new();
        for mut client in clients.iter().cloned() {
            let request = request.clone();
            puts.spawn(async move { put(&mut client, request).await });
        }
        puts.join_all().await.into_iter().collect::<Result<()>>()?;
    }

    let mut gets = JoinSet::new();
    for mut client in clients.iter().cloned() {
        let request = RangeRequest { key: "burst".into(), serializable: true, ..Default::default() };
        gets.spawn(async move { client.call::<_, RangeResponse>(path::RANGE, &request).await.map(drop) });
    }
    gets.join_all().await.into_iter().collect::<Result<()>>()?;

    let mut bursts = JoinSet::new();
    for client in &clients {
        bursts.spawn(put_several(client.clone()));
    }
    bursts.join_all().await;
    serve(bystander).await
}

/// Each client gets a large value, or replaces it and asks for the previous one, and does not read the response.
pub(super) async fn leave_values_unread(target: &Target, memory_mib: u64) -> Result<()> {
    let mut bystander = target.dialer.connect(false).await?;
    let value = Rng::new(1).bytes(UNREAD_VALUE_BYTES).into();
    put(&mut bystander, PutRequest { key: "unread".into(), value, ..Default::default() }).await?;

    let get = frame(&RangeRequest { key: "unread".into(), ..Default::default() });
    let swap = PutRequest { key: "unread".into(), ignore_value: true, prev_kv: true, ..Default::default() };
    for (path, request) in [(path::RANGE, get), (path::PUT, frame(&swap))] {
        let mut clients = Vec::new();
        for _ in 0..memory_mib * UNREADING_CLIENTS_PER_MIB {
            clients.push(target.connect_with_small_window().await?);
        }

        let calls = clients.iter_mut().map(async |client| {
            let mut call = client.stream(path).await?;
            call.send_bytes(request.clone(), true)?;
            call.early_status().await?;
            Result::Ok(call)
        });
        drop(join_all(calls).await);
        drop(clients);
        serve(bystander.clone()).await?;
    }
    Ok(())
}

/// One client asks for the keys of a lease thousands of times at once. It may be refused.
pub(super) async fn list_lease_keys(target: &Target, memory_mib: u64) -> Result<()> {
    let client = target.dialer.connect(false).await?;
    let request = LeaseTimeToLiveRequest { id: grant_lease_with_keys(client.clone()).await?, keys: true };
    let mut lists = JoinSet::new();
    for _ in 0..memory_mib * LISTS_PER_MIB {
        let mut client = client.clone();
        lists.spawn(async move { client.call::<_, ()>(path::LEASE_TIME_TO_LIVE, &request).await.is_ok() });
    }

    lists.join_all().await;
    serve(target.dialer.connect(false).await?).await
}

/// Clients send thousands of short transactions with many gets at once. They may be refused.
pub(super) async fn read_in_transactions(target: &Target, memory_mib: u64) -> Result<()> {
    let mut bystander = target.dialer.connect(false).await?;
    let value = vec![0; TXN_VALUE_BYTES].into();
    put(&mut bystander, PutRequest { key: "t".into(), value, ..Default::default() }).await?;
    let mut clients = Vec::new();
    for _ in 0..TXN_CLIENTS {
        clients.push(target.dialer.connect(false).await?);
    }

    let get = request_op::Request::RequestRange(RangeRequest { key: "t".into(), ..Default::default() });
    let txn =
        TxnRequest { success: vec![RequestOp { request: Some(get) }; GETS_PER_TXN], ..Default::default() };
    let request = frame(&txn);
    let mut calls = JoinSet::new();
    for mut client in clients.iter().cycle().take((memory_mib * TXNS_PER_MIB) as usize).cloned() {
        let request = request.clone();
        calls.spawn(async move {
            let mut call = client.stream(path::TXN).await?;
            call.send_bytes(request, true)?;
            call.early_status().await
        });
    }

    calls.join_all().await;
    serve(bystander.clone()).await?;

    // Each of these has tens of thousands of gets, and writes, so it cannot be refused once it has begun.
    let nest = |txn| {
        let operation = RequestOp { request: Some(request_op::Request::RequestTxn(txn)) };
        TxnRequest { success: vec![operation; NESTED_OPERATIONS], ..Default::default() }
    };
    let mut nested = nest(nest(TxnRequest { success: txn.success[..NESTED_OPERATIONS].to_vec(), ..txn }));
    let write = request_op::Request::RequestPut(PutRequest { key: "w".into(), ..Default::default() });
    nested.success.push(RequestOp { request: Some(write) });
    put(&mut bystander, PutRequest { key: "t".into(), value: "short".into(), ..Default::default() }).await?;

    let clients = clients.iter_mut().take(NESTING_CLIENTS);
    join_all(clients.map(|client| client.call::<_, ()>(path::TXN, &nested))).await;
    serve(bystander).await
}

async fn grant_lease_with_keys(mut client: Client) -> Result<i64> {
    let lease: LeaseGrantResponse =
        client.call(path::LEASE_GRANT, &LeaseGrantRequest { ttl: 600, id: 0 }).await?;
    for number in 0..LEASED_KEYS {
        let key = format!("/leased/{number:040}").into();
        put(&mut client, PutRequest { key, lease: lease.id, ..Default::default() }).await?;
    }
    Ok(lease.id)
}

async fn put_several(client: Client) {
    let request = PutRequest { key: "burst".into(), ..Default::default() };
    let puts = (0..SMALL_PUTS_PER_CLIENT).map(async |_| put(&mut client.clone(), request.clone()).await);
    join_all(puts).await;
}

async fn put(client: &mut Client, request: PutRequest) -> Result<()> {
    client.call::<_, PutResponse>(path::PUT, &request).await.map(drop)
}
