//! `etcdctl`: the command line client.

use std::process::ExitCode;

fn main() -> ExitCode {
    trilith_tools::main(trilith_tools::ctl::run)
}
