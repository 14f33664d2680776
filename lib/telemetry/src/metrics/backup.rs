//! The metrics of the continuous backup. They exist only on members that have a target.

use prometheus::{IntCounter, IntGauge};

use super::table::Factory;

/// The state of the archive as this member knows it, and this member's own work.
#[derive(Debug)]
#[allow(missing_docs, reason = "the table describes them")]
pub struct BackupMetrics {
    pub age_seconds: IntGauge,
    pub revision: IntGauge,
    pub writing: IntGauge,
    pub bases: IntCounter,
    pub failures: IntCounter,
    pub gaps: IntCounter,
    pub written_bytes: IntCounter,
}

impl BackupMetrics {
    pub(super) fn new(factory: &Factory<'_>) -> BackupMetrics {
        BackupMetrics {
            age_seconds: factory.gauge("trilith_backup_age_seconds"),
            revision: factory.gauge("trilith_backup_revision"),
            writing: factory.gauge("trilith_backup_writing"),
            bases: factory.counter("trilith_backup_bases_total"),
            failures: factory.counter("trilith_backup_failures_total"),
            gaps: factory.counter("trilith_backup_gaps_total"),
            written_bytes: factory.counter("trilith_backup_written_bytes_total"),
        }
    }
}
