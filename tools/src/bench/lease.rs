//! `lease-keepalive`, and the leases that other commands need.

use futures_util::future::try_join_all;
use tonic::Status;
use trilith_gocompat::pflag::FlagSet;
use trilith_proto::etcdserverpb as pb;

use super::output::Section;
use super::setup::Bench;
use crate::client::{Client, status_failure};
use crate::exit::Failure;

const TTL_SECONDS: i64 = 100;

pub(super) async fn keepalive(flags: &FlagSet) -> Result<(), Failure> {
    let bench = Bench::open(flags).await?;
    let leases = grant_all(&bench).await?;
    let measured = bench.measure(async |client, turn| renew(client, leases[turn.client]).await).await;
    bench.output.write(&[Section::new("lease-keepalive", "", measured)], "")
}

/// Grants a lease for each client.
pub(super) async fn grant_all(bench: &Bench<'_>) -> Result<Vec<i64>, Failure> {
    let grant = async |client| {
        let request = pb::LeaseGrantRequest { ttl: TTL_SECONDS, id: 0 };
        Ok(bench.pool.get(client).lease().lease_grant(request).await?.into_inner().id)
    };
    try_join_all((0..bench.clients).map(&grant)).await.map_err(status_failure)
}

/// Renews a lease on a stream of its own, like `KeepAliveOnce` of etcd's client.
pub(super) async fn renew(client: Client, id: i64) -> Result<(), Status> {
    let outcome = renew_once(&client, id).await;
    if let Err(status) = &outcome {
        // A failed stream does not reconnect by itself.
        client.fail_over(status.clone()).await?;
    }
    outcome
}

async fn renew_once(client: &Client, id: i64) -> Result<(), Status> {
    let request = tokio_stream::once(pb::LeaseKeepAliveRequest { id });
    let mut answers = client.lease().lease_keep_alive(request).await?.into_inner();
    let mut ttl = 0;
    // Reads to the end: a stream that is dropped earlier is reset, and servers limit resets.
    while let Some(answer) = answers.message().await? {
        ttl = answer.ttl;
    }
    if ttl > 0 { Ok(()) } else { Err(Status::not_found("etcdserver: requested lease not found")) }
}
