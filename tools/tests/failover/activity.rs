//! The output of `slow` in a terminal and in a pipe.

use trilith_proto::trilithpb::{SlowRequest, SlowRequestsResponse};

use super::*;

/// Runs `etcdctl` in a terminal of 80 columns, and returns its output. None if util-linux's `script` is missing.
fn on_terminal(endpoint: &str, line: &str) -> Option<String> {
    let mut command = Command::new("script");
    command.env_clear().env("PATH", "/usr/bin:/bin").env("ETCDCTL", env!("CARGO_BIN_EXE_etcdctl"));
    let shell_line =
        format!("stty cols 80 && \"$ETCDCTL\" --endpoints={endpoint} --command-timeout=60s {line}");
    let output =
        command.args(["--quiet", "--return", "--command", &shell_line, "/dev/null"]).output().ok()?;
    assert!(output.status.success(), "{output:?}");
    Some(String::from_utf8(output.stdout).unwrap())
}

#[test]
fn slow_ends_with_a_summary_in_a_terminal() {
    let request = |method: &str, log_millis: u64, quorum_millis: u64| SlowRequest {
        method: method.to_owned(),
        total_micros: (log_millis + quorum_millis) * 1000,
        log_micros: log_millis * 1000,
        quorum_micros: quorum_millis * 1000,
        ..Default::default()
    };
    let requests = vec![request("KV/Put", 100, 50), request("KV/Range", 0, 900), request("KV/Put", 200, 50)];
    let mock = Mock::start(&[]);
    mock.always("SlowRequests", answer(SlowRequestsResponse { requests, ..Default::default() }));
    let endpoint = &mock.endpoints[0];

    for format in ["simple", "table"] {
        let Some(text) = on_terminal(endpoint, &format!("slow -w {format}")) else {
            return trilith_testkit::skip("script is not installed");
        };
        assert!(text.lines().all(|line| line.chars().count() <= 80), "{text}");

        let summary = text.split_once("Summary").unwrap_or_default().1.replace('│', "");
        let rows = summary.lines().filter(|line| line.contains(endpoint));
        let rows = Vec::from_iter(rows.map(|row| Vec::from_iter(row.split_whitespace().skip(1)).join(" ")));
        assert_eq!(rows, ["KV/Range 1 900.0 quorum 100%", "KV/Put 2 250.0 log 75%"], "{text}");
    }

    let (_, piped) = ctl(&mock.endpoints[..1], "slow");
    assert_eq!(piped.lines().count(), 4, "{piped}");
}
