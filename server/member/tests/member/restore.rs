//! A restore is complete or absent, wherever a power cut or a full disk stops it.

use std::path::Path;
use std::sync::Arc;

use trilith_disk::sim::{SimDisk, Survivors};
use trilith_disk::{Disk, Open};
use trilith_engine::bolt::{BoltFile, Import, import};
use trilith_member::config::{Config, Join};
use trilith_member::core::Core;
use trilith_member::error::{Fatal, StartError};
use trilith_member::history;
use trilith_member::restore::{self, NewMember, Unfinished};
use trilith_state::apply::members::Member;

use crate::harness::{TestNode, config};

const SNAPSHOT: &[u8] = include_bytes!("../../../../engine/tests/bolt/small.snapshot");
const SNAPSHOT_REVISION: i64 = 285;
const STORE: &str = "data/member/snap/db";
const SEGMENT: &str = "log/0000000000000000-0000000000000000.wal";

fn unfinished(disk: &SimDisk) -> Unfinished {
    Unfinished::find(disk, "data".as_ref(), "log".as_ref()).unwrap()
}

/// Takes the steps of `snapshot restore`.
fn run_restore(disk: &SimDisk, history: u64) -> Result<i64, Box<dyn std::error::Error>> {
    unfinished(disk).discard(disk)?;
    assert!(!disk.exists("data".as_ref()) && !disk.exists("log".as_ref()), "all files are recognised");

    let source = SimDisk::new();
    source.open("snapshot".as_ref(), Open::CreateNew)?.write_all_at(SNAPSHOT, 0)?;
    let file = BoltFile::open(&source, "snapshot".as_ref())?;

    let member = NewMember {
        data_dir: Path::new("data"),
        log_dir: Path::new("log"),
        segment_bytes: 256 << 10,
        cluster_id: 2,
        member_id: 1,
        members: &[Member { id: 1, peer_urls: vec!["http://localhost:2380".into()], ..Member::default() }],
        history,
        bump: 0,
    };
    let disk: Arc<dyn Disk> = Arc::new(disk.clone());
    import(&file, &Import::new(disk.clone(), restore::staged_path(member.data_dir)), &mut |_, _| ())?;
    Ok(restore::complete(&disk, &member)?)
}

fn member_config(disk: &SimDisk) -> Config {
    Config { wal_dir: Some("log".into()), ..config(disk) }
}

/// Repeats the restore if it is needed, and starts the member.
fn assert_finishes(disk: &SimDisk) {
    let is_unfinished = unfinished(disk).paths().next().is_some();
    if is_unfinished {
        let opened = Core::open(member_config(&disk.fork()));
        assert!(matches!(
            opened,
            Err(Fatal::Start(StartError::InterruptedRestore(_) | StartError::RestoredWithoutLog { .. }))
        ));
    }
    if is_unfinished || !history::has_data(disk, "data".as_ref(), "log".as_ref()).unwrap() {
        run_restore(disk, 9).unwrap();
    }

    let node = TestNode::with(member_config(disk), disk.clone()).unwrap();
    assert_eq!(node.revision(), SNAPSHOT_REVISION);
}

/// The files of a complete restore, after one of them was renamed.
fn restored_with(from: &str, to: &str) -> SimDisk {
    let disk = SimDisk::new();
    run_restore(&disk, 7).unwrap();
    disk.rename(from.as_ref(), to.as_ref()).unwrap();
    disk.fork()
}

#[test]
fn a_power_cut_in_a_restore_or_in_its_repetition_leaves_one_that_can_be_finished() {
    let before_last_step = restored_with(STORE, "data/member/snap/db.restore");
    let of_older_release = restored_with(SEGMENT, "log/first.new");
    for disk in [before_last_step, of_older_release] {
        run_restore(&disk, 8).unwrap();
        for cut in 0..=disk.op_count() {
            for survivors in [Survivors::None, Survivors::All, Survivors::Random(cut as u64)] {
                println!("cut at {cut}, {survivors:?}");
                assert_finishes(&disk.crash(cut, survivors));
            }
        }
        assert!(disk.crash(disk.op_count(), Survivors::None).exists(STORE.as_ref()), "success is durable");
    }
}

#[test]
fn a_restore_on_a_full_disk_can_be_finished() {
    for limit in (0..).step_by(16 << 10) {
        let disk = SimDisk::new();
        disk.set_limit(Some(limit));
        let outcome = run_restore(&disk, 8);

        disk.set_limit(None);
        assert_finishes(&disk);
        if outcome.is_ok() {
            break;
        }
    }
}

#[test]
fn files_that_may_belong_to_a_complete_restore_are_not_unfinished() {
    let has_run = restored_with(STORE, STORE);
    drop(TestNode::with(member_config(&has_run), has_run.clone()).unwrap());
    has_run.rename(STORE.as_ref(), &restore::staged_path("data".as_ref())).unwrap();

    for disk in [has_run, restored_with("log", "elsewhere"), restored_with("data", "elsewhere")] {
        assert_eq!(unfinished(&disk).paths().next(), None);
    }
}

#[test]
fn a_member_that_gives_up_its_id_keeps_a_log_that_has_appeared() {
    let disk = SimDisk::new();
    run_restore(&disk, 7).unwrap();
    assert!(trilith_member::decision::forget_id(&member_config(&disk)).is_err());
    assert!(disk.exists(SEGMENT.as_ref()));
}

#[test]
fn a_member_that_has_joined_never_founds_whatever_its_later_flags() {
    let (_, founder) = Core::open(config(&SimDisk::new())).unwrap();
    let founder = founder.status();
    for member_id in [founder.member_id, 7] {
        let disk = SimDisk::new();
        let join = Some(Join { cluster_id: founder.cluster_id, member_id });
        drop(Core::open(Config { existing: true, join, ..config(&disk) }).unwrap());

        let (_, handle) = Core::open(config(&disk.crash(disk.op_count(), Survivors::None))).unwrap();
        assert_eq!(handle.status().member_id, member_id);
        assert_eq!(handle.status().last_index, 0);
    }
}
