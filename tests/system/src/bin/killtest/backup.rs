//! Runs a cluster of three with a continuous backup under load, while members are killed and the target is
//! unreachable. Restores to random revisions must then have the hashes that the live cluster reported.
//!
//! The backup may lack revisions only from the outage, and only if `backup list` shows that gap.

use std::ops::RangeInclusive;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use tokio::time::{sleep, timeout};
use trilith_proto::etcdserverpb::{HashKvRequest, HashKvResponse, PutRequest, PutResponse};
use trilith_system::client::{Client, path};
use trilith_system::cluster::{Cluster, Network};
use trilith_system::member::{Launch, cleared_path};
use trilith_system::{Result, eventually};
use trilith_testkit::Rng;

use crate::etcdutl::etcdutl;
use crate::owners::Owners;

const SHORT_LOG: [&str; 3] = ["--max-wals=1", "--snapshot-count=100", "--snapshot-catchup-entries=100"];
const FIRST_SEGMENT: &str = "member/wal/0000000000000000-0000000000000000.wal";
const KEYS: usize = 2_000;
const SAMPLE_PAUSE: Duration = Duration::from_millis(30);
const SAMPLE_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Seconds without faults, at the start and after the outage.
    #[arg(long, default_value_t = 20)]
    calm_seconds: u64,
    /// Number of kills before the outage: in turn the leader, a follower, and all members.
    #[arg(long, default_value_t = 12)]
    kills: usize,
    /// Seconds for which the target is unreachable. The leader is killed in the middle.
    #[arg(long, default_value_t = 180)]
    outage_seconds: u64,
    /// Write so much during the outage that the members truncate their logs. They must report the gap.
    #[arg(long)]
    gap: bool,
    /// Value of --trilith-backup-base-interval.
    #[arg(long, default_value = "30s")]
    base_interval: String,
    /// Number of restored revisions.
    #[arg(long, default_value_t = 50)]
    restores: usize,
    /// Fail if the backup is ever further behind before the first fault.
    #[arg(long)]
    max_lag_seconds: Option<f64>,
}

/// A member's answer to HashKV.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Hash {
    revision: i64,
    compact_revision: i64,
    hash: u32,
}

struct Run {
    cluster: Cluster,
    rng: Rng,
    /// A symbolic link on the path to the backup. The target is unreachable while it leads to no directory.
    link: PathBuf,
    /// Hashes of the live cluster, with increasing revisions.
    samples: Vec<(Instant, Hash)>,
    /// The newest revision that any member has reported as restorable.
    saved: i64,
    /// The longest time that a revision has waited for the backup in the current phase.
    lag: Duration,
}

pub(crate) async fn run(args: &Args, server: &Path, dir: &Path, seed: u64) -> Result<()> {
    let started = Instant::now();
    let (link, backup) = (dir.join("link"), dir.join("link/backup"));
    let url = format!("--trilith-backup-url={}", backup.display());
    let interval = format!("--trilith-backup-base-interval={}", args.base_interval);
    let mut flags = vec![url.as_str(), &interval];
    if args.gap {
        flags.extend(SHORT_LOG);
    }
    let cluster = Cluster::new(server, dir, 3, &flags, Network::Loopback)?.alternate_io_threads();
    let mut run =
        Run { cluster, rng: Rng::new(seed), link, samples: Vec::new(), saved: 0, lag: Duration::ZERO };
    run.set_reachable(true)?;
    run.cluster.ready().await?;
    run.catch_up().await?;
    let owners = Owners::start(&run.cluster, KEYS, true, &mut run.rng).await?;
    let outage = run.inject_faults(args).await?;
    // Each hash has its own time limit, because a busy machine takes minutes for all of them.
    let usable = |run: &Run| run.candidates().filter(|hash| !outage.contains(&hash.revision)).count();
    for count in usable(&run)..args.restores {
        let has_more = async || {
            run.sample().await?;
            Ok(usable(&run) > count)
        };
        eventually("there is another hash", has_more).await?;
    }
    println!("  {}", owners.finish(&mut run.cluster).await?);
    run.catch_up().await?;
    // No graceful shutdown: the backup must already have what the metrics promise.
    (0..3).try_for_each(|index| run.cluster.kill(index))?;

    let newest = format!("--to-revision={}", run.saved);
    etcdutl(server, &["backup", "verify", &newest], &backup).await?;

    let mut spans = restorable_spans(server, &backup).await?;
    // A base can be stored just before the segment that leads up to it. The members must add that when they return.
    if spans.last() == Some(&(run.saved..=run.saved)) {
        run.cluster.ready().await?;
        let has_segment = async || Ok(restorable_spans(server, &backup).await?.len() < spans.len());
        eventually("the segments reach the last base", has_segment).await?;
        (0..3).try_for_each(|index| run.cluster.kill(index))?;
        spans = restorable_spans(server, &backup).await?;
    }

    println!("  restorable revisions: {spans:?}; the outage affected {outage:?}");
    let restorable = |revision: &i64| spans.iter().any(|span| span.contains(revision));
    if let Some(lost) = (2..=run.saved).find(|revision| !restorable(revision) && !outage.contains(revision)) {
        return Err(format!("the backup lacks revision {lost}").into());
    }
    // Without a revision, the command checks every piece, and fails for a gap.
    if spans.len() == 1 {
        etcdutl(server, &["backup", "verify"], &backup).await?;
    }
    let mut hashes: Vec<Hash> = run.candidates().filter(|hash| restorable(&hash.revision)).collect();
    for _ in 0..args.restores {
        check_restore(server, dir, &backup, hashes.swap_remove(run.rng.below(hashes.len()))).await?;
    }
    println!(
        "killtest: backup with {} kills and an outage of {} s; {} restores have the live cluster's hash; \
         seed {seed}; {:.1?}",
        args.kills + 1,
        args.outage_seconds,
        args.restores,
        started.elapsed()
    );
    Ok(())
}

impl Run {
    /// Returns the revisions that had to wait for the end of the outage.
    async fn inject_faults(&mut self, args: &Args) -> Result<RangeInclusive<i64>> {
        self.observe(Duration::from_secs(args.calm_seconds)).await;
        self.catch_up().await?;
        let lag = std::mem::take(&mut self.lag);
        println!("  without faults, the backup was at most {lag:.1?} behind");
        if args.max_lag_seconds.is_some_and(|max| lag.as_secs_f64() > max) {
            return Err(format!("a lag of {lag:.1?} exceeds --max-lag-seconds").into());
        }
        for number in 0..args.kills {
            self.kill(number, true).await?;
        }
        println!("  while members were killed, it was at most {:.1?} behind", self.lag);

        let (first, half) = (self.saved + 1, Duration::from_secs(args.outage_seconds) / 2);
        self.set_reachable(false)?;
        self.observe(half).await;
        self.kill(0, false).await?;
        if args.gap {
            self.outgrow_log().await?;
        }
        self.observe(half).await;
        for name in ["trilith_backup_failures_total", "trilith_backup_age_seconds"] {
            let reported = async || Ok(self.cluster.metric(self.cluster.leader().await?, name).await? > 0.0);
            eventually(&format!("{name} shows the outage"), reported).await?;
        }
        self.set_reachable(true)?;
        let ended = Instant::now();
        self.catch_up().await?;
        println!("  after the outage, it caught up in {:.1?}", ended.elapsed());
        if args.gap {
            let reported =
                async || Ok(self.cluster.metric(self.rng.below(3), "trilith_backup_gaps_total").await? > 0.0);
            eventually("a member reports the gap", reported).await?;
        }
        let outage = first..=self.saved - 1;
        self.observe(Duration::from_secs(args.calm_seconds)).await;
        Ok(outage)
    }

    /// Kills members and starts them again. If `reachable`, a surviving majority must continue the backup.
    async fn kill(&mut self, number: usize, reachable: bool) -> Result<()> {
        let pause = Duration::from_millis(self.rng.below_u64(1_000));
        self.observe(pause).await;
        let leader = self.cluster.leader().await?;
        let victims = match number % 3 {
            0 => vec![leader],
            1 => vec![(leader + 1 + self.rng.below(2)) % 3],
            _ => vec![0, 1, 2],
        };
        victims.iter().try_for_each(|index| self.cluster.kill(*index))?;
        if victims.len() == 3 {
            self.cluster.ready().await?;
        }
        if reachable {
            self.catch_up().await?;
        }
        self.cluster.ready().await
    }

    /// Writes large values until every member has dropped the start of its log.
    async fn outgrow_log(&self) -> Result<()> {
        let request =
            PutRequest { key: "large".into(), value: vec![b'.'; 1 << 20].into(), ..Default::default() };
        let truncated = async || {
            let mut client = Client::connect(self.cluster.launches[0].client).await?;
            client.call::<_, PutResponse>(path::PUT, &request).await?;
            Ok(self.cluster.launches.iter().all(|launch| !launch.data_dir().join(FIRST_SEGMENT).exists()))
        };
        eventually("the members truncate their logs despite the outage", truncated).await
    }

    fn set_reachable(&self, reachable: bool) -> Result<()> {
        // A rename leaves no moment at which a member could create a directory in the link's place.
        let new = self.link.with_extension("new");
        symlink(if reachable { "." } else { "/dev/null" }, &new)?;
        Ok(std::fs::rename(new, &self.link)?)
    }

    async fn observe(&mut self, time: Duration) {
        let started = Instant::now();
        while started.elapsed() < time {
            // A member that is down or slow only costs a sample.
            drop(self.sample().await);
            sleep(SAMPLE_PAUSE).await;
        }
    }

    /// Waits until the backup has the cluster's current revision.
    async fn catch_up(&mut self) -> Result<()> {
        let mut goal = None;
        let reached = async || {
            self.sample().await?;
            goal = goal.or(self.samples.last().map(|(_, hash)| hash.revision));
            Ok(goal.is_some_and(|goal| self.saved >= goal))
        };
        eventually("the backup catches up", reached).await
    }

    /// Asks a random member for its hash, and for the progress of the backup.
    async fn sample(&mut self) -> Result<()> {
        let index = self.rng.below(3);
        let hash = timeout(SAMPLE_TIMEOUT, hash_kv(&self.cluster.launches[index], 0)).await??;
        if let Some((since, _)) = self.samples.iter().find(|(_, hash)| hash.revision > self.saved) {
            self.lag = self.lag.max(since.elapsed());
        }
        if self.samples.last().is_none_or(|(_, last)| last.revision < hash.revision) {
            self.samples.push((Instant::now(), hash));
        }
        self.saved = self.saved.max(self.cluster.metric(index, "trilith_backup_revision").await? as i64);
        Ok(())
    }

    /// The samples without a compaction next to them. A compaction changes the hash but not the revision, so that
    /// revision has two right hashes.
    fn candidates(&self) -> impl Iterator<Item = Hash> {
        let calm = self
            .samples
            .windows(3)
            .filter(|three| three[0].1.compact_revision == three[2].1.compact_revision);
        calm.map(|three| three[1].1)
    }
}

async fn hash_kv(launch: &Launch, revision: i64) -> Result<Hash> {
    let mut client = Client::connect(launch.client).await?;
    let answer: HashKvResponse = client.call(path::HASH_KV, &HashKvRequest { revision }).await?;
    Ok(Hash { revision: answer.hash_revision, compact_revision: answer.compact_revision, hash: answer.hash })
}

async fn restorable_spans(server: &Path, backup: &Path) -> Result<Vec<RangeInclusive<i64>>> {
    let text = etcdutl(server, &["backup", "list", "-w", "json"], backup).await?;
    let rows: Vec<serde_json::Value> = serde_json::from_str(&text)?;
    let spans = rows.iter().map(|row| Some(row["firstRevision"].as_i64()?..=row["lastRevision"].as_i64()?));
    spans.collect::<Option<_>>().ok_or_else(|| format!("backup list printed no revisions: {text}").into())
}

/// Checks what the restore prints, and what a server finds in the restored directory.
async fn check_restore(server: &Path, dir: &Path, backup: &Path, live: Hash) -> Result<()> {
    let launch = Launch::new(server, cleared_path(dir, "restored")?, &[])?;
    let revision = format!("--to-revision={}", live.revision);
    let data_dir = format!("--data-dir={}", launch.data_dir().display());
    let printed = etcdutl(server, &["backup", "restore", &revision, &data_dir], backup).await?;
    let expected = [format!("revision={}", live.revision), format!("hashkv={}", live.hash)];
    if !expected.iter().all(|field| printed.split_whitespace().any(|word| word == field)) {
        return Err(format!("the cluster reported {live:?}, but the restore printed: {printed}").into());
    }
    let member = launch.start().await?;
    let restored = hash_kv(&launch, live.revision).await?;
    if restored != live {
        return Err(format!("the cluster reported {live:?}, but the restored member {restored:?}").into());
    }
    member.kill()
}
