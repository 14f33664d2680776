//! Starting on a data directory of etcd: its log, which has the same format, and its bbolt database, which is
//! converted.

use std::path::Path;
use std::sync::Arc;

use prost::Message;
use trilith_disk::sim::{SimDisk, Survivors, WriteFault};
use trilith_disk::{Disk, Open};
use trilith_engine::{KeyRange, Store, TreeId};
use trilith_member::config::Config;
use trilith_member::core::Core;
use trilith_member::service;
use trilith_proto::raftpb::ConfChangeType::{
    ConfChangeAddLearnerNode as AddLearner, ConfChangeAddNode as Promote, ConfChangeRemoveNode as Remove,
    ConfChangeUpdateNode as Update,
};
use trilith_proto::{etcdserverpb as pb, raftpb, walpb};
use trilith_rpc::credentials::Caller;
use trilith_rpc::status;
use trilith_state::apply::conf_change::promotion;
use trilith_state::apply::members::{self, Member};
use trilith_state::apply::v2_store;
use trilith_wal::{EntryRef, Wal, snapshot_file};

use crate::etcd_dir::{as_of_3_4, log_options, names, replace_by_database};
use crate::harness::{TestNode, config};
use crate::messages::{decode, get_range};

/// Creates a data directory as etcd 3.4 leaves it when it is killed: the log has entries that the database lacks, and
/// the database has neither a term nor a conf state. Also returns the number of keys.
pub(crate) fn etcd_directory(change: impl FnOnce(&mut Store)) -> (SimDisk, usize) {
    let mut node = TestNode::new();
    for i in 0..20 {
        node.put(&format!("k{i}"), "of the database");
    }
    let mut node = node.restart();
    for i in 20..30 {
        node.put(&format!("k{i}"), "of the log");
    }
    let disk = node.disk.fork();
    drop(node);
    replace_by_database(&disk, |store| {
        as_of_3_4(store);
        change(store);
    });
    (disk, 30)
}

#[test]
fn the_database_is_converted_and_the_original_is_kept() {
    let (disk, keys) = etcd_directory(|_| ());
    let mut node = TestNode::on(disk.clone());
    assert_eq!(names(&disk), ["db", "db.etcd"]);
    assert_eq!(node.range(get_range("k", "l")).unwrap().count, keys as i64);
    let revision = node.revision();
    assert_eq!(node.put("after", "it").header.unwrap().revision, revision + 1);
    let mut node = node.restart();

    assert_eq!(node.range(get_range("k", "l")).unwrap().count, keys as i64);
    assert_eq!(names(&disk), ["db", "db.etcd"]);
}

#[test]
fn the_conversion_compresses_values_only_if_the_member_does() {
    let value = b"plain text ".repeat(1000);
    for compress_values in [true, false] {
        let (disk, _) = etcd_directory(|store| store.insert(TreeId::Cluster, b"large", &value).unwrap());
        drop(Core::open(Config { compress_values, ..config(&disk) }).unwrap());

        let file = disk.open(Path::new("data/member/snap/db"), Open::ReadOnly).unwrap();
        let mut bytes = vec![0; file.len().unwrap() as usize];
        file.read_exact_at(&mut bytes, 0).unwrap();
        assert_eq!(names(&disk), ["db", "db.etcd"]);
        assert_eq!(bytes.windows(value.len()).any(|stored| stored == value), !compress_values);
    }
}

#[test]
fn a_takeover_survives_a_power_cut_at_any_point() {
    let (disk, keys) = etcd_directory(|_| ());
    let begin = disk.op_count();
    drop(TestNode::on(disk.clone()));
    for cut in begin..=disk.op_count() {
        for survivors in [Survivors::None, Survivors::All, Survivors::Random(cut as u64)] {
            let crashed = disk.crash(cut, survivors);
            let mut node = TestNode::on(crashed.clone());
            assert_eq!(
                node.range(get_range("k", "l")).unwrap().count,
                keys as i64,
                "cut at {cut}, {survivors:?}"
            );
            assert!(names(&crashed).contains(&"db.etcd".to_owned()), "cut at {cut}, {survivors:?}");
        }
    }
}

#[test]
fn a_conversion_with_a_lost_write_is_intact_or_replaces_nothing() {
    let value = trilith_testkit::Rng::new(1).bytes(600_000);
    let (original, _) = etcd_directory(|store| store.txn().put(b"large", &value, 0).unwrap());
    let mut refused = 0;
    for write in 0.. {
        let disk = original.fork();
        disk.spoil_write(write, WriteFault::Lost);
        let opened = Core::open(config(&disk)).map(drop);
        if disk.will_spoil_write() {
            break;
        }
        if names(&disk) == ["db"] {
            refused += usize::from(opened.is_err());
            continue;
        }

        let options = trilith_engine::Options {
            path: "data/member/snap/db".into(),
            disk: Arc::new(disk.fork()),
            cache_bytes: 1 << 20,
            os_cache_bytes: u64::MAX,
            dirty_bytes_max: 1 << 20,
            compress: true,
        };
        let store = Store::open(options).unwrap();
        let view = store.view();
        let large = view.keys(KeyRange { start: b"large", end: None }, 0).unwrap().next().unwrap().unwrap();
        assert!(view.pair(&large).unwrap().ends_with(&value), "write {write}");
    }
    assert!(refused > 0);
}

pub(crate) const OTHER_MEMBER_JSON: &[u8] = br#"{"id":1,"peerURLs":["http://a:1"]}"#;

/// Creates a raft snapshot file as etcd does. `document` is the membership in it.
fn snapshot_file(disk: &SimDisk, index: u64, document: &[u8]) {
    snapshot_file_with(disk, index, document, None);
}

fn snapshot_file_with(disk: &SimDisk, index: u64, document: &[u8], conf_state: Option<raftpb::ConfState>) {
    marker_without_members(disk, index);
    unrecorded_snapshot_file(disk, index, document, conf_state);
}

/// Records a snapshot as etcd 3.4 does, so that the log does not show raft's configuration.
fn marker_without_members(disk: &SimDisk, index: u64) {
    let (mut log, _) = Wal::open(log_options(disk), index).unwrap();
    let marker = walpb::Snapshot {
        index: Some(index),
        term: Some(term_at(disk, index)),
        conf_state: Some(Default::default()),
    };
    log.append_snapshot(&marker);
    log.flush().unwrap();
}

fn unrecorded_snapshot_file(
    disk: &SimDisk,
    index: u64,
    document: &[u8],
    conf_state: Option<raftpb::ConfState>,
) {
    let metadata =
        raftpb::SnapshotMetadata { index: Some(index), term: Some(term_at(disk, index)), conf_state };
    let snapshot = raftpb::Snapshot { data: Some(document.to_vec().into()), metadata: Some(metadata) };
    let file = disk.open(Path::new(&snapshot_name(disk, index)), Open::CreateNew).unwrap();
    file.write_all_at(&snapshot_file::encode(&snapshot), 0).unwrap();
    file.sync_data().unwrap();
}

fn term_at(disk: &SimDisk, index: u64) -> u64 {
    let replay = trilith_wal::inspect::dry_run(disk, &log_options(disk).dir, 0, 0).unwrap();
    replay.entries[index as usize - 1].term()
}

fn snapshot_name(disk: &SimDisk, index: u64) -> String {
    format!("data/member/snap/{}", snapshot_file::name(term_at(disk, index), index))
}

/// The members and the conf state after a start. A member of a larger cluster does not become ready on its own.
fn membership_at_start(disk: &SimDisk) -> (Vec<u64>, raftpb::ConfState) {
    let (_core, handle) = Core::open(config(disk)).unwrap();
    let root = handle.root();
    let ids = members::list(root.view()).unwrap().iter().map(|member| member.id).collect();
    (ids, members::conf_state(root.view()).unwrap())
}

fn members(node: &mut TestNode) -> Vec<pb::Member> {
    let handle = node.handle.clone();
    let request = pb::MemberListRequest { linearizable: true };
    let list = node.run(async move { service::cluster::member_list(&handle, request).await }).unwrap();
    decode::<pb::MemberListResponse>(list).members
}

#[test]
fn membership_in_the_log_overrides_the_database() {
    let (disk, _) = etcd_directory(|_| ());
    let own = members(&mut TestNode::on(disk));
    assert_eq!(own.len(), 1);
    // After a restore with etcdctl 3.4, the database still has the members of the original cluster, from which this
    // very member was removed.
    let stale = |store: &mut Store| {
        store.insert(TreeId::Members, b"1", OTHER_MEMBER_JSON).unwrap();
        store.insert(TreeId::MembersRemoved, format!("{:x}", own[0].id).as_bytes(), b"removed").unwrap();
        store.set_applied(store.applied().0, 900);
    };
    let (disk, keys) = etcd_directory(stale);
    let mut node = TestNode::on(disk);
    assert_eq!(members(&mut node), own);
    let mut node = node.restart();
    assert_eq!(members(&mut node), own);
    assert_eq!(node.range(get_range("k", "l")).unwrap().count, keys as i64);
}

#[test]
fn membership_comes_from_the_newest_readable_snapshot_file() {
    let (mut applied, mut one_member, mut two_members) = (0, Vec::new(), Vec::new());
    let (disk, _) = etcd_directory(|store| {
        applied = store.applied().0;
        one_member = v2_store::encode(store.view()).unwrap();
        store.insert(TreeId::Members, b"1", OTHER_MEMBER_JSON).unwrap();
        two_members = v2_store::encode(store.view()).unwrap();
    });
    snapshot_file(&disk, 3, &two_members);
    snapshot_file(&disk, applied, &one_member);
    snapshot_file(&disk, applied + 1, &two_members);
    assert_eq!(members(&mut TestNode::on(disk.fork())).len(), 1);

    // A damaged snapshot file is ignored, and the one before it is used.
    let file = disk.open(Path::new(&snapshot_name(&disk, applied)), Open::Existing).unwrap();
    file.write_all_at(b"!", file.len().unwrap() - 1).unwrap();
    file.sync_data().unwrap();
    assert_eq!(membership_at_start(&disk).0.len(), 2);
}

#[test]
fn membership_comes_from_the_database_if_the_snapshot_file_has_none() {
    let mut applied = 0;
    let (disk, _) = etcd_directory(|store| {
        applied = store.applied().0;
        store.insert(TreeId::Members, b"1", OTHER_MEMBER_JSON).unwrap();
    });
    snapshot_file(&disk, applied, b"");
    assert_eq!(membership_at_start(&disk).0.len(), 2);
}

/// etcd 3.6 and later neither reads the snapshot file nor keeps it up to date.
#[test]
fn membership_comes_from_the_database_since_3_6() {
    let (mut applied, mut one_member) = (0, Vec::new());
    let learner =
        Member { id: 2, peer_urls: vec!["http://b:1".into()], is_learner: true, ..Member::default() };
    let (disk, _) = etcd_directory(|store| {
        applied = store.applied().0;
        one_member = v2_store::encode(store.view()).unwrap();
        store.insert(TreeId::Meta, b"storageVersion", b"3.6.0").unwrap();
        store.insert(TreeId::Members, b"1", OTHER_MEMBER_JSON).unwrap();
        members::put(store, &learner).unwrap();
    });
    snapshot_file(&disk, applied, &one_member);
    let (ids, conf_state) = membership_at_start(&disk);
    assert_eq!((ids.len(), &ids[..2]), (3, &[1, 2][..]));
    assert_eq!((conf_state.voters, conf_state.learners), (vec![1, ids[2]], vec![2]));
}

/// etcd 3.5.16 runs on the snapshot of a later release, and never updates the members in that database.
#[test]
fn a_leftover_storage_version_does_not_hide_the_v2_store() {
    for version in ["3.0.0", "3.5.0"] {
        let mut applied = 0;
        let mut current = Vec::new();
        let stale_urls = vec!["http://stale:1".to_owned()];
        let (disk, _) = etcd_directory(|store| {
            applied = store.applied().0;
            members::put_cluster_version(store, "3.6.0").unwrap();
            members::put_cluster_version(store, version).unwrap();
            current = v2_store::encode(store.view()).unwrap();
            let own = members::list(store.view()).unwrap().remove(0);
            members::put(store, &Member { peer_urls: stale_urls, ..own }).unwrap();
        });
        snapshot_file(&disk, applied, &current);

        let (_core, handle) = Core::open(config(&disk)).unwrap();
        let expected = v2_store::decode(&current).unwrap().members;
        assert_eq!(members::list(handle.root().view()).unwrap(), expected);
    }
}

/// An upgrade to 3.6 keeps the false learners of 3.5, and the former members that a restore with 3.4 has left.
#[test]
fn rafts_configuration_corrects_the_database_of_3_6() {
    let (mut applied, mut raft) = (0, raftpb::ConfState::default());
    let (disk, _) = etcd_directory(|store| {
        let own = members::list(store.view()).unwrap().remove(0);
        (applied, raft.voters) = (store.applied().0, vec![own.id]);
        store.insert(TreeId::Meta, b"storageVersion", b"3.6.0").unwrap();
        store.insert(TreeId::Members, b"1", OTHER_MEMBER_JSON).unwrap();
        members::put(store, &Member { is_learner: true, ..own }).unwrap();
    });
    snapshot_file_with(&disk, applied, b"", Some(raft.clone()));
    let (ids, conf_state) = membership_at_start(&disk);
    assert_eq!((&ids, &conf_state.voters), (&raft.voters, &raft.voters));
}

/// A restore with etcdctl 3.4 leaves the original cluster's members in a database of any release.
#[test]
fn a_voter_that_the_database_lacks_keeps_its_vote() {
    let mut applied = 0;
    let mut two_members = Vec::new();
    let mut raft = raftpb::ConfState::default();
    let (disk, _) = etcd_directory(|store| {
        applied = store.applied().0;
        raft.voters = vec![1, members::list(store.view()).unwrap()[0].id];
        store.insert(TreeId::Meta, b"storageVersion", b"3.7.0").unwrap();
        store.insert(TreeId::Members, b"1", OTHER_MEMBER_JSON).unwrap();
        two_members = v2_store::encode(store.view()).unwrap();
        members::remove(store, 1).unwrap();
    });

    let restored = disk.fork();
    snapshot_file_with(&restored, applied, &two_members, Some(raft.clone()));
    let (ids, conf_state) = membership_at_start(&restored);
    assert_eq!((&ids, &conf_state.voters), (&raft.voters, &raft.voters));

    // Without any record of the other voter, the member must not run alone.
    snapshot_file_with(&disk, applied, b"", Some(raft));
    let error = Core::open(config(&disk)).unwrap_err().to_string();
    assert!(error.contains("raft's configuration has member 1,"), "{error}");
}

fn disk_with_several_segments() -> SimDisk {
    let mut node = TestNode::new();
    for _ in 0..8 {
        node.put("long", &"v".repeat(100 << 10));
    }
    node.restart().disk.fork()
}

fn purge_first_segment(disk: &SimDisk) {
    let segments = disk.list(Path::new("data/member/wal")).unwrap();
    let first = segments.iter().find(|path| path.to_string_lossy().ends_with(".wal")).unwrap();
    assert!(segments.len() > 2, "{segments:?}");
    disk.remove(first).unwrap();
}

#[test]
fn membership_comes_from_the_database_if_the_log_starts_after_the_snapshot() {
    let disk = disk_with_several_segments();
    let mut applied = 0;
    replace_by_database(&disk, |store| {
        applied = store.applied().0;
        as_of_3_4(store);
        store.insert(TreeId::Members, b"1", OTHER_MEMBER_JSON).unwrap();
    });
    marker_without_members(&disk, applied);
    purge_first_segment(&disk);
    assert_eq!(membership_at_start(&disk).0.len(), 2);
}

#[test]
fn a_refused_conversion_recycles_no_segment_of_etcd() {
    let disk = disk_with_several_segments();
    let own = membership_at_start(&disk.fork()).0[0];
    let mut applied = 0;
    replace_by_database(&disk, |store| {
        applied = store.applied().0;
        store.insert(TreeId::Members, b"1", OTHER_MEMBER_JSON).unwrap();
        members::remove(store, own).unwrap();
    });
    snapshot_file(&disk, applied, b"{}");

    let log_files = || disk.list(Path::new("data/member/wal")).unwrap();
    let before = log_files();
    let error = Core::open(Config { max_wals: 1, ..config(&disk) }).expect_err("the start fails");
    assert!(error.to_string().contains("was removed from the cluster"), "{error}");
    assert_eq!(log_files(), before);
}

/// Members of version 3.4 panic at the request by which later versions publish their attributes.
#[test]
fn attributes_are_published_in_the_old_format_to_a_3_4_cluster() {
    for (version, known_to_3_4) in [("3.4.0", true), ("3.5.0", false)] {
        let (disk, _) = etcd_directory(|store| {
            store.insert(TreeId::Cluster, b"clusterVersion", version.as_bytes()).unwrap();
        });
        let before = log_entries(&disk).len();
        let own = members(&mut TestNode::on(disk.clone()));
        assert_eq!(own[0].name, "default");
        let entries = log_entries(&disk);
        let published =
            entries[before..].iter().find(|entry| entry.data().windows(7).any(|w| w == b"default"));
        let data = published.expect("the member publishes itself").data();
        let decoded = pb::InternalRaftRequest::decode(data);
        assert_eq!(decoded.is_err(), known_to_3_4, "{version}: {decoded:?}");
    }
}

fn log_entries(disk: &SimDisk) -> Vec<raftpb::Entry> {
    Wal::open(log_options(disk), 0).unwrap().1.entries
}

#[test]
fn a_removed_member_fails_to_start_and_keeps_its_files() {
    let (disk, _) = etcd_directory(|_| ());
    let own = membership_at_start(&disk.fork()).0[0];
    let mut applied = 0;
    let (disk, _) = etcd_directory(|store| {
        applied = store.applied().0;
        store.insert(TreeId::Meta, b"storageVersion", b"3.7.0").unwrap();
        store.insert(TreeId::Members, b"1", OTHER_MEMBER_JSON).unwrap();
        members::remove(store, own).unwrap();
    });
    marker_without_members(&disk, applied);
    let before = names(&disk);
    let error = TestNode::try_on(disk.clone()).err().expect("the start fails").to_string();
    assert!(error.contains(&format!("member {own:x} was removed from the cluster")), "{error}");
    assert_eq!(names(&disk), before);
}

#[test]
fn auth_stays_enabled_after_a_takeover() {
    let (disk, _) = etcd_directory(|store| store.insert(TreeId::Auth, b"authEnabled", &[1]).unwrap());
    let mut node = TestNode::on(disk);
    assert_eq!(node.range(get_range("k", "l")).unwrap_err(), status::USER_EMPTY);
    let unknown_user = node.handle.called_by(Caller::new(None, Some("nobody".into())));
    let list = async move { service::auth::user_list(&unknown_user, pb::AuthUserListRequest {}).await };
    assert_eq!(node.run(list).unwrap_err(), status::USER_NOT_FOUND);
    let all = KeyRange { start: b"k", end: Some(b"l") };
    // The log has ten more keys, but their entries name no user, so they are rejected.
    assert_eq!(node.handle.root().view().keys(all, 0).unwrap().count(), 20);
}

#[test]
fn a_restore_by_etcds_tool_that_has_not_finished_its_log_is_refused() {
    let (disk, _) = etcd_directory(|store| trilith_state::membership::replace(store, &[]).unwrap());
    let log_dir = Path::new("data/member/wal");
    disk.list(log_dir).unwrap().iter().for_each(|path| disk.remove(path).unwrap());
    drop(Wal::create(log_options(&disk), trilith_wal::Metadata { node_id: 1, cluster_id: 2 }).unwrap());

    let error = trilith_member::history::has_data(&disk, "data".as_ref(), log_dir).unwrap_err();
    assert!(error.to_string().contains("it lists no members"), "{error}");
    let error = Core::open(config(&disk)).unwrap_err();
    assert!(error.to_string().contains("it lists no members"), "{error}");
}

#[test]
fn a_restore_without_its_snapshot_file_has_the_founders_of_its_log() {
    let mut founder = 0;
    let (disk, _) = etcd_directory(|store| {
        founder = members::list(store.view()).unwrap()[0].id;
        store.insert(TreeId::Meta, b"storageVersion", b"3.7.0").unwrap();
        store.insert(TreeId::Members, b"1", OTHER_MEMBER_JSON).unwrap();
        store.set_applied(1, 0);
    });
    let (ids, conf_state) = membership_at_start(&disk);
    assert_eq!((ids, conf_state.voters), (vec![founder], vec![founder]));
}

#[test]
fn a_snapshot_file_that_the_log_does_not_record_is_ignored() {
    let mut applied = 0;
    let (disk, _) = etcd_directory(|store| applied = store.applied().0);
    let expected = membership_at_start(&disk.fork());

    let earlier_cluster = raftpb::ConfState { voters: vec![1], ..Default::default() };
    unrecorded_snapshot_file(&disk, applied - 1, b"", Some(earlier_cluster));
    assert_eq!(membership_at_start(&disk), expected);
}

/// etcd's --force-new-cluster writes such a log.
#[test]
fn a_change_that_replaces_an_entry_within_its_term_counts() {
    let (disk, _) = etcd_directory(|_| ());
    let last = Wal::open(log_options(&disk), 0).unwrap().1.entries.pop().unwrap();
    let index = last.index() + 1;
    let (disk, _) = etcd_directory(|store| store.set_applied(index, 0));

    let context = Some(OTHER_MEMBER_JSON.to_vec().into());
    let addition = raftpb::ConfChange { node_id: Some(1), context, ..Default::default() }.encode_to_vec();
    let replaced = EntryRef { kind: raftpb::EntryType::EntryNormal, term: last.term(), index, data: b"" };
    let change = EntryRef { kind: raftpb::EntryType::EntryConfChange, data: &addition, ..replaced };
    let (mut log, _) = Wal::open(log_options(&disk), 0).unwrap();
    for entry in [replaced, change] {
        log.append([entry], None, true);
        log.flush().unwrap();
    }
    drop(log);
    assert_eq!(membership_at_start(&disk).1.voters.len(), 2);
}

pub(crate) fn learner(id: u64) -> Member {
    Member { id, peer_urls: vec![format!("http://a:{id}")], is_learner: true, ..Member::default() }
}

/// A directory of etcd whose log ends with these changes of learners. `outcome` writes what etcd has made of them.
fn directory_after(changes: &[(raftpb::ConfChangeType, u64)], outcome: impl FnOnce(&mut Store)) -> SimDisk {
    let last = log_entries(&etcd_directory(|_| ()).0).pop().unwrap();
    let (disk, _) = etcd_directory(|store| {
        outcome(store);
        store.set_applied(last.index() + changes.len() as u64, 0);
    });

    let (mut log, _) = Wal::open(log_options(&disk), 0).unwrap();
    for (index, &(kind, id)) in (last.index() + 1..).zip(changes) {
        let context = if kind == Promote { promotion(id) } else { members::encode(&learner(id)) };
        let change = raftpb::ConfChange {
            r#type: Some(kind.into()),
            node_id: Some(id),
            context: Some(context.into()),
            ..Default::default()
        };
        let kind = raftpb::EntryType::EntryConfChange;
        log.append([EntryRef { kind, term: last.term(), index, data: &change.encode_to_vec() }], None, true);
    }
    log.flush().unwrap();
    disk
}

#[test]
fn a_learner_that_etcd_has_rejected_stays_rejected_under_a_higher_limit() {
    for (accepted, max_learners) in [(vec![1], 3), (vec![1, 2], 1)] {
        let disk = directory_after(&[(AddLearner, 1), (AddLearner, 2)], |store| {
            accepted.iter().for_each(|id| members::put(store, &learner(*id)).unwrap());
        });
        let (_core, handle) = Core::open(Config { max_learners, ..config(&disk) }).unwrap();
        assert_eq!(members::conf_state(handle.root().view()).unwrap().learners, accepted);
    }
}

/// The list has member 1 as a voter, and the stored configuration has it as a learner.
fn store_disputed_learner(store: &mut Store) {
    members::put(store, &learner(1)).unwrap();
    trilith_state::membership::derive_conf_state(store).unwrap();
    members::put(store, &Member { is_learner: false, ..learner(1) }).unwrap();
}

/// After `member update`, etcd 3.5.16 lists a learner as a voter. etcd 3.4 never updates the stored configuration.
#[test]
fn before_3_6_a_learner_gets_a_vote_only_by_a_promotion_in_the_log() {
    let changes = [(AddLearner, 1), (Promote, 1)];
    for (logged, learners) in [(1, vec![1]), (2, vec![])] {
        let disk = directory_after(&changes[..logged], store_disputed_learner);
        assert_eq!(membership_at_start(&disk).1.learners, learners);
    }
}

/// The promotion may have left the log. etcd 3.7 counts this voter too.
#[test]
fn since_3_6_a_listed_voter_keeps_its_vote() {
    let changes = [(AddLearner, 1), (Promote, 1)];
    for logged in [1, 2] {
        let disk = directory_after(&changes[..logged], |store| {
            store_disputed_learner(store);
            store.insert(TreeId::Meta, b"storageVersion", b"3.6.0").unwrap();
        });
        assert!(membership_at_start(&disk).1.voters.contains(&1));
    }
}

#[test]
fn a_removal_in_the_log_counts_although_the_database_has_missed_it() {
    let disk = directory_after(&[(AddLearner, 1), (Remove, 1)], |store| {
        store.insert(TreeId::Meta, b"storageVersion", b"3.6.0").unwrap();
        members::put(store, &learner(1)).unwrap();
    });
    assert_eq!(membership_at_start(&disk), membership_at_start(&etcd_directory(|_| ()).0));
}

/// etcd founds such a log beside a restored database if the restore had no --wal-dir.
#[test]
fn a_member_of_the_database_that_a_complete_log_never_adds_has_no_vote() {
    let expected = membership_at_start(&etcd_directory(|_| ()).0);
    let (disk, _) = etcd_directory(|store| {
        store.insert(TreeId::Meta, b"storageVersion", b"3.6.0").unwrap();
        store.insert(TreeId::Members, b"1", OTHER_MEMBER_JSON).unwrap();
    });
    assert_eq!(membership_at_start(&disk), expected);
}

/// After an upgrade, a restart of etcd 3.6 can leave these changes out of all later snapshots.
#[test]
fn changes_in_the_log_count_although_a_later_snapshot_lacks_them() {
    let mut own = 0;
    let disk = directory_after(&[(AddLearner, 1), (Promote, 1), (Remove, 2)], |store| {
        own = members::list(store.view()).unwrap()[0].id;
        store.insert(TreeId::Meta, b"storageVersion", b"3.6.0").unwrap();
        members::put(store, &Member { is_learner: false, ..learner(1) }).unwrap();
        members::remove(store, 2).unwrap();
    });
    let applied = log_entries(&disk).pop().unwrap().index();
    let stale = raftpb::ConfState { voters: vec![2, own], ..Default::default() };
    snapshot_file_with(&disk, applied, b"", Some(stale));
    assert_eq!(membership_at_start(&disk).1.voters, [1, own]);
}

#[test]
fn after_a_purge_the_list_counts_under_3_7_or_if_the_snapshot_has_a_removed_member() {
    for (version, removed_voter, is_kept) in
        [("3.7.0", None, true), ("3.6.0", Some(2), true), ("3.6.0", None, false)]
    {
        let disk = disk_with_several_segments();
        let mut applied = 0;
        let mut own = 0;
        replace_by_database(&disk, |store| {
            applied = store.applied().0;
            own = members::list(store.view()).unwrap()[0].id;
            store.insert(TreeId::Meta, b"storageVersion", version.as_bytes()).unwrap();
            store.insert(TreeId::Members, b"1", OTHER_MEMBER_JSON).unwrap();
            members::remove(store, 2).unwrap();
        });
        let voters = removed_voter.into_iter().chain([own]).collect();
        snapshot_file_with(&disk, applied, b"", Some(raftpb::ConfState { voters, ..Default::default() }));
        purge_first_segment(&disk);

        let expected = if is_kept { vec![1, own] } else { vec![own] };
        assert_eq!(membership_at_start(&disk).1.voters, expected, "{version}, {removed_voter:?}");
    }
}

/// etcd 3.6 writes its current members into the last snapshot file of 3.5.
#[test]
fn a_v2_store_may_be_newer_than_its_snapshot() {
    let mut own = 0;
    let mut current = Vec::new();
    // The second addition was rejected, which the newer v2 store cannot show.
    let disk = directory_after(&[(AddLearner, 2), (AddLearner, 3), (Remove, 2)], |store| {
        own = members::list(store.view()).unwrap()[0].id;
        members::remove(store, 2).unwrap();
        current = v2_store::encode(store.view()).unwrap();
    });
    let applied = log_entries(&disk).pop().unwrap().index();
    for (index, learners) in [(applied - 3, vec![]), (applied - 2, vec![2])] {
        let disk = disk.fork();
        let raft = raftpb::ConfState { voters: vec![own], learners, ..Default::default() };
        snapshot_file_with(&disk, index, &current, Some(raft));
        let (ids, conf_state) = membership_at_start(&disk);
        assert_eq!((ids, conf_state.voters), (vec![own], vec![own]));
    }
}

#[test]
fn a_snapshot_that_has_missed_a_replacement_keeps_the_successor() {
    etcd_directory(|store| {
        let own = members::list(store.view()).unwrap()[0].id;
        store.insert(TreeId::Members, b"1", OTHER_MEMBER_JSON).unwrap();
        members::remove(store, 2).unwrap();

        let stale = raftpb::ConfState { voters: vec![2, own], ..Default::default() };
        trilith_state::membership::adopt_snapshot(store, b"", Some(&stale)).unwrap();
        assert_eq!(members::conf_state(store.view()).unwrap().voters, [own, 1]);
    });
}

#[test]
fn a_snapshot_of_3_6_that_has_missed_a_promotion_keeps_the_voter() {
    etcd_directory(|store| {
        let own = members::list(store.view()).unwrap()[0].id;
        store_disputed_learner(store);

        let stale = members::conf_state(store.view()).unwrap();
        trilith_state::membership::adopt_snapshot(store, b"", Some(&stale)).unwrap();
        assert_eq!(members::conf_state(store.view()).unwrap().voters, [own, 1]);
    });
}

#[test]
fn a_snapshot_of_3_4_gives_no_vote_to_an_updated_learner() {
    etcd_directory(|store| {
        store.insert(TreeId::Cluster, b"clusterVersion", b"3.4.0").unwrap();
        store_disputed_learner(store);

        let raft = members::conf_state(store.view()).unwrap();
        trilith_state::membership::adopt_snapshot(store, b"", Some(&raft)).unwrap();
        assert_eq!(members::conf_state(store.view()).unwrap().learners, [1]);
    });
}

/// The database still has an outdated URL from 3.5.16, and the configuration has lost a promotion under 3.6.
#[test]
fn an_unfinished_upgrade_keeps_promotions_and_updated_urls() {
    let voter = Member { is_learner: false, ..learner(1) };
    let mut own = 0;
    let mut current = Vec::new();
    let disk = directory_after(&[(AddLearner, 1), (Promote, 1), (Update, 1)], |store| {
        own = members::list(store.view()).unwrap()[0].id;
        members::put(store, &Member { peer_urls: vec!["http://old:1".into()], ..voter.clone() }).unwrap();
        current = v2_store::encode(store.view()).unwrap();
    });
    let applied = log_entries(&disk).pop().unwrap().index();
    for (index, learners) in [(applied - 3, vec![]), (applied - 1, vec![1])] {
        let disk = disk.fork();
        let raft = raftpb::ConfState { voters: vec![own], learners, ..Default::default() };
        snapshot_file_with(&disk, index, &current, Some(raft));
        let (_core, handle) = Core::open(config(&disk)).unwrap();
        assert_eq!(members::get(handle.root().view(), 1).unwrap().unwrap(), voter);
    }
}

#[test]
fn a_new_member_gives_no_vote_to_a_leftover_in_its_leaders_list() {
    etcd_directory(|store| {
        let stale = trilith_state::membership::conf_state_of(&members::list(store.view()).unwrap());
        store.insert(TreeId::Members, b"1", OTHER_MEMBER_JSON).unwrap();
        let data = Some(v2_store::encode(store.view()).unwrap().into());
        let metadata =
            Some(raftpb::SnapshotMetadata { conf_state: Some(stale.clone()), ..Default::default() });

        let mut snapshot = raftpb::Snapshot { data, metadata };
        trilith_state::membership::restore_lost_changes(&mut snapshot, &raftpb::ConfState::default());
        assert_eq!(snapshot.metadata.unwrap().conf_state.unwrap().voters, stale.voters);
    });
}

#[test]
fn an_unfinished_upgrade_keeps_a_url_that_only_the_v2_store_has() {
    let mut own = 0;
    let mut current = Vec::new();
    let disk = directory_after(&[(AddLearner, 1)], |store| {
        own = members::list(store.view()).unwrap()[0].id;
        members::put(store, &learner(1)).unwrap();
        current = v2_store::encode(store.view()).unwrap();
        members::put(store, &Member { peer_urls: vec!["http://old:1".into()], ..learner(1) }).unwrap();
    });
    let applied = log_entries(&disk).pop().unwrap().index();
    snapshot_file_with(
        &disk,
        applied - 1,
        &current,
        Some(raftpb::ConfState { voters: vec![own], ..Default::default() }),
    );
    let (_core, handle) = Core::open(config(&disk)).unwrap();
    assert_eq!(members::get(handle.root().view(), 1).unwrap().unwrap(), learner(1));
}
