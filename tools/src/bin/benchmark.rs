//! `benchmark`: etcd's load generator. It reports throughput and latencies.

use std::process::ExitCode;

fn main() -> ExitCode {
    trilith_tools::main(trilith_tools::bench::run)
}
