//! `slow`: the recent slow requests of all endpoints, newest first.
//!
//! A terminal gets a summary after them, since the list may fill many screens, or be too wide for a table.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::Duration;

use trilith_gocompat::format_duration;
use trilith_gocompat::pflag::Flag;
use trilith_proto::trilithpb::{SlowRequest, SlowRequestsRequest};
use trilith_telemetry::log_value::Timestamp;

use super::{CLUSTER_FLAG, Members, caller_text, range_text, text};
use crate::ctl::Session;
use crate::ctl::inspect::output::{Output, size};
use crate::exit::Failure;
use crate::terminal::{columns, print_err, print_out};

pub(crate) static SLOW_FLAGS: &[Flag] = &[CLUSTER_FLAG];

const TITLES: [&str; 14] = [
    "START", "ENDPOINT", "METHOD", "OUTCOME", "SIZE", "TOTAL MS", "QUEUE", "LOG", "QUORUM", "APPLY", "DISK",
    "SEND", "KEY", "CALLER",
];
const SUMMARY_TITLES: [&str; 5] = ["ENDPOINT", "METHOD", "COUNT", "MAX MS", "MAIN PHASE"];
/// The names of the phases, in the order of [`phase_micros`].
const PHASES: [&str; 6] = ["queue", "log", "quorum", "apply", "disk", "send"];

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
        .flat_map(|(endpoint, answer)| answer.requests.iter().map(move |one| (endpoint.as_str(), one)));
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
        let rows = Vec::from_iter(all.iter().map(|(endpoint, request)| row(endpoint, request)));
        print_out(output.table(&TITLES, &rows).as_bytes())?;
        if columns().is_some() {
            print_out(format!("\nSummary\n{}", output.table(&SUMMARY_TITLES, &summary(&all))).as_bytes())?;
        }
    }
    answers.finish()
}

fn row(endpoint: &str, request: &SlowRequest) -> Vec<String> {
    let start = Timestamp::utc(Duration::from_millis(request.start_unix_millis.max(0) as u64)).to_string();
    let start = format!("{}Z", start.split('.').next().unwrap_or_default());
    let bytes = size(request.received_bytes.saturating_add(request.sent_bytes));

    let mut row = vec![start, text(endpoint), text(&request.method), text(&request.outcome), bytes];
    row.push(milliseconds(request.total_micros));
    row.extend(phase_micros(request).map(milliseconds));
    row.extend([range_text(&request.key, &request.range_end), caller_text(request.caller.as_ref())]);
    row
}

fn phase_micros(request: &SlowRequest) -> [u64; PHASES.len()] {
    [
        request.queue_micros,
        request.log_micros,
        request.quorum_micros,
        request.apply_micros,
        request.disk_read_micros,
        request.send_micros,
    ]
}

fn milliseconds(micros: u64) -> String {
    format!("{:.1}", micros as f64 / 1000.0)
}

/// The slow requests of one method at one endpoint. The sums are wide enough for any response.
#[derive(Default)]
struct Group {
    count: usize,
    max_micros: u64,
    total_micros: u128,
    phase_micros: [u128; PHASES.len()],
}

impl Group {
    fn add(&mut self, request: &SlowRequest) {
        self.count += 1;
        self.max_micros = self.max_micros.max(request.total_micros);
        self.total_micros += u128::from(request.total_micros);
        for (sum, micros) in self.phase_micros.iter_mut().zip(phase_micros(request)) {
            *sum += u128::from(micros);
        }
    }

    /// The phase that took the most time, with its share. Empty if no phase was measured.
    fn main_phase(&self) -> String {
        match PHASES.into_iter().zip(self.phase_micros).max_by_key(|(_, micros)| *micros) {
            Some((_, 0)) | None => String::new(),
            Some((name, micros)) => format!("{name} {}%", micros * 100 / self.total_micros.max(micros)),
        }
    }
}

/// A row for each endpoint and method, with the largest sum of times first.
fn summary(requests: &[(&str, &SlowRequest)]) -> Vec<Vec<String>> {
    let mut groups: BTreeMap<(&str, &str), Group> = BTreeMap::new();
    for (endpoint, request) in requests {
        groups.entry((endpoint, &request.method)).or_default().add(request);
    }

    let mut groups = Vec::from_iter(groups);
    groups.sort_by_key(|(_, group)| Reverse(group.total_micros));
    let rows = groups.into_iter().map(|((endpoint, method), group)| {
        vec![
            text(endpoint),
            text(method),
            group.count.to_string(),
            milliseconds(group.max_micros),
            group.main_phase(),
        ]
    });
    rows.collect()
}
