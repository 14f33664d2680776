//! Prints the reports of a command and writes its files.
//!
//! The files are opened before the load, so that a wrong path costs no run. They keep their old contents until the
//! results exist.

use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use trilith_gocompat::pflag::FlagSet;
use trilith_telemetry::log_value::Timestamp;

use super::{export, plot, report};
use crate::exit::Failure;
use crate::load::Measurements;
use crate::stream::{is_stream, open_stream};
use crate::terminal::print_out;

type Format = fn(&[(&'static str, &Measurements)]) -> String;

const FORMATS: [(&str, Format); 3] =
    [("csv-file", export::csv), ("histogram-file", export::histogram_log), ("plot-file", plot::svg)];

/// The result for one kind of request.
pub(super) struct Section {
    operation: &'static str,
    heading: String,
    measured: Measurements,
}

impl Section {
    pub(super) fn new(operation: &'static str, heading: &str, measured: Measurements) -> Section {
        Section { operation, heading: heading.to_owned(), measured }
    }
}

pub(super) struct Output {
    precise: bool,
    sample: bool,
    files: Vec<(PathBuf, File, Format)>,
    perfdash_dir: Option<PathBuf>,
}

impl Output {
    pub(super) fn open(flags: &FlagSet) -> Result<Output, Failure> {
        let (mut files, mut inodes) = (Vec::new(), Vec::new());
        for (flag, format) in FORMATS.into_iter().filter(|(flag, _)| !flags.string(flag).is_empty()) {
            let path = PathBuf::from(flags.string(flag));
            if is_stream(&path) {
                let file = open_stream(&path).map_err(cannot_write(&path))?;
                files.push((path, file, format));
                continue;
            }

            let file = File::options().create(true).append(true).open(&path).map_err(cannot_write(&path))?;
            let metadata = file.metadata().map_err(cannot_write(&path))?;
            let inode = (metadata.dev(), metadata.ino());
            if inodes.contains(&inode) {
                return Err(Failure::error(format_args!(
                    "{path:?} is used twice; give --{flag} its own file"
                )));
            }
            inodes.push(inode);
            files.push((path, file, format));
        }

        let dir = std::env::var_os("ARTIFACTS").filter(|dir| !dir.is_empty()).unwrap_or("_artifacts".into());
        let perfdash_dir = flags.bool("report-perfdash").then(|| PathBuf::from(dir));
        if let Some(dir) = &perfdash_dir {
            fs::create_dir_all(dir).map_err(cannot_write(dir))?;
        }

        Ok(Output { precise: flags.bool("precise"), sample: flags.bool("sample"), files, perfdash_dir })
    }

    /// Writes every output, even if another one fails. `ending` follows each report.
    pub(super) fn write(&self, sections: &[Section], ending: &str) -> Result<(), Failure> {
        let results: Vec<_> = sections.iter().map(|section| (section.operation, &section.measured)).collect();
        let mut outcome = Ok(());
        for (path, file, format) in &self.files {
            outcome = outcome.and(write_result(path, file, &format(&results)).map_err(cannot_write(path)));
        }
        for section in sections {
            if let Some(dir) = &self.perfdash_dir {
                outcome = outcome.and(write_perfdash(dir, section));
            }
            let report = report::text(&section.measured, self.precise, self.sample);
            outcome = outcome.and(print_out(format!("{}{report}{ending}", section.heading).as_bytes()));
        }
        outcome
    }
}

fn write_result(path: &Path, mut file: &File, text: &str) -> io::Result<()> {
    if !is_stream(path) {
        file.set_len(0)?;
    }
    file.write_all(text.as_bytes())
}

fn write_perfdash(dir: &Path, Section { operation, measured, .. }: &Section) -> Result<(), Failure> {
    let time = Timestamp::utc(measured.began + measured.elapsed).to_string();
    let seconds = time.split('.').next().unwrap_or_default();
    let path = dir.join(format!("EtcdAPI_benchmark_{operation}_{seconds}Z.json"));
    fs::write(&path, report::perfdash(operation, measured)).map_err(cannot_write(&path))?;
    print_out(format!("Successfully created a JSON perf report at {}\n", path.display()).as_bytes())
}

fn cannot_write(path: &Path) -> impl Fn(io::Error) -> Failure {
    move |error| Failure::error(format_args!("cannot write {path:?}: {error}"))
}
