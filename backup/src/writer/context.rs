//! What the writer and all its jobs share. Only the pace changes.

use std::io::{self, BufRead};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use trilith_member::core::{Handle, Tap};
use trilith_member::metrics::BackupMetrics;
use trilith_objects::Target;

use super::pace::{Clock, Pace, Pacer};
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
    /// The pace of long jobs while entries are applied.
    pub(super) pace: Mutex<Pace>,
}

impl Context {
    pub(super) fn metrics(&self) -> &BackupMetrics {
        self.member.metrics().backup()
    }

    pub(super) fn pace(&self) -> MutexGuard<'_, Pace> {
        self.pace.lock().expect("no holder of this lock panics")
    }

    /// A pacer for a job that writes or reads a whole base. It does not pause while the member is idle.
    pub(super) fn pacer(&self) -> Pacer<'_, impl FnMut() -> Pace> {
        let mut applied = self.member.facts().applied;
        Pacer::new(&*self.clock, move || {
            let before = std::mem::replace(&mut applied, self.member.facts().applied);
            if before == applied { Pace::Full } else { *self.pace() }
        })
    }

    /// Stores a piece, and counts it in the metrics. Returns its size.
    pub(super) fn store(&self, name: &str, content: impl BufRead) -> io::Result<u64> {
        let mut counted = content.take(u64::MAX);
        self.target.put(name, &mut counted)?;
        let bytes = u64::MAX - counted.limit();
        self.metrics().written_bytes.inc_by(bytes);
        Ok(bytes)
    }

    /// The time since a reading of the wall clock.
    pub(super) fn since(&self, micros: u64) -> Duration {
        Duration::from_micros(self.clock.micros().saturating_sub(micros))
    }
}
