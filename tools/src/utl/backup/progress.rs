//! The progress bar of a replay. It follows one stage after another: those of a base, and then the segments.

use std::cell::Cell;

use indicatif::ProgressBar;
use trilith_backup::BaseStage;
use trilith_telemetry::log_value::human_bytes;

use crate::terminal::{BYTES_OF_TOTAL, label_bar, progress_bar};

#[derive(Clone, Copy, PartialEq, Eq)]
enum Stage {
    Base(BaseStage),
    Segments,
}

/// Dropping it erases the bar.
pub(super) struct ReplayProgress {
    bar: ProgressBar,
    stage: Cell<Option<Stage>>,
    /// The bytes that were read from the target before the first segment.
    bytes_before: Cell<u64>,
}

impl ReplayProgress {
    pub(super) fn new() -> ReplayProgress {
        ReplayProgress { bar: progress_bar(0), stage: Cell::new(None), bytes_before: Cell::new(0) }
    }

    pub(super) fn base(&self, stage: BaseStage, done: u64, total: u64) {
        let action = match stage {
            BaseStage::Download => "unpacking the backup's base",
            BaseStage::Import => "loading the backup's base",
        };
        self.enter(Stage::Base(stage), action, BYTES_OF_TOTAL, total);
        // After a damaged base, the next one has the same stage.
        self.bar.set_length(total);
        self.bar.set_position(done);
    }

    /// Counts a segment. The listing gives the number of `remaining` ones, but not their sizes.
    pub(super) fn segment(&self, remaining: usize, read_bytes: u64) {
        let figures = "{wide_bar} {pos} of {len}{msg}{left}";
        if self.enter(Stage::Segments, "replaying segments", figures, remaining as u64) {
            self.bytes_before.set(read_bytes);
        }
        self.bar.set_length(self.bar.position() + remaining as u64);
        self.bar.set_message(format!(", {}", human_bytes(read_bytes - self.bytes_before.get())));
        self.bar.inc(1);
    }

    /// Returns whether the stage has changed.
    fn enter(&self, stage: Stage, action: &str, figures: &str, len: u64) -> bool {
        let is_new = self.stage.replace(Some(stage)) != Some(stage);
        if is_new {
            // Each call may draw the bar, which must not show one stage's figures under another's label.
            label_bar(&self.bar, action, "");
            self.bar.reset();
            self.bar.set_length(len);
            label_bar(&self.bar, action, figures);
        }
        is_new
    }
}

impl Drop for ReplayProgress {
    fn drop(&mut self) {
        self.bar.finish_and_clear();
    }
}
