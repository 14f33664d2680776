//! Latency samples and their percentiles.

use std::time::Duration;

/// The latencies of one kind of client.
#[derive(Debug, Clone, Default)]
pub(crate) struct Latencies {
    micros: Vec<u64>,
}

impl Latencies {
    pub(crate) fn add(&mut self, latency: Duration) {
        self.micros.push(latency.as_micros() as u64);
    }

    pub(crate) fn describe(&mut self) -> String {
        self.micros.sort_unstable();
        let quantile = |q: f64| self.micros[((self.micros.len() - 1) as f64 * q) as usize] as f64 / 1000.0;
        format!(
            "{:6} answers, p50 {:6.2} ms, p99 {:6.2} ms, p99.9 {:7.2} ms, longest {:7.2} ms",
            self.micros.len(),
            quantile(0.5),
            quantile(0.99),
            quantile(0.999),
            quantile(1.0)
        )
    }
}
