//! Runs a program as the first process of a PID namespace, as a container does. The kernel delivers to that process
//! only the signals that it has a handler for.

use std::process::Command;
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, kill_process};

use crate::machine::skip;
use crate::process::Process;

/// `env` undoes the ignoring of SIGINT and SIGQUIT in a shell's background job.
const UNSHARE_ARGS: [&str; 5] = ["--map-root-user", "--pid", "--kill-child", "env", "--default-signal"];
/// How long a process may take to end after a signal.
const EXIT_TIMEOUT: Duration = Duration::from_secs(20);
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// The first process of a namespace. It is killed when the value is dropped.
#[derive(Debug)]
pub struct FirstProcess {
    /// `unshare`, which passes on the standard error and the exit code of the program.
    pub parent: Process,
}

impl FirstProcess {
    /// Starts a program. If this user cannot create the namespace, reports that the test is skipped, and returns None.
    pub fn spawn(program: &str, args: &[&str]) -> Option<FirstProcess> {
        let trial = Command::new("unshare").args(UNSHARE_ARGS).arg("true").output();
        if !trial.is_ok_and(|output| output.status.success()) {
            skip("this user cannot create a PID namespace");
            return None;
        }

        let mut command = Command::new("unshare");
        command.args(UNSHARE_ARGS).arg(program).args(args);
        Some(FirstProcess { parent: Process::spawn(command) })
    }

    /// Sends a signal to the program, which must be running. Returns its exit code, or None if it does not exit.
    pub fn stop(mut self, signal: Signal) -> Option<i32> {
        let id = self.parent.id();
        let children = std::fs::read_to_string(format!("/proc/{id}/task/{id}/children"));
        let child = children.ok().and_then(|list| Pid::from_raw(list.trim().parse().ok()?));
        kill_process(child.expect("the program runs"), signal).expect("the program runs");

        let started = Instant::now();
        while started.elapsed() < EXIT_TIMEOUT {
            if let Some(status) = self.parent.try_wait().expect("the process is a child") {
                return status.code();
            }
            std::thread::sleep(POLL_INTERVAL);
        }
        None
    }
}
