//! `--trilith-bootstrap`: looks for members that have joined later. They may have data although no founder has.

use std::time::Duration;

use tokio::task::JoinSet;
use tokio::time::sleep;
use trilith_proto::etcdserverpb as pb;
use trilith_rpc::status;

use crate::config::discovery::Service;
use crate::discovery;
use crate::peer::Listener;

/// Waits for a sign of a member with data, and describes it. One that serves answers at its join URL. One that waits
/// for a quorum does not, but it keeps dialing this member.
pub(super) async fn find(service: &Service, listener: &Listener, limit: Duration) -> Option<String> {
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
        Some(endpoint) = first_serving => Some(format!("{endpoint} serves an existing one")),
        () = listener.dialed_by_a_member() => Some("a member of an existing one dials this member".to_owned()),
        () = sleep(limit) => None,
    }
}

async fn is_serving(service: &Service) -> bool {
    let mut client = discovery::client(service);
    match client.call::<()>("/etcdserverpb.Maintenance/Status", &pb::StatusRequest {}).await {
        Ok(()) => true,
        Err(error) => [status::USER_EMPTY, status::PERMISSION_DENIED].contains(&error),
    }
}
