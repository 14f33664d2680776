//! Output paths that must be neither truncated nor replaced: pipes, devices, and files that the shell has opened.

use std::fs::File;
use std::io;
use std::os::fd::AsFd;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

pub(crate) fn is_stream(path: &Path) -> bool {
    path.metadata()
        .is_ok_and(|found| is_stdout(path) || is_descriptor(path) || !found.is_file() && !found.is_dir())
}

/// Opens a stream for writing. Blocks until a named pipe has a reader.
pub(crate) fn open_stream(path: &Path) -> io::Result<File> {
    let is_file = path.is_file();
    if is_file && is_stdout(path) {
        // Shares the file offset, so that later output does not overwrite this one.
        return Ok(io::stdout().as_fd().try_clone_to_owned()?.into());
    }
    // If the shell redirected the output with `>>`, the file's content must be kept.
    File::options().write(true).append(is_file).open(path)
}

pub(crate) fn is_stdout(path: &Path) -> bool {
    let (Ok(stdout), Ok(found)) = (rustix::fs::fstat(io::stdout()), path.metadata()) else { return false };
    (stdout.st_dev, stdout.st_ino) == (found.dev(), found.ino())
}

/// Whether a path names an open file, like `/dev/stderr` or `/dev/fd/3`.
fn is_descriptor(path: &Path) -> bool {
    let in_system_dir = |dir: &Path| dir == Path::new("/dev") || dir.starts_with("/proc");
    path.is_symlink()
        && path.parent().and_then(|dir| dir.canonicalize().ok()).is_some_and(|dir| in_system_dir(&dir))
}
