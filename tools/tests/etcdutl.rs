//! `etcdutl` as a process: on a snapshot that a real etcd 3.4.23 wrote, and on the data directories it makes.
#![allow(clippy::unwrap_used)]

use std::path::Path;
use std::process::{Command, Output, Stdio};
use std::sync::{Arc, Mutex};

use trilith_disk::{Disk, Open, RealDisk};
use trilith_engine::bolt::{Kind, kind_of};
use trilith_engine::{Options, Store, TreeId};
use trilith_proto::raftpb::{EntryType, HardState};
use trilith_testkit::TempDir;
use trilith_wal::{EntryRef, IoChoice, Replay, Wal};

const ETCDUTL: &str = env!("CARGO_BIN_EXE_etcdutl");
/// Written by etcd 3.4.23; engine/tests/bolt/small.txt has what it and its tool said of it.
const SNAPSHOT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../engine/tests/bolt/small.snapshot");

/// The path of a file in a directory, as a command line argument.
fn path_in(dir: &Path, name: &str) -> String {
    dir.join(name).display().to_string()
}

/// Until its program runs, a process that another test starts holds the locks that this test has released. So one is started
/// at a time.
fn run(args: &[&str]) -> Output {
    static STARTING: Mutex<()> = Mutex::new(());
    let mut command = Command::new(ETCDUTL);
    command.args(args).stdout(Stdio::piped()).stderr(Stdio::piped());
    let one = STARTING.lock().unwrap();
    let started = command.spawn();
    drop(one);
    started.unwrap().wait_with_output().unwrap()
}

fn said(args: &[&str]) -> String {
    let output = run(args);
    assert!(output.status.success(), "{args:?}: {output:?}");
    String::from_utf8(output.stdout).unwrap()
}

/// The exit code and the last line of standard error.
fn refused(args: &[&str]) -> (i32, String) {
    let output = run(args);
    let errors = String::from_utf8_lossy(&output.stderr).into_owned();
    let last = errors.split_once("Error: ").map(|(_, text)| text.trim_end().to_owned());
    (output.status.code().unwrap(), last.unwrap_or_else(|| panic!("{args:?} is not refused: {output:?}")))
}

#[test]
fn status_says_what_etcds_tool_says() {
    assert_eq!(said(&["snapshot", "status", SNAPSHOT]), "cd9652fb, 285, 203, 86 kB, \n");
    assert_eq!(
        said(&["snapshot", "status", SNAPSHOT, "-w", "json"]),
        "{\"hash\":3449180923,\"revision\":285,\"totalKey\":203,\"totalSize\":86016,\"version\":\"\"}\n"
    );
    assert_eq!(
        said(&["-w", "fields", "snapshot", "status", SNAPSHOT]),
        "\"Hash\" : 3449180923\n\"Revision\" : 285\n\"Keys\" : 203\n\"Size\" : 86016\n\"Version\" : \n"
    );
    let table = said(&["snapshot", "status", SNAPSHOT, "--write-out=table"]);
    assert!(table.contains("│ cd9652fb │      285 │        203 │      86 kB │         │"), "{table}");
    assert_eq!(said(&["hashkv", SNAPSHOT]), "3767851565, 285, 100\n");
    assert_eq!(said(&["hashkv", SNAPSHOT, "--rev", "150"]), "2672607364, 150, 100\n");
    assert_eq!(refused(&["hashkv", SNAPSHOT, "--rev", "99"]).0, 1);
}

#[test]
fn damage_is_refused_with_its_place() {
    let dir = TempDir::new("utl-damage");
    let whole = std::fs::read(SNAPSHOT).unwrap();
    let cut = path_in(&dir, "cut");
    std::fs::write(&cut, &whole[..50_000]).unwrap();
    let mut flipped = whole.clone();
    flipped[4096 * 5 + 9] ^= 1;
    let harmed = path_in(&dir, "harmed");
    std::fs::write(&harmed, &flipped).unwrap();
    for command in [&["status"][..], &["restore", "--data-dir", &path_in(&dir, "data")]] {
        for (file, what) in [(&cut, "truncated"), (&harmed, "page 5")] {
            let (code, text) = refused(&[&["snapshot"], command, &[file]].concat());
            assert!(code == 1 && text.contains(what) && text.contains(file.as_str()), "{command:?}: {text}");
        }
    }
    assert!(!Path::new(&path_in(&dir, "data")).exists(), "a failed restore leaves nothing");
}

/// Writes the files of an archive to a folder.
fn unpack(archive: &[u8], dir: &Path) {
    for (name, content) in trilith_testkit::unpack(archive) {
        let path = dir.join(name);
        std::fs::create_dir_all(path.parent().unwrap()).unwrap();
        std::fs::write(path, content).unwrap();
    }
}

/// The store is ours, and the log begins with what etcd 3.7.4 wrote: entries without the fields that are zero.
#[test]
fn a_directory_that_was_taken_over_from_etcd_3_7_is_exported() {
    let dir = TempDir::new("utl-taken-over");
    unpack(include_bytes!("../../tests/stores/etcd-3.7.4-taken-over.tar.zst"), &dir);
    let (exported, data) = (path_in(&dir, "exported"), path_in(&dir, ""));
    assert_eq!(said(&["export", &exported, "--data-dir", &data]), format!("Snapshot saved at {exported}\n"));
    assert_eq!(said(&["hashkv", &exported]), "2638472063, 179, 100\n", "what etcd had said");
}

#[test]
fn a_directory_of_etcd_is_not_taken_for_a_damaged_one() {
    let dir = TempDir::new("utl-of-etcd");
    unpack(include_bytes!("../../tests/stores/etcd-3.7.4-killed.tar.zst"), &dir);
    let data = path_in(&dir, "");
    let (code, text) = refused(&["export", &path_in(&dir, "exported"), "--data-dir", &data]);
    assert!(code == 1 && text.starts_with(&format!("{data} is a data directory of etcd")), "{text}");
}

#[test]
fn a_restore_makes_a_data_directory_of_a_new_cluster() {
    let dir = TempDir::new("utl-restore");
    let data = path_in(&dir, "data");
    said(&["snapshot", "restore", SNAPSHOT, "--data-dir", &data]);
    // What is in the history is the snapshot's.
    let db = path_in(&dir, "data/member/snap/db");
    assert_eq!(said(&["hashkv", &db]), "3767851565, 285, 100\n");
    let status = said(&["snapshot", "status", &db]);
    assert!(status.contains(", 285, 203, "), "{status}");
    // The log begins with the one member.
    let (log, replay) = open_log(&path_in(&dir, "data/member/wal"));
    drop(log);
    assert_eq!(replay.metadata.node_id, 0x8e9e_05c5_2164_694d);
    assert_eq!(replay.metadata.cluster_id, 0xcdf8_1819_4e3a_8c32);
    assert_eq!((replay.entries.len(), replay.last_index), (1, 1));
    assert_eq!(replay.hard_state.commit, Some(1));
    let mark = replay.snapshots.last().unwrap();
    assert_eq!((mark.index, mark.term), (Some(1), Some(1)));
    assert_eq!(mark.conf_state.as_ref().unwrap().voters, [0x8e9e_05c5_2164_694d]);
    // And back.
    let exported = path_in(&dir, "exported");
    assert_eq!(said(&["export", &exported, "--data-dir", &data]), format!("Snapshot saved at {exported}\n"));
    assert_eq!(said(&["hashkv", &exported]), "3767851565, 285, 100\n");
    let again = path_in(&dir, "again");
    said(&["snapshot", "restore", &exported, "--data-dir", &again]);
    assert_eq!(said(&["hashkv", &path_in(&dir, "again/member/snap/db")]), "3767851565, 285, 100\n");

    let wanted = format!("data-dir \"{data}\" not empty or could not be read");
    assert_eq!(refused(&["snapshot", "restore", SNAPSHOT, "--data-dir", &data]), (1, wanted));
}

#[test]
fn a_restore_takes_bare_files_and_lifts_revisions_when_told() {
    let dir = TempDir::new("utl-bare");
    let (bare, data) = (path_in(&dir, "bare"), path_in(&dir, "data"));
    let whole = std::fs::read(SNAPSHOT).unwrap();
    std::fs::write(&bare, &whole[..whole.len() - 32]).unwrap();
    let restore = ["snapshot", "restore", bare.as_str(), "--data-dir", data.as_str()];
    let missing = "snapshot missing hash but --skip-hash-check=false".to_owned();
    assert_eq!(refused(&restore), (1, missing));
    let lifted = [&restore[..], &["--skip-hash-check", "--bump-revision", "1000"]].concat();
    let group = "--mark-compacted required if --revision-bump > 0";
    assert_eq!(refused(&lifted), (128, group.to_owned()));
    said(&[&lifted[..], &["--mark-compacted"]].concat());
    let hash = said(&["hashkv", &path_in(&dir, "data/member/snap/db")]);
    assert!(hash.ends_with(", 1285, 1285\n"), "{hash}");
}

/// `member/snap/db` alone is enough to get everything back, and is not written to.
#[test]
fn a_copy_of_a_store_is_taken_like_a_copy_of_a_database() {
    let dir = TempDir::new("utl-copy");
    let (data, copy, again) = (path_in(&dir, "data"), path_in(&dir, "copy"), path_in(&dir, "again"));
    said(&["snapshot", "restore", SNAPSHOT, "--data-dir", &data]);
    std::fs::copy(path_in(&dir, "data/member/snap/db"), &copy).unwrap();
    std::fs::remove_dir_all(&data).unwrap();
    let bytes = std::fs::read(&copy).unwrap();
    std::fs::set_permissions(&copy, std::os::unix::fs::PermissionsExt::from_mode(0o400)).unwrap();
    assert_eq!(said(&["hashkv", &copy]), "3767851565, 285, 100\n");
    let status = said(&["snapshot", "status", &copy]);
    assert!(status.contains(", 285, 203, "), "{status}");
    let restore = ["snapshot", "restore", copy.as_str(), "--data-dir", again.as_str()];
    let missing = "snapshot missing hash but --skip-hash-check=false".to_owned();
    assert_eq!(refused(&restore), (1, missing));
    assert!(!Path::new(&again).exists(), "a failed restore leaves nothing");
    said(&[&restore[..], &["--skip-hash-check"]].concat());
    assert_eq!(said(&["hashkv", &path_in(&dir, "again/member/snap/db")]), "3767851565, 285, 100\n");
    assert_eq!(names(&path_in(&dir, "again/member/snap")), ["db"]);
    assert_eq!(std::fs::read(&copy).unwrap(), bytes);
}

/// A member that is killed in its first seconds leaves such a store. A new cluster made of it would lack everything.
#[test]
fn a_store_without_a_checkpoint_is_refused() {
    let dir = TempDir::new("utl-empty");
    let (store, data) = (path_in(&dir, "store"), path_in(&dir, "data"));
    drop(open(&store));
    let wanted = format!(
        "{store} is empty: its member stopped before the first checkpoint, so its data is only in its log, member/wal"
    );
    assert_eq!(
        refused(&["snapshot", "restore", &store, "--skip-hash-check", "--data-dir", &data]),
        (1, wanted)
    );
    assert!(!Path::new(&data).exists(), "a failed restore leaves nothing");
}

/// The names in a folder, sorted.
fn names(dir: &str) -> Vec<String> {
    let entries = std::fs::read_dir(dir).unwrap();
    let mut names: Vec<String> =
        entries.map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect();
    names.sort();
    names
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

/// The log gets the mark that etcd starts from, and keeps the vote. The last step is the only one that changes whose directory
/// it is, so one that was interrupted before it is done again.
#[test]
fn a_data_directory_becomes_one_of_etcd_in_place() {
    let dir = TempDir::new("utl-in-place");
    let (data, store) = (path_in(&dir, "data"), path_in(&dir, "store"));
    let (db, snap, wal) = (
        path_in(&dir, "data/member/snap/db"),
        path_in(&dir, "data/member/snap"),
        path_in(&dir, "data/member/wal"),
    );
    said(&["snapshot", "restore", SNAPSHOT, "--data-dir", &data]);
    let (mut log, _) = open_log(&wal);
    let entry = EntryRef { kind: EntryType::EntryNormal, term: 4, index: 2, data: b"not applied yet" };
    let state = HardState { term: Some(4), vote: Some(9), commit: Some(1) };
    log.append([entry], Some(&state), true);
    log.flush().unwrap();
    let export = ["export", "--in-place", "--data-dir", data.as_str()];
    let (code, text) = refused(&export);
    assert!(code == 1 && text.contains(&wal), "{text}");
    drop(log);
    let running = RealDisk.open(Path::new(&data), Open::ReadOnly).unwrap();
    running.lock().unwrap();
    let in_use =
        format!("data directory {data} is in use by another process; stop the member that runs on it first");
    assert_eq!(refused(&export), (1, in_use.clone()));
    drop(running);

    std::fs::copy(&db, &store).unwrap();
    let done = format!("{data} is a data directory of etcd now\n");
    let files = ["0000000000000001-0000000000000001.snap", "db"];
    for interrupted in [false, true] {
        if interrupted {
            std::fs::copy(&store, &db).unwrap();
        }
        std::fs::write(format!("{wal}/0.tmp"), "of a member").unwrap();
        std::fs::write(format!("{snap}/0000000000000009.snap.db"), "half").unwrap();
        assert_eq!(said(&export), done);
        assert_eq!(kind_of(&RealDisk, Path::new(&db)).unwrap(), Kind::Bolt);
        assert_eq!(said(&["hashkv", &db]), "3767851565, 285, 100\n");
        assert_eq!(names(&snap), files);
        assert!(names(&wal).iter().all(|name| name.ends_with(".wal")), "{:?}", names(&wal));
        let (_log, replay) = open_log(&wal);
        assert_eq!((replay.hard_state, replay.last_index), (state, 2));
        assert_eq!(replay.entries[1].data(), b"not applied yet");
        let mark = replay.snapshots.last().unwrap();
        assert_eq!((mark.index, mark.term), (Some(1), Some(1)));
        assert_eq!(mark.conf_state.as_ref().unwrap().voters, [0x8e9e_05c5_2164_694d]);
    }
    assert_eq!(said(&export), done, "nothing is left to do");
    let running = RealDisk.open(Path::new(&db), Open::ReadOnly).unwrap();
    running.lock().unwrap();
    assert_eq!(refused(&export), (1, in_use));
    let (code, text) = refused(&[&export[..], &["file"]].concat());
    assert_eq!((code, text.as_str()), (128, "export --in-place takes no file"));
}

/// What was removed is given back, and what is there is the same.
#[test]
fn defrag_makes_the_store_short() {
    let dir = TempDir::new("utl-defrag");
    let data = path_in(&dir, "data");
    said(&["snapshot", "restore", SNAPSHOT, "--data-dir", &data]);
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
    // A store that is open belongs to somebody.
    let (code, text) = refused(&["defrag", "--data-dir", &data, "--timeout=10ms"]);
    let wanted =
        format!("Failed to defragment etcd data[{data}] ({db}: another process has this store open)");
    assert_eq!((code, text), (1, wanted));
    drop(store);
    let long = std::fs::metadata(&db).unwrap().len();
    assert_eq!(said(&["defrag", "--data-dir", &data]), "");
    let short = std::fs::metadata(&db).unwrap().len();
    assert!(short * 3 < long, "{short} of {long} bytes");
    assert_eq!(said(&["hashkv", &db]), "3767851565, 285, 100\n");
    open(&db).check().unwrap();
    let (code, text) = refused(&["defrag", "--data-dir", &path_in(&dir, "nothing")]);
    assert!(code == 1 && text.contains("no such file or directory"), "{text}");
}

/// The version that an export carries, which decides which etcd takes it.
#[test]
fn migrate_sets_the_storage_version() {
    let dir = TempDir::new("utl-migrate");
    let data = path_in(&dir, "data");
    said(&["snapshot", "restore", SNAPSHOT, "--data-dir", &data]);
    let db = path_in(&dir, "data/member/snap/db");
    let mut exports = 0;
    let mut version = |target: &str, force: &[&str]| {
        said(&[&["migrate", "--data-dir", &data, "--target-version", target][..], force].concat());
        exports += 1;
        let file = path_in(&dir, &format!("exported-{exports}"));
        said(&["export", &file, "--data-dir", &data]);
        let status = said(&["snapshot", "status", &file]);
        status.strip_suffix('\n').unwrap().rsplit_once(", ").unwrap().1.to_owned()
    };
    assert_eq!(version("3.6", &[]), "3.6.0");
    assert_eq!(version("3.6", &[]), "3.6.0");
    assert_eq!(version("3.5", &[]), "");
    assert_eq!(version("3.7", &[]), "3.7.0");
    let later = ["migrate", "--data-dir", data.as_str(), "--target-version", "3.8"];
    let unknown = "cannot create migration plan: version \"3.8.0\" is not supported".to_owned();
    assert_eq!(refused(&later), (1, unknown));
    assert_eq!(version("3.8", &["--force"]), "3.8.0");
    assert_eq!(said(&["hashkv", &db]), "3767851565, 285, 100\n");
    // A database of etcd's own is not ours to change.
    let bolt = path_in(&dir, "etcd/member/snap");
    std::fs::create_dir_all(&bolt).unwrap();
    std::fs::copy(SNAPSHOT, format!("{bolt}/db")).unwrap();
    let (code, text) = refused(&["migrate", "--data-dir", &path_in(&dir, "etcd"), "--target-version", "3.6"]);
    assert!(
        code == 1 && text.ends_with("is no store of this version: etcd's own etcdutl knows it"),
        "{text}"
    );
}

fn open(path: &str) -> Store {
    let options = Options {
        path: path.into(),
        disk: Arc::new(RealDisk),
        map: true,
        dirty_bytes_max: 1 << 30,
        compress: false,
    };
    Store::open(options).unwrap()
}

fn checkpoint(store: &mut Store) {
    store.publish();
    let job = store.begin_checkpoint().unwrap();
    store.finish_checkpoint(job.run().unwrap()).unwrap();
}
