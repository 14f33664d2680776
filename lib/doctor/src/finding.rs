//! Builds findings, and checks their fixes against the state of the whole cluster.

use trilith_proto::trilithpb::Finding;

use crate::cluster::Cluster;
use crate::remedy::{self, Etcdctl, Remedy};
use crate::text::{comment, printable};
use crate::votes;

/// The severity of a finding that makes requests fail now, or puts data at risk.
pub const CRITICAL: &str = "critical";
pub(crate) const WARNING: &str = "warning";
pub(crate) const NOTE: &str = "note";

/// A longer line of evidence is cut off. A key may have a megabyte.
const EVIDENCE_CHARS_MAX: usize = 1000;
/// With one of these findings, a command could fail, reach the wrong cluster, or disarm the wrong alarm.
const BLOCKERS: [&str; 9] = [
    "quorum",
    "cut-off",
    "not-serving",
    "stall",
    "incomplete",
    "cluster-id",
    "member-list",
    "corruption",
    "diverged",
];
/// The advice of these findings is to restart members.
const NEED_RESTARTS: [&str; 7] =
    ["versions", "settings", "dangerous-flag", "quota", "compaction", "slow-disk", "slow-link"];
const NO_MARGIN: &str =
    "Stop no healthy member until all voters are known to be healthy: the quorum may need it.";

/// What a check has found.
pub(crate) struct Problem {
    pub(crate) finding: Finding,
    /// The check has verified that these steps remove the finding. Most findings have none.
    pub(crate) remedies: Vec<Remedy>,
}

pub(crate) fn critical_if(is_critical: bool) -> &'static str {
    if is_critical { CRITICAL } else { WARNING }
}

/// Returns a problem, unless there is no evidence for it. Each line of `advice` becomes a comment.
pub(crate) fn problem(
    severity: &str,
    check: &str,
    summary: &str,
    evidence: impl IntoIterator<Item = String>,
    advice: &[impl AsRef<str>],
) -> Option<Problem> {
    let shortened = |line: String| printable(&String::from_iter(line.chars().take(EVIDENCE_CHARS_MAX)));
    let evidence: Vec<_> = evidence.into_iter().map(shortened).collect();
    if evidence.is_empty() {
        return None;
    }

    let finding = Finding {
        severity: severity.to_owned(),
        check: check.to_owned(),
        summary: printable(summary),
        evidence,
        fix: advice.iter().map(|line| comment(line.as_ref())).collect(),
    };
    Some(Problem { finding, remedies: Vec::new() })
}

/// Completes each finding with its command, or with the reason why its fix must wait.
pub(crate) fn complete(cluster: &Cluster<'_>, problems: Vec<Problem>, etcdctl: &Etcdctl) -> Vec<Finding> {
    // A learner refuses the commands, and an endpoint that has not answered would delay them.
    let voters = cluster.members.iter().filter(|member| !member.status.is_learner);
    let endpoints: Vec<&str> = voters.filter_map(|voter| cluster.endpoint_of(voter.id)).collect();
    let obstacle = obstacle(cluster, &problems, &endpoints);
    let has_no_margin = votes::has_no_margin(cluster);

    let completed = |Problem { mut finding, remedies }| {
        if has_no_margin && NEED_RESTARTS.contains(&finding.check.as_str()) {
            finding.fix.insert(0, comment(NO_MARGIN));
        }
        if !remedies.is_empty() {
            match &obstacle {
                Some(obstacle) => finding.fix.push(comment(obstacle)),
                None => finding.fix.extend(remedy::lines(&remedies, etcdctl, &endpoints)),
            }
        }
        finding
    };
    problems.into_iter().map(completed).collect()
}

fn obstacle(cluster: &Cluster<'_>, problems: &[Problem], endpoints: &[&str]) -> Option<String> {
    let mut checks = problems.iter().map(|problem| problem.finding.check.as_str());
    if let Some(check) = checks.find(|check| BLOCKERS.contains(check)) {
        return Some(format!("Resolve the finding {check} first. Then doctor prints the command."));
    }
    if cluster.reports.iter().any(|report| report.restricted) {
        return Some("Only root may do that. For root, doctor prints the command.".to_owned());
    }

    // The console's reports have no endpoints at all.
    let has_reached_any = cluster.reports.iter().any(|report| !report.endpoint.is_empty());
    (has_reached_any && endpoints.is_empty())
        .then(|| "Only a voter does that. With one among --endpoints, doctor prints the command.".to_owned())
}
