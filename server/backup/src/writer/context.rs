//! What the writer and all its jobs share.
//!
//! A job can block in the target indefinitely, so it holds nothing that keeps the store open and locked.

use std::io::{self, BufRead};
use std::sync::{Arc, Weak};
use std::time::Duration;

use trilith_engine::Root;
use trilith_member::core::{EntryFeed, Handle, WallClock};
use trilith_member::pace::{Pacer, Urgency};
use trilith_objects::BackupTarget;
use trilith_telemetry::metrics::{BackupMetrics, Metrics};

use crate::encryption::Recipients;
use crate::piece::Settings;

/// The time of the server or of the simulator.
pub trait Clock: WallClock {
    /// Blocks the calling job.
    fn pause(&self, time: Duration);
}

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

/// What a member knows about the beginning of its cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Founding {
    /// The data comes from a restore, from etcd or from an older release.
    WithData,
    /// The cluster may have begun empty.
    Unknown,
    /// It may have begun empty without an operator, through `--trilith-bootstrap`.
    Automatic,
}

#[derive(Debug, Clone)]
pub(super) struct Context {
    pub(super) target: Arc<dyn BackupTarget>,
    pub(super) clock: Arc<dyn Clock>,
    pub(super) feed: Arc<EntryFeed>,
    pub(super) member: Weak<Handle>,
    pub(super) metrics: Arc<Metrics>,
    pub(super) cluster_id: u64,
    pub(super) settings: Settings,
    pub(super) policy: Policy,
    /// None if the member writes unencrypted pieces.
    pub(super) recipients: Option<Recipients>,
    /// The member was started with `--force-new-cluster`, perhaps from a copy of one that still writes its chain.
    pub(super) is_fork: bool,
    pub(super) founding: Founding,
}

impl Context {
    pub(super) fn metrics(&self) -> &BackupMetrics {
        self.metrics.backup()
    }

    /// The id of the recipients, as the names of pieces have it.
    pub(super) fn recipients_id(&self) -> u32 {
        self.recipients.as_ref().map_or(0, Recipients::id)
    }

    /// The published root. None once the writer is gone.
    pub(super) fn root(&self) -> Option<Root> {
        self.member.upgrade().map(|member| member.root())
    }

    pub(super) fn now(&self) -> Duration {
        Duration::from_micros(self.clock.micros())
    }

    /// Pauses between two slices of a job that writes or reads a whole base.
    pub(super) fn pause(&self, pacer: &mut Pacer) {
        let pause = pacer.end(self.now(), self.feed.newest().index, Urgency::Background);
        // A pause is meant to help the writes, but these are waiting for the pages that a base pins.
        let blocks_writes =
            self.member.upgrade().is_some_and(|member| member.pools().budget().readers_block_writes());
        if !blocks_writes {
            self.clock.pause(pause);
        }
        pacer.begin(self.now());
    }

    /// Stores a piece, and counts it in the metrics. Returns its size. A piece that may be huge needs `max_bytes`.
    pub(super) fn store(&self, name: &str, content: impl BufRead, max_bytes: Option<u64>) -> io::Result<u64> {
        let mut counted = content.take(u64::MAX);
        match max_bytes {
            Some(max_bytes) => self.target.put_bounded(name, &mut counted, max_bytes)?,
            None => self.target.put(name, &mut counted)?,
        }
        let bytes = u64::MAX - counted.limit();
        self.metrics().written_bytes.inc_by(bytes);
        Ok(bytes)
    }

    /// The time since the member applied the entry after `index`. Zero if there is none.
    pub(super) fn lag_after(&self, index: u64) -> Duration {
        self.feed.stamp_from(index.saturating_add(1)).map_or(Duration::ZERO, |stamp| self.since(stamp.micros))
    }

    /// The time since a reading of the wall clock.
    pub(super) fn since(&self, micros: u64) -> Duration {
        Duration::from_micros(self.clock.micros().saturating_sub(micros))
    }
}
