//! Writes the audit log to its file, on a thread of its own.
//!
//! A failed write loses its lines, and leaves no part of them in a regular file. Each loss is recorded in the file as
//! soon as that accepts writes again.

use std::fs::{self, File, Permissions};
use std::io::{self, Write};
use std::os::unix::fs::{FileExt, FileTypeExt, PermissionsExt};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use trilith_rpc::activity::audit::{Audit, lost_line};

use super::file::{append_whole, follow, open_for_append};
use super::rotation::{RotatingFile, Rotation};

const MODE: u32 = 0o600;
/// The pause after each write. Waking the thread for every line would cost more than formatting it.
const BATCH_INTERVAL: Duration = Duration::from_millis(10);
/// How often the thread tries to record a loss while no lines arrive.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// A write ends with the line that makes it this long. That is far less than the smallest size for a rotation.
const WRITE_BYTES: usize = 64 << 10;
/// Each of the two buffers of lines shrinks to this size after a burst.
const KEPT_BYTES_MAX: usize = 1 << 20;

/// The settings of the audit log.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AuditOptions {
    /// --trilith-audit-log
    pub path: PathBuf,
    /// --trilith-audit-reads
    pub reads: bool,
    /// --log-rotation-config-json
    pub rotation: Rotation,
}

#[derive(Debug)]
enum Destination {
    File(RotatingFile),
    /// A pipe, a device or a symbolic link such as `/dev/stdout`, which must be neither renamed nor changed in mode.
    /// It is opened again after a failure.
    Stream(PathBuf, Option<File>),
}

impl Destination {
    fn open(AuditOptions { path, rotation, .. }: &AuditOptions) -> io::Result<Destination> {
        if fs::symlink_metadata(path).is_ok_and(|found| !found.is_file()) {
            // Opening a pipe waits for its reader, so that is left to the writing thread.
            let is_pipe = fs::metadata(path).is_ok_and(|found| found.file_type().is_fifo());
            return Ok(Destination::Stream(
                path.clone(),
                (!is_pipe).then(|| open_for_append(path, MODE)).transpose()?,
            ));
        }

        path.parent().map(fs::create_dir_all).transpose()?;
        let mut file = open_for_append(path, MODE)?;
        let found = file.metadata()?;
        if found.permissions().mode() & 0o777 != MODE {
            file.set_permissions(Permissions::from_mode(MODE))?;
        }

        // A power failure may have left half a line. A full disk must not prevent the start.
        let mut last = *b"\n";
        if found.len() > 0 && File::open(path)?.read_at(&mut last, found.len() - 1).is_ok() && last != *b"\n"
        {
            let _ = file.write_all(b"\n");
        }
        Ok(Destination::File(RotatingFile::new(path.clone(), rotation.clone()).with_mode(MODE)))
    }

    fn write(&mut self, lines: &[u8]) -> io::Result<()> {
        match self {
            Destination::File(file) => file.write(lines),
            Destination::Stream(path, open) => {
                let mut file = open.take().map_or_else(|| open_for_append(path, MODE), Ok)?;
                follow(&mut file, path, MODE)?;
                append_whole(&mut file, lines)?;
                *open = Some(file);
                Ok(())
            }
        }
    }
}

/// Opens the audit log and starts its thread. The error names the file.
pub fn start_audit(options: &AuditOptions) -> Result<Arc<Audit>, String> {
    let destination = Destination::open(options).map_err(|error| {
        let path = options.path.display();
        format!(
            "cannot open the audit log {path}: {error}; set --trilith-audit-log to a file that this user owns"
        )
    })?;

    let audit = Arc::new(Audit::new(options.reads));
    let mut writer = Writer { audit: Arc::clone(&audit), destination, recorded: 0, is_failing: false };
    let write_forever = move || {
        let mut lines = Vec::new();
        loop {
            writer.audit.take(&mut lines, RETRY_INTERVAL);
            writer.write(&lines);
            lines.clear();
            lines.shrink_to(KEPT_BYTES_MAX);
            std::thread::sleep(BATCH_INTERVAL);
        }
    };
    std::thread::Builder::new()
        .name("audit".to_owned())
        .spawn(write_forever)
        .map_err(|error| format!("cannot start the thread that writes the audit log: {error}"))?;
    Ok(audit)
}

#[derive(Debug)]
struct Writer {
    audit: Arc<Audit>,
    destination: Destination,
    /// The number of lost lines that the file mentions.
    recorded: u64,
    is_failing: bool,
}

impl Writer {
    fn write(&mut self, mut lines: &[u8]) {
        while !lines.is_empty() {
            let rest_of_line = lines.iter().skip(WRITE_BYTES).position(|byte| *byte == b'\n');
            let (part, rest) = lines.split_at(rest_of_line.map_or(lines.len(), |len| WRITE_BYTES + len + 1));
            lines = rest;

            if let Err(error) = self.destination.write(part) {
                self.audit.count_lost(part.iter().filter(|byte| **byte == b'\n').count() as u64);
                if !std::mem::replace(&mut self.is_failing, true) {
                    log::warn!(error:%; "failed to write the audit log; lines are lost until its file accepts writes");
                }
            }
        }

        let lost = self.audit.lost() - self.recorded;
        if lost > 0 && self.destination.write(lost_line(lost).as_bytes()).is_ok() {
            (self.recorded, self.is_failing) = (self.recorded + lost, false);
            log::warn!(lines = lost; "the audit log has lost lines: its file was too slow, or refused writes");
        }
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use trilith_testkit::TempDir;

    use super::*;

    fn writer(path: &Path) -> Writer {
        let rotation = Rotation::parse(r#"{"maxsize": 1}"#).unwrap();
        let destination =
            Destination::open(&AuditOptions { path: path.into(), reads: false, rotation }).unwrap();
        Writer { audit: Arc::default(), destination, recorded: 0, is_failing: false }
    }

    #[test]
    fn all_files_are_private_and_hold_whole_lines() {
        let dir = TempDir::new("audit-rotation");
        let path = dir.join("audit.log");
        fs::write(&path, "torn").unwrap();
        let line = format!("{}\n", "x".repeat(999));
        writer(&path).write(line.repeat(2500).as_bytes());

        let mut lines = Vec::new();
        let files = Vec::from_iter(fs::read_dir(&*dir).unwrap().map(|entry| entry.unwrap().path()));
        for file in &files {
            let found = fs::metadata(file).unwrap();
            assert!(found.len() <= 1 << 20 && found.permissions().mode() & 0o777 == MODE, "{found:?}");
            lines.extend(fs::read_to_string(file).unwrap().lines().map(str::len));
        }
        lines.sort_unstable();
        assert_eq!((files.len(), lines), (3, [vec![4], vec![999; 2500]].concat()));
    }

    #[test]
    fn lines_that_a_full_disk_refuses_are_counted_in_the_file() {
        let dir = TempDir::new("audit-full");
        let (link, file) = (dir.join("link"), dir.join("file"));
        std::os::unix::fs::symlink("/dev/full", &link).unwrap();
        let mut writer = writer(&link);
        writer.write(b"1\n2\n");
        writer.write(b"3\n");
        assert_eq!(writer.audit.lost(), 3);

        fs::remove_file(&link).unwrap();
        std::os::unix::fs::symlink(&file, &link).unwrap();
        writer.write(b"4\n");
        writer.write(b"5\n");
        let text = fs::read_to_string(file).unwrap();
        assert!(text.starts_with("4\n{") && text.ends_with("\"class\":\"lost\",\"lines\":3}\n5\n"), "{text}");
    }
}
