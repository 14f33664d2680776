//! What the core notes from step to step only to log it.

use std::time::Duration;

use super::followers::Followers;
use super::latency::Syncs;

#[derive(Debug, Default)]
pub(crate) struct Observations {
    pub(super) syncs: Syncs,
    /// How long this step has been applying entries.
    pub(super) applying: Duration,
    pub(super) followers: Followers,
    /// When the next late heartbeat gets a line.
    pub(super) late_heartbeat_at: Duration,
}
