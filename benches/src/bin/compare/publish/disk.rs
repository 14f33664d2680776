//! Puts as a share of what fio does on the same device: the real disk, that disk with few IOPS, or one in memory.

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use rustix::fs::{major, minor};
use trilith_benches::target::{ONE_CLIENT, Target};
use trilith_system::cgroup::Cgroup;
use trilith_system::load::{Concurrency, Dataset, Load, Measurement, RequestKind, Server, VALUE_BYTES};
use trilith_system::{Result, host, run_tool};
use trilith_testkit::TempDir;

use crate::args::Args;
use crate::fio;
use crate::measure::cell_of;
use crate::table::{Cell, Round};

/// The writes a second of a small cloud volume.
const LIMITED_IOPS: u64 = 500;
const RAM_DEVICE_BYTES: u64 = 4 << 30;
/// A load ends early once the device has written this much, because nothing is compacted.
const WRITTEN_BYTES_MAX: u64 = RAM_DEVICE_BYTES / 2;
const WARM_UP: Duration = Duration::from_millis(300);
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// A value goes to the log and to the store.
const COPIES: f64 = 2.0;

const LOADS: [(&str, usize, Concurrency); 3] = [
    ("256 bytes, 1 client", VALUE_BYTES, ONE_CLIENT),
    ("10 KB, 256 in flight", 10_000, Concurrency { connections: 16, in_flight: 256 }),
    ("1 MB, 16 in flight", 1_000_000, Concurrency { connections: 16, in_flight: 16 }),
];

/// A place for a server's data.
pub(super) struct Device {
    name: String,
    dir: PathBuf,
    limit: Option<Cgroup>,
    is_mounted: bool,
}

/// What fio does on a device.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Capacity {
    pub(super) syncs_per_second: f64,
    pub(super) bytes_per_second: f64,
}

impl Device {
    pub(super) fn real(dir: &Path) -> Device {
        Device { name: "disk".into(), dir: dir.to_owned(), limit: None, is_mounted: false }
    }

    pub(super) fn limited(dir: &Path) -> Result<Device> {
        let number = dir.metadata()?.dev();
        let device = PathBuf::from(format!("/sys/dev/block/{}:{}", major(number), minor(number)));
        // Only a whole disk can have a limit.
        let file = device.join(if device.join("partition").exists() { "../dev" } else { "dev" });
        let disk = std::fs::read_to_string(file).map_err(|error| {
            format!("cannot find the data's block device: {error}; choose another --folder")
        })?;
        let limit = Some(Cgroup::disk_writes("iops", disk.trim(), LIMITED_IOPS)?);
        Ok(Device { name: format!("{LIMITED_IOPS} IOPS"), dir: dir.to_owned(), limit, is_mounted: false })
    }

    /// Mounts ext4 on a loop device in memory. Unlike tmpfs, it has a page cache, a journal and real direct I/O.
    pub(super) fn in_memory(parent: &Path) -> Result<Device> {
        // The loop device keeps the deleted image until it is unmounted.
        let memory = TempDir::try_below(Path::new("/dev/shm"), "compare")?;
        let (image, dir) = (memory.join("image"), parent.join("ram"));
        std::fs::File::create(&image)?.set_len(RAM_DEVICE_BYTES)?;
        std::fs::create_dir_all(&dir)?;
        run_tool(Command::new("mkfs.ext4").args(["-q", "-E", "lazy_itable_init=0"]).arg(&image))?;
        // Otherwise the first server to write a block would wait for its memory.
        run_tool(Command::new("fallocate").arg(format!("--length={RAM_DEVICE_BYTES}")).arg(&image))?;
        run_tool(Command::new("mount").args(["-o", "loop"]).args([&image, &dir]))?;
        Ok(Device { name: "RAM".into(), dir, limit: None, is_mounted: true })
    }

    fn command_prefix(&self) -> Vec<String> {
        self.limit.as_ref().map(Cgroup::command_prefix).unwrap_or_default()
    }

    pub(super) fn capacity(&self) -> Result<Capacity> {
        Ok(Capacity {
            syncs_per_second: fio::syncs_per_second(&self.dir, &self.command_prefix())?,
            bytes_per_second: fio::bytes_per_second(&self.dir, &self.command_prefix())?,
        })
    }

    pub(super) async fn one_round(
        &self,
        args: &Args,
        target: &Target,
        fio: Capacity,
        round: &mut Round,
    ) -> Result<()> {
        for (name, value_bytes, concurrency) in LOADS {
            let measured = self.put(args, target, value_bytes, concurrency).await?;
            let cell = Cell {
                share_of_fio: share(&measured, value_bytes, concurrency, fio),
                cpu_ns_per_byte: measured.cpu_per_1000 * 1e6 / value_bytes as f64,
                ..cell_of(&measured, 0)
            };
            round.cells.push((format!("{}: {name}", self.name), cell));
        }
        Ok(())
    }

    /// Sends random values to a new server.
    async fn put(
        &self,
        args: &Args,
        target: &Target,
        value_bytes: usize,
        concurrency: Concurrency,
    ) -> Result<Measurement> {
        let mut launch = target.launch(&self.dir)?;
        launch.command_prefix = self.command_prefix();
        let member = launch.start().await?;
        let server = Server::single(launch.client, member.pid(), &self.dir);

        let written_max = host::device_traffic(&self.dir)?.written + WRITTEN_BYTES_MAX;
        let data = Dataset::random(args.keys, value_bytes);
        let load = Load::start(server, RequestKind::Put, concurrency, data, WARM_UP, Duration::ZERO).await?;
        let end = Instant::now() + Duration::from_secs_f64(args.seconds);
        while Instant::now() < end && host::device_traffic(&self.dir)?.written < written_max {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        let measured = load.finish().await?;

        // The next load must not pay for this one's files.
        member.kill()?;
        std::fs::remove_dir_all(&launch.dir)?;
        rustix::fs::syncfs(std::fs::File::open(&self.dir)?)?;
        Ok(measured)
    }
}

impl Drop for Device {
    fn drop(&mut self) {
        if self.is_mounted
            && let Err(error) = run_tool(Command::new("umount").arg("--lazy").arg(&self.dir))
        {
            eprintln!("the device in memory stays mounted: {error}");
        }
    }
}

fn share(measured: &Measurement, value_bytes: usize, concurrency: Concurrency, fio: Capacity) -> f64 {
    if concurrency == ONE_CLIENT {
        return measured.rate / fio.syncs_per_second;
    }
    // A server gets no credit for writes that it has deferred, nor for further copies.
    let useful_bytes = (COPIES * value_bytes as f64).min(measured.written_per_1000 / 1000.0);
    measured.rate * useful_bytes / fio.bytes_per_second
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_share_counts_at_most_two_copies_and_only_written_ones() {
        let fio = Capacity { syncs_per_second: 1000.0, bytes_per_second: 4e6 };
        let puts =
            |copies: f64| Measurement { rate: 100.0, written_per_1000: copies * 1e7, ..Default::default() };
        assert_eq!(
            [1.0, 2.0, 5.0].map(|copies| share(&puts(copies), 10_000, LOADS[1].2, fio)),
            [0.25, 0.5, 0.5]
        );
        assert_eq!(share(&puts(2.0), 256, ONE_CLIENT, fio), 0.1);
    }
}
