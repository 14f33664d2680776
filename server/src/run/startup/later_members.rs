//! `--trilith-bootstrap`: looks for members that have joined later. They may have data although no founder has.

use std::net::IpAddr;
use std::time::Duration;

use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until, timeout_at};
use trilith_net::tcp;
use trilith_proto::etcdserverpb as pb;
use trilith_rpc::status;
use trilith_rpc::url::Url;

use crate::config::discovery::Service;
use crate::discovery;
use crate::peer::Listener;

/// Waits for a sign of a member with data, and describes it. One that serves answers at its join URL. One that waits
/// for a quorum does not, but it keeps dialing this member.
pub(super) async fn find(
    service: &Service,
    listener: &Listener,
    own_peer_urls: &[Url],
    limit: Duration,
) -> Option<String> {
    // This member's name may have been missing until now, as a pod's is.
    let is_dialed_by_name = own_peer_urls.iter().any(|url| host_name(&url.address).is_some());
    let dial_time = if is_dialed_by_name { limit + tcp::LOOKUP_BACKOFF_MAX } else { limit };

    let mut probes = JoinSet::new();
    for endpoint in &service.endpoints {
        // A login would need a quorum.
        let endpoints = vec![endpoint.clone()];
        let one =
            Service { endpoints, user: None, dial_timeout: limit, request_timeout: limit, ..service.clone() };
        probes.spawn_local(async move { probe(&one, dial_time).await.then(|| one.endpoints.concat()) });
    }
    let first_serving = async {
        loop {
            if let Ok(Some(endpoint)) = probes.join_next().await? {
                return Some(format!("{endpoint} serves an existing one"));
            }
        }
    };

    tokio::select! {
        sign = first_serving => sign,
        () = listener.dialed_by_a_member() => Some("a member of an existing one dials this member".to_owned()),
    }
}

/// Whether the service serves. If not, it returns only after `dial_time`, in which a member there would have dialed.
async fn probe(service: &Service, dial_time: Duration) -> bool {
    // Silence counts only from the time when the probe can be sent.
    for name in service.endpoints.iter().filter_map(|endpoint| host_name(endpoint)) {
        tcp::look_up_ahead(&name).await;
    }

    let deadline = Instant::now() + dial_time;
    let serves = timeout_at(deadline, is_serving(service)).await.unwrap_or(false);
    if !serves {
        sleep_until(deadline).await;
    }
    serves
}

/// The host of a URL or address, if it needs a lookup.
fn host_name(url: &str) -> Option<String> {
    let url = Url::parse(url).or_else(|_| Url::parse(&format!("http://{url}"))).ok()?;
    let (host, _) = url.host_port()?;
    (host != "localhost" && host.parse::<IpAddr>().is_err()).then(|| host.to_owned())
}

async fn is_serving(service: &Service) -> bool {
    let mut client = discovery::client(service);
    match client.call::<()>("/etcdserverpb.Maintenance/Status", &pb::StatusRequest {}).await {
        Ok(()) => true,
        Err(error) => [status::USER_EMPTY, status::PERMISSION_DENIED].contains(&error),
    }
}
