//! A server as a child process, on free ports and with its own directory.
//!
//! The same flags start a real etcd and Trilith, so harnesses treat both alike.

use std::cell::Cell;
use std::net::SocketAddr;
use std::os::unix::process::ExitStatusExt;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus};
use std::time::{Duration, Instant};

use rustix::process::Signal;
use trilith_proto::etcdserverpb::{RangeRequest, RangeResponse};
use trilith_testkit::{Launcher, Process, free_address};

use crate::Result;
use crate::client::{Client, path};

/// The timeout of a start.
const START_TIMEOUT: Duration = Duration::from_secs(60);
/// The timeout of a graceful shutdown.
const STOP_TIMEOUT: Duration = Duration::from_secs(60);

/// How to start a server. It can be started repeatedly on the same directory and ports.
#[derive(Debug, Clone)]
pub struct Launch {
    /// The etcd binary.
    pub binary: PathBuf,
    /// The directory for the data directory and the log.
    pub dir: PathBuf,
    /// Additional flags.
    pub flags: Vec<String>,
    /// The member's name.
    pub name: String,
    /// The listen address for clients.
    pub client: SocketAddr,
    /// The listen address for peers.
    pub peer: SocketAddr,
    /// The address that other members use.
    pub peer_advertised: SocketAddr,
    /// The value of --initial-cluster; empty for a single member.
    pub initial_cluster: String,
    /// A command prefix that runs the server in another environment, such as a network namespace.
    pub command_prefix: Vec<String>,
    /// The values of `--trilith-io-threads` that successive starts take in turn. Empty: the server's default.
    pub io_threads: Vec<usize>,
    /// The number of starts so far.
    pub starts: Cell<usize>,
}

/// A running server or gRPC proxy. It is killed when the value is dropped.
#[derive(Debug)]
pub struct Member {
    process: Process,
    /// The listen address for clients.
    pub client: SocketAddr,
    log: PathBuf,
    started: Instant,
}

impl Launch {
    /// Prepares a server on free ports, with its data in `dir`.
    pub fn new(binary: &Path, dir: PathBuf, flags: &[&str]) -> Result<Launch> {
        if !binary.is_file() {
            return Err(format!("{}: server binary not found; build it first", binary.display()).into());
        }
        let peer = free_address();
        Ok(Launch {
            binary: binary.to_owned(),
            dir,
            flags: flags.iter().map(|flag| (*flag).to_owned()).collect(),
            name: "default".to_owned(),
            client: free_address(),
            peer,
            peer_advertised: peer,
            initial_cluster: String::new(),
            command_prefix: Vec::new(),
            io_threads: Vec::new(),
            starts: Cell::new(0),
        })
    }

    /// The data directory.
    pub fn data_dir(&self) -> PathBuf {
        self.dir.join("data")
    }

    /// The log file of all its starts.
    pub fn log_path(&self) -> PathBuf {
        self.dir.join("log")
    }

    /// The number of I/O threads of the latest start, unless `flags` or the server's default decide it.
    pub fn latest_io_threads(&self) -> Option<usize> {
        if self.flags.iter().any(|flag| flag.contains("-trilith-io-threads")) {
            return None;
        }
        let turn = self.starts.get().checked_sub(1)?.checked_rem(self.io_threads.len())?;
        Some(self.io_threads[turn])
    }

    /// Names the threads of the latest start, for the report of a failure.
    pub fn describe_io_threads(&self) -> String {
        self.latest_io_threads().map_or_else(
            || "the I/O threads that its flags select".to_owned(),
            |threads| format!("--trilith-io-threads={threads}"),
        )
    }

    /// Starts the process. Does not wait for it.
    pub fn spawn(&self) -> Result<Member> {
        std::fs::create_dir_all(&self.dir)?;
        let advertised = format!("http://{}", self.peer_advertised);
        let cluster = match self.initial_cluster.as_str() {
            "" => format!("{}={advertised}", self.name),
            cluster => cluster.to_owned(),
        };
        let started = Instant::now();
        let launcher =
            Launcher::new(&self.binary, &self.data_dir(), self.client).through(&self.command_prefix);
        let mut command = launcher.in_cluster(&self.name, self.peer);
        if self.peer_advertised != self.peer {
            // The last occurrence of a flag wins.
            command.arg(format!("--initial-advertise-peer-urls={advertised}"));
        }
        command.arg(format!("--initial-cluster={cluster}")).args(&self.flags);
        self.starts.set(self.starts.get() + 1);
        // A real etcd would refuse the flag, but only warns about the variable.
        command
            .envs(self.latest_io_threads().map(|threads| ("ETCD_TRILITH_IO_THREADS", threads.to_string())));

        let log = self.log_path();
        let process = Process::spawn_with_log(command, &log).map_err(|e| {
            format!("cannot start {} with the log {}: {e}", self.binary.display(), log.display())
        })?;
        Ok(Member { process, client: self.client, log, started })
    }

    /// Starts the process, and waits until it answers a linearizable read.
    pub async fn start(&self) -> Result<Member> {
        let mut member = self.spawn()?;
        member.ready().await?;
        Ok(member)
    }

    /// Starts the gRPC proxy of `binary` in front of the running server, and waits until it answers a read.
    pub async fn start_proxy(&self, binary: &Path) -> Result<Member> {
        let (client, log, started) = (free_address(), self.dir.join("proxy.log"), Instant::now());
        let mut command = Command::new(binary);
        // Without an advertised URL, the proxy passes the cluster's member list on.
        command.env_clear().args(["grpc-proxy", "start", "--advertise-client-url="]);
        command.arg(format!("--endpoints={}", self.client)).arg(format!("--listen-addr={client}"));
        let process = Process::spawn_with_log(command, &log)
            .map_err(|e| format!("cannot start the proxy of {}: {e}", binary.display()))?;
        let mut proxy = Member { process, client, log, started };
        proxy.ready().await?;
        Ok(proxy)
    }
}

impl Member {
    /// The process id.
    pub fn pid(&self) -> u32 {
        self.process.id()
    }

    /// Sends a signal to the process.
    pub fn signal(&self, signal: Signal) {
        self.process.signal(signal);
    }

    /// The exit status, if the process has ended.
    pub fn try_wait(&mut self) -> Result<Option<ExitStatus>> {
        Ok(self.process.try_wait()?)
    }

    /// Waits until the server answers a linearizable read. Returns the time since the process started.
    pub async fn ready(&mut self) -> Result<Duration> {
        let waiting_since = Instant::now();
        loop {
            if let Some(status) = self.process.try_wait()? {
                return Err(format!("the server exited with {status}: {}", self.log_tail()).into());
            }
            if self.read_once().await.is_ok() {
                return Ok(self.started.elapsed());
            }
            if waiting_since.elapsed() > START_TIMEOUT {
                let tail = self.log_tail();
                return Err(format!("the server was not ready after {START_TIMEOUT:?}: {tail}").into());
            }
            tokio::time::sleep(Duration::from_millis(2)).await;
        }
    }

    async fn read_once(&self) -> Result<RangeResponse> {
        let mut client = Client::connect(self.client).await?;
        let request = RangeRequest { key: "probe".into(), ..Default::default() };
        client.call(path::RANGE, &request).await
    }

    /// Stops the process with SIGTERM and waits for its graceful shutdown.
    pub async fn stop(mut self) -> Result<()> {
        self.signal(Signal::TERM);
        let started = Instant::now();
        while started.elapsed() < STOP_TIMEOUT {
            match self.try_wait()? {
                Some(status) if status.signal() == Some(Signal::TERM.as_raw()) => return Ok(()),
                Some(status) => {
                    return Err(format!("the server exited with {status}: {}", self.log_tail()).into());
                }
                None => tokio::time::sleep(Duration::from_millis(2)).await,
            }
        }
        Err(format!("the server did not exit after SIGTERM: {}", self.log_tail()).into())
    }

    /// Kills the process with SIGKILL. Returns an error if it had already ended by itself.
    pub fn kill(mut self) -> Result<()> {
        // Dropping the process kills it and waits for its exit.
        match self.process.try_wait()? {
            Some(status) => Err(format!("the server exited with {status}: {}", self.log_tail()).into()),
            None => Ok(()),
        }
    }

    /// The last lines of the log.
    pub fn log_tail(&self) -> String {
        let text = std::fs::read(&self.log).unwrap_or_default();
        let text = String::from_utf8_lossy(&text);
        let lines: Vec<&str> = text.lines().collect();
        let tail = lines[lines.len().saturating_sub(15)..].join("\n");
        format!("{}:\n{tail}", self.log.display())
    }
}

/// The path of a directory below `parent`. Deletes what an earlier run left there.
pub fn cleared_path(parent: &Path, name: &str) -> Result<PathBuf> {
    let path = parent.join(name);
    if path.exists() {
        std::fs::remove_dir_all(&path)?;
    }
    Ok(path)
}

/// The Trilith binary, which cargo puts beside the harness.
pub fn trilith_binary() -> PathBuf {
    let harness = std::env::current_exe().unwrap_or_default();
    harness.parent().unwrap_or(Path::new(".")).join("etcd")
}
