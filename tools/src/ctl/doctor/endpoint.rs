//! Asks one address. Trilith returns the reports of all members. For etcd, and when no login is possible, a report is
//! put together from Status, the member list, `/metrics` and `/debug/vars`.

use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join3;
use serde_json::Value;
use tokio::time::timeout;
use trilith_doctor::{Metrics, settings};
use trilith_net::http::client::call;
use trilith_net::outbound::proxy_for_grpc;
use trilith_proto::etcdserverpb::{MemberListRequest, StatusRequest};
use trilith_proto::trilithpb::member_report::Progress;
use trilith_proto::trilithpb::{DiagnoseRequest, MemberReport};
use trilith_rpc::status::AUTH_FAILED;
use trilith_telemetry::log_value::unix_time;

use crate::client::Config;
use crate::exit::Failure;

const PAGE_BYTES_MAX: usize = 16 << 20;
/// How long a member may wait for its peers and search its keys. It adds to `--command-timeout`.
const DIAGNOSIS_TIME: Duration = Duration::from_secs(5);
const EXPIRY_METRIC: &str = "trilith_certificate_expiry_timestamp_seconds{port=\"client\"}";

pub(super) enum AskError {
    /// The user or the password is wrong.
    Login(Failure),
    Silent(String),
}

enum Answer {
    Complete(Vec<MemberReport>),
    /// Lacks what the pages have.
    Partial(Box<MemberReport>),
}

/// Asks the only endpoint of `config`.
pub(super) async fn ask(config: &Config) -> Result<Vec<MemberReport>, AskError> {
    let url =
        config.tls.endpoint(&config.endpoints[0]).map_err(|failure| AskError::Silent(failure.text))?.url;
    let (limit, proxy) = (config.command_timeout, proxy_for_grpc(&url));

    // Unlike the client, this gives up on a closed port at once. It also shows etcd's certificate.
    let expiry = match timeout(limit, config.tls.connector.dial(&url, proxy.as_ref(), limit, limit)).await {
        Ok(stream) => stream.map_err(|error| AskError::Silent(error.to_string()))?.peer_expiry(),
        Err(_) => return Err(AskError::Silent("no connection within --command-timeout".to_owned())),
    };

    let (connector, url) = (config.tls.http_connector(), url.to_string());
    let page = async |path: &str| {
        let page =
            Box::pin(call(&connector, &url, http::Request::get(path), Bytes::new(), limit, PAGE_BYTES_MAX));
        page.await.map(|(_, body)| String::from_utf8_lossy(&body).into_owned()).unwrap_or_default()
    };
    let (answer, metrics, variables) =
        join3(Box::pin(ask_api(config)), page("/metrics"), page("/debug/vars")).await;
    let mut report = match answer {
        Ok(Answer::Complete(reports)) => return Ok(reports),
        Ok(Answer::Partial(report)) => *report,
        Err(failure) if failure.text == AUTH_FAILED.message => return Err(AskError::Login(failure)),
        Err(failure) => MemberReport { failure: failure.text, ..MemberReport::default() },
    };

    add_pages(&mut report, Metrics(&metrics), &serde_json::from_str(&variables).unwrap_or_default());
    if let Some(expiry) = expiry.filter(|_| !report.metrics.contains(EXPIRY_METRIC)) {
        report.metrics += &format!("{EXPIRY_METRIC} {expiry}\n");
    }
    let Some(header) = report.status.as_ref().and_then(|status| status.header) else {
        return Err(AskError::Silent(report.failure));
    };
    Ok(vec![MemberReport { id: header.member_id, unix_seconds: unix_time().as_secs() as i64, ..report }])
}

async fn ask_api(config: &Config) -> Result<Answer, Failure> {
    let client = config.connect(config.deadline()).await?;
    let status = client.call(client.maintenance().status(StatusRequest {})).await.map_err(Failure::error)?;

    let client = client.with_deadline(config.deadline() + DIAGNOSIS_TIME);
    if let Ok(response) = client.call(client.inspect().diagnose(DiagnoseRequest { reports: true })).await {
        return Ok(Answer::Complete(response.reports));
    }

    let mut report = MemberReport { status: Some(status), ..MemberReport::default() };
    match client.call(client.cluster().member_list(MemberListRequest { linearizable: false })).await {
        // A proxy lists itself without an id.
        Ok(list) => report.members = list.members.into_iter().filter(|member| member.id != 0).collect(),
        Err(text) => report.failure = text,
    }
    Ok(Answer::Partial(Box::new(report)))
}

fn add_pages(report: &mut MemberReport, metrics: Metrics<'_>, variables: &Value) {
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
    // Entries that were committed after the page was made must not count as lag.
    status.raft_index = status.raft_index.min(raft["commit"].as_u64().unwrap_or(u64::MAX));
}
