//! `lease grant`, `revoke`, `timetolive`, `list` and `keep-alive`.

use std::time::Duration;

use serde_json::json;
use tokio::time::Instant;
use tonic::{Response, Status};
use trilith_gocompat::parse_int;
use trilith_proto::etcdserverpb as pb;

use super::Session;
use crate::client::Client;
use crate::exit::Failure;
use crate::print::{Answer, Format};
use crate::terminal::{print_out, warn};

/// The limit for the first answer to a keep-alive request. Afterwards, the lease's TTL is the limit.
const FIRST_ANSWER_TIMEOUT: Duration = Duration::from_secs(5);

pub(super) async fn grant(session: &Session) -> Result<(), Failure> {
    let [ttl] = session.exactly("lease grant command needs TTL argument")?;
    let bad_ttl = |reason| Failure::bad_args(format_args!("bad TTL ({reason})"));
    let ttl = parse_int(&ttl, 10).map_err(bad_ttl)?;
    let client = session.connect().await?;
    let answer = client.call(client.lease().lease_grant(pb::LeaseGrantRequest { ttl, id: 0 })).await;
    let answer = answer.map_err(|text| Failure::error(format_args!("failed to grant lease ({text})")))?;
    session.print(&Answer::Grant(&answer))
}

pub(super) async fn revoke(session: &Session) -> Result<(), Failure> {
    let id = lease_id(session, "lease revoke command needs 1 argument")?;
    let client = session.connect().await?;
    let answer = client.call(client.lease().lease_revoke(pb::LeaseRevokeRequest { id })).await;
    let answer = answer.map_err(|text| Failure::error(format_args!("failed to revoke lease ({text})")))?;
    session.print(&Answer::Revoke(id, &answer))
}

pub(super) async fn time_to_live(session: &Session) -> Result<(), Failure> {
    let id = lease_id(session, "lease timetolive command needs lease ID as argument")?;
    let keys = session.flags.bool("keys");
    let client = connect(session).await?;
    let answer =
        client.call(client.lease().lease_time_to_live(pb::LeaseTimeToLiveRequest { id, keys })).await;
    let answer = answer.map_err(Failure::bad_connection)?;
    session.print(&Answer::TimeToLive { answer: &answer, keys })
}

pub(super) async fn list(session: &Session) -> Result<(), Failure> {
    let client = connect(session).await?;
    let answer = client.call(client.lease().lease_leases(pb::LeaseLeasesRequest {})).await;
    session.print(&Answer::Leases(&answer.map_err(Failure::bad_connection)?))
}

/// Connects. As in etcd's tool, a timeout has exit code 2 with these commands.
async fn connect(session: &Session) -> Result<Client, Failure> {
    session.connect().await.map_err(|failure| match failure.code {
        1 => Failure::bad_connection(failure.text),
        _ => failure,
    })
}

pub(super) async fn keep_alive(session: &Session) -> Result<(), Failure> {
    let id = lease_id(session, "lease keep-alive command needs lease ID as argument")?;
    if session.flags.bool("once") {
        let client = connect(session).await?;
        return match client.call(renew_once(&client, id)).await.map_err(Failure::bad_connection)? {
            Some(answer) if answer.ttl > 0 => session.print(&Answer::KeepAlive(&answer)),
            _ => Err(Failure::bad_connection("etcdserver: requested lease not found")),
        };
    }
    let expiry = Instant::now() + FIRST_ANSWER_TIMEOUT;
    keep_renewing(session, id, expiry, &|answer| session.print(&Answer::KeepAlive(answer))).await?;
    if session.printer.format == Format::Simple {
        print_out(format!("lease {id:016x} expired or revoked.\n").as_bytes())?;
    }
    Ok(())
}

async fn renew_once(
    client: &Client,
    id: i64,
) -> Result<Response<Option<pb::LeaseKeepAliveResponse>>, Status> {
    loop {
        let attempt = async {
            client
                .lease()
                .lease_keep_alive(tokio_stream::once(renewal(id)))
                .await?
                .into_inner()
                .message()
                .await
        };
        match attempt.await {
            Ok(answer) => return Ok(Response::new(answer)),
            Err(status) => client.fail_over(status).await?,
        }
    }
}

/// Renews a lease until it has expired or was revoked. Also ends if the cluster has not answered for the lease's TTL.
/// `expiry` is the limit for the first answer. Calls `on_renewal` with each answer, and ends if it fails.
pub(super) async fn keep_renewing(
    session: &Session,
    id: i64,
    mut expiry: Instant,
    on_renewal: &OnRenewal<'_>,
) -> Result<(), Failure> {
    let client = match session.config.connect(expiry).await {
        Ok(client) => client,
        Err(failure) if failure.code == 1 => {
            // etcd's tool reports an unreachable cluster as an expired lease.
            warn("ctl/lease.rs", "cannot renew the lease", json!({"error": failure.text}));
            return Ok(());
        }
        Err(failure) => return Err(failure),
    };
    while Instant::now() < expiry {
        match renew(&client, id, &mut expiry, on_renewal).await {
            Ok(()) => break,
            Err(RenewError::Output(failure)) => return Err(failure),
            Err(RenewError::Stream(status)) => {
                if client.fail_over(status).await.is_err() {
                    break;
                }
            }
        }
    }
    Ok(())
}

/// The callback for keep-alive answers.
type OnRenewal<'a> = dyn Fn(&pb::LeaseKeepAliveResponse) -> Result<(), Failure> + 'a;

/// Why a keep-alive stream ended before the lease.
enum RenewError {
    Stream(Status),
    Output(Failure),
}

/// Renews a lease over a single stream, three times per TTL, until the lease is gone. `expiry` is the time when the
/// lease expires without a further renewal.
async fn renew(
    client: &Client,
    id: i64,
    expiry: &mut Instant,
    on_renewal: &OnRenewal<'_>,
) -> Result<(), RenewError> {
    let no_answer = || RenewError::Stream(Status::unavailable("no answer"));
    let (requests, queue) = tokio::sync::mpsc::channel(1);
    let queue = tokio_stream::wrappers::ReceiverStream::new(queue);
    let mut service = client.lease();

    // The server sends no headers before it has received the first request, so that must be queued first.
    requests.send(renewal(id)).await.map_err(|_| no_answer())?;
    let answers = tokio::time::timeout_at(*expiry, service.lease_keep_alive(queue)).await;
    let mut answers = answers.map_err(|_| no_answer())?.map_err(RenewError::Stream)?.into_inner();

    let mut deadline = *expiry;
    loop {
        let answer = tokio::time::timeout_at(deadline, answers.message()).await.map_err(|_| no_answer())?;
        let answer = answer.map_err(RenewError::Stream)?.ok_or_else(no_answer)?;
        let Some(ttl) = u64::try_from(answer.ttl).ok().filter(|ttl| *ttl > 0) else { return Ok(()) };
        on_renewal(&answer).map_err(RenewError::Output)?;

        *expiry = Instant::now() + Duration::from_secs(ttl);
        let interval = Duration::from_secs(ttl) / 3;
        // If this endpoint falls silent, the last third of the TTL remains for another one.
        deadline = *expiry - interval;
        tokio::time::sleep(interval).await;
        requests.send(renewal(id)).await.map_err(|_| no_answer())?;
    }
}

fn renewal(id: i64) -> pb::LeaseKeepAliveRequest {
    pb::LeaseKeepAliveRequest { id }
}

fn lease_id(session: &Session, usage: &str) -> Result<i64, Failure> {
    let [id] = session.exactly(usage)?;
    let bad = |reason| Failure::bad_args(format_args!("bad lease ID arg ({reason}), expecting ID in Hex"));
    parse_int(&id, 16).map_err(bad)
}
