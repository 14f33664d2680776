//! Turns the reports of a cluster's members into findings. `etcdctl doctor` and the console both show them.
//!
//! [`judge`] is a pure function: its callers gather the reports, and the reports carry the time.
//!
//! Invariants:
//! - A report is outside input. Any part may be missing, and a check without its facts finds nothing.
//! - No string of a diagnosis has a control character, and in a command, text from a report is one quoted word.
//! - A fix is a comment for a shell, unless it is a `Remedy`. Only those are commands.
#![forbid(unsafe_code)]

mod agreement;
mod availability;
mod cluster;
mod finding;
mod keys;
mod latency;
mod metrics;
mod notes;
mod operation;
mod quorum;
mod quota;
mod remedy;
pub mod settings;
mod space;
#[cfg(test)]
mod tests;
mod text;
mod votes;

use trilith_proto::trilithpb::{Diagnosis, MemberReport, Report};

use cluster::Cluster;
pub use cluster::is_of_trilith;
pub use finding::CRITICAL;
pub use metrics::Metrics;
pub use notes::WAY_BACK;
pub use remedy::Etcdctl;

/// Judges a cluster. Of several reports about one member, the most complete one counts.
pub fn judge(reports: &[Report], etcdctl: &Etcdctl) -> Diagnosis {
    let cluster = Cluster::of(reports);
    let checks = [availability::check, agreement::check, space::check, latency::check, operation::check];
    let problems = checks.iter().flat_map(|check| check(&cluster)).collect();

    let mut findings = finding::complete(&cluster, problems, etcdctl);
    findings.sort_by_key(|finding| finding.severity != CRITICAL);

    Diagnosis {
        notes: notes::all(&cluster, &findings),
        findings,
        members: cluster.summaries(),
        elections: cluster.elections(),
    }
}

/// Whether a diagnosis would name this member's largest keys. Finding them takes a search.
pub fn lacks_space(report: &Report) -> bool {
    !space::check(&Cluster::of(std::slice::from_ref(report))).is_empty()
}

/// [`judge`] for the reports of release 0.2.
#[doc(hidden)]
pub fn diagnose(reports: &[MemberReport]) -> Diagnosis {
    let reports: Vec<Report> = reports.iter().cloned().map(Report::from).collect();
    judge(&reports, &Etcdctl::default())
}

/// [`lacks_space`] for a report of release 0.2.
#[doc(hidden)]
pub fn needs_largest_keys(report: &MemberReport) -> bool {
    lacks_space(&report.clone().into())
}
