//! Lets a watch stream with a backlog limit the writes that this member's clients add to it.
//!
//! A limit admits some more writes to the log, and then none until it is dropped. So a few writers never wait, and
//! many proceed at the pace of the stream. Entries of other members, and the member's own duties, are not limited.
//! A handover of the leadership pauses writes with a limit of 0.

use std::collections::BTreeSet;

/// A write counts once for each started block of this size.
const WRITE_UNIT_BYTES: usize = 8 << 10;

/// Identifies a limit: a serial number, and the count at which it is reached in each class.
pub(super) type LimitId = (u64, [usize; 2]);

/// Writes of one block and larger ones count separately. One large write can use up a limit, and would then delay
/// small ones, which add little to a backlog.
#[derive(Debug, Default)]
pub(super) struct WriteLimits {
    classes: [SizeClass; 2],
    serial: u64,
}

#[derive(Debug, Default)]
struct SizeClass {
    limits: BTreeSet<(usize, u64)>,
    admitted: usize,
}

impl SizeClass {
    fn is_reached(&self) -> bool {
        self.limits.first().is_some_and(|(limit, _)| *limit <= self.admitted)
    }
}

fn class_of(write_bytes: usize) -> usize {
    usize::from(write_bytes > WRITE_UNIT_BYTES)
}

impl WriteLimits {
    pub(super) fn add(&mut self, writes: usize) -> LimitId {
        self.serial += 1;
        let counts = self.classes.each_mut().map(|class| {
            class.limits.insert((class.admitted + writes, self.serial));
            class.admitted + writes
        });
        (self.serial, counts)
    }

    /// Returns whether writes may have waited for this limit, and can now go on.
    pub(super) fn remove(&mut self, (serial, counts): LimitId) -> bool {
        let mut releases_writes = false;
        for (class, count) in self.classes.iter_mut().zip(counts) {
            class.limits.remove(&(count, serial));
            releases_writes |= count <= class.admitted && !class.is_reached();
        }
        releases_writes
    }

    pub(super) fn holds(&self, write_bytes: usize) -> bool {
        self.classes[class_of(write_bytes)].is_reached()
    }

    pub(super) fn count(&mut self, write_bytes: usize) {
        self.classes[class_of(write_bytes)].admitted += write_bytes.div_ceil(WRITE_UNIT_BYTES);
    }
}
