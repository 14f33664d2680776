//! Support for tests on a machine that is busy, or lacks something that they need.

use std::fmt::Display;
use std::io::Write;
use std::time::Duration;

/// The largest factor by which load extends a time limit. Without a bound, a server that spins would raise the load,
/// and so excuse its own delay.
const STRETCH_MAX: f64 = 4.0;

/// Reports that the running test skips some or all of its checks, and why.
pub fn skip(reason: impl Display) {
    // The test harness names each thread after its test.
    let line = format!("skipped in {}: {reason}\n", std::thread::current().name().unwrap_or("a test"));
    // The harness hides what a passing test prints with `eprintln!`, but not this.
    std::io::stderr().write_all(line.as_bytes()).expect("standard error is open");
}

/// Multiplies a time limit by the number of threads that compete for each core, and by four at most. On a quiet
/// machine it is unchanged.
///
/// This is for tests whose subject is a duration. All others wait for events, or compare their order. The result must
/// stay below the timeout or TTL that the test rules out.
pub fn under_load(limit: Duration) -> Duration {
    let threads = competing_threads(&std::fs::read_to_string("/proc/loadavg").unwrap_or_default());
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    limit.mul_f64(stretch(threads, cores))
}

fn stretch(threads: f64, cores: usize) -> f64 {
    (threads / cores as f64).clamp(1.0, STRETCH_MAX)
}

/// The load average of the last minute, or the number of runnable threads if the load has just risen.
fn competing_threads(loadavg: &str) -> f64 {
    let field = |at| loadavg.split([' ', '/']).nth(at).and_then(|field| field.parse().ok()).unwrap_or(0.0);
    f64::max(field(0), field(3))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_higher_of_the_average_and_the_current_load_counts() {
        let loads = ["4.50 9.00 9.00 1/300 77\n", "0.10 9.00 9.00 6/300 77\n", ""].map(competing_threads);
        assert_eq!(loads, [4.5, 6.0, 0.0]);
        assert!(under_load(Duration::from_secs(1)) >= Duration::from_secs(1));
    }

    #[test]
    fn a_limit_grows_with_the_load_per_core_up_to_four_times() {
        assert_eq!([0.0, 2.0, 5.0, 8.0, 500.0].map(|threads| stretch(threads, 2)), [1.0, 1.0, 2.5, 4.0, 4.0]);
    }
}
