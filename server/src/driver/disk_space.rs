//! Warns when the disk of the data directory or the log is nearly full, before writes have to be refused.

use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use tokio::task::spawn_blocking;

/// How often free space is checked.
const CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// A disk is nearly full if less than this is free ...
const FREE_BYTES_MIN: u64 = 1 << 30;
/// ... and also less than one part in this many of its size. So a small volume does not cause a warning while it is
/// empty.
const FREE_FRACTION_DIVISOR: u64 = 10;

/// Checks the disks of these directories and never returns. Logs when a disk becomes nearly full, and when it no
/// longer is.
pub(crate) async fn monitor(dirs: Vec<PathBuf>) {
    let mut disks: Vec<(PathBuf, bool)> = dirs.into_iter().map(|dir| (dir, false)).collect();
    loop {
        for (dir, nearly_full) in &mut disks {
            let path = dir.clone();
            // A disk that hangs stalls only a thread of the blocking pool. On an error, the last state is kept.
            let measured = spawn_blocking(move || space(&path)).await;
            let Some((free, total)) = measured.ok().and_then(Result::ok) else { continue };

            let now = is_nearly_full(free, total, *nearly_full);
            if std::mem::replace(nearly_full, now) == now {
                continue;
            }

            let path = dir.display().to_string();
            if now {
                log::warn!(path = path.as_str(), "free-bytes" = free, "total-bytes" = total;
                    "the disk is nearly full: free some space, or writes will be refused");
            } else {
                log::info!(path = path.as_str(), "free-bytes" = free; "the disk is no longer nearly full");
            }
        }
        tokio::time::sleep(CHECK_INTERVAL).await;
    }
}

/// Free bytes and total size of the disk that has the directory.
pub(crate) fn space(dir: &Path) -> io::Result<(u64, u64)> {
    let space = rustix::fs::statvfs(dir)?;
    Ok((space.f_bavail.saturating_mul(space.f_frsize), space.f_blocks.saturating_mul(space.f_frsize)))
}

/// Whether a disk is nearly full. If it was `before`, it stays so until a quarter more than the limit is free.
pub(crate) fn is_nearly_full(free: u64, total: u64, before: bool) -> bool {
    let limit = FREE_BYTES_MIN.min(total / FREE_FRACTION_DIVISOR);
    free < if before { limit + limit / 4 } else { limit }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_disk_is_nearly_full_by_size_and_share() {
        const GIB: u64 = 1 << 30;
        for (free, total, before, expected) in [
            (GIB, 100 * GIB, false, false),
            (GIB - 1, 100 * GIB, false, true),
            (GIB, 100 * GIB, true, true),
            (GIB + GIB / 4, 100 * GIB, true, false),
            (GIB / 2, 2 * GIB, false, false),
            (GIB / 10, 2 * GIB, false, true),
        ] {
            assert_eq!(is_nearly_full(free, total, before), expected, "{free} of {total}");
        }
        let (free, total) = space(Path::new("/")).unwrap();
        assert!(free <= total && total > 0);
    }
}
