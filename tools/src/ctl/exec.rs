//! Runs the programs that `lock` and `watch` start, and words their failures as Go does.

use std::io::{self, ErrorKind};
use std::os::unix::process::ExitStatusExt;
use std::process::{self, Command, ExitStatus};

use rustix::process::{Pid, Signal, WaitId, WaitIdOptions, kill_process, waitid};
use tokio::task::{JoinHandle, spawn_blocking};
use trilith_gocompat::os_error_text;

use crate::exit::Failure;
use crate::open_files;
use crate::terminal::print_err;

/// Runs a program to its end. The error has its exit code.
pub(super) async fn run(command: Command) -> Result<(), Failure> {
    Child::spawn(command)?.wait().await
}

/// A program that was started.
pub(super) struct Child {
    process: process::Child,
    /// Finishes when the process has ended. It does not reap the process, so no other one can get its id.
    ended: JoinHandle<()>,
}

impl Child {
    pub(super) fn spawn(mut command: Command) -> Result<Child, Failure> {
        let process = open_files::spawn(&mut command).map_err(|error| not_started(&command, &error))?;
        let (pid, options) = (Pid::from_child(&process), WaitIdOptions::EXITED | WaitIdOptions::NOWAIT);
        // After an error, reaping the process reports it.
        let ended = spawn_blocking(move || {
            let _ = rustix::io::retry_on_intr(|| waitid(WaitId::Pid(pid), options));
        });
        Ok(Child { process, ended })
    }

    /// Waits for the end. The error has the exit code. Cancel safe; once it has returned, the value must not be used.
    pub(super) async fn wait(&mut self) -> Result<(), Failure> {
        (&mut self.ended).await.map_err(Failure::error)?;
        let status = self.process.wait().map_err(Failure::error)?;
        if status.success() { Ok(()) } else { Err(failure(status)) }
    }

    /// Sends SIGTERM.
    pub(super) fn terminate(&self) {
        if let Err(error) = kill_process(Pid::from_child(&self.process), Signal::TERM) {
            print_err(format_args!("cannot send SIGTERM to process {}: {error}", self.process.id()));
        }
    }
}

fn not_started(command: &Command, error: &io::Error) -> Failure {
    let name = command.get_program().to_string_lossy();
    if error.kind() == ErrorKind::NotFound && !name.contains('/') {
        return Failure::error(format_args!("exec: {name:?}: executable file not found in $PATH"));
    }
    Failure::error(format_args!("fork/exec {name}: {}", os_error_text(error)))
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
