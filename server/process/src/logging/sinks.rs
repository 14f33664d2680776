//! Opens the outputs of the log, and writes lines to them.

use std::fs::File;
use std::io::{self, Write};
use std::path::{Path, PathBuf};

use trilith_gocompat::os_error_text;

use super::Options;
use super::file::{follow, open_for_append};
use super::format::Line;
use super::journal::Journal;
use super::outputs::Output;
use super::rotation::RotatingFile;

/// The socket of the systemd journal.
pub(super) const JOURNAL_SOCKET: &str = "/run/systemd/journal/socket";
/// The mode of a new file that does not rotate, before the umask.
const FILE_MODE: u32 = 0o666;

/// An open output.
#[derive(Debug)]
pub(super) enum Sink {
    Stderr,
    Stdout,
    Journal(Journal),
    File(PathBuf, File),
    Rotating(RotatingFile),
}

impl Sink {
    pub(super) fn write(&mut self, line: &Line) -> io::Result<()> {
        let text = line.text.as_bytes();
        match self {
            Sink::Stderr => io::stderr().write_all(text),
            Sink::Stdout => io::stdout().write_all(text),
            Sink::Journal(journal) => journal.write(line),
            Sink::File(path, file) => follow(file, path, FILE_MODE).and_then(|_| file.write_all(text)),
            Sink::Rotating(file) => file.write(text),
        }
    }
}

/// Opens all outputs. The error names the one that cannot be opened.
pub(super) fn open(options: &Options, journal: &Path) -> Result<Vec<Sink>, String> {
    let open = |output: &Output| {
        Ok(match (output, &options.rotation) {
            (Output::Stderr, _) => Sink::Stderr,
            (Output::Stdout, _) => Sink::Stdout,
            (Output::Journal, _) => Sink::Journal(Journal::open(journal).map_err(|error| {
                format!(
                    "cannot log to the systemd journal: connecting to {} failed: {error}",
                    journal.display()
                )
            })?),
            // As in etcd, the first line creates the file and its directory.
            (Output::File(path), Some(rotation)) => {
                Sink::Rotating(RotatingFile::new(path.clone(), rotation.clone()))
            }
            (Output::File(path), None) => {
                let file = open_for_append(path, FILE_MODE);
                Sink::File(
                    path.clone(),
                    file.map_err(|error| {
                        let path = path.display().to_string();
                        format!("open sink {path:?}: open {path}: {}", os_error_text(&error))
                    })?,
                )
            }
        })
    };
    options.outputs.iter().map(open).collect()
}
