//! Records which processes have written a store's history, so that a salvage can tell its leaves from foreign ones.
//!
//! A lost write can expose the blocks of a deleted file. That may be the same store before a restore, or a copy of it
//! that went on: its leaves are intact, and have the same revisions with other content. An id of the file would not
//! do, since a copy shares it. So each opening draws an id, and stamps its leaves with it.

use crate::page::{PageView, get_u32, put_u32};

/// A meta page lists this many of the latest writers.
pub(crate) const WRITERS_MAX: usize = 96;
pub(crate) const WRITER_BYTES: usize = 8;

/// A writer, and one of its checkpoints.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Stamp {
    /// Never 0.
    writer: u32,
    /// The low bits of the checkpoint's number.
    generation: u32,
}

impl Stamp {
    pub(crate) fn new(writer: u32, checkpoint: u64) -> Stamp {
        assert_ne!(writer, 0, "0 ends the list of writers");
        Stamp { writer, generation: checkpoint as u32 }
    }

    /// The stamp as a leaf stores it.
    pub(crate) fn to_bits(self) -> u64 {
        u64::from(self.writer) << u32::BITS | u64::from(self.generation)
    }
}

/// The writers that have led to a checkpoint, oldest first, each with its last change of the history.
#[derive(Debug, Default, Clone, PartialEq, Eq)]
pub(crate) struct Writers(Vec<Stamp>);

impl Writers {
    pub(crate) fn record(&mut self, stamp: Stamp) {
        self.0.retain(|earlier| earlier.writer != stamp.writer);
        if self.0.len() == WRITERS_MAX {
            self.0.remove(0);
        }
        self.0.push(stamp);
    }

    /// Whether an encoded leaf of the history is known to belong to this checkpoint or to one before it.
    pub(crate) fn have_written(&self, leaf: PageView<'_>) -> bool {
        self.0.iter().any(|last| last.writer == leaf.writer() && leaf.generation() <= last.generation.into())
    }

    /// Whether such a leaf is known to come from elsewhere. It is not if its writer may have dropped off the list, or
    /// has only gone on past this checkpoint.
    pub(crate) fn rule_out(&self, leaf: PageView<'_>) -> bool {
        let (Some(oldest), Some(newest)) = (self.0.first(), self.0.last()) else { return false };
        let may_be_forgotten = self.0.len() == WRITERS_MAX && leaf.generation() <= oldest.generation.into();
        !(may_be_forgotten || leaf.writer() == newest.writer || self.have_written(leaf))
    }

    pub(super) fn write(&self, bytes: &mut [u8]) {
        for (stamp, bytes) in self.0.iter().zip(bytes.chunks_mut(WRITER_BYTES)) {
            put_u32(bytes, 0, stamp.generation);
            put_u32(bytes, 4, stamp.writer);
        }
    }

    pub(super) fn read(bytes: &[u8]) -> Writers {
        let stamp = |bytes| Stamp { generation: get_u32(bytes, 0), writer: get_u32(bytes, 4) };
        let all = bytes.chunks(WRITER_BYTES).take(WRITERS_MAX).map(stamp);
        Writers(all.take_while(|stamp| stamp.writer != 0).collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::page::{PAGE, PageMut};

    #[test]
    fn a_leaf_counts_up_to_the_last_checkpoint_of_a_listed_writer() {
        let mut writers = Writers::default();
        for writer in 1..=WRITERS_MAX as u32 + 1 {
            writers.record(Stamp::new(writer, 3));
            writers.record(Stamp::new(writer, 5));
        }
        let mut bytes = [0; PAGE];
        writers.write(&mut bytes);
        assert_eq!(Writers::read(&bytes), writers);

        for (writer, checkpoint, expected) in [(2, 0, true), (2, 5, true), (2, 6, false), (1, 5, false)] {
            PageMut(&mut bytes).stamp(9, Stamp::new(writer, checkpoint).to_bits());
            assert_eq!(writers.have_written(PageView(&bytes)), expected, "{writer}, {checkpoint}");
            assert_eq!(writers.rule_out(PageView(&bytes)), checkpoint == 6, "{writer}, {checkpoint}");
        }
    }
}
