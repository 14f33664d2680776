//! A server as a child process, on free ports and with its own directory.
//!
//! The same flags start a real etcd and Trilith, so harnesses treat both alike.

use std::cell::Cell;
use std::ffi::OsStr;
use std::net::SocketAddr;
use std::ops::Deref;
use std::os::unix::process::ExitStatusExt;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus};
use std::sync::Arc;
use std::time::{Duration, Instant};

use rustix::process::Signal;
use tokio::net::TcpListener;
use trilith_proto::etcdserverpb::{RangeRequest, RangeResponse};

use crate::grpc::{Client, Result, path};
use crate::{Launcher, Process, TempDir, free_address};

/// The value of `--initial-cluster-token` for members that start together.
pub const TOKEN: &str = "trilith-cluster";
/// The exit code after a graceful shutdown on SIGTERM: the member raises the signal again when it is done.
pub const TERMINATED: Option<i32> = Some(143);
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
    /// Owns `dir` if that is temporary. The log then goes to [`Process::wait_for`], because no file would remain.
    pub temp_dir: Option<Arc<TempDir>>,
    /// Additional flags.
    pub flags: Vec<String>,
    /// The member's name.
    pub name: String,
    /// The listen address for clients.
    pub client: SocketAddr,
    /// The listen address for peers.
    pub peer: SocketAddr,
    /// The URL that other members use, unless it is the plain HTTP URL of `peer`.
    pub custom_peer_url: Option<String>,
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
    pub address: SocketAddr,
    log: Option<PathBuf>,
    started: Instant,
}

impl Launch {
    /// Prepares a server on free ports, with its data in `dir`.
    pub fn new(binary: &Path, dir: PathBuf, flags: &[&str]) -> Result<Launch> {
        if !binary.is_file() {
            return Err(format!("{}: server binary not found; build it first", binary.display()).into());
        }
        Ok(Launch {
            binary: binary.to_owned(),
            dir,
            temp_dir: None,
            flags: flags.iter().map(|flag| (*flag).to_owned()).collect(),
            name: "default".to_owned(),
            client: free_address(),
            peer: free_address(),
            custom_peer_url: None,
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

    /// The URL that other members use.
    pub fn peer_url(&self) -> String {
        self.custom_peer_url.clone().unwrap_or_else(|| format!("http://{}", self.peer))
    }

    /// The id that the member has as a founder of its cluster.
    pub fn founder_id(&self) -> u64 {
        trilith_proto::ids::member_id(&[self.peer_url()], TOKEN, None)
    }

    /// Advertises a new port to the peers, and lets `relay` serve it. The relay has its own thread, so it continues
    /// while the caller blocks.
    pub fn proxy_peer_port(
        &mut self,
        relay: impl AsyncFnOnce(TcpListener, Launch) + Send + 'static,
    ) -> Result<()> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let listener = std::net::TcpListener::bind("127.0.0.1:0")?;
        listener.set_nonblocking(true)?;
        self.custom_peer_url = Some(format!("http://{}", listener.local_addr()?));

        // The thread outlives the member, and must not keep its directory.
        let launch = Launch { temp_dir: None, ..self.clone() };
        std::thread::spawn(move || {
            let relay = async { relay(listener.try_into().expect("the runtime has I/O"), launch).await };
            tokio::task::LocalSet::new().block_on(&runtime, relay);
        });
        Ok(())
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

    /// The member's command, without the flags that say how it finds its cluster.
    pub fn command(&self) -> Command {
        let launcher =
            Launcher::new(&self.binary, &self.data_dir(), self.client).through(&self.command_prefix);
        let mut command = launcher.in_cluster(&self.name, self.peer);
        // The last occurrence of a flag wins.
        command.arg(format!("--initial-advertise-peer-urls={}", self.peer_url())).args(&self.flags);
        command
    }

    /// Starts the process. Does not wait for it.
    pub fn spawn(&self) -> Result<Member> {
        match self.initial_cluster.as_str() {
            "" => self.try_spawn(&["--initial-cluster", &initial_cluster_of([self])]),
            cluster => self.try_spawn(&bootstrap_flags(cluster)),
        }
    }

    /// Starts the process with this `--initial-cluster` and further flags. Panics if it cannot be started.
    pub fn spawn_in(&self, initial_cluster: &str, flags: &[&str]) -> Member {
        self.spawn_with(&[&bootstrap_flags(initial_cluster), flags].concat())
    }

    /// Like [`Launch::spawn_in`], but only `flags` say how the member finds its cluster.
    pub fn spawn_with(&self, flags: &[&str]) -> Member {
        self.try_spawn(flags).expect("the server starts")
    }

    fn try_spawn(&self, flags: &[&str]) -> Result<Member> {
        std::fs::create_dir_all(&self.dir)?;
        let mut command = self.command();
        command.args(flags);
        self.starts.set(self.starts.get() + 1);
        // A real etcd would refuse the flag, but only warns about the variable. Trilith refuses both together.
        let threads = self.latest_io_threads().filter(|_| !flags.concat().contains("-trilith-io-threads"));
        command.envs(threads.map(|threads| ("ETCD_TRILITH_IO_THREADS", threads.to_string())));

        match self.temp_dir {
            Some(_) => Ok(spawn_command(command, self.client)),
            None => spawn_with_log(command, self.client, self.log_path()),
        }
    }

    /// Starts the process, and waits until it answers a linearizable read.
    pub async fn start(&self) -> Result<Member> {
        let mut member = self.spawn()?;
        member.ready().await?;
        Ok(member)
    }

    /// Starts the gRPC proxy of `binary` in front of the running server, and waits until it answers a read.
    pub async fn start_proxy(&self, binary: &Path) -> Result<Member> {
        self.start_proxy_through(&[], binary).await
    }

    /// Like [`Launch::start_proxy`], behind a command such as one that enters a cgroup.
    pub async fn start_proxy_through(&self, prefix: &[String], binary: &Path) -> Result<Member> {
        let mut words = prefix.iter().map(OsStr::new).chain([binary.as_os_str()]);
        let mut command = Command::new(words.next().expect("the binary is one word"));
        command.args(words);

        let client = free_address();
        // Without an advertised URL, the proxy passes the cluster's member list on.
        command.env_clear().args(["grpc-proxy", "start", "--advertise-client-url="]);
        command.arg(format!("--endpoints={}", self.client)).arg(format!("--listen-addr={client}"));
        let mut proxy = spawn_with_log(command, client, self.dir.join("proxy.log"))?;
        proxy.ready().await?;
        Ok(proxy)
    }
}

/// The value of `--initial-cluster` for these members.
pub fn initial_cluster_of<'a>(launches: impl IntoIterator<Item = &'a Launch>) -> String {
    let parts = launches.into_iter().map(|launch| format!("{}={}", launch.name, launch.peer_url()));
    parts.collect::<Vec<_>>().join(",")
}

fn bootstrap_flags(initial_cluster: &str) -> [&str; 4] {
    ["--initial-cluster", initial_cluster, "--initial-cluster-token", TOKEN]
}

/// Runs a command that serves clients at `address`. The caller can wait for its log lines.
pub fn spawn_command(command: Command, address: SocketAddr) -> Member {
    Member { started: Instant::now(), process: Process::spawn(command), address, log: None }
}

fn spawn_with_log(command: Command, address: SocketAddr, log: PathBuf) -> Result<Member> {
    let (program, started) = (command.get_program().to_owned(), Instant::now());
    let process = Process::spawn_with_log(command, &log)
        .map_err(|e| format!("cannot start {} with the log {}: {e}", program.display(), log.display()))?;
    Ok(Member { process, address, log: Some(log), started })
}

impl Member {
    /// The process id.
    pub fn pid(&self) -> u32 {
        self.process.id()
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
        let mut client = Client::connect(self.address).await?;
        let request = RangeRequest { key: "probe".into(), ..Default::default() };
        client.call(path::RANGE, &request).await
    }

    /// Stops the process with SIGTERM and waits for its graceful shutdown.
    pub async fn terminate(mut self) -> Result<()> {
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

    /// Waits for the process to exit. See [`Process::wait`].
    pub fn wait(self) -> (Option<i32>, Vec<String>) {
        self.process.wait()
    }

    /// Like [`Member::terminate`], but blocks the thread, and panics on a failure.
    pub fn stop(self) {
        self.signal(Signal::TERM);
        let (code, lines) = self.wait();
        assert_eq!(code, TERMINATED, "{lines:#?}");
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
        let Some(log) = &self.log else { return "it has no log file".to_owned() };
        let text = std::fs::read(log).unwrap_or_default();
        let text = String::from_utf8_lossy(&text);
        let lines: Vec<&str> = text.lines().collect();
        let tail = lines[lines.len().saturating_sub(15)..].join("\n");
        format!("{}:\n{tail}", log.display())
    }
}

impl Deref for Member {
    type Target = Process;

    fn deref(&self) -> &Process {
        &self.process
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
