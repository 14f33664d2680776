//! Saves, checks and restores snapshots with a server's own tools, and adds a member that needs one.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use trilith_proto::etcdserverpb::{MemberAddRequest, MemberAddResponse, MemberRemoveRequest};
use trilith_system::client::{Client, path};
use trilith_system::http::Http;
use trilith_system::member::{Launch, cleared_path};
use trilith_system::{Result, host};
use trilith_testkit::free_address;

/// The time between two samples of a process.
const POLL_INTERVAL: Duration = Duration::from_millis(5);
/// A new member may take this long for the largest store.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(1800);

/// What a process has used.
#[derive(Debug, Clone, Copy, Default)]
pub struct Cost {
    /// The time from its start until it was done.
    pub time: Duration,
    /// User and system time.
    pub cpu_seconds: f64,
    /// The most memory that no file backed. The kernel can take the rest back.
    pub memory_bytes: u64,
}

impl Cost {
    /// Adds a sample of a process, unless it has ended.
    pub fn sample(&mut self, pid: u32) {
        if let Ok(usage) = host::usage(pid) {
            self.cpu_seconds = usage.cpu_seconds;
            self.memory_bytes = self.memory_bytes.max(usage.anonymous_bytes);
        }
    }
}

/// Runs a program to its end. Its output goes to `tool.log` in `dir`, and so do its temporary files.
pub async fn run(command: &mut Command, dir: &Path) -> Result<Cost> {
    let log_path = dir.join("tool.log");
    let log = File::create(&log_path)?;
    command.env("TMPDIR", dir).stdout(log.try_clone()?).stderr(log);

    let started = Instant::now();
    let mut cost = Cost::default();
    let mut child = command.spawn().map_err(|error| format!("cannot run {command:?}: {error}"))?;
    loop {
        cost.sample(child.id());
        match child.try_wait()? {
            None => tokio::time::sleep(POLL_INTERVAL).await,
            Some(status) if status.success() => return Ok(Cost { time: started.elapsed(), ..cost }),
            Some(_) => {
                return Err(format!("{command:?} failed: {}", std::fs::read_to_string(log_path)?).into());
            }
        }
    }
}

/// A snapshot's file, beside the data directory of its member.
#[derive(Debug)]
pub struct Snapshot<'l> {
    launch: &'l Launch,
    /// The file.
    pub path: PathBuf,
}

impl<'l> Snapshot<'l> {
    /// Saves a snapshot of a running member, with further flags for `etcdctl`.
    pub async fn save(launch: &'l Launch, flags: &[&str]) -> Result<(Snapshot<'l>, Cost)> {
        let path = launch.dir.join("snapshot.db");
        let mut command = tool(launch, "etcdctl");
        command
            .args(["snapshot", "save"])
            .arg(&path)
            .arg(format!("--endpoints={}", launch.client))
            .args(flags);
        let cost = run(&mut command, &launch.dir).await?;
        Ok((Snapshot { launch, path }, cost))
    }

    /// The length of the file.
    pub fn bytes(&self) -> Result<u64> {
        Ok(self.path.metadata()?.len())
    }

    /// Runs `snapshot status`.
    pub async fn status(&self) -> Result<Cost> {
        run(tool(self.launch, "etcdutl").args(["snapshot", "status"]).arg(&self.path), &self.launch.dir).await
    }

    /// Runs `snapshot restore`. Returns the new member, which has not started.
    pub async fn restore(&self) -> Result<(Launch, Cost)> {
        restore(self.launch, "snapshot", &self.path).await
    }
}

fn tool(launch: &Launch, name: &str) -> Command {
    Command::new(launch.binary.with_file_name(name))
}

/// Another member with the same binary and flags, and an empty directory for both its store and its log.
fn sibling(launch: &Launch, name: &str) -> Result<Launch> {
    let mut flags: Vec<&str> = launch.flags.iter().map(String::as_str).collect();
    flags.retain(|flag| !flag.starts_with("--wal-dir="));
    Launch::new(&launch.binary, cleared_path(&launch.dir, name)?, &flags)
}

/// Runs `etcdutl GROUP restore SOURCE` for a sibling of a member. Returns the sibling, which has not started.
pub async fn restore(launch: &Launch, group: &str, source: &Path) -> Result<(Launch, Cost)> {
    let restored = sibling(launch, "restored")?;
    let mut command = tool(launch, "etcdutl");
    command.args([group, "restore"]).arg(source).arg("--data-dir").arg(restored.data_dir());
    command.arg(format!("--initial-cluster={}={}", restored.name, restored.peer_url()));
    command.arg(format!("--initial-advertise-peer-urls={}", restored.peer_url()));
    Ok((restored, run(&mut command, &launch.dir).await?))
}

/// Adds a learner, which runs through `command_prefix`, and removes it again. Its cost ends when its store has the
/// revision that the leader had at its start.
///
/// The metrics show that moment. Waiting for a read would add the 7 s that a new etcd member may spend on its
/// registration.
pub async fn catch_up(leader: &Launch, command_prefix: Vec<String>) -> Result<Cost> {
    let mut learner = sibling(leader, "learner")?;
    let metrics = free_address();
    let url = learner.peer_url();
    learner.name = "learner".into();
    learner.command_prefix = command_prefix;
    learner.initial_cluster = format!("{}={},learner={url}", leader.name, leader.peer_url());
    learner.flags.push("--initial-cluster-state=existing".into());
    learner.flags.push(format!("--listen-metrics-urls=http://{metrics}"));

    let mut client = Client::connect(leader.client).await?;
    let addition = MemberAddRequest { peer_ur_ls: vec![url], is_learner: true };
    let added: MemberAddResponse = client.call(path::MEMBER_ADD, &addition).await?;
    let revision = async |address| Http::new(address).metric("etcd_debugging_mvcc_current_revision").await;
    let wanted = revision(leader.client).await?;

    let started = Instant::now();
    let mut cost = Cost::default();
    let mut member = learner.spawn()?;
    while !revision(metrics).await.is_ok_and(|revision| revision >= wanted) {
        if member.try_wait()?.is_some() || started.elapsed() > CATCH_UP_TIMEOUT {
            return Err(format!("the new member has not caught up: {}", member.log_tail()).into());
        }
        cost.sample(member.pid());
        // Each poll has the member encode all its metrics.
        tokio::time::sleep(POLL_INTERVAL.max(started.elapsed() / 100)).await;
    }
    cost.time = started.elapsed();

    member.kill()?;
    client
        .drain(path::MEMBER_REMOVE, &MemberRemoveRequest { id: added.member.unwrap_or_default().id })
        .await?;
    std::fs::remove_dir_all(&learner.dir)?;
    Ok(cost)
}
