//! The record of a run: a hash of all events, and optionally each event as a line of text.

use std::fmt;
use std::time::Duration;

/// A hash (similar to FNV-1a) over everything that was recorded.
#[derive(Debug)]
pub struct Trace {
    hash: u64,
    events: u64,
    verbose: bool,
}

impl Trace {
    /// Creates an empty trace. `verbose` also writes each event to standard output.
    pub fn new(verbose: bool) -> Trace {
        Trace { hash: 0xcbf2_9ce4_8422_2325, events: 0, verbose }
    }

    /// Records numbers.
    pub fn number(&mut self, numbers: &[u64]) {
        for number in numbers {
            self.hash = (self.hash ^ number).wrapping_mul(0x0000_0100_0000_01b3).rotate_left(23);
        }
        self.events += 1;
    }

    /// Records bytes.
    pub fn bytes(&mut self, bytes: &[u8]) {
        for chunk in bytes.chunks(8) {
            let mut number = [0; 8];
            number[..chunk.len()].copy_from_slice(chunk);
            self.number(&[u64::from_le_bytes(number)]);
        }
    }

    /// Records an event. `numbers` distinguish it from others; `text` is only printed.
    pub fn event(&mut self, now: Duration, numbers: &[u64], text: fmt::Arguments<'_>) {
        self.number(&[now.as_nanos() as u64]);
        self.number(numbers);
        if self.verbose {
            println!("{:11.6}  {text}", now.as_secs_f64());
        }
    }

    /// Whether events are printed.
    pub fn verbose(&self) -> bool {
        self.verbose
    }

    /// The hash of everything so far, and the number of records.
    pub fn digest(&self) -> (u64, u64) {
        (self.hash, self.events)
    }
}
