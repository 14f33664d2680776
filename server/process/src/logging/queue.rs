//! A bounded queue of log lines between the threads that log and the thread that writes to the outputs.
//!
//! Neither a paused terminal nor a log rotation delays the threads that serve requests. If the queue is full, new
//! lines are dropped and counted.

use std::io::Write as _;
use std::sync::{Condvar, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use super::format::Line;
use super::sinks::Sink;

/// Largest size of the lines in the queue.
const QUEUE_BYTES_MAX: usize = 4 << 20;
/// Size of a line without its text.
const LINE_BYTES: usize = size_of::<Line>();

#[derive(Debug, Default)]
struct State {
    lines: Vec<Line>,
    bytes: usize,
    dropped: u64,
    /// The writer has taken lines from the queue, and is writing them.
    writing: bool,
}

/// The queue. Any thread may push lines; one thread runs [`Queue::write_all`].
#[derive(Debug, Default)]
pub(super) struct Queue {
    state: Mutex<State>,
    /// Signals that the queue is no longer empty.
    filled: Condvar,
    /// Signals that all lines are written.
    drained: Condvar,
}

impl Queue {
    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn push(&self, line: Line) {
        let bytes = line.text.len() + LINE_BYTES;
        let mut state = self.state();
        if state.bytes + bytes > QUEUE_BYTES_MAX {
            state.dropped += 1;
            return;
        }

        state.bytes += bytes;
        state.lines.push(line);

        let writer_is_idle = state.lines.len() == 1 && !state.writing;
        drop(state);
        if writer_is_idle {
            self.filled.notify_one();
        }
    }

    /// Waits until all lines are written, for at most `timeout`.
    pub(super) fn flush(&self, timeout: Duration) {
        let busy = |state: &mut State| state.writing || !state.lines.is_empty();
        let waited = self.drained.wait_timeout_while(self.state(), timeout, busy);
        // The caller ends the process either way, so the outcome makes no difference.
        drop(waited);
    }

    /// Writes lines to the outputs and never returns. If an output fails, the line goes to standard error.
    pub(super) fn write_all(&self, mut outputs: Vec<Sink>) {
        loop {
            let (lines, dropped) = self.take();
            for line in &lines {
                for output in &mut outputs {
                    if output.write(line).is_err() {
                        // If this fails as well, there is no place left to report it.
                        let _ = std::io::stderr().write_all(line.text.as_bytes());
                    }
                }
            }
            if dropped > 0 {
                log::warn!(lines = dropped; "dropped log lines: the log outputs are too slow");
            }
        }
    }

    /// Waits for lines and takes them all. Also returns how many were dropped since the last call.
    fn take(&self) -> (Vec<Line>, u64) {
        let mut state = self.state();
        state.writing = false;
        if state.lines.is_empty() {
            self.drained.notify_all();
        }
        let mut state = self
            .filled
            .wait_while(state, |state| state.lines.is_empty())
            .unwrap_or_else(PoisonError::into_inner);
        state.writing = true;
        state.bytes = 0;
        (std::mem::take(&mut state.lines), std::mem::take(&mut state.dropped))
    }
}

#[cfg(test)]
mod tests {
    use std::os::fd::OwnedFd;
    use std::sync::Arc;

    use log::Level;

    use super::*;

    fn line(bytes: usize) -> Line {
        Line { level: Level::Info, package: String::new(), text: "x".repeat(bytes) }
    }

    #[test]
    fn a_full_queue_drops_and_counts_lines() {
        let queue = Queue::default();
        let half = QUEUE_BYTES_MAX / 2 - LINE_BYTES;
        [half, half, 1].into_iter().for_each(|bytes| queue.push(line(bytes)));
        let (lines, dropped) = queue.take();
        assert_eq!((lines.len(), dropped), (2, 1));
        queue.push(line(half));
        assert_eq!((queue.take().0.len(), queue.state().dropped), (1, 0));
    }

    #[test]
    fn a_stalled_output_does_not_block_logging() {
        let (reader, writer) = std::io::pipe().unwrap();
        let queue = Arc::new(Queue::default());
        let writer_queue = Arc::clone(&queue);
        std::thread::spawn(move || {
            writer_queue.write_all(vec![Sink::File("pipe".into(), OwnedFd::from(writer).into())])
        });
        // The line is larger than the buffer of the unread pipe, so the write blocks.
        queue.push(line(1 << 20));
        while !queue.state().writing {
            std::thread::yield_now();
        }
        [QUEUE_BYTES_MAX / 2; 2].into_iter().for_each(|bytes| queue.push(line(bytes)));
        queue.flush(Duration::from_millis(1));
        let state = queue.state();
        assert_eq!((state.writing, state.lines.len(), state.dropped), (true, 1, 1));
        drop((state, reader));
    }
}
