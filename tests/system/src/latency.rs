//! Latency samples and their percentiles.

use std::time::Duration;

/// The latencies of one kind of client.
#[derive(Debug, Clone, Default)]
pub struct Latencies {
    micros: Vec<u64>,
}

impl Latencies {
    /// Adds a sample.
    pub fn add(&mut self, latency: Duration) {
        self.micros.push(latency.as_micros() as u64);
    }

    /// The quantile `q` in milliseconds. There must be at least one sample.
    pub fn quantile_ms(&mut self, q: f64) -> f64 {
        self.micros.sort_unstable();
        self.micros[((self.micros.len() - 1) as f64 * q) as usize] as f64 / 1000.0
    }

    /// The count and the percentiles in one line. There must be at least one sample.
    pub fn describe(&mut self) -> String {
        format!(
            "{:6} answers, p50 {:6.2} ms, p99 {:6.2} ms, p99.9 {:7.2} ms, longest {:7.2} ms",
            self.micros.len(),
            self.quantile_ms(0.5),
            self.quantile_ms(0.99),
            self.quantile_ms(0.999),
            self.quantile_ms(1.0)
        )
    }
}
