//! The command line tools `etcdctl`, `etcdutl` and `benchmark`. Their binaries only call this library.
//!
//! The tools have the command line of etcd's tools: the same commands, flags, environment variables, output bytes and
//! exit codes. They do not depend on the server: they use only etcd's protocol and the files of a data directory.
#![forbid(unsafe_code)]

pub mod bench;
mod client;
mod commands;
mod completion;
pub mod ctl;
mod exit;
mod global_flags;
mod gojson;
mod key_pattern;
mod key_range;
mod load;
mod login;
mod open_files;
mod print;
mod signals;
mod srv;
mod stream;
mod terminal;
mod transport;
pub mod utl;

pub use exit::Failure;

use std::process::ExitCode;

/// Runs a tool with the process's arguments. Prints its error to standard error, and returns the exit code.
pub fn main(tool: impl FnOnce(Vec<Vec<u8>>) -> Result<(), Failure>) -> ExitCode {
    open_files::raise_limit();
    client::logger::install();

    let prepared = trilith_process::signals::exit_on_signals_if_first_process().map_err(Failure::error);
    match prepared.and_then(|()| tool(arguments())) {
        Ok(()) => ExitCode::SUCCESS,
        Err(failure) => {
            if !failure.text.is_empty() {
                terminal::print_err(format_args!("Error: {}", failure.text));
            }
            ExitCode::from(failure.code)
        }
    }
}

/// The command line arguments without the program's name. They are bytes, because keys and values may not be UTF-8.
fn arguments() -> Vec<Vec<u8>> {
    use std::os::unix::ffi::OsStringExt;
    std::env::args_os().skip(1).map(OsStringExt::into_vec).collect()
}
