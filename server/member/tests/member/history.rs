//! A store and its log stay paired through crashes and upgrades, and refuse the files of any other history.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use trilith_disk::sim::{SimDisk, Survivors};
use trilith_disk::{Disk, Open};
use trilith_engine::{Header, Options, Store};
use trilith_member::config::{Config, Peer};
use trilith_member::core::Core;
use trilith_member::error::{Fatal, HistoryMismatch, StartError};
use trilith_member::history::set_id;
use trilith_member::incarnation::Incarnation;
use trilith_proto::{raftpb, walpb};
use trilith_state::apply::members;
use trilith_wal::label::{Label, Origin};
use trilith_wal::repair::NewLog;
use trilith_wal::{Metadata, Wal};

use crate::harness::{TestNode, config};

const DB: &str = "data/member/snap/db";
const INNER_LOG: &str = "data/member/wal";

fn with_log(disk: &SimDisk, log_dir: &str) -> Config {
    Config { wal_dir: Some(log_dir.into()), ..config(disk) }
}

fn start(disk: &SimDisk, log_dir: &str) -> TestNode {
    TestNode::with(with_log(disk, log_dir), disk.clone()).unwrap_or_else(|error| panic!("{error}"))
}

/// The files of a killed member. Its store has `k` = `saved`, and its log then deletes the value.
fn used_member(log_dir: &str, seed: u64) -> SimDisk {
    let disk = SimDisk::new();
    let mut node = TestNode::with(Config { seed, ..with_log(&disk, log_dir) }, disk.clone()).unwrap();
    node.put("k", "saved");
    node.advance(Duration::from_secs(2));
    node.put("k", "deleted");
    disk.fork()
}

fn open_store(disk: &SimDisk) -> Store {
    let (path, disk) = (DB.into(), Arc::new(disk.clone()));
    let (cache_bytes, dirty_bytes_max) = (2 << 20, 1 << 20);
    Store::open(Options {
        path,
        disk,
        cache_bytes,
        os_cache_bytes: u64::MAX,
        dirty_bytes_max,
        compress: true,
    })
    .unwrap()
}

/// Makes the files look like those of a release without history ids.
fn without_ids(disk: SimDisk, log_dir: &str) -> SimDisk {
    set_id(&mut open_store(&disk), 0).unwrap();
    Label::remove_all(&disk, log_dir.as_ref()).unwrap();
    disk.fork()
}

/// The files that a restore of [`used_member`]'s store leaves. `history` is 0 for etcd and older releases.
fn restored(log_dir: &str, history: u64) -> SimDisk {
    let disk = used_member("old", 1);
    let mut store = open_store(&disk);
    let conf_state = members::conf_state(store.view()).unwrap();
    store.set_applied(1, 1);
    set_id(&mut store, history).unwrap();
    if history != 0 {
        Label { history, origin: Origin::Restored, is_pending: false }
            .write(&disk, log_dir.as_ref())
            .unwrap();
    }
    let log = NewLog {
        metadata: Metadata { node_id: conf_state.voters[0], cluster_id: 2 },
        marker: walpb::Snapshot { index: Some(1), term: Some(1), conf_state: Some(conf_state) },
        entries: Vec::new(),
        hard_state: raftpb::HardState { term: Some(1), vote: Some(0), commit: Some(1) },
    };
    log.replace(&disk, log_dir.as_ref(), false).unwrap();
    disk.fork()
}

/// Copies the files of a directory that `selects` accepts.
fn copy(from: (&SimDisk, &str), to: (&SimDisk, &str), selects: impl Fn(&Path) -> bool) {
    for path in from.0.list(from.1.as_ref()).unwrap().into_iter().filter(|path| selects(path)) {
        let file = from.0.open(&path, Open::ReadOnly).unwrap();
        let mut bytes = vec![0; file.len().unwrap() as usize];
        file.read_exact_at(&mut bytes, 0).unwrap();
        let target = PathBuf::from(to.1).join(path.file_name().unwrap());
        to.0.open(&target, Open::OpenOrCreate).unwrap().write_all_at(&bytes, 0).unwrap();
    }
}

/// Why a start is refused. The refusal must write nothing.
#[track_caller]
fn refusal(disk: &SimDisk, log_dir: &str) -> StartError {
    let disk = disk.fork();
    let Err(Fatal::Start(error)) = Core::open(with_log(&disk, log_dir)) else { panic!("no refusal") };
    assert_eq!(disk.op_count(), 0, "{error}");
    error
}

#[track_caller]
fn mismatch(disk: &SimDisk, log_dir: &str) -> HistoryMismatch {
    match refusal(disk, log_dir) {
        StartError::OtherHistory { mismatch, .. } => mismatch,
        other => panic!("{other}"),
    }
}

#[track_caller]
fn assert_bound(disk: &SimDisk, log_dir: &str) {
    let history = Header::read(disk, DB.as_ref()).unwrap().unwrap().history;
    let labels = Label::list(disk, log_dir.as_ref()).unwrap();
    assert!(matches!(labels[..], [label] if label.history == history && !label.is_pending), "{labels:?}");
}

#[test]
fn every_store_refuses_the_log_of_every_other_history() {
    let has_run = |disk: SimDisk| {
        start(&disk, "log").put("k", "deleted");
        disk.fork()
    };
    let histories = [
        ("new", used_member("log", 2)),
        ("new again", used_member("log", 3)),
        ("older release", without_ids(used_member("log", 4), "log")),
        ("restored", restored("log", 5)),
        ("restored and run", has_run(restored("log", 6))),
        ("restored by an older release", restored("log", 0)),
        ("restored by an older release and run", has_run(restored("log", 0))),
    ];
    for (store_name, store) in &histories {
        for (log_name, log) in &histories {
            println!("the store is {store_name}, the log {log_name}");
            let disk = store.fork();
            copy((log, "log"), (&disk, "mixed"), |_| true);
            if store_name == log_name {
                assert!(start(&disk, "mixed").get("k").is_some());
                assert_bound(&disk, "mixed");
            } else {
                mismatch(&disk, "mixed");
            }
        }

        let disk = SimDisk::new();
        copy((store, "log"), (&disk, "log"), |_| true);
        assert_eq!(mismatch(&disk, "log"), HistoryMismatch::NewDataDir);
    }
}

#[test]
fn two_restores_without_ids_are_told_apart_by_the_log_in_the_data_directory() {
    let earlier = restored("log", 0);
    start(&earlier, "log").put("k", "deleted");
    let disk = restored(INNER_LOG, 0);
    copy((&without_ids(earlier.fork(), "log"), "log"), (&disk, "log"), |_| true);
    assert_eq!(mismatch(&disk, "log"), HistoryMismatch::RestoredStore);
}

#[test]
fn a_power_cut_while_ids_are_set_or_a_restored_log_is_moved_loses_nothing() {
    for (disk, value) in [
        (SimDisk::new(), None),
        (without_ids(used_member("log", 1), "log"), Some("deleted")),
        (restored("log", 0), Some("saved")),
        (restored(INNER_LOG, 0), Some("saved")),
        (restored(INNER_LOG, 5), Some("saved")),
    ] {
        drop(Core::open(with_log(&disk, "log")).unwrap());
        assert!(!disk.exists(INNER_LOG.as_ref()));
        for cut in 0..=disk.op_count() {
            for survivors in [Survivors::None, Survivors::All, Survivors::Random(cut as u64)] {
                let crashed = disk.crash(cut, survivors);
                let other_seed = Config { seed: 99, ..with_log(&crashed, "log") };
                let mut node = TestNode::with(other_seed, crashed.clone())
                    .unwrap_or_else(|error| panic!("cut at {cut}, {survivors:?}: {error}"));
                assert_eq!(node.get("k").as_deref(), value, "cut at {cut}, {survivors:?}");
                assert_bound(&crashed, "log");
            }
        }
    }
}

#[test]
fn an_older_directory_opens_on_a_full_disk() {
    let disk = without_ids(used_member("log", 1), "log");
    disk.set_limit(Some(disk.used()));
    drop(Core::open(with_log(&disk, "log")).unwrap());
    disk.set_limit(None);
    assert_eq!(start(&disk, "log").get("k").unwrap(), "deleted");
    assert_bound(&disk, "log");
}

#[test]
fn a_lost_store_is_rebuilt_only_from_a_log_that_began_empty() {
    let disk = used_member(INNER_LOG, 1);
    disk.remove(DB.as_ref()).unwrap();
    assert_eq!(start(&disk, INNER_LOG).get("k").unwrap(), "deleted");
    assert_bound(&disk, INNER_LOG);

    let disk = restored(INNER_LOG, 5);
    disk.remove(DB.as_ref()).unwrap();
    assert_eq!(mismatch(&disk, INNER_LOG), HistoryMismatch::RestoredLog);

    // The log of a restore by etcd's tool has no label.
    let files = disk.list(INNER_LOG.as_ref()).unwrap();
    files.iter().filter(|path| path.extension().is_none()).for_each(|label| disk.remove(label).unwrap());
    assert_eq!(mismatch(&disk, INNER_LOG), HistoryMismatch::RestoredLog);
}

#[test]
fn mistakes_in_moving_the_log_are_refused() {
    let disk = used_member(INNER_LOG, 1);
    assert!(matches!(refusal(&disk, "forgotten"), StartError::LogLeftBehind { .. }));

    copy((&disk, INNER_LOG), (&disk, "segments"), |path| path.extension().is_some_and(|end| end == "wal"));
    assert!(matches!(mismatch(&disk, "segments"), HistoryMismatch::NoLabel { .. }));

    copy((&used_member("log", 2), "log"), (&disk, "merged"), |_| true);
    copy((&disk, INNER_LOG), (&disk, "merged"), |_| true);
    assert_eq!(mismatch(&disk, "merged"), HistoryMismatch::MergedLogs);

    // The member has written more since the copy, but its store does not show that yet.
    copy((&disk, INNER_LOG), (&disk, "early"), |_| true);
    start(&disk, INNER_LOG).put("k", "acknowledged");
    assert!(matches!(refusal(&disk, "early"), StartError::LogLeftBehind { .. }));

    // An original that is merely left over does no harm.
    copy((&disk, INNER_LOG), (&disk, "copied"), |_| true);
    start(&disk, "copied").put("k", "later");
    assert_eq!(start(&disk, "copied").get("k").unwrap(), "later");
}

#[test]
fn a_log_that_is_nowhere_is_reported_as_missing() {
    let disk = used_member("log", 1);
    assert!(!Wal::exists(&disk, INNER_LOG.as_ref()));
    let opened = Core::open(with_log(&disk, "empty"));
    assert!(matches!(opened, Err(Fatal::Start(StartError::MissingLog { .. }))));
}

#[test]
fn the_store_shows_at_once_that_its_member_has_run() {
    let disk = SimDisk::new();
    let rarely = Config { checkpoint_interval: Duration::from_secs(30), ..config(&disk) };
    let mut node = TestNode::with(rarely, disk.clone()).unwrap();
    node.put("k", "v");
    assert!(trilith_member::repair::has_run_before(&config(&disk.fork())));
}

#[test]
fn a_founder_that_never_had_a_leader_needs_no_log() {
    let disk = SimDisk::new();
    let mut founder = with_log(&disk, "log");
    founder.initial_cluster.push(Peer { name: "b".into(), peer_urls: vec!["http://b:2380".into()] });
    let mut node = TestNode::unready(founder.clone(), disk);
    node.advance(Duration::from_secs(10));
    assert_eq!(node.handle.status().applied, 2);
    node.core.close(node.now).unwrap();
    assert!(node.core.begin_last_checkpoint().is_none());
    drop(node);

    assert!(!trilith_member::repair::has_run_before(&founder));
    Core::open(Config { wal_dir: Some("empty".into()), ..founder }).unwrap();
}

#[test]
fn a_quiet_member_has_everything_in_its_store_and_a_trickle_causes_no_checkpoints() {
    let disk = SimDisk::new();
    let rarely = Config { checkpoint_interval: Duration::from_secs(30), ..config(&disk) };
    let mut node = TestNode::with(rarely, disk.clone()).unwrap();
    for _ in 0..10 {
        node.put("k", "v");
        node.advance(Duration::from_secs(1));
    }
    assert_eq!(open_store(&disk.fork()).view().revision(), 1);

    node.advance(Duration::from_millis(500));
    assert_eq!(open_store(&disk.fork()).view().revision(), 11);
    let checkpoint = open_store(&disk.fork()).checkpoint_number();
    node.advance(Duration::from_secs(60));
    assert_eq!(open_store(&disk.fork()).checkpoint_number(), checkpoint);
}

#[test]
fn an_empty_founder_announces_its_founding_only_after_confirming_it() {
    let disk = SimDisk::new();
    let (core, handle) = Core::open(config(&disk)).unwrap();
    let incarnation = Incarnation::open(&config(&disk), &handle, true);
    let mut node = TestNode::of_core(core, handle, disk).unwrap();
    let names_founder = || !incarnation.greeting().encode().contains(r#""founders":{}"#);
    assert!(!names_founder());

    let founder = Arc::clone(&incarnation);
    node.try_run(async move { founder.check_founding().await }).unwrap();
    assert!(names_founder());
}

#[test]
fn force_commits_no_entries_whose_replacement_the_log_has_lost() {
    let mut node = TestNode::new();
    node.put("key", "value");
    node.advance(std::time::Duration::from_secs(2));
    let disk = node.disk.fork();
    let mut store = open_store(&disk);
    let (index, term) = store.applied();
    store.set_applied(index, term + 1);
    store.checkpoint().unwrap();
    drop(store);

    let hard_state =
        || trilith_wal::inspect::dry_run(&disk, "data/member/wal".as_ref(), 0, 0).unwrap().hard_state;
    let before = hard_state();
    assert!(TestNode::with(Config { force_new_cluster: true, ..config(&disk) }, disk.clone()).is_err());
    assert_eq!(hard_state(), before);
}
