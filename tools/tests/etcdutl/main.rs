//! Runs `etcdutl` as a process: on a snapshot from a real etcd 3.4.23, and on the data directories that it creates.
#![allow(clippy::unwrap_used)]

mod backup;
mod dump;
mod encrypted;
mod fallback;
mod fixture;
mod if_needed;
mod older_releases;
mod restores;
mod salvage;
mod shared_target;
mod snapshots;
mod undo;
mod unfinished;
mod verify;

use std::path::Path;
use std::process::{Child, Command, Output, Stdio};
use std::sync::{Arc, Mutex};

use trilith_disk::{Disk, Open, RealDisk};
use trilith_engine::bolt::{BoltFile, Kind, kind_of, summarize};
use trilith_engine::{Options, Store, TreeId};
use trilith_proto::raftpb::{EntryType, HardState};
use trilith_testkit::TempDir;
use trilith_wal::{EntryRef, IoChoice, Replay, Wal};

const ETCDUTL: &str = env!("CARGO_BIN_EXE_etcdutl");
/// Written by etcd 3.4.23. engine/tests/bolt/small.txt has the figures that etcd and its tool reported for it.
const SNAPSHOT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../engine/tests/bolt/small.snapshot");

/// The path of a file in a directory, as a command line argument.
fn path_in(dir: &Path, name: &str) -> String {
    dir.join(name).display().to_string()
}

/// Only one process is spawned at a time: between fork and exec, a child still holds file locks that another test has
/// already released.
static STARTING: Mutex<()> = Mutex::new(());

fn spawn(command: &mut Command) -> Child {
    let _guard = STARTING.lock().unwrap();
    command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap()
}

fn run(args: &[&str]) -> Output {
    spawn(Command::new(ETCDUTL).args(args)).wait_with_output().unwrap()
}

/// The standard output of a command that must succeed.
fn stdout_of(args: &[&str]) -> String {
    let output = run(args);
    assert!(output.status.success(), "{args:?}: {output:?}");
    String::from_utf8(output.stdout).unwrap()
}

/// The exit code and the error text of a command that must fail.
fn error_of(args: &[&str]) -> (i32, String) {
    let output = run(args);
    let errors = String::from_utf8_lossy(&output.stderr).into_owned();
    let last = errors.split_once("Error: ").map(|(_, text)| text.trim_end().to_owned());
    (output.status.code().unwrap(), last.unwrap_or_else(|| panic!("{args:?} is not refused: {output:?}")))
}

#[test]
fn status_and_hashkv_match_etcd() {
    assert_eq!(stdout_of(&["snapshot", "status", SNAPSHOT]), "cd9652fb, 285, 203, 86 kB, \n");
    assert_eq!(
        stdout_of(&["snapshot", "status", SNAPSHOT, "-w", "json"]),
        "{\"hash\":3449180923,\"revision\":285,\"totalKey\":203,\"totalSize\":86016,\"version\":\"\"}\n"
    );
    assert_eq!(
        stdout_of(&["-w", "fields", "snapshot", "status", SNAPSHOT]),
        "\"Hash\" : 3449180923\n\"Revision\" : 285\n\"Keys\" : 203\n\"Size\" : 86016\n\"Version\" : \n"
    );
    let table = stdout_of(&["snapshot", "status", SNAPSHOT, "--write-out=table"]);
    assert!(table.contains("│ cd9652fb │      285 │        203 │      86 kB │         │"), "{table}");
    assert_eq!(stdout_of(&["hashkv", SNAPSHOT]), "3767851565, 285, 100\n");
    assert_eq!(stdout_of(&["hashkv", SNAPSHOT, "--rev", "150"]), "2672607364, 150, 100\n");
    assert_eq!(error_of(&["hashkv", SNAPSHOT, "--rev", "99"]).0, 1);
}

#[test]
fn errors_say_where_a_snapshot_is_damaged() {
    let dir = TempDir::new("utl-damage");
    let whole = std::fs::read(SNAPSHOT).unwrap();
    let truncated = path_in(&dir, "cut");
    std::fs::write(&truncated, &whole[..50_000]).unwrap();
    let mut flipped = whole.clone();
    flipped[4096 * 5 + 9] ^= 1;
    let corrupt = path_in(&dir, "harmed");
    std::fs::write(&corrupt, &flipped).unwrap();
    for command in [&["status"][..], &["restore", "--data-dir", &path_in(&dir, "data")]] {
        for (file, reason) in [(&truncated, "truncated"), (&corrupt, "page 5")] {
            let (code, text) = error_of(&[&["snapshot"], command, &[file]].concat());
            assert!(
                code == 1 && text.contains(reason) && text.contains(file.as_str()),
                "{command:?}: {text}"
            );
        }
    }
    assert!(!Path::new(&path_in(&dir, "data")).exists(), "a failed restore leaves nothing");
}

#[test]
fn a_store_and_its_export_look_the_same_without_a_writable_directory() {
    let dir = TempDir::new("utl-read-only");
    let [data, db, exported] = ["data", "data/member/snap/db", "exported"].map(|name| path_in(&dir, name));
    stdout_of(&["snapshot", "restore", SNAPSHOT, "--data-dir", &data]);
    stdout_of(&["export", &exported, "--data-dir", &data]);
    let read_only = |args: &[&str]| {
        let output =
            spawn(Command::new(ETCDUTL).args(args).env("TMPDIR", &exported)).wait_with_output().unwrap();
        assert!(output.status.success(), "{output:?}");
        String::from_utf8(output.stdout).unwrap()
    };
    for [group, verb] in [["snapshot", "status"], ["db", "dump"]] {
        assert_eq!(
            read_only(&[group, verb, &db, "-w", "json"]),
            read_only(&[group, verb, &exported, "-w", "json"])
        );
    }
    assert_eq!(read_only(&["hashkv", &db]), "3767851565, 285, 100\n");
}

#[test]
fn the_number_of_keys_does_not_depend_on_memory() {
    let file = BoltFile::open(&RealDisk, SNAPSHOT.as_ref()).unwrap();
    for memory in [0, 500, 10_000] {
        assert_eq!(summarize(&file, memory, &mut |_| {}).unwrap().live_keys, 203);
    }
}

/// Extracts an archive into a directory.
fn unpack(archive: &[u8], dir: &Path) {
    for (name, content) in trilith_testkit::unpack(archive) {
        let path = dir.join(name);
        std::fs::create_dir_all(path.parent().unwrap()).unwrap();
        std::fs::write(path, content).unwrap();
    }
}

/// The store is Trilith's, but the log begins with entries from etcd 3.7.4, which omits fields that are zero.
#[test]
fn a_directory_that_was_taken_over_from_etcd_3_7_is_exported() {
    let dir = TempDir::new("utl-taken-over");
    unpack(include_bytes!("../../../tests/stores/etcd-3.7.4-taken-over.tar.zst"), &dir);
    let (exported, data) = (path_in(&dir, "exported"), path_in(&dir, ""));
    assert_eq!(
        stdout_of(&["export", &exported, "--data-dir", &data]),
        format!("Snapshot saved at {exported}\n")
    );
    assert_eq!(stdout_of(&["hashkv", &exported]), "2638472063, 179, 100\n", "the hash that etcd reported");

    for target in [&exported, "--in-place"] {
        let advice = String::from_utf8(run(&["export", target, "--data-dir", &data]).stderr).unwrap();
        assert!(advice.contains("etcd needs --quota-backend-bytes=1048576 or more"), "{advice}");
    }
}

#[test]
fn export_recognizes_an_etcd_data_directory() {
    let dir = TempDir::new("utl-of-etcd");
    unpack(include_bytes!("../../../tests/stores/etcd-3.7.4-killed.tar.zst"), &dir);
    let data = path_in(&dir, "");
    let (code, text) = error_of(&["export", &path_in(&dir, "exported"), "--data-dir", &data]);
    assert!(code == 1 && text.starts_with(&format!("{data} is a data directory of etcd")), "{text}");
}

#[test]
fn restore_creates_the_data_directory_of_a_new_cluster() {
    let dir = TempDir::new("utl-restore");
    let data = path_in(&dir, "data");
    stdout_of(&["snapshot", "restore", SNAPSHOT, "--data-dir", &data]);
    // The store has the snapshot's history.
    let db = path_in(&dir, "data/member/snap/db");
    assert_eq!(stdout_of(&["hashkv", &db]), "3767851565, 285, 100\n");
    let status = stdout_of(&["snapshot", "status", &db]);
    assert!(status.contains(", 285, 203, "), "{status}");
    // The log's only entry adds the member.
    let (log, replay) = open_log(&path_in(&dir, "data/member/wal"));
    drop(log);
    assert_eq!(replay.metadata.node_id, 0x8e9e_05c5_2164_694d);
    assert_eq!(replay.metadata.cluster_id, 0xcdf8_1819_4e3a_8c32);
    assert_eq!((replay.entries.len(), replay.last_index), (1, 1));
    assert_eq!(replay.hard_state.commit, Some(1));
    let record = replay.snapshots.last().unwrap();
    assert_eq!((record.index, record.term), (Some(1), Some(1)));
    assert_eq!(record.conf_state.as_ref().unwrap().voters, [0x8e9e_05c5_2164_694d]);
    // An export can be restored again.
    let exported = path_in(&dir, "exported");
    assert_eq!(
        stdout_of(&["export", &exported, "--data-dir", &data]),
        format!("Snapshot saved at {exported}\n")
    );
    assert_eq!(stdout_of(&["hashkv", &exported]), "3767851565, 285, 100\n");
    let again = path_in(&dir, "again");
    stdout_of(&["snapshot", "restore", &exported, "--data-dir", &again]);
    assert_eq!(stdout_of(&["hashkv", &path_in(&dir, "again/member/snap/db")]), "3767851565, 285, 100\n");

    let wanted = format!("data-dir \"{data}\" not empty or could not be read");
    assert_eq!(error_of(&["snapshot", "restore", SNAPSHOT, "--data-dir", &data]), (1, wanted));
}

#[test]
fn restore_can_skip_the_hash_check_and_bump_the_revision() {
    let dir = TempDir::new("utl-bare");
    let (bare, data) = (path_in(&dir, "bare"), path_in(&dir, "data"));
    let whole = std::fs::read(SNAPSHOT).unwrap();
    std::fs::write(&bare, &whole[..whole.len() - 32]).unwrap();
    let restore = ["snapshot", "restore", bare.as_str(), "--data-dir", data.as_str()];
    let missing = "snapshot missing hash but --skip-hash-check=false".to_owned();
    assert_eq!(error_of(&restore), (1, missing));
    let bumped = [&restore[..], &["--skip-hash-check", "--bump-revision", "1000"]].concat();
    let usage = "--mark-compacted required if --revision-bump > 0";
    assert_eq!(error_of(&bumped), (128, usage.to_owned()));
    stdout_of(&[&bumped[..], &["--mark-compacted"]].concat());
    let hash = stdout_of(&["hashkv", &path_in(&dir, "data/member/snap/db")]);
    assert!(hash.ends_with(", 1285, 1285\n"), "{hash}");
}

/// A copy of `member/snap/db` is enough for a restore. The tool does not write to it.
#[test]
fn a_copy_of_a_store_can_be_restored() {
    let dir = TempDir::new("utl-copy");
    let (data, copy, again) = (path_in(&dir, "data"), path_in(&dir, "copy"), path_in(&dir, "again"));
    stdout_of(&["snapshot", "restore", SNAPSHOT, "--data-dir", &data]);
    std::fs::copy(path_in(&dir, "data/member/snap/db"), &copy).unwrap();
    std::fs::remove_dir_all(&data).unwrap();
    let bytes = std::fs::read(&copy).unwrap();
    std::fs::set_permissions(&copy, std::os::unix::fs::PermissionsExt::from_mode(0o400)).unwrap();
    assert_eq!(stdout_of(&["hashkv", &copy]), "3767851565, 285, 100\n");
    let status = stdout_of(&["snapshot", "status", &copy]);
    assert!(status.contains(", 285, 203, "), "{status}");
    let restore = ["snapshot", "restore", copy.as_str(), "--data-dir", again.as_str()];
    let missing = "snapshot missing hash but --skip-hash-check=false".to_owned();
    assert_eq!(error_of(&restore), (1, missing));
    assert!(!Path::new(&again).exists(), "a failed restore leaves nothing");
    stdout_of(&[&restore[..], &["--skip-hash-check"]].concat());
    assert_eq!(stdout_of(&["hashkv", &path_in(&dir, "again/member/snap/db")]), "3767851565, 285, 100\n");
    assert_eq!(file_names(&path_in(&dir, "again/member/snap")), ["db"]);
    assert_eq!(std::fs::read(&copy).unwrap(), bytes);
}

#[test]
fn a_store_with_only_its_founding_is_refused() {
    let dir = TempDir::new("utl-founded");
    let path = path_in(&dir, "store");
    let mut store = open(&path);
    store.set_applied(2, 2);
    store.checkpoint().unwrap();
    drop(store);

    let (_, error) =
        error_of(&["snapshot", "restore", &path, "--skip-hash-check", "--data-dir", &path_in(&dir, "data")]);
    assert!(error.contains("its data is only in its log"), "{error}");
}

/// A member that is killed in its first seconds leaves such a store. A cluster restored from it would be empty.
#[test]
fn a_store_without_a_checkpoint_is_refused() {
    let dir = TempDir::new("utl-empty");
    let (store, data) = (path_in(&dir, "store"), path_in(&dir, "data"));
    drop(open(&store));
    let wanted = format!(
        "{store} is empty: its member stopped before the first checkpoint, so its data is only in its log, member/wal"
    );
    assert_eq!(
        error_of(&["snapshot", "restore", &store, "--skip-hash-check", "--data-dir", &data]),
        (1, wanted)
    );
    assert!(!Path::new(&data).exists(), "a failed restore leaves nothing");
}

/// The sorted names of the files in a directory.
fn file_names(dir: &str) -> Vec<String> {
    let entries = std::fs::read_dir(dir).unwrap();
    let mut file_names: Vec<String> =
        entries.map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect();
    file_names.sort();
    file_names
}

fn open_log(dir: &str) -> (Wal, Replay) {
    let options = trilith_wal::Options {
        dir: dir.into(),
        disk: Arc::new(RealDisk),
        io: IoChoice::Sync,
        segment_bytes: 64_000_000,
        fsync: true,
        max_segments: 0,
    };
    Wal::open(options, 0).unwrap()
}

/// The log gets the snapshot record that etcd starts from, and keeps the vote. Only the last step replaces the store,
/// so an interrupted export can be repeated.
#[test]
fn export_converts_a_data_directory_in_place() {
    let dir = TempDir::new("utl-in-place");
    let (data, store) = (path_in(&dir, "data"), path_in(&dir, "store"));
    let (db, snap, wal) = (
        path_in(&dir, "data/member/snap/db"),
        path_in(&dir, "data/member/snap"),
        path_in(&dir, "data/member/wal"),
    );
    stdout_of(&["snapshot", "restore", SNAPSHOT, "--data-dir", &data]);
    let (mut log, _) = open_log(&wal);
    let entry = EntryRef { kind: EntryType::EntryNormal, term: 4, index: 2, data: b"not applied yet" };
    let state = HardState { term: Some(4), vote: Some(9), commit: Some(1) };
    log.append([entry], Some(&state), true);
    log.flush().unwrap();
    let export = ["export", "--in-place", "--data-dir", data.as_str()];
    let (code, text) = error_of(&export);
    assert!(code == 1 && text.contains(&wal), "{text}");
    drop(log);
    let running = RealDisk.open(Path::new(&data), Open::ReadOnly).unwrap();
    running.lock().unwrap();
    let in_use =
        format!("data directory {data} is in use by another process; stop the member that runs on it first");
    assert_eq!(error_of(&export), (1, in_use.clone()));
    drop(running);

    std::fs::copy(&db, &store).unwrap();
    let label =
        file_names(&wal).into_iter().find(|name| name.starts_with(trilith_wal::label::PREFIX)).unwrap();
    let done = format!("{data} is a data directory of etcd now\n");
    let files = ["0000000000000001-0000000000000001.snap", "db"];
    for interrupted in [false, true] {
        if interrupted {
            std::fs::copy(&store, &db).unwrap();
            std::fs::write(format!("{wal}/{label}.pending"), "").unwrap();
        }
        std::fs::write(format!("{wal}/0.tmp"), "of a member").unwrap();
        std::fs::write(format!("{snap}/0000000000000009.snap.db"), "half").unwrap();
        assert_eq!(stdout_of(&export), done);
        assert_eq!(kind_of(&RealDisk, Path::new(&db)).unwrap(), Kind::Bolt);
        assert_eq!(stdout_of(&["hashkv", &db]), "3767851565, 285, 100\n");
        assert_eq!(file_names(&snap), files);
        assert!(file_names(&wal).iter().all(|name| name.ends_with(".wal")), "{:?}", file_names(&wal));
        let (_log, replay) = open_log(&wal);
        assert_eq!((replay.hard_state, replay.last_index), (state, 2));
        assert_eq!(replay.entries[1].data(), b"not applied yet");
        let record = replay.snapshots.last().unwrap();
        assert_eq!((record.index, record.term), (Some(1), Some(1)));
        assert_eq!(record.conf_state.as_ref().unwrap().voters, [0x8e9e_05c5_2164_694d]);
    }
    assert_eq!(stdout_of(&export), done, "nothing is left to do");
    let running = RealDisk.open(Path::new(&db), Open::ReadOnly).unwrap();
    running.lock().unwrap();
    assert_eq!(error_of(&export), (1, in_use));
    let (code, text) = error_of(&[&export[..], &["file"]].concat());
    assert_eq!((code, text.as_str()), (128, "export --in-place takes no file"));
}

/// The space of removed data is released. The remaining data does not change.
#[test]
fn defrag_shrinks_the_store() {
    let dir = TempDir::new("utl-defrag");
    let data = path_in(&dir, "data");
    stdout_of(&["snapshot", "restore", SNAPSHOT, "--data-dir", &data]);
    let db = path_in(&dir, "data/member/snap/db");
    let mut store = open(&db);
    for n in 0..600u32 {
        let value: Vec<u8> = (0..3000u32).map(|i| (i.wrapping_mul(n + 7) >> 3) as u8).collect();
        store.insert(TreeId::AuthUsers, &n.to_be_bytes(), &value).unwrap();
    }
    checkpoint(&mut store);
    for n in 0..600u32 {
        store.remove(TreeId::AuthUsers, &n.to_be_bytes()).unwrap();
    }
    checkpoint(&mut store);
    // An open store is locked.
    let (code, text) = error_of(&["defrag", "--data-dir", &data, "--timeout=10ms"]);
    let wanted =
        format!("Failed to defragment etcd data[{data}] ({db}: another process has this store open)");
    assert_eq!((code, text), (1, wanted));
    drop(store);
    let long = std::fs::metadata(&db).unwrap().len();
    assert_eq!(stdout_of(&["defrag", "--data-dir", &data]), "");
    let short = std::fs::metadata(&db).unwrap().len();
    assert!(short * 3 < long, "{short} of {long} bytes");
    assert_eq!(stdout_of(&["hashkv", &db]), "3767851565, 285, 100\n");
    open(&db).check().unwrap();
    let (code, text) = error_of(&["defrag", "--data-dir", &path_in(&dir, "nothing")]);
    assert!(code == 1 && text.contains("no such file or directory"), "{text}");
}

/// Exports carry the storage version, which decides which etcd releases accept them.
#[test]
fn migrate_sets_the_storage_version() {
    let dir = TempDir::new("utl-migrate");
    let data = path_in(&dir, "data");
    stdout_of(&["snapshot", "restore", SNAPSHOT, "--data-dir", &data]);
    let db = path_in(&dir, "data/member/snap/db");
    let mut exports = 0;
    let mut version = |target: &str, force: &[&str]| {
        stdout_of(&[&["migrate", "--data-dir", &data, "--target-version", target][..], force].concat());
        exports += 1;
        let file = path_in(&dir, &format!("exported-{exports}"));
        stdout_of(&["export", &file, "--data-dir", &data]);
        let status = stdout_of(&["snapshot", "status", &file]);
        status.strip_suffix('\n').unwrap().rsplit_once(", ").unwrap().1.to_owned()
    };
    assert_eq!(version("3.6", &[]), "3.6.0");
    assert_eq!(version("3.6", &[]), "3.6.0");
    assert_eq!(version("3.5", &[]), "");
    assert_eq!(version("3.7", &[]), "3.7.0");
    let later = ["migrate", "--data-dir", data.as_str(), "--target-version", "3.8"];
    let unknown = "cannot create migration plan: version \"3.8.0\" is not supported".to_owned();
    assert_eq!(error_of(&later), (1, unknown));
    let log = String::from_utf8(run(&[&later[..], &["--force"]].concat()).stderr).unwrap();
    assert!(log.contains("forcefully set storage version\t{\"storage-version\": \"3.8\"}"), "{log}");
    assert_eq!(version("3.8", &["--force"]), "3.8.0");
    assert_eq!(stdout_of(&["hashkv", &db]), "3767851565, 285, 100\n");
    // The tool refuses to change an etcd database.
    let bolt = path_in(&dir, "etcd/member/snap");
    std::fs::create_dir_all(&bolt).unwrap();
    std::fs::copy(SNAPSHOT, format!("{bolt}/db")).unwrap();
    let (code, text) =
        error_of(&["migrate", "--data-dir", &path_in(&dir, "etcd"), "--target-version", "3.6"]);
    assert!(code == 1 && text.ends_with("is not a Trilith store; use etcd's own etcdutl for it"), "{text}");
}

fn open(path: &str) -> Store {
    let options = Options {
        path: path.into(),
        disk: Arc::new(RealDisk),
        cache_bytes: 64 << 20,
        os_cache_bytes: u64::MAX,
        dirty_bytes_max: 1 << 30,
        compress: false,
    };
    Store::open(options).unwrap()
}

fn checkpoint(store: &mut Store) {
    store.checkpoint().unwrap();
}
