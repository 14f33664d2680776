//! Runs the programs that `lock` and `watch` start, and words their failures as Go does.

use std::io::ErrorKind;
use std::os::unix::process::ExitStatusExt;
use std::process::{Command, ExitStatus};

use rustix::process::Signal;

use super::snapshot::os_error_text;
use crate::exit::Failure;

/// Runs a program to its end. The error has its exit code.
pub(super) async fn run(mut command: Command) -> Result<(), Failure> {
    let name = command.get_program().to_string_lossy().into_owned();
    match tokio::task::spawn_blocking(move || command.status()).await.map_err(Failure::error)? {
        Ok(status) if status.success() => Ok(()),
        Ok(status) => Err(failure(status)),
        Err(error) if error.kind() == ErrorKind::NotFound && !name.contains('/') => {
            Err(Failure::error(format_args!("exec: {name:?}: executable file not found in $PATH")))
        }
        Err(error) => Err(Failure::error(format_args!("fork/exec {name}: {}", os_error_text(&error)))),
    }
}

fn failure(status: ExitStatus) -> Failure {
    let Some(number) = status.signal() else {
        let code = status.code().and_then(|code| u8::try_from(code).ok()).unwrap_or(1);
        return Failure { code, text: format!("exit status {code}") };
    };
    let name = match Signal::from_named_raw(number) {
        Some(Signal::HUP) => "hangup",
        Some(Signal::INT) => "interrupt",
        Some(Signal::QUIT) => "quit",
        Some(Signal::ABORT) => "aborted",
        Some(Signal::KILL) => "killed",
        Some(Signal::SEGV) => "segmentation fault",
        Some(Signal::PIPE) => "broken pipe",
        Some(Signal::TERM) => "terminated",
        _ => &format!("signal {number}"),
    };
    // Go reports the exit code -1 for a signal.
    Failure { code: u8::MAX, text: format!("signal: {name}") }
}
