//! Converts the report of release 0.2 to the current one.

use crate::trilithpb::{MemberReport, Report};

impl From<MemberReport> for Report {
    fn from(older: MemberReport) -> Report {
        Report {
            id: older.id,
            failure: older.failure,
            running: older.running,
            unix_seconds: older.unix_seconds,
            status: older.status,
            members: older.members,
            metrics: older.metrics,
            earlier_metrics: older.earlier_metrics,
            settings: older.settings,
            progress: older.progress,
            volumes: older.volumes,
            backup: older.backup,
            watcher: older.watcher,
            elections: older.elections,
            errors: older.errors,
            usage: older.usage,
            ..Report::default()
        }
    }
}
