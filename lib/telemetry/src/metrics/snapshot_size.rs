//! Reports what the data would take in etcd. The quota counts compressed values, so a store within its quota may be
//! far too large for an etcd with the same flags.

use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;

use prometheus::IntGauge;

use super::table::Factory;

/// The warning is repeated only after the size has been below this share of the quota.
const RECOVERED_PERCENT: i64 = 90;

/// The size of a snapshot, compared with the quota.
#[derive(Debug)]
pub struct SnapshotSize {
    bytes: IntGauge,
    exceeds_quota: AtomicBool,
    has_warned: AtomicBool,
}

impl SnapshotSize {
    pub(super) fn new(factory: &Factory<'_>) -> SnapshotSize {
        let bytes = factory.gauge("trilith_etcd_db_size_bytes");
        SnapshotSize { bytes, exceeds_quota: false.into(), has_warned: false.into() }
    }

    /// Records the size, and warns when it has grown beyond the quota. A negative quota is no limit.
    pub fn set(&self, bytes: i64, quota: i64) {
        let exceeds_quota = (0..bytes).contains(&quota);
        self.bytes.set(bytes);
        self.exceeds_quota.store(exceeds_quota, Relaxed);

        if exceeds_quota && !self.has_warned.swap(true, Relaxed) {
            log::warn!("etcd-size-bytes" = bytes, "quota-size-bytes" = quota;
                "the data would exceed the quota in etcd, which does not compress, and a snapshot is as large; give \
                 etcd a higher --quota-backend-bytes before it joins this cluster or restores its snapshot");
        } else if bytes < quota / 100 * RECOVERED_PERCENT {
            self.has_warned.store(false, Relaxed);
        }
    }

    /// The size in bytes, if it exceeds this member's quota.
    pub fn beyond_quota(&self) -> Option<i64> {
        self.exceeds_quota.load(Relaxed).then(|| self.bytes.get())
    }
}
