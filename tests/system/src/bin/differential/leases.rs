//! Compares expiring leases: the deleted keys, their order and revision, and later answers about the lease.

use trilith_proto::etcdserverpb::watch_request::RequestUnion;
use trilith_proto::etcdserverpb::*;
use trilith_system::Result;
use trilith_system::client::{Client, path};

use crate::compare::explain;
use crate::run::{Pair, Setup};
use crate::watch::{everything_from, next_answer};

/// This lease is renewed while another expires. `LAST` expires after all others.
const RENEWED: i64 = 1;
const SHORT: i64 = 2;
const LAST: i64 = 3;
const UNKNOWN: i64 = 4;
/// Lease ids and TTLs. They are far enough apart for a certain order of expiry.
const TTL_SECONDS: [(i64, i64); 3] = [(RENEWED, 5), (SHORT, 2), (LAST, 10)];
/// Keys with the lease of each put. Some are put again with another lease, or without one.
const KEYS: [(&str, i64); 9] = [
    ("c", SHORT),
    ("a", SHORT),
    ("b", SHORT),
    ("moves", SHORT),
    ("moves", LAST),
    ("stays", SHORT),
    ("stays", 0),
    ("r", RENEWED),
    ("z", LAST),
];

/// Compares both servers.
pub(crate) async fn compare(setup: &Setup) -> Result<()> {
    let pair = Pair::start(setup, "leases").await?;
    let (etcd, ours) = tokio::join!(trace_expiry(&pair.etcd.client), trace_expiry(&pair.ours.client));
    let (etcd, ours) = (etcd?, ours?);
    if etcd == ours {
        Ok(())
    } else {
        Err(format!("leases expire differently: {}", explain(&etcd, &ours)).into())
    }
}

async fn trace_expiry(client: &Client) -> Result<Vec<String>> {
    let mut client = client.clone();
    for (id, ttl) in TTL_SECONDS {
        let _: LeaseGrantResponse = client.call(path::LEASE_GRANT, &LeaseGrantRequest { id, ttl }).await?;
    }
    for (key, lease) in KEYS {
        let put = PutRequest { key: key.into(), lease, ..Default::default() };
        let _: PutResponse = client.call(path::PUT, &put).await?;
    }
    let mut events = client.stream(path::WATCH).await?;
    let all = RequestUnion::CreateRequest(everything_from(0, true));
    events.send(&WatchRequest { request_union: Some(all) })?;
    let mut trace = vec![format!("{:?}", next_answer(&mut events).await?)];
    let mut renewals = client.stream(path::LEASE_KEEP_ALIVE).await?;
    // Each lease causes one event with deletions. The first lease is renewed after the second has expired.
    for _ in TTL_SECONDS {
        trace.push(format!("{:?}", next_answer(&mut events).await?));
        for id in [RENEWED, SHORT, UNKNOWN] {
            renewals.send(&LeaseKeepAliveRequest { id })?;
            let answer = renewals.next::<LeaseKeepAliveResponse>().await?;
            trace.push(format!(
                "{:?}",
                answer.map(|renewed| renewed.map(|renewed| (renewed.id, renewed.ttl)))
            ));
            let request = LeaseTimeToLiveRequest { id, keys: true };
            let left: LeaseTimeToLiveResponse = client.call(path::LEASE_TIME_TO_LIVE, &request).await?;
            trace.push(format!("{} {} {:?}", left.id, left.granted_ttl, left.keys));
        }
        let leases: LeaseLeasesResponse = client.call(path::LEASE_LEASES, &LeaseLeasesRequest {}).await?;
        trace.push(format!("{:?}", leases.leases));
    }
    Ok(trace)
}
