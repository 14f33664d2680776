//! Keeps the store's reserve of disk space filled, and notices when puts would take from it.
//!
//! The space is preallocated ahead of the writes, off the core's thread. So a put is refused while all acknowledged
//! ones still fit into the file.
//!
//! Unwritten changes and replaced leaves take their space only for a while. Puts therefore first wait for checkpoints
//! and shrinking, and are refused only if those do not help.
//!
//! A ballast file would not do: it has to be freed first, and another process could take its space.

use std::time::Duration;

use tokio::sync::oneshot::{self, error::TryRecvError};
use trilith_disk::Open;
use trilith_engine::{RESERVE_BASE_BYTES, ReserveLevel, Store};

use crate::config::Config;

/// How often the disk is measured without writes, since other processes fill it too.
const POLL_INTERVAL: Duration = Duration::from_secs(5);
const RETRY_INTERVAL: Duration = Duration::from_millis(200);
/// The checkpoints that write a change, release the pages that it replaced, and cut them off.
const SETTLING_CHECKPOINTS: u64 = 3;

/// The longest time that puts wait for space. Clients often allow five seconds for a request.
const WAIT_MAX: Duration = Duration::from_secs(3);
/// Readers that pin less than this are not the reason for a lack of space.
const PINNED_BYTES_MIN: u64 = RESERVE_BASE_BYTES / 4;

/// Whether ending the readers would free a good part of a reserve.
pub(crate) fn readers_pin_space(store: &Store) -> bool {
    store.pinned_bytes() >= PINNED_BYTES_MIN || store.is_replaced_file_pinned()
}

/// What happens to requests that need space.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
enum Admission {
    #[default]
    Accept,
    Wait {
        until: Duration,
    },
    Refuse,
}

/// The result of a job.
#[derive(Debug, PartialEq, Eq)]
enum Preallocation {
    Complete {
        free_bytes: u64,
    },
    /// Has the size of the database that a migration from etcd has left, or 0.
    Incomplete {
        etcd_bytes: u64,
    },
}

#[derive(Debug, Default)]
pub(crate) struct Reserve {
    running: Option<oneshot::Receiver<Preallocation>>,
    /// See [`Preallocation::Incomplete`].
    etcd_bytes: u64,
    next_job_at: Duration,
    has_failed: bool,
    /// Whether the last job has failed for lack of space.
    fell_short: bool,
    is_disk_short: bool,
    /// What the last job has left on the disk, or 0 if that is nearly full. None before the first job.
    spare_bytes: Option<u64>,
    has_spare_space: bool,
    requests_space: bool,
    admission: Admission,
    /// The applied index at which a snapshot began to arrive.
    yielded_at: Option<u64>,
    /// Whether the log's second segment needs the room of the large reserve. A log with one segment ends all puts.
    yields_to_log: bool,
    /// The checkpoint after which further ones gain no space.
    settled_checkpoint: u64,
    /// Until then, the file of a replaced store may still be giving up its space.
    settled_at: Duration,
}

impl Reserve {
    /// The reserve of a store that has just replaced another one.
    pub(super) fn after_snapshot(now: Duration) -> Reserve {
        Reserve { settled_at: now + WAIT_MAX, ..Reserve::default() }
    }

    /// Follows the store's changes, and starts a preallocation if one is due.
    pub(crate) fn update(&mut self, now: Duration, store: &Store, config: &Config) {
        self.yielded_at.take_if(|applied| *applied != store.applied().0);
        let mut level = self.plan(store, config);

        if store.dirty_bytes() > 0 {
            self.settled_checkpoint = store.checkpoint_number() + SETTLING_CHECKPOINTS;
        }

        // Only a failed preallocation stops the puts, so the pause after it must end once the store has forgotten it.
        let is_failure_outdated = self.fell_short && !store.reserve_fell_short();
        let is_due = now >= self.next_job_at
            || is_failure_outdated
            || (level != ReserveLevel::Ample && !self.has_failed);
        if is_due && self.running.is_none() {
            let (job, (sender, receiver)) = (store.reserve_job(), oneshot::channel());
            let blocks = job.blocks();
            let disk = config.disk.clone();
            let etcd_path = config.etcd_backup_path();
            let work = move || {
                let result = match job.run() {
                    Some(free_bytes) => Preallocation::Complete { free_bytes },
                    None => {
                        let file = disk.open(&etcd_path, Open::ReadOnly);
                        Preallocation::Incomplete {
                            etcd_bytes: file.map_or(0, |file| file.usage().allocated),
                        }
                    }
                };
                // The member may have stopped meanwhile.
                let _ = sender.send(result);
            };
            if blocks {
                config.runtime.spawn_recovery(Box::new(work))
            } else {
                work()
            }
            self.running = Some(receiver);
        }

        let result = self.running.as_mut().map(oneshot::Receiver::try_recv);
        if let Some(result) = result.filter(|result| *result != Err(TryRecvError::Empty)) {
            let free_bytes = match result {
                Ok(Preallocation::Complete { free_bytes }) => Some(free_bytes),
                Ok(Preallocation::Incomplete { etcd_bytes }) => {
                    if etcd_bytes > self.etcd_bytes {
                        log::warn!(path:% = config.etcd_backup_path().display(), bytes = etcd_bytes;
                            "the disk is nearly full: move etcd's old database elsewhere, or delete it");
                    }
                    self.etcd_bytes = etcd_bytes;
                    None
                }
                Err(_) => None,
            };
            self.running = None;
            self.has_failed = free_bytes.is_none();
            self.fell_short = store.reserve_fell_short();
            let free_bytes_min = config.wal_segment_bytes / 2;
            self.is_disk_short = free_bytes.is_none_or(|free| free < free_bytes_min);
            // Followers need the log's old segments, so those stay while root's reserved blocks last.
            self.requests_space =
                self.has_failed || (self.is_disk_short && store.usable_disk_bytes() < free_bytes_min);
            self.spare_bytes = if self.is_disk_short { Some(0) } else { free_bytes };
            self.next_job_at = now + if self.is_disk_short { RETRY_INTERVAL } else { POLL_INTERVAL };
            level = self.plan(store, config);
            self.has_spare_space = !self.is_disk_short && level == ReserveLevel::Ample;
        }

        self.admit(now, level, store);
    }

    fn admit(&mut self, now: Duration, level: ReserveLevel, store: &Store) {
        // Slow readers end while puts wait, which frees their pages.
        let may_unpin = level == ReserveLevel::Reached && readers_pin_space(store);
        let is_settled = now >= self.settled_at
            && store.checkpoint_number() >= self.settled_checkpoint
            && store.shrink_is_idle()
            && !may_unpin;
        let verdict = if level == ReserveLevel::Reached { Admission::Refuse } else { Admission::Accept };

        self.admission = match self.admission {
            // The snapshot may not fit either, and the peers must go on seeing the full disk.
            Admission::Refuse if self.yielded_at.is_some() => Admission::Refuse,
            _ if level == ReserveLevel::Ample => Admission::Accept,
            _ if is_settled => verdict,
            Admission::Accept if level == ReserveLevel::Reached => Admission::Wait { until: now + WAIT_MAX },
            Admission::Wait { until } if now >= until => verdict,
            // Otherwise it would change with every request.
            unchanged => unchanged,
        };
    }

    fn plan(&self, store: &Store, config: &Config) -> ReserveLevel {
        // Tests with tiny log segments get four of those.
        let base_bytes = RESERVE_BASE_BYTES.min(config.wal_segment_bytes.saturating_mul(4));
        if self.yielded_at.is_some() {
            // A restart still writes a few pages.
            store.yield_reserve(base_bytes / 4);
            ReserveLevel::Ample
        } else if self.yields_to_log {
            store.plan_small_reserve(base_bytes)
        } else {
            store.plan_reserve_beside(base_bytes, self.etcd_bytes)
        }
    }

    /// Gives the reserve to a snapshot that is to replace the store, until the store applies another entry.
    pub(crate) fn yield_to_snapshot(&mut self, store: &Store) {
        self.yielded_at = Some(store.applied().0);
        self.settled_checkpoint = store.checkpoint_number() + SETTLING_CHECKPOINTS;
        self.next_job_at = Duration::ZERO;
    }

    /// Gives the large reserve to a log that lacks its second segment, unless that would not fit even then.
    /// Only other programs would gain from it in that case.
    pub(crate) fn yield_to_log(&mut self, segment_bytes: Option<u64>, store: &Store) {
        let helps = segment_bytes.is_some_and(|bytes| bytes <= store.room_beside_small_reserve());
        if helps && !self.yields_to_log {
            self.settled_checkpoint = store.checkpoint_number() + SETTLING_CHECKPOINTS;
        }
        self.yields_to_log = helps;
    }

    /// Whether a snapshot or the log has been given the reserve.
    pub(crate) fn has_yielded(&self) -> bool {
        self.yielded_at.is_some() || self.yields_to_log
    }

    /// The most bytes of large puts that may be under way. Those cannot be refused any more, so they must fit into the
    /// disk's free space, or else into the reserve.
    pub(crate) fn in_flight_bytes_max(&self) -> usize {
        // The log may take the other half.
        self.spare_bytes.map_or(usize::MAX, |spare| (spare / 2).max(RESERVE_BASE_BYTES / 4) as usize)
    }

    /// Whether the last preallocation has completed the reserve, and left space on the disk.
    pub(crate) fn has_spare_space(&self) -> bool {
        self.has_spare_space
    }

    /// Whether puts neither wait nor are refused.
    pub(crate) fn accepts_puts(&self) -> bool {
        self.admission == Admission::Accept
    }

    /// Whether puts must be refused.
    pub(crate) fn is_reached(&self) -> bool {
        self.admission == Admission::Refuse
    }

    /// Whether puts must wait until they are either accepted or refused.
    pub(crate) fn delays_puts(&self) -> bool {
        matches!(self.admission, Admission::Wait { .. })
    }

    /// Whether puts lack space while readers pin a good part of a reserve.
    pub(crate) fn is_pinned(&self, store: &Store) -> bool {
        !self.accepts_puts() && readers_pin_space(store)
    }

    /// Whether the store's disk was found full or nearly so since the last call.
    pub(super) fn take_request_for_space(&mut self) -> bool {
        std::mem::take(&mut self.requests_space)
    }

    /// Whether a checkpoint may lower the need for space. Unwritten changes count before their compression, and held
    /// pages may be at the end of the file.
    pub(super) fn wants_checkpoint(&self, store: &Store, age: Duration) -> bool {
        let is_unsettled = store.checkpoint_number() < self.settled_checkpoint;
        if self.delays_puts() {
            let may_unpin = self.is_pinned(store) && age >= RETRY_INTERVAL;
            return is_unsettled || store.shrink_wants_checkpoint() || may_unpin;
        }

        let is_settling = is_unsettled && age >= RETRY_INTERVAL;
        (self.has_failed || self.has_yielded())
            && (is_settling || (store.pinned_bytes() > 0 && age >= POLL_INTERVAL))
    }
}
