//! `benchmark`: etcd's load generator. It reports throughput and latencies.

use std::process::ExitCode;

fn main() -> ExitCode {
    trilith_tools::exit_code(trilith_tools::bench::run(trilith_tools::arguments()))
}
