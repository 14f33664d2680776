//! Asks one address. Trilith returns the reports of all members. For etcd, and when no login is possible, a report is
//! put together from Status, the member list, `/metrics` and `/debug/vars`.

use std::io::ErrorKind;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join3;
use http::StatusCode;
use serde_json::Value;
use tokio::time::timeout;
use trilith_doctor::{Metrics, settings};
use trilith_net::http::client::{RequestError, call};
use trilith_net::outbound::proxy_for_grpc;
use trilith_proto::etcdserverpb::{MemberListRequest, StatusRequest};
use trilith_proto::trilithpb::member_report::Progress;
use trilith_proto::trilithpb::report::Absence;
use trilith_proto::trilithpb::{DiagnoseRequest, Report};
use trilith_rpc::status::AUTH_FAILED;
use trilith_rpc::url::Url;
use trilith_telemetry::log_value::unix_time;

use crate::client::Config;
use crate::exit::Failure;

const PAGE_BYTES_MAX: usize = 16 << 20;
/// How long a member may wait for its peers and search its keys. It adds to `--command-timeout`.
pub(super) const DIAGNOSIS_TIME: Duration = Duration::from_secs(5);
/// A host that is up accepts a connection within one round trip.
const PLAIN_DIAL_TIMEOUT: Duration = Duration::from_secs(1);
const EXPIRY_METRIC: &str = "trilith_certificate_expiry_timestamp_seconds{port=\"client\"}";

pub(super) enum AskError {
    /// The user or the password is wrong.
    Login(Failure),
    Silent(Silence),
}

/// Why an address has given no report.
pub(super) struct Silence {
    pub(super) absence: Absence,
    pub(super) error: String,
}

impl Silence {
    pub(super) fn down(error: String) -> Silence {
        Silence { absence: Absence::Down, error }
    }

    pub(super) fn refused(error: String) -> Silence {
        Silence { absence: Absence::Refused, error }
    }

    /// A member binds its client port at its start, but serves it only once it is ready.
    fn unresponsive() -> Silence {
        let error = "it accepts connections, but does not respond within --command-timeout".to_owned();
        Silence { absence: Absence::Unresponsive, error }
    }
}

enum Answer {
    Complete(Vec<Report>),
    /// Lacks what the pages have.
    Partial(Box<Report>),
}

/// Asks the only endpoint of `config`. The first report is that of the member at this address.
pub(super) async fn ask(config: &Config) -> Result<Vec<Report>, AskError> {
    let endpoint = config.tls.endpoint(&config.endpoints[0]);
    let url = endpoint.map_err(|failure| AskError::Silent(Silence::down(failure.text)))?.url;
    let expiry = Box::pin(dial(config, &url)).await.map_err(AskError::Silent)?;

    let connector = config.tls.http_connector();
    let url = url.to_string();
    let page = async |path: &str| {
        let request = http::Request::get(path);
        let page = call(&connector, &url, request, Bytes::new(), config.command_timeout, PAGE_BYTES_MAX);
        Box::pin(page).await.map(|(_, body)| String::from_utf8_lossy(&body).into_owned())
    };
    let (answer, metrics, variables) =
        join3(Box::pin(ask_api(config)), page("/metrics"), page("/debug/vars")).await;

    let mut report = match answer {
        Ok(Answer::Complete(mut reports)) => {
            if let Some(own) = reports.first_mut() {
                own.endpoint = url;
                mark_if_restricted(own);
            }
            return Ok(reports);
        }
        Ok(Answer::Partial(report)) => *report,
        Err(failure) if failure.text == AUTH_FAILED.message => return Err(AskError::Login(failure)),
        Err(failure) => Report { failure: failure.text, ..Report::default() },
    };

    let variables = serde_json::from_str(&variables.unwrap_or_default()).unwrap_or_default();
    add_pages(&mut report, Metrics(metrics.as_deref().unwrap_or_default()), &variables);
    if let Some(expiry) = expiry.filter(|_| !report.metrics.contains(EXPIRY_METRIC)) {
        report.metrics += &format!("{EXPIRY_METRIC} {expiry}\n");
    }

    let Some(header) = report.status.as_ref().and_then(|status| status.header) else {
        return Err(AskError::Silent(match metrics {
            Err(RequestError::Timeout { .. }) => Silence::unresponsive(),
            // The monitoring port of a member that is starting says what the member does.
            Err(RequestError::Refused { code, text, .. }) if code == StatusCode::SERVICE_UNAVAILABLE => {
                Silence { absence: Absence::Unresponsive, error: text }
            }
            // Whatever has accepted the connection may be a member, or a proxy in front of one that has exited.
            _ => Silence { absence: Absence::Unresponsive, error: report.failure },
        }));
    };
    let unix_seconds = unix_time().as_secs() as i64;
    Ok(vec![Report { id: header.member_id, unix_seconds, endpoint: url, ..report }])
}

/// Release 0.2 does not say that the caller is not root, and counts only the keys that the caller may read. It can be
/// told by the paths that it removes.
fn mark_if_restricted(report: &mut Report) {
    if !report.restricted && report.volumes.iter().any(|volume| volume.path.is_empty()) {
        report.restricted = true;
        report.usage = None;
    }
}

/// Returns when the server's certificate expires. Unlike the client, this gives up on a closed port at once.
async fn dial(config: &Config, url: &Url) -> Result<Option<i64>, Silence> {
    let proxy = proxy_for_grpc(url);
    let connect = async |url: &Url, limit: Duration| {
        let dialed = timeout(limit, config.tls.connector.dial(url, proxy.as_ref(), limit, limit)).await;
        dialed.unwrap_or_else(|_| Err(ErrorKind::TimedOut.into()))
    };

    let error = match connect(url, config.command_timeout).await {
        Ok(stream) => return Ok(stream.peer_expiry()),
        Err(error) => error,
    };

    // A connection without TLS tells a closed port or a silent host from a handshake that fails.
    let plain = Url { scheme: url.scheme.trim_end_matches('s').to_owned(), address: url.address.clone() };
    let accepts = url.is_tls() && connect(&plain, PLAIN_DIAL_TIMEOUT).await.is_ok();
    Err(match (accepts, error.kind()) {
        (true, ErrorKind::TimedOut) => Silence::unresponsive(),
        (true, ErrorKind::InvalidData) => Silence::refused(error.to_string()),
        (true, _) => Silence { absence: Absence::Unresponsive, error: error.to_string() },
        (false, ErrorKind::TimedOut) => Silence::down("no connection within --command-timeout".to_owned()),
        (false, _) => Silence::down(error.to_string()),
    })
}

async fn ask_api(config: &Config) -> Result<Answer, Failure> {
    let client = config.connect(config.deadline()).await?;
    let status = client.call(client.maintenance().status(StatusRequest {})).await.map_err(Failure::error)?;

    let client = client.with_deadline(config.deadline() + DIAGNOSIS_TIME);
    if let Ok(response) = client.call(client.inspect().diagnose(DiagnoseRequest { reports: true })).await {
        return Ok(Answer::Complete(response.reports));
    }

    let mut report = Report { status: Some(status), ..Report::default() };
    match client.call(client.cluster().member_list(MemberListRequest { linearizable: false })).await {
        // A proxy lists itself without an id.
        Ok(list) => report.members = list.members.into_iter().filter(|member| member.id != 0).collect(),
        Err(text) => report.failure = text,
    }
    Ok(Answer::Partial(Box::new(report)))
}

fn add_pages(report: &mut Report, metrics: Metrics<'_>, variables: &Value) {
    let Some(published) = metrics.status() else { return };
    let status = report.status.get_or_insert_with(|| published.clone());
    // Behind a load balancer, the pages may be another member's.
    if status.header.map(|header| header.member_id) != published.header.map(|header| header.member_id) {
        return;
    }
    // Status has no quota before etcd 3.6.
    status.db_size_quota = published.db_size_quota;
    report.metrics = metrics.excerpt();

    let arguments = variables["cmdline"].as_array().into_iter().flatten().filter_map(Value::as_str);
    report.settings = settings::from_command_line(&Vec::from_iter(arguments));

    let raft = &variables["raft.status"];
    for (id, progress) in raft["progress"].as_object().into_iter().flatten() {
        let known = u64::from_str_radix(id, 16).ok().zip(progress["match"].as_u64());
        report.progress.extend(known.map(|(id, matched)| Progress { id, matched }));
    }

    let Some(commit) = raft["commit"].as_u64() else { return };
    if status.raft_index == 0 {
        // There was no login, and so no status.
        status.raft_index = commit;
        status.raft_applied_index = raft["applied"].as_u64().unwrap_or(commit);
    }
    // Entries that were committed after the page was made must not count as lag.
    status.raft_index = status.raft_index.min(commit);
}
