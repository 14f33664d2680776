//! The error that ends a member's process, and whether a new start can recover from it.

use trilith_member::error::Fatal;
use trilith_member::quarantine::Cause;

#[derive(Debug)]
pub(super) struct Failure {
    pub(super) message: String,
    /// The next start recovers: the member has recorded that it lost entries, or has given up an unused id.
    pub(super) needs_restart: bool,
    /// Discovery has found the cluster full, and --discovery-fallback asks for a proxy instead.
    pub(super) needs_proxy: bool,
    /// The cluster has removed this member. As in etcd, the exit status is then 0.
    pub(super) is_removed: bool,
}

impl From<String> for Failure {
    fn from(message: String) -> Failure {
        Failure { message, needs_restart: false, needs_proxy: false, is_removed: false }
    }
}

impl From<Fatal> for Failure {
    fn from(error: Fatal) -> Failure {
        // Without the record, the next start would only fail in the same way.
        let needs_restart = match &error {
            Fatal::Quarantine(found) => found.cause == Cause::LostEntries && found.marker.exists(),
            _ => false,
        };
        Failure { needs_restart, ..error.with_advice().into() }
    }
}
