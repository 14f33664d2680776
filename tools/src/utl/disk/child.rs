//! Child processes that do not outlive the check.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{self, Command, Stdio};
use std::time::{Duration, Instant};

const POLL_PAUSE: Duration = Duration::from_millis(20);
/// The time that a child gets to create its files, even on a slow disk.
pub(super) const SETUP_TIMEOUT: Duration = Duration::from_secs(60);

/// Finds a program in the directory `first`, or else on PATH.
pub(super) fn find_program(name: &str, first: Option<&Path>) -> Option<PathBuf> {
    let path = std::env::var_os("PATH").unwrap_or_default();
    let dirs = first.map(Path::to_owned).into_iter().chain(std::env::split_paths(&path));
    dirs.filter_map(|dir| std::path::absolute(dir).ok()).map(|dir| dir.join(name)).find(|program| {
        fs::metadata(program).is_ok_and(|found| found.is_file() && found.permissions().mode() & 0o111 != 0)
    })
}

/// A process that is killed when the value is dropped.
pub(super) struct Child {
    process: process::Child,
    /// A shell that kills the process when its input closes, which covers a SIGKILL of the check.
    watchdog: Option<process::Child>,
    log: PathBuf,
}

impl Child {
    /// Starts a command in `dir`. Its output goes to a file there.
    pub(super) fn spawn(command: &mut Command, dir: &Path) -> io::Result<Child> {
        let log = dir.join("output");
        let file = File::create(&log)?;
        command.current_dir(dir).stdin(Stdio::null()).stdout(file.try_clone()?).stderr(file);
        let process = crate::open_files::spawn(command)?;
        let mut shell = Command::new("/bin/sh");
        shell.arg("-c").arg(format!("read line; kill -KILL {}", process.id()));
        // A container may have no shell. Its processes end with it anyway.
        let watchdog = shell.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::null()).spawn().ok();
        Ok(Child { process, watchdog, log })
    }

    /// Waits until the process prints `text`, or without a text until it exits successfully.
    pub(super) async fn wait(&mut self, text: Option<&str>, timeout: Duration) -> io::Result<()> {
        let started = Instant::now();
        while started.elapsed() < timeout {
            let status = self.process.try_wait()?;
            let output = fs::read(&self.log)?;
            let output = String::from_utf8_lossy(&output);
            match status {
                Some(status) if status.success() && text.is_none() => return Ok(()),
                Some(status) => {
                    let last = output.lines().last().unwrap_or_default();
                    return Err(io::Error::other(format!("{status}, after the output {last:?}")));
                }
                None if text.is_some_and(|text| output.contains(text)) => return Ok(()),
                None => tokio::time::sleep(POLL_PAUSE).await,
            }
        }
        Err(io::ErrorKind::TimedOut.into())
    }
}

impl Drop for Child {
    fn drop(&mut self) {
        for process in self.watchdog.iter_mut().chain([&mut self.process]) {
            // Both fail only if the process has ended already.
            let _ = process.kill();
            let _ = process.wait();
        }
    }
}
