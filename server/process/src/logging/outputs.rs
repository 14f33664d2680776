//! The outputs of the log (`--log-outputs`), with etcd's rules for which ones can be combined.

use std::fs::{File, OpenOptions};
use std::io::{self, Write};
use std::path::{Path, PathBuf};

use super::Options;
use super::journal::Journal;
use super::queue::Line;
use super::rotation::RotatingFile;

/// The socket of the systemd journal.
pub(super) const JOURNAL_SOCKET: &str = "/run/systemd/journal/socket";

/// One of `--log-outputs`.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Output {
    /// `stderr`, or `default`.
    Stderr,
    /// `stdout`.
    Stdout,
    /// `systemd/journal`.
    Journal,
    /// A path.
    File(PathBuf),
}

/// Parses the items of `--log-outputs` and removes duplicates. If one of them is `/dev/null`, the result is empty.
///
/// # Errors
/// The outputs cannot be combined. The messages are etcd's.
pub fn read(mut names: Vec<&str>) -> Result<Vec<Output>, String> {
    names.sort_unstable();
    names.dedup();

    if names.len() > 1 && names.contains(&"default") {
        return Err("multi logoutput for \"default\" is not supported yet".to_owned());
    }
    if names.len() > 1 && names.contains(&"systemd/journal") {
        let quoted: Vec<String> = names.iter().map(|name| format!("{name:?}")).collect();
        return Err(format!(
            "running with systemd/journal but other '--log-outputs' values ([{}]) are configured with 'default'; \
             override 'default' value with something else",
            quoted.join(" ")
        ));
    }

    if names.contains(&"/dev/null") {
        return Ok(Vec::new());
    }
    names.into_iter().map(output).collect()
}

fn output(name: &str) -> Result<Output, String> {
    let path = match name {
        "default" | "stderr" => return Ok(Output::Stderr),
        "stdout" => return Ok(Output::Stdout),
        "systemd/journal" => return Ok(Output::Journal),
        path if path.starts_with('/') => path,
        url => match url.split_once("://") {
            Some(("file", path)) => path.strip_prefix("localhost").unwrap_or(path),
            Some((scheme, _)) => {
                return Err(format!("open sink {name:?}: no sink found for scheme {scheme:?}"));
            }
            None => url,
        },
    };
    Ok(Output::File(path.into()))
}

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

/// Go's message for an error of the operating system.
fn reason(error: &io::Error) -> String {
    let text = error.to_string();
    text.split(" (os error").next().unwrap_or_default().to_lowercase()
}

/// Opens all outputs. The error names the one that cannot be opened.
pub(super) fn open(options: &Options, journal: &Path) -> Result<Vec<Sink>, String> {
    let open = |output: &Output| {
        Ok(match output {
            Output::Stderr => Sink::Stderr,
            Output::Stdout => Sink::Stdout,
            Output::Journal => Sink::Journal(Journal::open(journal).map_err(|error| {
                format!(
                    "cannot log to the systemd journal: connecting to {} failed: {error}",
                    journal.display()
                )
            })?),
            // As in etcd, the first line creates the file and its directory.
            Output::File(path) if let Some(rotation) = &options.rotation => {
                Sink::Rotating(RotatingFile::new(path.clone(), rotation.clone()))
            }
            Output::File(path) => {
                let file = OpenOptions::new().create(true).append(true).open(path);
                Sink::File(file.map_err(|error| {
                    let path = path.display().to_string();
                    format!("open sink {path:?}: open {path}: {}", reason(&error))
                })?)
            }
        })
    };
    options.outputs.iter().map(open).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn outputs_are_read_as_etcd_does() {
        let file = |path: &str| Output::File(path.into());
        for (text, expected) in [
            ("default", vec![Output::Stderr]),
            ("stdout,stderr,stdout", vec![Output::Stderr, Output::Stdout]),
            ("systemd/journal", vec![Output::Journal]),
            ("/a/b.log,c.log,stderr", vec![file("/a/b.log"), file("c.log"), Output::Stderr]),
            ("file:///a.log,file://localhost/b.log", vec![file("/a.log"), file("/b.log")]),
            ("stderr,/dev/null", vec![]),
        ] {
            assert_eq!(read(text.split(',').collect()), Ok(expected), "{text}");
        }
        for (text, expected) in [
            ("stdout,default", "multi logoutput for \"default\" is not supported yet"),
            (
                "systemd/journal,stderr",
                "running with systemd/journal but other '--log-outputs' values ([\"stderr\" \"systemd/journal\"]) are \
                 configured with 'default'; override 'default' value with something else",
            ),
            ("http://host/", "open sink \"http://host/\": no sink found for scheme \"http\""),
        ] {
            assert_eq!(read(text.split(',').collect()).unwrap_err(), expected, "{text}");
        }
    }
}
