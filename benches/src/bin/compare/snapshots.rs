//! Times a snapshot's save, status and restore with each server's own tools, and the catch-up of a new member.

use std::fs::File;
use std::io::{Read, Write};
use std::path::Path;
use std::time::{Duration, Instant};

use ring::digest::{Context, SHA256};
use rustix::fs::sync;
use trilith_benches::snapshots::{Snapshot, catch_up};
use trilith_benches::target::Running;
use trilith_system::Result;

use crate::table::Figure;

const COPY_BUFFER_BYTES: usize = 256 << 10;
const PAGE_BYTES: usize = 4096;

/// Replaces the running member by one that is restored from its snapshot, and ends that one too.
pub(crate) async fn measure(Running { launch, member }: Running, figures: &mut Vec<Figure>) -> Result<()> {
    // Earlier steps must not leave their writes to the next one.
    sync();
    let (snapshot, save) = Snapshot::save(&launch, &[]).await?;
    member.kill()?;
    sync();
    let status = snapshot.status().await?;
    let (restored, restore) = snapshot.restore().await?;

    // The restored member has no old log entries, so a new member needs its snapshot.
    let member = restored.start().await?;
    sync();
    let catch_up = catch_up(&restored, Vec::new()).await?;
    member.kill()?;

    let file = &snapshot.path;
    let hash = timed(|| hash(file, None))?;
    let copy = timed(|| self::hash(file, Some(File::create(launch.dir.join("copy"))?)))?;
    figures.extend([
        Figure::megabytes("snapshot", snapshot.bytes()?),
        Figure::time("snapshot save", save.time, copy),
        Figure::time("snapshot status", status.time, hash),
        Figure::time("snapshot restore", restore.time, copy),
        Figure::time("catch-up of a new member", catch_up.time, copy),
    ]);
    Ok(())
}

fn timed(work: impl FnOnce() -> Result<()>) -> Result<Duration> {
    sync();
    let started = Instant::now();
    work().map(|()| started.elapsed())
}

/// The floor: one thread hashes a file, and writes a durable copy if there is one.
fn hash(path: &Path, mut copy: Option<File>) -> Result<()> {
    let mut file = File::open(path)?;
    let mut hasher = Context::new(&SHA256);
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
    std::hint::black_box(hasher.finish());
    Ok(copy.map_or(Ok(()), |copy| copy.sync_all())?)
}
