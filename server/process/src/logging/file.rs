//! Appends to log files. Each output calls [`follow`] before it writes, so logrotate needs to send no signal.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::Path;

use rustix::fs::OFlags;

/// `mode` is that of a new file.
pub(super) fn open_for_append(path: &Path, mode: u32) -> io::Result<File> {
    OpenOptions::new().create(true).append(true).mode(mode).open(path)
}

/// Follows only links of this user and of root. Others could point the log at a file that they cannot write.
fn reopen(path: &Path, mode: u32) -> io::Result<File> {
    let trusted = [0, rustix::process::geteuid().as_raw()];
    let is_trusted =
        path.symlink_metadata().is_ok_and(|link| link.is_symlink() && trusted.contains(&link.uid()));
    let flags = if is_trusted { OFlags::empty() } else { OFlags::NOFOLLOW };
    OpenOptions::new().create(true).append(true).mode(mode).custom_flags(flags.bits() as i32).open(path)
}

/// Opens `path` again if another program has moved, replaced or removed the open file. Returns whether it did.
///
/// If the path cannot be opened, a moved file stays in use. For a removed one that is an error: its lines are lost.
pub(super) fn follow(file: &mut File, path: &Path, mode: u32) -> io::Result<bool> {
    let open = file.metadata()?;
    let is_open = |named: fs::Metadata| (named.dev(), named.ino()) == (open.dev(), open.ino());
    if !open.is_file() || fs::metadata(path).is_ok_and(is_open) {
        return Ok(false);
    }

    match path.parent().map_or(Ok(()), fs::create_dir_all).and_then(|()| reopen(path, mode & open.mode())) {
        Ok(new) => *file = new,
        Err(_) if open.nlink() > 0 => return Ok(false),
        Err(error) => return Err(error),
    }
    Ok(true)
}

/// Appends lines. If that fails, as on a full disk, a regular file keeps no part of them.
pub(super) fn append_whole(file: &mut File, text: &[u8]) -> io::Result<()> {
    let mut written = 0;
    while written < text.len() {
        let error = match file.write(&text[written..]) {
            Ok(0) => io::ErrorKind::WriteZero.into(),
            Ok(len) => {
                written += len;
                continue;
            }
            Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
            Err(error) => error,
        };
        if let Some(found) = file.metadata().ok().filter(|found| written > 0 && found.is_file()) {
            file.set_len(found.len().saturating_sub(written as u64))?;
        }
        return Err(error);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use trilith_testkit::TempDir;

    use super::*;

    #[test]
    fn a_moved_file_serves_until_its_path_opens_and_a_removed_one_fails() {
        let dir = TempDir::new("log-follow");
        let (path, moved) = (dir.join("log"), dir.join("log.1"));
        let mut file = open_for_append(&path, 0o600).unwrap();
        fs::rename(&path, &moved).unwrap();
        fs::create_dir(&path).unwrap();
        assert!(!follow(&mut file, &path, 0o600).unwrap());

        fs::remove_file(&moved).unwrap();
        follow(&mut file, &path, 0o600).unwrap_err();

        fs::remove_dir_all(&*dir).unwrap();
        assert!(follow(&mut file, &path, 0o666).unwrap());
        assert_eq!(file.metadata().unwrap().mode() & 0o777, 0o600, "a private log stays private");
        append_whole(&mut file, b"line").unwrap();
        assert_eq!(fs::read(path).unwrap(), b"line");
    }
}
