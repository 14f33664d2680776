//! Turns the reports of a cluster's members into findings. `etcdctl doctor` and the console both show them.
//!
//! [`diagnose`] is a pure function: its callers gather the reports, and the reports carry the time.
//!
//! Invariants:
//! - A report is outside input. Any part may be missing, and a check without its facts finds nothing.
//! - No string of a diagnosis has a control character. In a command, text from a report is one quoted word.
#![forbid(unsafe_code)]

mod agreement;
mod availability;
mod cluster;
mod finding;
mod latency;
mod metrics;
mod notes;
mod operation;
pub mod settings;
mod space;
#[cfg(test)]
mod tests;

use trilith_proto::trilithpb::{Diagnosis, MemberReport};

use cluster::Cluster;
pub use finding::CRITICAL;
pub use metrics::Metrics;

/// Judges a cluster. Of several reports about one member, the most complete one counts.
pub fn diagnose(reports: &[MemberReport]) -> Diagnosis {
    let cluster = Cluster::of(reports);
    let checks = [availability::check, agreement::check, space::check, latency::check, operation::check];
    let mut findings: Vec<_> = checks.iter().flat_map(|check| check(&cluster)).collect();
    findings.sort_by_key(|finding| finding.severity != CRITICAL);

    Diagnosis {
        notes: notes::all(&cluster, &findings),
        findings,
        members: cluster.summaries(),
        elections: cluster.elections(),
    }
}

/// Whether a diagnosis would name this member's largest keys. Finding them takes a search.
pub fn needs_largest_keys(report: &MemberReport) -> bool {
    !space::check(&Cluster::of(std::slice::from_ref(report))).is_empty()
}
