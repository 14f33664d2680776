//! Runs a workload on a new cluster, and measures the members' processes.
//!
//! The first step loads the data. Then each group runs alone, so that the members' CPU time belongs to one kind of
//! call. The last step runs all groups and the bystanders together, and offers both servers the same rates.

use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use serde::Deserialize;
use serde_json::{Value, json};
use trilith_benches::go_clients;
use trilith_benches::zones::Zones;
use trilith_system::cluster::Cluster;
use trilith_system::member::Member;
use trilith_system::{Result, host};
use trilith_testkit::{Process, TempDir};

use crate::figures::{Figure, Figures, Kind};
use crate::workload::{Options, Workload, bystanders};

const ALONE_MS: u64 = 600;
const TOGETHER_MS: u64 = 1_500;
/// Long enough for a lease of two seconds to expire.
const WITH_LEASES_MS: u64 = 3_000;
/// A step fails if it takes longer, or if members and clients together hold more memory.
const STEP_TIMEOUT: Duration = Duration::from_secs(90);
const RESIDENT_BYTES_MAX: u64 = 6 << 30;
/// How long the members may keep working after a step before the next one begins.
const IDLE_TIMEOUT: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// What the clients print after a step.
#[derive(Debug, Deserialize)]
struct Report {
    figures: Vec<Figure>,
    operations: f64,
    calls_per_second: f64,
    bytes_written: f64,
}

/// Runs one workload repeatedly.
pub(crate) struct Runner<'a> {
    pub(crate) workload: &'a Workload,
    /// The program of benches/clients.
    pub(crate) clients: &'a Path,
    pub(crate) dir: &'a Path,
    /// The calls per second of each group alone in the first run, which is etcd's. Empty before that run.
    pub(crate) rates: Vec<f64>,
}

impl Runner<'_> {
    /// Runs the steps up to `last_step` on the server `binary`.
    pub(crate) async fn run(&mut self, binary: &Path, last_step: usize) -> Result<Figures> {
        let dir = TempDir::try_below(self.dir, "search")?;
        let (mut cluster, input) = self.start(binary, &dir).await?;
        let figures = self.run_steps(&cluster, input, &dir, last_step).await;
        // A member's crash explains more than the clients' error does.
        (0..cluster.members.len()).try_for_each(|index| cluster.kill(index))?;
        figures
    }

    /// Starts the cluster. Also returns the part of the clients' input that all steps share.
    async fn start(&self, binary: &Path, dir: &Path) -> Result<(Cluster, Value)> {
        let Workload { members, peer_delay_ms, tls, flags, data, .. } = self.workload;
        let round_trip = Duration::from_millis(2 * peer_delay_ms);
        let zones = Zones { members: *members as usize, round_trip, client_tls: *tls, peer_tls: false };
        let deployment = zones.start(binary, dir, flags).await?;
        let input = go_clients::input(&deployment, &json!(data.json));
        Ok((deployment.cluster, input))
    }

    async fn run_steps(
        &mut self,
        cluster: &Cluster,
        mut input: Value,
        dir: &Path,
        last: usize,
    ) -> Result<Figures> {
        let pids = Vec::from_iter(cluster.members.iter().flatten().map(Member::pid));
        let together = self.workload.groups.len() + 1;
        let (mut figures, mut bytes_written) = (Figures::new(), 0.0);
        for step in 0..=last.min(together) {
            let (label, subject) = self.plan(step, &mut input);
            let before = host::usage_of(&pids)?;
            let report = self.run_clients(&input, &pids, &dir.join(format!("step-{step}"))).await;
            let mut report = report.map_err(|error| format!("{label}, {subject}{error}"))?;
            // Work that a server defers, or continues for a caller that has left, belongs to this step.
            wait_until_idle(&pids).await;
            let after = host::usage_of(&pids)?;

            let mut add = |name: &str, kind, value| report.figures.push(Figure::new(name, kind, value));
            let (cpu_ms, operations) =
                (1e3 * (after.cpu_seconds - before.cpu_seconds), report.operations.max(1.0));
            bytes_written += report.bytes_written;
            if step == 0 || step == together {
                let disk_bytes: u64 =
                    cluster.launches.iter().map(|launch| disk_bytes(&launch.data_dir())).sum();
                let megabytes = |bytes: u64| bytes as f64 / 1e6 / pids.len() as f64;
                add("CPU", Kind::Cpu(operations), cpu_ms);
                add("peak memory of a member", Kind::Size(bytes_written), megabytes(after.peak_rss_bytes));
                add("disk space of a member", Kind::Size(bytes_written), megabytes(disk_bytes));
            } else {
                add(
                    &format!("{subject}CPU per operation"),
                    Kind::CpuPerOperation(operations),
                    cpu_ms / operations,
                );
                if self.rates.len() < step {
                    self.rates.push(report.calls_per_second);
                }
            }
            let keyed = |figure: Figure| ((step, format!("{label}, {}", figure.name)), figure);
            figures.extend(report.figures.into_iter().map(keyed));
        }
        Ok(figures)
    }

    /// Puts a step's groups and duration into `input`. Returns the step's label, and a prefix that names a lone group.
    fn plan(&self, step: usize, input: &mut Value) -> (&'static str, String) {
        let groups = &self.workload.groups;
        if step == 0 {
            return ("loading", String::new());
        }
        if let Some(group) = groups.get(step - 1) {
            input["groups"] = json!([group.json]);
            // Delays of events compare only at one rate of writes: faster writers queue more behind a slow client.
            if let Some(rate) = self.rates.get(step - 1).filter(|_| group.json["kind"] == "watch") {
                input["groups"][0]["rate"] = json!(rate);
            }
            input["durationMs"] = json!(if group.holds_leases() { WITH_LEASES_MS } else { ALONE_MS });
            return ("alone", format!("{}: ", group.json["name"].as_str().unwrap_or_default()));
        }

        // The groups share what etcd sustains. Without a limit, a group that gains would take CPU from the others.
        let paced = groups.iter().zip(&self.rates).map(|(group, rate)| {
            let mut group = json!(group.json);
            group["rate"] = json!(rate / groups.len() as f64);
            group
        });
        input["groups"] = paced.chain(bystanders()).collect();
        let holds_leases = groups.iter().any(Options::holds_leases);
        input["durationMs"] = json!(if holds_leases { WITH_LEASES_MS } else { TOGETHER_MS });
        ("together", String::new())
    }

    async fn run_clients(&self, input: &Value, members: &[u32], log: &Path) -> Result<Report> {
        let mut command = Command::new(self.clients);
        command.env_clear().arg(input.to_string());
        let (mut clients, started) = (Process::spawn_with_log(command, log)?, Instant::now());
        let pids = [members, &[clients.id()]].concat();
        while clients.try_wait()?.is_none() {
            if started.elapsed() > STEP_TIMEOUT {
                return Err(format!("the clients did not finish in {STEP_TIMEOUT:?}").into());
            }
            if host::usage_of(&pids)?.rss_bytes > RESIDENT_BYTES_MAX {
                return Err(
                    format!("members and clients took more than {} GiB", RESIDENT_BYTES_MAX >> 30).into()
                );
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }

        // gRPC may log before the report.
        let output = std::fs::read_to_string(log)?;
        let report = output.lines().find_map(|line| serde_json::from_str(line).ok());
        Ok(report.ok_or_else(|| format!("the clients failed: {}", output.trim()))?)
    }
}

/// Waits until two polls in a row find no thread that runs or waits for a CPU or the disk. CPU time would not show a
/// thread that a busy machine starves.
async fn wait_until_idle(pids: &[u32]) {
    let (started, mut idle_polls) = (Instant::now(), 0);
    while idle_polls < 2 && started.elapsed() < IDLE_TIMEOUT {
        tokio::time::sleep(POLL_INTERVAL).await;
        let threads = pids.iter().flat_map(|pid| std::fs::read_dir(format!("/proc/{pid}/task"))).flatten();
        let mut states =
            threads.flatten().flat_map(|thread| std::fs::read_to_string(thread.path().join("stat")));
        let is_busy = states.any(|state| state.contains(") R ") || state.contains(") D "));
        idle_polls = if is_busy { 0 } else { idle_polls + 1 };
    }
}

/// The allocated bytes of a file or directory. A file that a member deletes meanwhile counts as empty.
fn disk_bytes(path: &Path) -> u64 {
    match std::fs::read_dir(path) {
        Ok(entries) => entries.flatten().map(|entry| disk_bytes(&entry.path())).sum(),
        Err(_) => path.metadata().map_or(0, |file| file.blocks() * 512),
    }
}
