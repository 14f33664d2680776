//! What the writer and all its jobs share. None of it changes.

use std::sync::Arc;
use std::time::Duration;

use trilith_member::core::{Handle, Tap, WallClock};
use trilith_member::metrics::BackupMetrics;
use trilith_objects::Target;

use crate::piece::Settings;

/// When bases are written and deleted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Policy {
    /// The time between two bases of a cluster that changes.
    pub base_interval: Duration,
    /// How far back restores must reach. Zero means without limit.
    pub max_age: Duration,
    /// The most bases that a chain keeps. Zero means without limit.
    pub max_bases: usize,
}

/// The time of the server or of the simulator.
pub trait Clock: WallClock {
    /// Blocks the calling job.
    fn pause(&self, time: Duration);
}

#[derive(Debug)]
pub(super) struct Context {
    pub(super) target: Arc<dyn Target>,
    pub(super) clock: Arc<dyn Clock>,
    pub(super) tap: Arc<Tap>,
    pub(super) member: Handle,
    pub(super) settings: Settings,
    pub(super) policy: Policy,
    /// The member was started with `--force-new-cluster`, perhaps from a copy of one that still writes its chain.
    pub(super) is_fork: bool,
}

impl Context {
    pub(super) fn metrics(&self) -> &BackupMetrics {
        self.member.metrics().backup()
    }

    /// The time since a reading of the wall clock.
    pub(super) fn since(&self, micros: u64) -> Duration {
        Duration::from_micros(self.clock.micros().saturating_sub(micros))
    }
}
