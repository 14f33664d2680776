//! Times a snapshot's save, status and restore with each server's own tools, and the catch-up of a new member.

use std::fs::File;
use std::io::{Read, Write};
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use sha2::{Digest, Sha256};
use trilith_benches::target::Running;
use trilith_proto::etcdserverpb::{MemberAddRequest, MemberAddResponse};
use trilith_system::client::{Client, path};
use trilith_system::http::Http;
use trilith_system::member::{Launch, cleared_path};
use trilith_system::{Result, eventually, run_tool};
use trilith_testkit::free_address;

use crate::table::Figure;

const COPY_BUFFER_BYTES: usize = 256 << 10;
const PAGE_BYTES: usize = 4096;

/// Replaces the running member by one that is restored from its snapshot, and ends that one too.
pub(crate) async fn measure(Running { launch, member }: Running, figures: &mut Vec<Figure>) -> Result<()> {
    let file = launch.dir.join("snapshot.db");
    let snapshot = |tool: &str, verb: &str, flags: &[String]| {
        let mut command = Command::new(launch.binary.with_file_name(tool));
        timed(|| run_tool(command.args(["snapshot", verb]).arg(&file).args(flags)).map(drop))
    };
    let save = snapshot("etcdctl", "save", &[format!("--endpoints={}", launch.client)])?;
    member.kill()?;
    let status = snapshot("etcdutl", "status", &[])?;

    let (data_dir, peer) = (cleared_path(&launch.dir, "data")?, format!("http://{}", launch.peer));
    let flags = [
        format!("--data-dir={}", data_dir.display()),
        format!("--initial-cluster={}={peer}", launch.name),
        format!("--initial-advertise-peer-urls={peer}"),
    ];
    let restore = snapshot("etcdutl", "restore", &flags)?;
    // The restored member has no old log entries, so a new member needs its snapshot.
    let restored = launch.start().await?;
    let catch_up = catch_up(&launch).await?;
    restored.kill()?;

    let hash = timed(|| hash(&file, None))?;
    let copy = timed(|| self::hash(&file, Some(File::create(launch.dir.join("copy"))?)))?;
    figures.extend([
        Figure::megabytes("snapshot", std::fs::metadata(&file)?.len()),
        Figure::time("snapshot save", save, copy),
        Figure::time("snapshot status", status, hash),
        Figure::time("snapshot restore", restore, copy),
        Figure::time("catch-up of a new member", catch_up, copy),
    ]);
    Ok(())
}

fn timed(work: impl FnOnce() -> Result<()>) -> Result<Duration> {
    // Earlier steps must not leave their writes to this one.
    rustix::fs::sync();
    let started = Instant::now();
    work().map(|()| started.elapsed())
}

/// The floor: one thread hashes a file, and writes a durable copy if there is one.
fn hash(path: &Path, mut copy: Option<File>) -> Result<()> {
    let (mut file, mut hasher) = (File::open(path)?, Sha256::new());
    // On some processors, the kernel copies much faster to the start of a page.
    let mut memory = vec![0; COPY_BUFFER_BYTES + PAGE_BYTES];
    let start = memory.as_ptr().align_offset(PAGE_BYTES);
    let buffer = &mut memory[start..start + COPY_BUFFER_BYTES];
    while let length @ 1.. = file.read(buffer)? {
        hasher.update(&buffer[..length]);
        if let Some(copy) = &mut copy {
            copy.write_all(&buffer[..length])?;
        }
    }
    std::hint::black_box(hasher.finalize());
    Ok(copy.map_or(Ok(()), |copy| copy.sync_all())?)
}

/// Adds a learner. Returns the time from its start until its store has the leader's revision.
///
/// The metrics show that moment. Waiting for a read would add the 7 s that a new etcd member may spend on its
/// registration.
async fn catch_up(leader: &Launch) -> Result<Duration> {
    let flags: Vec<&str> = leader.flags.iter().map(String::as_str).collect();
    let (mut learner, metrics) =
        (Launch::new(&leader.binary, leader.dir.join("learner"), &flags)?, free_address());
    let url = format!("http://{}", learner.peer);
    learner.name = "learner".into();
    learner.initial_cluster = format!("{}=http://{},learner={url}", leader.name, leader.peer);
    learner.flags.push("--initial-cluster-state=existing".into());
    learner.flags.push(format!("--listen-metrics-urls=http://{metrics}"));

    let addition = MemberAddRequest { peer_ur_ls: vec![url], is_learner: true };
    Client::connect(leader.client).await?.call::<_, MemberAddResponse>(path::MEMBER_ADD, &addition).await?;
    let revision = async |address| Http::new(address).metric("etcd_debugging_mvcc_current_revision").await;
    let wanted = revision(leader.client).await?;

    rustix::fs::sync();
    let (started, member) = (Instant::now(), learner.spawn()?);
    eventually("the new member has caught up", async || Ok(revision(metrics).await? >= wanted)).await?;
    let took = started.elapsed();
    member.kill().map(|()| took)
}
