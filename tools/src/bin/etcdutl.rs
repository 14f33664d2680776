//! `etcdutl`: the command line tool for snapshots and data directories.

use std::process::ExitCode;

fn main() -> ExitCode {
    trilith_tools::main(|args| trilith_tools::utl::run(&args))
}
