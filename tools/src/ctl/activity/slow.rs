//! `slow`: the recent slow requests of all endpoints, newest first.

use std::cmp::Reverse;
use std::time::Duration;

use trilith_gocompat::format_duration;
use trilith_gocompat::pflag::Flag;
use trilith_proto::trilithpb::{SlowRequest, SlowRequestsRequest};
use trilith_telemetry::log_value::Timestamp;

use super::{CLUSTER_FLAG, Members, caller_text, range_text, text};
use crate::ctl::Session;
use crate::ctl::inspect::output::{Output, size};
use crate::exit::Failure;
use crate::terminal::{print_err, print_out};

pub(crate) static SLOW_FLAGS: &[Flag] = &[CLUSTER_FLAG];

const TITLES: [&str; 14] = [
    "START", "ENDPOINT", "METHOD", "OUTCOME", "SIZE", "TOTAL MS", "QUEUE", "LOG", "QUORUM", "APPLY", "DISK",
    "SEND", "KEY", "CALLER",
];

pub(in crate::ctl) async fn slow(session: &Session) -> Result<(), Failure> {
    let (output, mut members) = (Output::of(&session.printer)?, Members::of(session, "slow").await?);
    let answers = members
        .ask_all(
            async |client| client.inspect().slow_requests(SlowRequestsRequest {}).await,
            |answer| answer.header,
        )
        .await?;

    let all = answers
        .found
        .iter()
        .flat_map(|(endpoint, answer)| answer.requests.iter().map(move |one| (endpoint, one)));
    let mut all = Vec::from_iter(all);
    all.sort_by_key(|(_, request)| Reverse(request.start_unix_millis));

    if output == Output::Json {
        answers.print_json("trilithpb.SlowRequestsResponse")?;
    } else if all.is_empty() {
        let threshold = answers.found.iter().map(|(_, answer)| answer.threshold_micros).max().unwrap_or(0);
        print_err(format_args!(
            "No request took longer than {}.",
            format_duration(Duration::from_micros(threshold))
        ));
    } else {
        let rows = Vec::from_iter(all.into_iter().map(|(endpoint, request)| row(endpoint, request)));
        print_out(output.table(&TITLES, &rows).as_bytes())?;
    }
    answers.finish()
}

fn row(endpoint: &str, request: &SlowRequest) -> Vec<String> {
    let start = Timestamp::utc(Duration::from_millis(request.start_unix_millis.max(0) as u64)).to_string();
    let start = format!("{}Z", start.split('.').next().unwrap_or_default());
    let bytes = size(request.received_bytes.saturating_add(request.sent_bytes));
    let times = [
        request.total_micros,
        request.queue_micros,
        request.log_micros,
        request.quorum_micros,
        request.apply_micros,
        request.disk_read_micros,
        request.send_micros,
    ];

    let mut row = vec![start, text(endpoint), text(&request.method), text(&request.outcome), bytes];
    row.extend(times.map(|micros| format!("{:.1}", micros as f64 / 1000.0)));
    row.extend([range_text(&request.key, &request.range_end), caller_text(request.caller.as_ref())]);
    row
}
