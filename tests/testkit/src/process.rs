//! Child processes whose log lines a test can wait for.

use std::error::Error;
use std::fs::File;
use std::io::{self, BufRead, BufReader};
use std::os::unix::process::ExitStatusExt;
use std::path::Path;
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::mpsc::{Receiver, RecvTimeoutError, channel};
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, WaitId, WaitIdOptions, kill_process, waitid};

/// The values of `--trilith-io-threads` that tests take in turn: the defaults of small and of large machines.
pub const IO_THREADS: [usize; 2] = [1, 4];
/// How long a line may take. Far more than any needs, even on a busy machine.
const LINE_TIMEOUT: Duration = Duration::from_secs(60);

/// A running program. It is killed when the value is dropped.
#[derive(Debug)]
pub struct Process {
    child: Child,
    lines: Receiver<String>,
}

impl Process {
    /// Starts a program. Its standard error is read line by line; its standard output is discarded.
    pub fn spawn(mut command: Command) -> Process {
        let mut child = command
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(Stdio::piped())
            .spawn()
            .unwrap_or_else(|error| panic!("cannot start {}: {error}", command.get_program().display()));
        let stderr = child.stderr.take().expect("standard error is a pipe");
        let (sender, lines) = channel();
        std::thread::spawn(move || {
            // Reads to the end even after the receiver is gone: a full pipe would block the program.
            for line in BufReader::new(stderr).lines().map_while(Result::ok) {
                let _ = sender.send(line);
            }
        });
        Process { child, lines }
    }

    /// Starts a program that appends both output streams to `log`. Benchmarks use this, because a thread that drains a
    /// pipe would compete with the server for the CPU. [`Process::wait_for`] and [`Process::wait`] see no lines.
    pub fn spawn_with_log(mut command: Command, log: &Path) -> io::Result<Process> {
        let log = File::options().create(true).append(true).open(log)?;
        let child = command.stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log).spawn()?;
        Ok(Process { child, lines: channel().1 })
    }

    /// The exit status, if the process has exited. Do not call [`Process::signal`] once this has returned a status.
    pub fn try_wait(&mut self) -> io::Result<Option<ExitStatus>> {
        self.child.try_wait()
    }

    /// The process id.
    pub fn id(&self) -> u32 {
        self.child.id()
    }

    /// The process's resident anonymous memory, in bytes.
    pub fn anonymous_bytes(&self) -> u64 {
        self.memory("RssAnon:")
    }

    /// A line about memory from `/proc/PID/status`, in bytes.
    pub fn memory(&self, name: &str) -> u64 {
        let status =
            std::fs::read_to_string(format!("/proc/{}/status", self.id())).expect("the process exists");
        let line = status.lines().find_map(|line| line.strip_prefix(name));
        line.and_then(|line| line.trim().strip_suffix(" kB")?.parse::<u64>().ok()).expect("a size in kB")
            << 10
    }

    /// The CPU time that the process has used, in clock ticks.
    pub fn cpu_ticks(&self) -> u64 {
        let stat = std::fs::read_to_string(format!("/proc/{}/stat", self.id())).expect("the process exists");
        // The command name may contain spaces.
        let fields = stat.rsplit_once(") ").expect("a command name").1.split(' ');
        fields.skip(11).take(2).flat_map(str::parse::<u64>).sum()
    }

    /// Waits for a line of standard error that contains `text`. Returns the lines since the last call, that one
    /// included.
    pub fn wait_for(&self, text: &str) -> Vec<String> {
        let mut seen = Vec::new();
        // A process that keeps logging never reaches the timeout for a single line.
        let deadline = Instant::now() + 3 * LINE_TIMEOUT;
        loop {
            assert!(Instant::now() < deadline, "no line with {text:?} among {seen:#?}");
            let line = self.lines.recv_timeout(LINE_TIMEOUT);
            let line = line.unwrap_or_else(|why| match why {
                RecvTimeoutError::Timeout => panic!("no line with {text:?} after {seen:#?}"),
                RecvTimeoutError::Disconnected => panic!("the process ended before {text:?}: {seen:#?}"),
            });
            let found = line.contains(text);
            seen.push(line);
            if found {
                return seen;
            }
        }
    }

    /// Waits until a member serves clients. Returns the lines as [`Process::wait_for`] does.
    pub fn wait_until_ready(&self) -> Vec<String> {
        self.wait_for("ready to serve client requests")
    }

    /// Sends a signal. After SIGSTOP, it waits until all threads have stopped.
    pub fn signal(&self, signal: Signal) {
        kill_process(Pid::from_child(&self.child), signal).expect("the process has not been waited for");
        if signal == Signal::STOP {
            // The other threads keep running until one thread has taken the signal, which is late on a busy machine.
            let stopped = WaitIdOptions::STOPPED | WaitIdOptions::EXITED | WaitIdOptions::NOWAIT;
            waitid(WaitId::Pid(Pid::from_child(&self.child)), stopped).expect("the process is a child");
        }
    }

    /// Waits for the end. Returns the exit code as shells report it (128 plus the number of a fatal signal), and the
    /// lines that no call of `wait_for` has returned.
    pub fn wait(mut self) -> (Option<i32>, Vec<String>) {
        let status = self.child.wait().expect("the process can be waited for");
        let code = status.code().or(status.signal().map(|signal| 128 + signal));
        (code, self.lines.iter().collect())
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        // Both fail if the process has ended already.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Runs a tool, and returns what it prints.
pub fn run_tool(command: &mut Command) -> Result<String, Box<dyn Error + Send + Sync>> {
    let output = command.output().map_err(|error| format!("cannot run {command:?}: {error}"))?;
    if !output.status.success() {
        return Err(format!("{command:?} failed: {}", String::from_utf8_lossy(&output.stderr)).into());
    }
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_and_exit_codes_of_a_program_can_be_waited_for() {
        let mut command = Command::new("sh");
        command.args(["-c", "echo one >&2; echo two >&2; echo three >&2; exit 3"]);
        let process = Process::spawn(command);
        assert_eq!(process.wait_for("tw"), ["one", "two"]);
        assert_eq!(process.wait(), (Some(3), vec!["three".to_owned()]));
    }

    #[test]
    fn a_log_file_collects_both_streams_of_every_start() {
        let dir = crate::TempDir::new("log");
        let log = dir.join("log");
        for _ in 0..2 {
            let mut command = Command::new("sh");
            command.args(["-c", "echo out; echo err >&2"]);
            assert_eq!(Process::spawn_with_log(command, &log).unwrap().wait(), (Some(0), Vec::new()));
        }
        assert_eq!(std::fs::read_to_string(log).unwrap(), "out\nerr\nout\nerr\n");
    }

    #[test]
    fn a_fatal_signal_counts_as_an_exit_code() {
        let mut command = Command::new("sleep");
        command.arg("60");
        let process = Process::spawn(command);
        process.signal(Signal::KILL);
        assert_eq!(process.wait().0, Some(137));
    }
}
