//! Lets a watch stream with a backlog limit the writes that this member's clients add to it.
//!
//! A limit admits some more writes to the log, and then none until it is dropped. So a few writers never wait, and
//! many proceed at the pace of the stream. Entries of other members, and the member's own duties, are not limited.

use std::collections::BTreeSet;

/// A write counts once for each started block of this size.
const WRITE_UNIT_BYTES: usize = 8 << 10;

/// Identifies a limit: the number of admitted writes at which it is reached, and a serial number.
pub(super) type LimitId = (usize, u64);

#[derive(Debug, Default)]
pub(super) struct WriteLimits {
    limits: BTreeSet<LimitId>,
    serial: u64,
    admitted: usize,
}

impl WriteLimits {
    pub(super) fn add(&mut self, writes: usize) -> LimitId {
        self.serial += 1;
        let id = (self.admitted + writes, self.serial);
        self.limits.insert(id);
        id
    }

    /// Returns whether writes may have waited for this limit, and can now go on.
    pub(super) fn remove(&mut self, id: LimitId) -> bool {
        self.limits.remove(&id);
        id.0 <= self.admitted && !self.is_reached()
    }

    pub(super) fn is_reached(&self) -> bool {
        self.limits.first().is_some_and(|(limit, _)| *limit <= self.admitted)
    }

    pub(super) fn count(&mut self, write_bytes: usize) {
        self.admitted += write_bytes.div_ceil(WRITE_UNIT_BYTES);
    }
}
