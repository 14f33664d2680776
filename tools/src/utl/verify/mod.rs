//! `verify`: checks the store, the log and the snapshot files of a stopped member, and that they fit together.
//!
//! It writes nothing. Damage becomes a finding, and the check continues.

mod log;
mod report;
mod start;
mod store;

use std::io::Read;
use std::path::Path;

use trilith_gocompat::pflag::FlagSet;
use trilith_member::error::Fatal;
use trilith_member::history::{self, Pairing};
use trilith_wal::{Wal, snapshot_file};

use super::data_dir::DataDir;
use super::files::{disk, path_error};
use super::print::wants_json;
use crate::exit::Failure;
use crate::terminal::print_out;
use report::{Finding, Report, Severity};
use start::Start;

/// A `.snap` file holds little more than the membership, so a longer one is not read to its end.
const SNAP_FILE_BYTES_MAX: u64 = 256 << 20;

pub(super) fn verify(dir: &Path, flags: &FlagSet) -> Result<(), Failure> {
    let json = wants_json(flags)?;
    let mut dir = DataDir::open(dir, flags)?;
    if !Wal::exists(&*disk(), &dir.wal) && history::has_blank_database(&*disk(), &dir.snap) {
        return Err(Failure::error(format_args!(
            "nothing to verify: {} is the blank database of a failed start of etcd, and a member starts as if its \
             directory were empty",
            dir.db.display()
        )));
    }

    let (start, obstacle) = Start::predict(&dir);
    let mut report = Report::new(start);

    let store = store::check(&dir.db, &mut report)?;
    match history::check(&*disk(), &dir.path, &dir.wal) {
        Err(Fatal::Start(refusal)) => report.refuse(&dir.wal, refusal),
        pairing => {
            if pairing.map_err(Failure::error)? == Pairing::AdoptsRestoredLog {
                dir.wal = dir.path.join("member/wal");
            }
            log::check(&dir, store, &mut report)?;
        }
    }

    if dir.snap.exists() {
        check_snap_files(&dir.snap, &mut report)?;
    }
    if let Some(obstacle) = obstacle.filter(|_| !report.has_fatal_finding()) {
        report.add_obstacle(&dir.path, obstacle);
    }

    print_out(if json { report.json() } else { report.simple() }.as_bytes())?;
    match report.verdict().code {
        0 => Ok(()),
        code => Err(Failure::silent(code)),
    }
}

fn check_snap_files(dir: &Path, report: &mut Report) -> Result<(), Failure> {
    let mut paths = disk().list(dir).map_err(|error| path_error("open", dir, &error))?;
    paths.sort();
    let mut count = 0;
    for path in paths {
        let Some(named) = snapshot_file::parse_name(&path) else { continue };
        count += 1;

        let mut bytes = Vec::new();
        std::fs::File::open(&path)
            .and_then(|file| file.take(SNAP_FILE_BYTES_MAX).read_to_end(&mut bytes))
            .map_err(|error| path_error("read", &path, &error))?;

        let problem =
            match snapshot_file::decode(&bytes).map(|snapshot| snapshot.metadata.unwrap_or_default()) {
                Ok(found) if (found.term(), found.index()) == named => continue,
                Ok(_) => "its content does not match its name".to_owned(),
                Err(problem) => problem,
            };
        let effect =
            "no keys; only etcd and the takeover of its data directory read the membership in this file";
        report.add(Finding::new(Severity::Recoverable, &path, problem, effect));
    }

    report.checked(dir, format!("{count} snapshot files"));
    Ok(())
}
