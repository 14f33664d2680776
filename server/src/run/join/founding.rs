//! `--trilith-bootstrap`: decides whether a member without data may start as a founder of `--initial-cluster`.
//!
//! An empty disk does not tell a first start from a lost volume. So every other founder must confirm that this member
//! has never run. A founder that does not answer may hold the only copy of the data. If no founder has data, members
//! that joined later still may, so the first founder also looks for those.

use std::time::Duration;

use tokio::task::JoinSet;
use tokio::time::sleep;
use trilith_net::tls::Connector;
use trilith_proto::{etcdserverpb as pb, ids};
use trilith_rpc::status;
use trilith_rpc::url::Url;

use crate::config::Config;
use crate::config::discovery::Service;
use crate::discovery;
use crate::peer::{self, Listener};
use crate::run::bootstrap;

/// The time limit of a request is two election timeouts, but at least this.
const REQUEST_TIMEOUT_MIN: Duration = Duration::from_secs(2);

/// Succeeds if no member has data, or the other founders still wait for this member's first start.
pub(super) async fn check(
    config: &Config,
    service: &Service,
    dialer: &Connector,
    listener: &Listener,
) -> Result<(), String> {
    let strings = |urls: &[Url]| urls.iter().map(Url::to_string).collect::<Vec<_>>();
    let (own, others): (Vec<_>, Vec<_>) =
        config.initial_cluster.iter().partition(|(name, _)| *name == config.member.name);
    let (_, own_urls) = own.first().ok_or("--initial-cluster does not list this member")?;
    let own_id = ids::member_id(&strings(own_urls), &config.member.initial_cluster_token, None);

    let limit = REQUEST_TIMEOUT_MIN.max(2 * config.member.election);
    let mut is_expected = false;
    for (name, urls) in others {
        match peer::fetch_cluster(dialer, &strings(urls), limit).await {
            Ok(found) => {
                let has_data = format!("{name} has the data of an existing one");
                bootstrap::check_founder(own_id, &found).map_err(|reason| format!("{has_data}: {reason}"))?;
                if !found.members.iter().any(|member| member.id == own_id) {
                    return Err(has_data);
                }
                is_expected = true;
            }
            Err(error) if peer::has_no_data(&error) => {}
            Err(error) => return Err(format!("{name} may have the data of an existing one ({error})")),
        }
    }
    if !is_expected {
        check_no_later_members(service, listener, limit).await?;
    }

    log::info!("no member of --initial-cluster knows an earlier start of this one; starting as a founder");
    Ok(())
}

/// Waits for a sign of a member with data. One that serves answers at its join URL. One that waits for a quorum does
/// not, but it keeps dialing this member.
async fn check_no_later_members(
    service: &Service,
    listener: &Listener,
    limit: Duration,
) -> Result<(), String> {
    let mut probes = JoinSet::new();
    for endpoint in &service.endpoints {
        // A login would need a quorum.
        let endpoints = vec![endpoint.clone()];
        let one =
            Service { endpoints, user: None, dial_timeout: limit, request_timeout: limit, ..service.clone() };
        probes.spawn_local(async move { is_serving(&one).await.then(|| one.endpoints.concat()) });
    }
    let first_serving = async {
        loop {
            if let Ok(Some(endpoint)) = probes.join_next().await? {
                return Some(endpoint);
            }
        }
    };

    tokio::select! {
        Some(endpoint) = first_serving => Err(format!("{endpoint} serves an existing one")),
        () = listener.dialed_by_a_member() => Err("a member of an existing one dials this member".to_owned()),
        () = sleep(limit) => Ok(()),
    }
}

async fn is_serving(service: &Service) -> bool {
    let mut client = discovery::client(service);
    match client.call::<()>("/etcdserverpb.Maintenance/Status", &pb::StatusRequest {}).await {
        Ok(()) => true,
        Err(error) => [status::USER_EMPTY, status::PERMISSION_DENIED].contains(&error),
    }
}
