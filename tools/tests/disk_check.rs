//! Runs `etcdutl disk check` as a process. The assertions hold on any disk, however slow or busy.
#![allow(clippy::unwrap_used)]

use std::fs;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use rustix::process::Signal;
use serde_json::Value;
use trilith_disk::{Disk, Open, RealDisk};
use trilith_testkit::{Process, TempDir, real_etcd};
use trilith_wal::disk_check::{DiskCheck, FIO_JOB_FILE, RESULT_FILE};

const ETCDUTL: &str = env!("CARGO_BIN_EXE_etcdutl");
const SNAPSHOT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../engine/tests/bolt/small.snapshot");
const SCRATCH: &str = "trilith-disk-check.tmp";

/// A directory to check, and an `etcdutl` that finds no other programs unless a test adds them.
struct Setup {
    bin: TempDir,
    dir: PathBuf,
}

impl Setup {
    fn new(name: &str) -> Setup {
        let bin = TempDir::below(Path::new(env!("CARGO_TARGET_TMPDIR")), name);
        fs::hard_link(ETCDUTL, bin.join("etcdutl")).unwrap();
        let dir = bin.join("a disk:1");
        fs::create_dir(&dir).unwrap();
        Setup { bin, dir }
    }

    fn check(&self, flags: &[&str]) -> Command {
        let mut command = Command::new(self.bin.join("etcdutl"));
        command.env("PATH", self.bin.join("none"));
        command.args(["disk", "check", "--duration=1s"]).arg(&self.dir).args(flags);
        command
    }

    fn assert_files(&self, names: &[&str]) {
        let expected: Vec<_> = names.iter().map(|name| self.dir.join(name)).collect();
        assert_eq!(RealDisk.list(&self.dir).unwrap(), expected);
    }

    fn saved(&self) -> DiskCheck {
        DiskCheck::decode(&fs::read_to_string(self.dir.join(RESULT_FILE)).unwrap()).unwrap()
    }
}

fn report(command: &mut Command) -> Value {
    let output = command.arg("--write-out=json").output().unwrap();
    let report: Value = serde_json::from_slice(&output.stdout).unwrap_or_else(|_| panic!("{output:?}"));
    let codes = [("good", 0), ("too slow", 2), ("inconclusive", 3)];
    assert!(codes.contains(&(report["verdict"].as_str().unwrap(), output.status.code().unwrap())));
    report
}

fn wait_until(condition: impl Fn() -> bool) {
    let started = Instant::now();
    while !condition() {
        assert!(started.elapsed() < Duration::from_secs(120));
        std::thread::sleep(Duration::from_millis(5));
    }
}

#[test]
fn a_check_saves_its_figures_and_allows_a_restore() {
    let setup = Setup::new("disk-alone");
    let report = report(&mut setup.check(&[]));
    let (workloads, notes) = (&report["workloads"], report["notes"].to_string());
    assert!(notes.contains("fio is not on PATH") && notes.contains("there is no etcd"), "{notes}");
    assert_eq!(workloads["log_io_uring"].is_null(), notes.contains("io_uring is unavailable"));
    for puts in report["puts_per_second"].as_array().unwrap() {
        assert!(puts["upper_bound"].is_number() && puts["predicted"].is_null());
    }
    let log = workloads.get("log_io_uring").unwrap_or(&workloads["log_fdatasync"]);
    let saved = setup.saved();
    assert_eq!(saved.syncs_per_second, Some(log["per_second"].as_f64().unwrap()));
    assert_eq!(saved.sync_seconds[0], log["seconds"]["p50"].as_f64());
    assert_eq!(saved.read_seconds[2], workloads["random_reads"]["seconds"]["p99"].as_f64());
    setup.assert_files(&[FIO_JOB_FILE, RESULT_FILE]);

    let restore =
        Command::new(ETCDUTL).args(["snapshot", "restore", SNAPSHOT, "--data-dir"]).arg(&setup.dir).output();
    assert!(restore.as_ref().unwrap().status.success(), "{restore:?}");
    setup.assert_files(&["member", FIO_JOB_FILE, RESULT_FILE]);
}

#[test]
fn an_interrupted_check_removes_only_its_own_files() {
    let setup = Setup::new("disk-interrupt");
    fs::write(setup.dir.join("wal"), "kept").unwrap();
    let check = Process::spawn(setup.check(&["--duration=5m"]));
    wait_until(|| setup.dir.join(SCRATCH).join("wal").exists());
    check.signal(Signal::INT);
    assert_eq!(check.wait().0, Some(5));
    setup.assert_files(&["wal"]);
}

#[test]
fn refusals_name_the_cause() {
    let mut setup = Setup::new("disk-refuse");
    let refused = |mut command: Command, code, text| {
        let output = command.output().unwrap();
        assert_eq!(output.status.code(), Some(code), "{output:?}");
        assert!(String::from_utf8_lossy(&output.stderr).contains(text), "{output:?}");
    };
    refused(setup.check(&["--duration=0s"]), 128, "between 1s and 24h");
    refused(setup.check(&["-w", "table"]), 4, "use simple or json");
    fs::create_dir(setup.dir.join(SCRATCH)).unwrap();
    refused(setup.check(&[]), 1, "unless another check is running");
    fs::create_dir_all(setup.dir.join("data/member/snap")).unwrap();
    let store = RealDisk.open(&setup.dir.join("data/member/snap/db"), Open::CreateNew).unwrap();
    store.lock().unwrap();
    setup.assert_files(&["data", SCRATCH]);
    for below in ["data", "member", "missing"] {
        refused(setup.check(&[]), 1, "a running member uses");
        setup.dir.push(below);
    }
    refused(setup.check(&[]), 1, "name an existing, writable directory");
}

#[test]
#[ignore = "needs etcd and fio"]
fn a_check_runs_fio_and_a_scratch_member() {
    let setup = Setup::new("disk-whole");
    symlink(real_etcd("etcd").unwrap(), setup.bin.join("etcd")).unwrap();
    let mut check = setup.check(&["--duration=4s"]);
    let report =
        report(check.env("PATH", std::env::var_os("PATH").unwrap()).env("ETCD_WAL_DIR", setup.dir.join("w")));
    for name in report["workloads"].as_object().unwrap().keys() {
        assert!(report["fio"][name]["seconds"]["max"].as_f64() > Some(0.0), "{report}");
    }
    let predicted = [0, 1, 2, 3].map(|row| report["puts_per_second"][row]["predicted"].as_f64());
    assert!(predicted.iter().any(|rate| *rate > Some(0.0)), "{report}");
    assert_eq!(setup.saved().puts_per_second, predicted);
    let fio = Command::new("fio").arg(setup.dir.join(FIO_JOB_FILE)).output().unwrap();
    assert!(fio.status.success(), "{fio:?}");
    setup.assert_files(&[FIO_JOB_FILE, RESULT_FILE]);
}

#[test]
#[ignore = "needs etcd"]
fn the_scratch_member_ends_with_a_killed_check() {
    let setup = Setup::new("disk-kill");
    symlink(real_etcd("etcd").unwrap(), setup.bin.join("etcd")).unwrap();
    let check = Process::spawn(setup.check(&[]));
    let data = setup.dir.join(SCRATCH).join("data/member");
    wait_until(|| data.join("wal").exists());
    check.signal(Signal::KILL);
    wait_until(|| {
        !RealDisk.open(&data.join("snap/db"), Open::ReadOnly).is_ok_and(|store| store.lock().is_err())
    });
}
