//! Starting on a data directory of etcd: its log, which has the same format, and its bbolt database, which is
//! converted.

use std::path::Path;

use prost::Message;
use trilith_disk::sim::{SimDisk, Survivors};
use trilith_disk::{Disk, Open};
use trilith_engine::{KeyRange, Store, TreeId};
use trilith_member::apply::members::{self, Member};
use trilith_member::apply::v2_store;
use trilith_member::auth::Caller;
use trilith_member::core::Core;
use trilith_member::{service, status};
use trilith_proto::{etcdserverpb as pb, raftpb};
use trilith_wal::{Wal, snapshot_file};

use crate::etcd_dir::{as_of_3_4, log_options, names, replace_by_database};
use crate::harness::{TestNode, config};
use crate::messages::{decode, get_range};

/// Creates a data directory as etcd 3.4 leaves it when it is killed: the log has entries that the database lacks, and
/// the database has neither a term nor a conf state. Also returns the number of keys.
fn etcd_directory(change: impl FnOnce(&mut Store)) -> (SimDisk, usize) {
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
fn a_database_becomes_a_store_and_is_kept() {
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
fn a_cut_at_any_point_leaves_etcds_directory_or_ours() {
    let (disk, keys) = etcd_directory(|_| ());
    let begin = disk.op_count();
    drop(TestNode::on(disk.clone()));
    for cut in begin..=disk.op_count() {
        for survivors in [Survivors::None, Survivors::All, Survivors::Random(cut as u64)] {
            let left = disk.crash(cut, survivors);
            let mut node = TestNode::on(left.clone());
            assert_eq!(
                node.range(get_range("k", "l")).unwrap().count,
                keys as i64,
                "cut at {cut}, {survivors:?}"
            );
            assert!(names(&left).contains(&"db.etcd".to_owned()), "cut at {cut}, {survivors:?}");
        }
    }
}

const OTHER: &[u8] = br#"{"id":1,"peerURLs":["http://a:1"]}"#;

/// Creates a raft snapshot file as etcd does. `document` is the membership in it.
fn snapshot_file(disk: &SimDisk, index: u64, document: &[u8]) {
    let metadata = raftpb::SnapshotMetadata { index: Some(index), term: Some(1), ..Default::default() };
    let snapshot = raftpb::Snapshot { data: Some(document.to_vec().into()), metadata: Some(metadata) };
    let file = disk.open(Path::new(&snapshot_name(index)), Open::CreateNew).unwrap();
    file.write_all_at(&snapshot_file::encode(&snapshot), 0).unwrap();
    file.sync_data().unwrap();
}

fn snapshot_name(index: u64) -> String {
    format!("data/member/snap/{}", snapshot_file::name(1, index))
}

/// The members and the conf state after a start. A member of a larger cluster does not become ready on its own.
fn found(disk: &SimDisk) -> (Vec<u64>, raftpb::ConfState) {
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
fn members_are_those_of_the_log_whatever_the_database_says() {
    let (disk, _) = etcd_directory(|_| ());
    let own = members(&mut TestNode::on(disk));
    assert_eq!(own.len(), 1);
    // After a restore with etcdctl 3.4, the database still has the members of the original cluster, from which this
    // very member was removed.
    let stale = |store: &mut Store| {
        store.insert(TreeId::Members, b"1", OTHER).unwrap();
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
fn members_are_those_of_the_newest_snapshot_file_that_can_be_read() {
    let (mut applied, mut alone, mut two) = (0, Vec::new(), Vec::new());
    let (disk, _) = etcd_directory(|store| {
        applied = store.applied().0;
        alone = v2_store::encode(store.view()).unwrap();
        store.insert(TreeId::Members, b"1", OTHER).unwrap();
        two = v2_store::encode(store.view()).unwrap();
    });
    snapshot_file(&disk, 3, &two);
    snapshot_file(&disk, applied, &alone);
    snapshot_file(&disk, applied + 1, &two);
    assert_eq!(members(&mut TestNode::on(disk.fork())).len(), 1);

    // A damaged snapshot file is ignored, and the one before it is used.
    let file = disk.open(Path::new(&snapshot_name(applied)), Open::Existing).unwrap();
    file.write_all_at(b"!", file.len().unwrap() - 1).unwrap();
    file.sync_data().unwrap();
    assert_eq!(found(&disk).0.len(), 2);
}

#[test]
fn where_the_snapshot_file_says_nothing_the_database_does() {
    let mut applied = 0;
    let (disk, _) = etcd_directory(|store| {
        applied = store.applied().0;
        store.insert(TreeId::Members, b"1", OTHER).unwrap();
    });
    snapshot_file(&disk, applied, b"");
    assert_eq!(found(&disk).0.len(), 2);
}

/// etcd 3.6 and later neither reads the snapshot file nor keeps it up to date.
#[test]
fn from_3_6_on_the_database_names_the_members() {
    let (mut applied, mut alone) = (0, Vec::new());
    let learner =
        Member { id: 2, peer_urls: vec!["http://b:1".into()], is_learner: true, ..Member::default() };
    let (disk, _) = etcd_directory(|store| {
        applied = store.applied().0;
        alone = v2_store::encode(store.view()).unwrap();
        store.insert(TreeId::Meta, b"storageVersion", b"3.6.0").unwrap();
        store.insert(TreeId::Members, b"1", OTHER).unwrap();
        members::put(store, &learner).unwrap();
    });
    snapshot_file(&disk, applied, &alone);
    let (ids, conf_state) = found(&disk);
    assert_eq!((ids.len(), &ids[..2]), (3, &[1, 2][..]));
    assert_eq!((conf_state.voters, conf_state.learners), (vec![1, ids[2]], vec![2]));
}

#[test]
fn where_the_log_does_not_reach_back_to_the_snapshot_file_the_database_names_the_members() {
    let mut node = TestNode::new();
    for _ in 0..8 {
        node.put("long", &"v".repeat(100 << 10));
    }
    let disk = node.restart().disk.fork();
    replace_by_database(&disk, |store| {
        as_of_3_4(store);
        store.insert(TreeId::Members, b"1", OTHER).unwrap();
    });
    let segments = disk.list(Path::new("data/member/wal")).unwrap();
    let first = segments.iter().find(|path| path.to_string_lossy().ends_with(".wal")).unwrap();
    assert!(segments.len() > 2, "{segments:?}");
    disk.remove(first).unwrap();
    assert_eq!(found(&disk).0.len(), 2);
}

/// Members of version 3.4 panic at the request by which later versions publish their attributes.
#[test]
fn a_cluster_of_3_4_is_told_of_the_member_in_its_own_way() {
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
fn a_removed_member_is_refused_and_left_alone() {
    let (disk, _) = etcd_directory(|_| ());
    let own = found(&disk.fork()).0[0];
    let (disk, _) = etcd_directory(|store| {
        store.insert(TreeId::Meta, b"storageVersion", b"3.7.0").unwrap();
        store.insert(TreeId::Members, b"1", OTHER).unwrap();
        members::remove(store, own).unwrap();
    });
    let before = names(&disk);
    let error = TestNode::try_on(disk.clone()).err().expect("it is refused").to_string();
    assert!(error.contains(&format!("member {own:x} was removed from the cluster")), "{error}");
    assert_eq!(names(&disk), before);
}

#[test]
fn auth_goes_on_where_etcd_had_it_on() {
    let (disk, _) = etcd_directory(|store| store.insert(TreeId::Auth, b"authEnabled", &[1]).unwrap());
    let mut node = TestNode::on(disk);
    assert_eq!(node.range(get_range("k", "l")).unwrap_err(), status::USER_EMPTY);
    let admin = node.handle.called_by(Caller::new(None, Some("nobody".into())));
    let list = async move { service::auth::user_list(&admin, pb::AuthUserListRequest {}).await };
    assert_eq!(node.run(list).unwrap_err(), status::USER_NOT_FOUND);
    let all = KeyRange { start: b"k", end: Some(b"l") };
    // The log has ten more keys, but their entries name no user, so they are rejected.
    assert_eq!(node.handle.root().view().keys(all, 0).unwrap().count(), 20);
}
