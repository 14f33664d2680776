//! Latency samples and their percentiles.

use std::time::Duration;

/// The latencies of one kind of client.
#[derive(Debug, Clone, Default)]
pub(crate) struct Waits {
    micros: Vec<u64>,
}

impl Waits {
    pub(crate) fn add(&mut self, wait: Duration) {
        self.micros.push(wait.as_micros() as u64);
    }

    pub(crate) fn describe(&mut self) -> String {
        self.micros.sort_unstable();
        let at = |q: f64| self.micros[((self.micros.len() - 1) as f64 * q) as usize] as f64 / 1000.0;
        format!(
            "{:6} answers, p50 {:6.2} ms, p99 {:6.2} ms, p99.9 {:7.2} ms, longest {:7.2} ms",
            self.micros.len(),
            at(0.5),
            at(0.99),
            at(0.999),
            at(1.0)
        )
    }
}
