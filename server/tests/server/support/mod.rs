//! Test support: the members of this crate's binary, and shorthands for calling them.
#![allow(unreachable_pub, reason = "a module of test binaries")]

mod client;
pub mod cluster;
pub mod io_threads;
pub mod peers;

use std::net::SocketAddr;
use std::ops::Deref;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use trilith_testkit::{Launcher, Process, TempDir, free_address, real_etcd};

#[allow(unused_imports, reason = "some test binaries do not name them")]
pub use {
    client::{Client, Stream},
    trilith_testkit::grpc::frame,
};

/// The exit status after a graceful shutdown on SIGTERM: the member raises the signal again when it is done.
pub const TERMINATED: Option<i32> = Some(143);
/// The limit on any wait. Generous, because the machine may be busy.
pub const WAIT_TIMEOUT: Duration = Duration::from_secs(60);
/// The limit on a whole test, which only ends one that hangs. Some take half a minute of CPU time.
const TEST_TIMEOUT: Duration = Duration::from_secs(400);

/// A temporary path that does not exist yet, so that the member creates the directory with its own permissions.
pub fn new_data_dir(name: &str) -> TempDir {
    let dir = TempDir::new(name);
    std::fs::remove_dir(&dir).unwrap();
    dir
}

/// A server process and its client address. Dropping it kills the process.
pub struct Member {
    process: Process,
    pub address: SocketAddr,
}

/// Starts a member on a data directory, without waiting until it is ready.
pub fn spawn(dir: &Path, flags: &[&str]) -> Member {
    spawn_with(dir, flags, &[])
}

/// Like [`spawn`], with environment variables.
pub fn spawn_with(dir: &Path, flags: &[&str], env: &[(&str, &str)]) -> Member {
    let address = free_address();
    let mut command = Launcher::new(env!("CARGO_BIN_EXE_etcd"), dir, address).without_peers();
    command.envs(env.iter().copied()).arg(io_threads::flag()).args(flags);
    spawn_command(command, address)
}

/// Runs a command that serves clients at `address`.
pub fn spawn_command(command: Command, address: SocketAddr) -> Member {
    Member { process: Process::spawn(command), address }
}

/// Starts a real etcd as a single member and waits until it serves.
pub fn start_real_etcd(dir: &Path, flags: &[String]) -> Member {
    let client = free_address();
    let mut command = Launcher::new(real_etcd("etcd").unwrap(), dir, client).alone(free_address());
    command.args(flags);
    let member = spawn_command(command, client);
    member.wait_until_ready();
    member
}

/// Starts a member and waits until it serves.
pub fn start(dir: &Path, flags: &[&str]) -> Member {
    let member = spawn(dir, flags);
    member.wait_until_ready();
    member
}

impl Member {
    /// The process's resident anonymous memory, in bytes.
    pub fn anonymous_bytes(&self) -> u64 {
        self.memory("RssAnon:")
    }

    /// A line about memory from `/proc/PID/status`, in bytes.
    pub fn memory(&self, name: &str) -> u64 {
        let status = std::fs::read_to_string(format!("/proc/{}/status", self.id())).unwrap();
        let line = status.lines().find_map(|line| line.strip_prefix(name)).unwrap();
        line.trim().strip_suffix(" kB").unwrap().parse::<u64>().unwrap() << 10
    }

    /// The CPU time that the process has used, in clock ticks.
    pub fn cpu_ticks(&self) -> u64 {
        let stat = std::fs::read_to_string(format!("/proc/{}/stat", self.id())).unwrap();
        // The command name may contain spaces.
        let fields = stat.rsplit_once(") ").unwrap().1.split(' ');
        fields.skip(11).take(2).map(|ticks| ticks.parse::<u64>().unwrap()).sum()
    }

    /// Waits for the process to exit. See [`Process::wait`].
    pub fn wait(self) -> (Option<i32>, Vec<String>) {
        self.process.wait()
    }

    /// Shuts the member down gracefully.
    pub fn stop(self) {
        self.signal(rustix::process::Signal::TERM);
        let (code, lines) = self.wait();
        assert_eq!(code, TERMINATED, "{lines:#?}");
    }
}

impl Deref for Member {
    type Target = Process;

    fn deref(&self) -> &Process {
        &self.process
    }
}

/// Raises this process's limit on open files. Several tests hold hundreds of sockets each, and together they would
/// exceed the usual soft limit of 1024.
pub fn raise_open_file_limit() {
    let limit = getrlimit(Resource::Nofile);
    setrlimit(Resource::Nofile, Rlimit { current: limit.maximum, ..limit }).unwrap();
}

/// Runs a test's client side.
pub fn block_on<T>(test: impl Future<Output = T>) -> T {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    tokio::task::LocalSet::new()
        .block_on(&runtime, async { tokio::time::timeout(TEST_TIMEOUT, test).await.expect("the test ends") })
}
