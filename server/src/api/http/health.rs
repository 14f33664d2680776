//! Health endpoints: `/health` gives one overall result, `/livez` and `/readyz` run named checks.
//!
//! Checks read like clients, but bypass authorization. Serializable reads do not involve the core, so they return at
//! once even when it is busy. Linearizable reads wait for it, up to the request timeout.

use std::fmt::Write as _;

use http::{Response, StatusCode, header};
use tokio::time::timeout;
use trilith_engine::KeyRange;
use trilith_member::core::Handle;
use trilith_net::http::health::report;
use trilith_net::http::text::{PLAIN, Query, error, with_type};
use trilith_proto::etcdserverpb::AlarmType;
use trilith_rpc::status::{self, Status};
use trilith_state::apply::alarm::Alarms;

/// GET /health. `stall` says why the member diverts its clients, if it does.
pub(super) async fn health(core: &Handle, stall: Option<&str>, query: &Query) -> Response<String> {
    let excluded: Vec<&str> = query.all("exclude").collect();
    let outcome = check_overall(core, stall, &excluded, is_serializable(query)).await;
    let metrics = core.metrics();
    if outcome.is_ok() { &metrics.healthy } else { &metrics.unhealthy }.inc();
    report(outcome)
}

/// Whether a request for `/health` asks only about this member, not about its cluster.
pub(super) fn is_serializable(query: &Query) -> bool {
    query.all("serializable").next() == Some("true")
}

/// Checks the alarms, a stall, the leader and a read, in that order. The error is the reported reason.
async fn check_overall(
    core: &Handle,
    stall: Option<&str>,
    excluded: &[&str],
    serializable: bool,
) -> Result<(), String> {
    let range_error = |status: Status| format!("RANGE ERROR:{}", status.message);
    for alarm in alarms(core).map_err(range_error)? {
        let name = alarm.map_or("UNKNOWN", |alarm| alarm.as_str_name());
        if !excluded.contains(&name) {
            return Err(format!("ALARM {name}"));
        }
    }

    if let Some(reason) = stall.filter(|_| !serializable) {
        return Err(format!("STALLED: {reason}"));
    }
    if !serializable && core.status().leader == 0 {
        return Err("RAFT NO LEADER".to_owned());
    }
    let timeout_error = status::DEADLINE_EXCEEDED;
    if serializable { read(core) } else { read_linearizable(core, timeout_error).await }.map_err(range_error)
}

/// The active alarms of all members. `None` stands for an unknown alarm type.
fn alarms(core: &Handle) -> Result<Vec<Option<AlarmType>>, Status> {
    let alarms = Alarms::restore(core.root().view())?;
    Ok(alarms.list().map(|raised| AlarmType::try_from(raised.alarm).ok()).collect())
}

fn read(core: &Handle) -> Result<(), Status> {
    // One key, as in etcd: the first live key of a range may lie behind millions of deleted ones.
    let one = KeyRange { start: b"\0", end: None };
    match core.root().view().keys(one, 0).and_then(|mut keys| keys.next().transpose()) {
        // A restart would only interrupt the repair. Damage beyond repair raises an alarm.
        Err(error) if error.damaged_page().is_none() => Err(error.into()),
        _ => Ok(()),
    }
}

/// Performs a linearizable read through the core. Fails with `timeout_error` if that takes too long.
async fn read_linearizable(core: &Handle, timeout_error: Status) -> Result<(), Status> {
    timeout(core.request_timeout(), core.read_point_of_core()).await.unwrap_or(Err(timeout_error))?;
    read(core)
}

/// One named health check.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Check {
    DataCorruption,
    SerializableRead,
    LinearizableRead,
    NonLearner,
}

/// Liveness: a failure means that the member should be restarted.
const LIVEZ: &[Check] = &[Check::SerializableRead];
/// Readiness: a failure means that the member should get no traffic.
const READYZ: &[Check] =
    &[Check::DataCorruption, Check::SerializableRead, Check::LinearizableRead, Check::NonLearner];

impl Check {
    fn name(self) -> &'static str {
        match self {
            Check::DataCorruption => "data_corruption",
            Check::SerializableRead => "serializable_read",
            Check::LinearizableRead => "linearizable_read",
            Check::NonLearner => "non_learner",
        }
    }

    async fn run(self, core: &Handle, stall: Option<&str>) -> Result<(), String> {
        let text = |status: Status| status.message.into_owned();
        match self {
            Check::DataCorruption => match alarms(core).map_err(text)?.contains(&Some(AlarmType::Corrupt)) {
                true => Err("alarm activated: CORRUPT".to_owned()),
                false => Ok(()),
            },
            Check::SerializableRead => read(core).map_err(text),
            Check::LinearizableRead => match stall {
                Some(reason) => Err(format!("this member is stalled: {reason}")),
                None => read_linearizable(core, status::TIMEOUT).await.map_err(text),
            },
            Check::NonLearner if core.is_learner() => Err("not supported for learner".to_owned()),
            Check::NonLearner => Ok(()),
        }
    }
}

/// The checks that a path selects.
#[derive(Debug, Clone, Copy)]
pub(super) struct Checks {
    kind: &'static str,
    all: &'static [Check],
    /// Whether the `exclude` parameter applies.
    optional: bool,
}

/// Resolves `/livez`, `/readyz`, or the path of a single check below them.
pub(super) fn checks_of(path: &str) -> Option<Checks> {
    let (kind, one) = match path.strip_prefix('/')?.split_once('/') {
        Some((kind, one)) => (kind, Some(one)),
        None => (&path[1..], None),
    };
    let (kind, all) = match kind {
        "livez" => ("livez", LIVEZ),
        "readyz" => ("readyz", READYZ),
        _ => return None,
    };

    let Some(one) = one else { return Some(Checks { kind, all, optional: true }) };
    let at = all.iter().position(|check| check.name() == one)?;
    Some(Checks { kind, all: &all[at..=at], optional: false })
}

impl Checks {
    /// Runs the checks. The response lists their results if one fails or `verbose` is set.
    pub(super) async fn run(self, core: &Handle, stall: Option<&str>, query: &Query) -> Response<String> {
        let excluded: Vec<&str> = query.all("exclude").filter(|_| self.optional).collect();
        let (mut lines, mut healthy) = (String::new(), true);
        for check in self.all.iter().filter(|check| !excluded.contains(&check.name())) {
            let (name, outcome) = (check.name(), check.run(core, stall).await);
            healthy &= outcome.is_ok();
            core.metrics().observe_health_check(self.kind, name, outcome.is_ok());
            // Writing to a String cannot fail.
            let _ = match outcome {
                Ok(()) => writeln!(lines, "[+]{name} ok"),
                Err(what) => writeln!(lines, "[-]{name} failed: {what}"),
            };
        }
        list_checks(lines, healthy, query)
    }

    /// The response of a member that is not open yet: it is alive, but not ready.
    pub(super) fn while_starting(self, reason: &str, query: &Query) -> Response<String> {
        match self.kind == "livez" {
            true => list_checks(format!("[+]startup in progress: {reason}\n"), true, query),
            false => list_checks(format!("[-]startup failed: still {reason}\n"), false, query),
        }
    }
}

/// The response for checks with these result lines.
fn list_checks(mut lines: String, healthy: bool, query: &Query) -> Response<String> {
    if !healthy {
        log::warn!(reason = lines.as_str(), "status-code" = 503; "Health check error");
        return error(StatusCode::SERVICE_UNAVAILABLE, &lines);
    }

    if query.all("verbose").next().is_none() {
        lines.clear();
    }
    let mut response = with_type(PLAIN, lines + "ok\n");
    let nosniff = header::HeaderValue::from_static("nosniff");
    response.headers_mut().insert(header::X_CONTENT_TYPE_OPTIONS, nosniff);
    response
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_of_checks() {
        let names = |path| {
            let checks = checks_of(path)?;
            Some(checks.all.iter().map(|check| check.name()).collect::<Vec<_>>())
        };
        assert_eq!(names("/livez"), Some(vec!["serializable_read"]));
        assert_eq!(names("/readyz").map(|all| all.len()), Some(4));
        assert_eq!(names("/readyz/non_learner"), Some(vec!["non_learner"]));
        for path in ["", "/", "livez", "/livez/", "/livez/non_learner", "/readyz/x", "/healthz"] {
            assert_eq!(names(path), None, "{path}");
        }
    }
}
