//! Opens the outputs of the log, and writes lines to them.

use std::fs::{File, OpenOptions};
use std::io::{self, Write};
use std::path::Path;

use trilith_gocompat::os_error_text;

use super::Options;
use super::format::Line;
use super::journal::Journal;
use super::outputs::Output;
use super::rotation::RotatingFile;

/// The socket of the systemd journal.
pub(super) const JOURNAL_SOCKET: &str = "/run/systemd/journal/socket";

/// An open output.
#[derive(Debug)]
pub(super) enum Sink {
    Stderr,
    Stdout,
    Journal(Journal),
    File(File),
    Rotating(RotatingFile),
}

impl Sink {
    pub(super) fn write(&mut self, line: &Line) -> io::Result<()> {
        let text = line.text.as_bytes();
        match self {
            Sink::Stderr => io::stderr().write_all(text),
            Sink::Stdout => io::stdout().write_all(text),
            Sink::Journal(journal) => journal.write(line),
            Sink::File(file) => file.write_all(text),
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
                let file = OpenOptions::new().create(true).append(true).open(path);
                Sink::File(file.map_err(|error| {
                    let path = path.display().to_string();
                    format!("open sink {path:?}: open {path}: {}", os_error_text(&error))
                })?)
            }
        })
    };
    options.outputs.iter().map(open).collect()
}
