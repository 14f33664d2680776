//! Creates and locks the data directory.

use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::time::Duration;

use rustix::fd::OwnedFd;
use rustix::fs::{FlockOperation, Mode, OFlags};
use trilith_disk::{Disk, RealDisk};

/// Pause between attempts to lock a data directory that another process is using.
const LOCK_INTERVAL: Duration = Duration::from_millis(50);
/// Attempts after which the member logs etcd's line about a locked database: 10 seconds.
const LOCK_ATTEMPTS_QUIET: u32 = 200;

/// Creates a directory with mode 0700. Warns if it exists and other users can access it.
pub(super) fn create(dir: &Path) -> Result<(), String> {
    let failed = |error: io::Error| format!("cannot use directory {}: {error}", dir.display());
    match std::fs::metadata(dir) {
        Ok(found) if !found.is_dir() => Err(failed(io::ErrorKind::NotADirectory.into())),
        Ok(found) => {
            let mode = found.permissions().mode() & 0o777;
            if mode & 0o077 != 0 {
                let (path, mode) = (dir.display().to_string(), format!("{mode:o}"));
                log::warn!(path = path.as_str(), mode = mode.as_str();
                    "data directory is accessible to other users: mode 700 is recommended");
            }
            Ok(())
        }
        Err(error) if error.kind() == io::ErrorKind::NotFound && dir.is_symlink() => Err(format!(
            "cannot use directory {}: it is a symbolic link whose target is missing; mount or create the target",
            dir.display()
        )),
        Err(error) if error.kind() == io::ErrorKind::NotFound => RealDisk.create_dir_all(dir).map_err(failed),
        Err(error) => Err(failed(error)),
    }
}

/// Locks the data directory, so that only one process uses it. Waits while another process has the lock. The lock is
/// released when the returned file descriptor is closed.
pub(super) async fn lock(dir: &Path) -> Result<OwnedFd, String> {
    let open = rustix::fs::open(dir, OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC, Mode::empty());
    let fd = open.map_err(|error| format!("cannot open data directory {}: {error}", dir.display()))?;
    for attempt in 0u32.. {
        match rustix::fs::flock(&fd, FlockOperation::NonBlockingLockExclusive) {
            Ok(()) => break,
            Err(rustix::io::Errno::WOULDBLOCK) => {}
            Err(error) => return Err(format!("cannot lock data directory {}: {error}", dir.display())),
        }

        let path = dir.display().to_string();
        match attempt {
            0 => log::warn!(path = path.as_str();
                "the data directory is in use by another process; this member starts when that process has ended"),
            LOCK_ATTEMPTS_QUIET => log::info!(path = path.as_str(), took = "10s";
                "db file is flocked by another process, or taking too long"),
            _ => {}
        }
        tokio::time::sleep(LOCK_INTERVAL).await;
    }
    Ok(fd)
}
