//! Measures the maintenance of a member with as many pods as Kubernetes plans for, under a memory limit.
//!
//! Updates run beside every step, and so does a control thread that shows the data disk's own stalls. Tools and
//! further members share the machine, and have no part in the member's limit.

mod table;
mod updates;

use std::fs::File;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::{Duration, Instant};

use tokio::task::spawn_blocking;
use tokio::time::sleep;
use trilith_benches::kubernetes::PodLoad;
use trilith_benches::snapshots::{self, Cost, Snapshot};
use trilith_benches::target::{Running, Target};
use trilith_proto::etcdserverpb::{CompactionRequest, RangeRequest, RangeResponse};
use trilith_system::Result;
use trilith_system::cgroup::Cgroup;
use trilith_system::client::{Client, path};
use trilith_system::member::Launch;
use trilith_testkit::TempDir;

use self::table::{Column, Step};
use self::updates::Updates;
use crate::disk;

/// The pods that are loaded first, to learn their size and to have values for the updates.
const SAMPLE_PODS: u64 = 1500;
/// The compaction removes a revision for one in this many pods.
const PODS_PER_OLD_REVISION: u64 = 10;
const SAMPLE_INTERVAL: Duration = Duration::from_millis(50);
const BASE_POLL_INTERVAL: Duration = Duration::from_millis(500);

/// The flags of a format, and the names of its save, restore and first start.
type Format = (&'static [&'static str], [&'static str; 3]);
const ETCD_FORMAT: Format = (&[], ["snapshot save", "snapshot restore", "its first start"]);
const TRILITH_FORMAT: Format = (
    &["--format=trilith"],
    ["snapshot save, `--format trilith`", "its restore", "its first start, `--format trilith`"],
);

#[derive(Debug, Clone, clap::Args)]
pub(crate) struct Args {
    /// Gigabytes of pods as etcd holds them, separated by commas. The disk needs 1.6 times the largest.
    #[arg(long, value_delimiter = ',', default_value = "3,30")]
    gigabytes: Vec<f64>,
    /// Measure etcd only up to this size. It needs a disk of four times that.
    #[arg(long, default_value_t = 3.0)]
    etcd_gigabytes_max: f64,
    /// Memory limit of each member in MiB, with its page cache.
    #[arg(long, default_value_t = 4096)]
    memory_mib: u32,
    /// Updates per second.
    #[arg(long, default_value_t = 500, value_parser = clap::value_parser!(u32).range(1..))]
    rate: u32,
    /// Seconds of updates before the kill, and after the restart.
    #[arg(long, default_value_t = 20)]
    seconds: u32,
    /// File with the pods' values, for `benchmark kubernetes --objects`. Default: generated ones.
    #[arg(long)]
    objects: Option<PathBuf>,
    /// Directory on another disk, for the member's log. By default, the log shares the disk that the tools write to.
    #[arg(long)]
    log_folder: Option<PathBuf>,
}

impl Args {
    fn cgroup(&self, name: &str) -> Result<Cgroup> {
        Cgroup::memory(name, u64::from(self.memory_mib) << 20)
    }
}

pub(crate) async fn run(args: &Args, targets: &[Target], dir: &Path) -> Result<()> {
    let control = Arc::new(disk::prepare(dir)?);
    let mut columns = Vec::new();
    for target in targets {
        let is_ours = target.name == "ours";
        for &gigabytes in args.gigabytes.iter().filter(|size| is_ours || **size <= args.etcd_gigabytes_max) {
            let title = format!("{}, {gigabytes} GB", target.name);
            println!("\n{title}:");
            // Declared before the member, so that they are dropped after it.
            let cgroup = args.cgroup("member")?;
            let log_dir = TempDir::try_below(args.log_folder.as_deref().unwrap_or(dir), "log")?;

            let mut launch = Launch { command_prefix: cgroup.command_prefix(), ..target.launch(dir)? };
            launch.flags.push(format!("--wal-dir={}", log_dir.join("wal").display()));
            let (running, updates) = load(args, launch, gigabytes).await?;
            let mut run = Run {
                args,
                updates,
                control: Arc::clone(&control),
                pid: running.member.pid(),
                steps: Vec::new(),
            };
            run.all_steps(running, is_ours).await?;
            columns.push(Column { title, steps: run.steps });
        }
    }
    table::print(&columns);
    Ok(())
}

async fn load(args: &Args, launch: Launch, gigabytes: f64) -> Result<(Running, Updates)> {
    let running = Running { member: launch.start().await?, launch };
    let sample =
        PodLoad { pods: SAMPLE_PODS, objects: args.objects.as_deref(), seconds: 1.0, compact_seconds: 0 };
    sample.report(&running.server(), "load")?;
    let address = running.launch.client;
    let values = updates::values(address).await?;

    // etcd holds at least the values.
    let mean_bytes = values.iter().map(|value| value.len() as f64).sum::<f64>() / values.len() as f64;
    let pods = SAMPLE_PODS.max((gigabytes * 1e9 / mean_bytes) as u64);
    let started = Instant::now();
    PodLoad { pods, ..sample }.report(&running.server(), "load")?;
    let megabytes = running.status().await?.db_size / 1_000_000;
    println!("  loaded {pods} pods in {:.0?}; dbSize {megabytes} MB", started.elapsed());

    let interval = Duration::from_secs(1) / args.rate;
    let updates = Updates { address, pods, values: values.into(), interval, sent: Arc::default() };
    updates.burst(pods / PODS_PER_OLD_REVISION).await?;
    Ok((running, updates))
}

/// The steps at one size.
struct Run<'a> {
    args: &'a Args,
    updates: Updates,
    control: Arc<File>,
    /// The member's process.
    pid: u32,
    steps: Vec<Step>,
}

impl Run<'_> {
    async fn all_steps(&mut self, Running { launch, member }: Running, is_ours: bool) -> Result<()> {
        let seconds = Duration::from_secs(self.args.seconds.into());
        self.step("updates alone", async |stop| {
            sleep(seconds).await;
            stop.store(true, Relaxed);
            member.kill().map(|()| Cost { time: seconds, ..Cost::default() })
        })
        .await?;

        let (running, time) = self.start(launch).await?;
        self.step("restart after a kill", async |_| {
            sleep(seconds).await;
            Ok(Cost { time, ..Cost::default() })
        })
        .await?;
        self.step("compaction", async |_| timed(compact(&running)).await).await?;
        self.step("defragmentation", async |_| timed(running.defragment()).await).await?;

        // The others' page cache is charged to their own cgroup, as on another host.
        let other = self.args.cgroup("other")?;
        for format in [ETCD_FORMAT].into_iter().chain(is_ours.then_some(TRILITH_FORMAT)) {
            compact(&running).await?;
            self.snapshot_and_restore(&running.launch, format, &other).await?;
        }
        self.step("new member", async |_| snapshots::catch_up(&running.launch, other.command_prefix()).await)
            .await?;

        if is_ours { self.backup_and_restore(running, &other).await } else { running.member.kill() }
    }

    /// Starts the member again. Also returns the time until it serves.
    async fn start(&mut self, launch: Launch) -> Result<(Running, Duration)> {
        let mut member = launch.spawn()?;
        let time = member.ready().await?;
        self.pid = member.pid();
        Ok((Running { launch, member }, time))
    }

    async fn snapshot_and_restore(&mut self, launch: &Launch, format: Format, cgroup: &Cgroup) -> Result<()> {
        let (flags, [save, restore, start]) = format;
        let mut saved = None;
        self.step(save, async |_| Ok(saved.insert(Snapshot::save(launch, flags).await?).1)).await?;
        let (snapshot, _) = saved.expect("the step has succeeded");
        println!("    the file has {} MB", snapshot.bytes()? / 1_000_000);

        let mut restored = None;
        self.step(restore, async |_| Ok(restored.insert(snapshot.restore().await?).1)).await?;
        std::fs::remove_file(&snapshot.path)?;
        self.first_start(start, restored.expect("the step has succeeded").0, cgroup).await
    }

    async fn backup_and_restore(&mut self, running: Running, cgroup: &Cgroup) -> Result<()> {
        compact(&running).await?;
        let Running { launch, member } = running;
        member.terminate().await?;
        let backup = launch.dir.join("backup");
        let mut with_backup = launch.clone();
        with_backup.flags.push(format!("--trilith-backup-url={}", backup.display()));

        let (running, _) = self.start(with_backup).await?;
        // Beside updates, a base pauses so much that it would take longer than all other steps together.
        let started = Instant::now();
        while running.metric("trilith_backup_bases_total").await? < 1.0 {
            sleep(BASE_POLL_INTERVAL).await;
        }
        println!("  the backup's first base, without updates: {:.0?}", started.elapsed());

        let mut restored = None;
        let restore = snapshots::restore(&launch, "backup", &backup);
        self.step("the backup's restore", async |_| Ok(restored.insert(restore.await?).1)).await?;
        self.first_start(
            "its first start, from the backup",
            restored.expect("the step has succeeded").0,
            cgroup,
        )
        .await?;
        running.member.kill()
    }

    /// Starts a restored member, checks that it has all pods, and deletes it.
    async fn first_start(&mut self, name: &'static str, restored: Launch, cgroup: &Cgroup) -> Result<()> {
        let restored = Launch { command_prefix: cgroup.command_prefix(), ..restored };
        let pods = self.updates.pods;
        self.step(name, async |_| {
            let mut member = restored.spawn()?;
            let mut cost = Cost { time: member.ready().await?, ..Cost::default() };
            cost.sample(member.pid());

            let count = RangeRequest { count_only: true, ..updates::all_pods() };
            let found: RangeResponse =
                Client::connect(restored.client).await?.call(path::RANGE, &count).await?;
            if found.count.unsigned_abs() != pods {
                return Err(format!("the restored member has {} of {pods} pods", found.count).into());
            }
            member.kill().map(|()| cost)
        })
        .await?;
        Ok(std::fs::remove_dir_all(&restored.dir)?)
    }

    /// Runs `work` beside the updates, and records its cost. It may set its argument to end them early.
    async fn step(
        &mut self,
        name: &'static str,
        work: impl AsyncFnOnce(&AtomicBool) -> Result<Cost>,
    ) -> Result<()> {
        let stop = Arc::new(AtomicBool::new(false));
        let mut member = Cost::default();
        let control = Arc::clone(&self.control);
        let control_stop = Arc::clone(&stop);
        let disk = spawn_blocking(move || disk::write(&control, &control_stop));
        let work = async {
            // Each step gets at least one write of the control.
            sleep(SAMPLE_INTERVAL).await;
            let cost = work(&stop).await;
            stop.store(true, Relaxed);
            cost
        };
        let sample = async {
            while !stop.load(Relaxed) {
                member.sample(self.pid);
                sleep(SAMPLE_INTERVAL).await;
            }
        };
        let (outcome, (), cost) = tokio::join!(self.updates.run(Arc::clone(&stop)), sample, work);

        let cost = cost?;
        let mut outcome = outcome?;
        let p99_ms = outcome.latencies.quantile_ms(0.99);
        let disk_ms = disk.await??.quantile_ms(1.0);
        let step =
            Step { name, cost, member_bytes: member.memory_bytes, p99_ms, refused: outcome.refused, disk_ms };
        println!("  {name}: {}; {}", step.describe(), outcome.latencies.describe());
        self.steps.push(step);
        Ok(())
    }
}

async fn timed(work: impl Future<Output = Result<()>>) -> Result<Cost> {
    let started = Instant::now();
    work.await.map(|()| Cost { time: started.elapsed(), ..Cost::default() })
}

/// Waits until all old revisions are removed. There is no timeout, because the time grows with the store.
async fn compact(running: &Running) -> Result<()> {
    let request = CompactionRequest { revision: running.revision().await?, physical: true };
    running.client().await?.drain(path::COMPACT, &request).await.map(drop)
}
