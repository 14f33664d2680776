//! Data directories written by earlier releases and by etcd open with all their data, also after restarts.
//!
//! `tests/stores/make` creates the archives. Their content differs only in lease IDs, and therefore in hashes.
//! Trilith's archives have store format 2 or 3, and a log in etcd's format with typed batch ends.

use std::collections::BTreeMap;
use std::path::Path;

use bytes::Bytes;
use trilith_disk::sim::SimDisk;
use trilith_disk::{Disk, Open};
use trilith_engine::{KeyRange, needs_conversion};
use trilith_member::config::Config;
use trilith_member::service::{auth, maintenance};
use trilith_proto::authpb::permission::Type;
use trilith_proto::{etcdserverpb as pb, mvccpb};
use trilith_rpc::credentials::Caller;

use crate::harness::{TestNode, config};
use crate::messages::{bytes, decode};

const LAST_REVISION: i64 = 179;
const COMPACT_REVISION: i64 = 100;

/// A disk with the files of an archive, below the data directory of [`config`].
fn unpacked(archive: &[u8]) -> SimDisk {
    const CHUNK_BYTES: usize = 1 << 16;
    let disk = SimDisk::new();
    for (name, content) in trilith_testkit::unpack(archive) {
        let path = Path::new("data").join(name);
        disk.create_dir_all(path.parent().unwrap()).unwrap();
        let file = disk.open(&path, Open::CreateNew).unwrap();
        for (chunk, bytes) in content.chunks(CHUNK_BYTES).enumerate() {
            if bytes.iter().any(|byte| *byte != 0) {
                file.write_all_at(bytes, (chunk * CHUNK_BYTES) as u64).unwrap();
            }
        }
        file.set_len(content.len() as u64).unwrap();
    }
    disk.fork()
}

/// A model of the writes of `tests/stores/make`, up to the revision `until`.
#[derive(Default)]
struct Model {
    revision: i64,
    until: i64,
    keys: BTreeMap<Bytes, mvccpb::KeyValue>,
}

impl Model {
    fn txn(&mut self, puts: &[(&str, &str)], deletes: &[&str], lease: i64) {
        self.revision += 1;
        if self.revision > self.until {
            return;
        }
        for (key, value) in puts {
            let key = bytes(key);
            let before = self.keys.get(&key);
            let create_revision = before.map_or(self.revision, |before| before.create_revision);
            let version = before.map_or(1, |before| before.version + 1);
            let kv = mvccpb::KeyValue {
                key: key.clone(),
                value: bytes(value),
                create_revision,
                mod_revision: self.revision,
                version,
                lease,
            };
            self.keys.insert(key, kv);
        }
        for key in deletes {
            self.keys.remove(key.as_bytes()).unwrap();
        }
    }

    fn put(&mut self, key: &str, value: &str) {
        self.txn(&[(key, value)], &[], 0);
    }
}

/// Every key and value at a revision.
fn content(revision: i64, lease: i64) -> Vec<mvccpb::KeyValue> {
    let mut model = Model { revision: 1, until: revision, ..Model::default() };
    for i in 1..=150 {
        model.put(&format!("key{}", i % 40), &format!("value {i}"));
    }
    model.put("long", &"a long value\n".repeat(6000)[..70_000]);
    model.put("key\n".repeat(750).trim_end(), "of a long key");
    model.txn(&[("leased", "one")], &[], lease);
    model.txn(&[("leased", "two")], &[], lease);
    model.txn(&[], &["key3"], 0);
    model.txn(&[("key4", "first"), ("txn", "second")], &["key5"], 0);
    for i in 1..=20 {
        model.put(&format!("key{i}"), &format!("again {i}"));
    }
    model.txn(&[], &["key7"], 0);
    model.put("last", "of all");
    assert_eq!(model.revision, LAST_REVISION);
    model.keys.into_values().collect()
}

fn check(node: &mut TestNode, hashes: [(i64, u32); 2]) {
    let anonymous = node.handle.clone();
    node.handle = anonymous.called_by(Caller::new(None, Some("root".into())));
    assert_eq!(node.revision(), LAST_REVISION);
    let mut leases = node.leases();
    leases.sort_by_key(|id| node.time_to_live(*id).granted_ttl);
    let [lease, idle] = leases[..] else { panic!("two leases, not {leases:?}") };
    let (used, idle) = (node.time_to_live(lease), node.time_to_live(idle));
    assert_eq!((used.granted_ttl, used.keys), (100_000_000, vec![bytes("leased")]));
    assert_eq!((idle.granted_ttl, idle.keys), (200_000_000, vec![]));
    for revision in COMPACT_REVISION..=LAST_REVISION {
        let all = pb::RangeRequest { range_end: bytes("\0"), revision, ..crate::messages::get("\0") };
        let found = node.range(all).unwrap();
        assert!(
            found.kvs == content(revision, lease),
            "at revision {revision}: {}",
            crate::messages::keys(&found)
        );
    }
    let compacted =
        node.range(pb::RangeRequest { revision: COMPACT_REVISION - 1, ..crate::messages::get("key1") });
    assert!(compacted.unwrap_err().message.contains("compacted"));
    let root = node.handle.clone();
    for (revision, hash) in hashes {
        let request = pb::HashKvRequest { revision };
        let found: pb::HashKvResponse =
            decode(node.run(async { maintenance::hash_kv(&root, request).await }).unwrap());
        assert_eq!((found.hash, found.compact_revision), (hash, COMPACT_REVISION));
    }
    let users: pb::AuthUserListResponse =
        decode(node.run(async { auth::user_list(&root, pb::AuthUserListRequest {}).await }).unwrap());
    assert_eq!(users.users, ["ann", "root"]);
    let request = pb::AuthRoleGetRequest { role: "reader".into() };
    let role: pb::AuthRoleGetResponse =
        decode(node.run(async { auth::role_get(&root, request).await }).unwrap());
    let granted: Vec<_> =
        role.perm.iter().map(|perm| (perm.perm_type(), &perm.key, &perm.range_end)).collect();
    assert_eq!(granted, [(Type::Readwrite, &bytes("key1"), &bytes("key2"))]);
    for (password, valid) in [("annpw", true), ("rootpw", false)] {
        let request = pb::AuthenticateRequest { name: "ann".into(), password: password.into() };
        assert_eq!(node.run(async { auth::authenticate(&anonymous, request).await }).is_ok(), valid);
    }
    let ann = anonymous.called_by(Caller::new(None, Some("ann".into())));
    let root = std::mem::replace(&mut node.handle, ann);
    assert_eq!(node.get("key15").unwrap(), "again 15");
    assert!(node.range(crate::messages::get("key2")).is_err(), "ann may not read key2");
    node.handle = root;
}

/// Opens the directory, restarts after a kill and after a clean shutdown, and writes.
fn assert_opens(archive: &[u8], hashes: [(i64, u32); 2]) {
    let disk = unpacked(archive);
    // The segment size of the servers that wrote the archives.
    let config = Config { wal_segment_bytes: 64_000_000, ..config(&disk) };
    let mut node = TestNode::with(config, disk).unwrap();
    check(&mut node, hashes);
    let mut node = node.kill();
    check(&mut node, hashes);

    let all = KeyRange { start: b"", end: Some(b"") };
    let usage = node.handle.root().view().usage(all).unwrap();
    let sizes = content(LAST_REVISION, 0).into_iter().map(|kv| (kv.key.len() + kv.value.len()) as u64);
    assert_eq!((usage.keys, usage.live_bytes), (sizes.len() as u64, sizes.sum()));
    node.advance(std::time::Duration::from_secs(1));

    let mut node = node.restart();
    let root = node.handle.root();
    assert_eq!(root.view().usage(all).unwrap(), usage);
    check(&mut node, hashes);
    assert_eq!(node.put("after", "it").header.unwrap().revision, LAST_REVISION + 1);
}

#[test]
fn a_store_of_format_2_opens_after_a_clean_shutdown() {
    let archive = include_bytes!("../../../../tests/stores/trilith-ended.tar.zst");
    assert_opens(archive, [(179, 4_158_039_629), (160, 4_093_646_687)]);
}

#[test]
fn a_store_of_format_2_opens_after_its_server_was_killed() {
    let archive = include_bytes!("../../../../tests/stores/trilith-killed.tar.zst");
    assert_opens(archive, [(179, 89_632_706), (160, 2_216_921_886)]);
}

#[test]
fn a_store_of_the_last_build_with_format_2_opens_after_its_server_was_killed() {
    let archive = include_bytes!("../../../../tests/stores/trilith-format-2.tar.zst");
    assert_opens(archive, [(179, 1_259_481_058), (160, 547_256_814)]);
}

#[test]
fn a_store_of_format_3_opens_after_its_server_was_killed() {
    let archive = include_bytes!("../../../../tests/stores/trilith-format-3.tar.zst");
    assert_opens(archive, [(179, 1_113_981_501), (160, 1_057_486_750)]);
}

#[test]
fn a_damaged_checkpoint_is_given_up_only_if_the_log_has_its_entries() {
    let archive = include_bytes!("../../../../tests/stores/trilith-format-3.tar.zst");
    let store = Path::new("data/member/snap/db");
    let segment = Path::new("data/member/wal/0000000000000000-0000000000000000.wal");
    let start = |disk: &SimDisk| {
        TestNode::with(Config { wal_segment_bytes: 64_000_000, ..config(disk) }, disk.clone())
    };

    // Damage near the end of the log would count as a torn write.
    let files = trilith_testkit::unpack(archive);
    let (_, log) = files.iter().find(|(name, _)| segment.ends_with(name)).unwrap();
    let early_entry = log.windows(8).position(|bytes| bytes == b"value 50").unwrap() as u64;

    for meta_page in [0, 1] {
        let disk = unpacked(archive);
        disk.corrupt(store, meta_page * 4096 + 100, 1).unwrap();
        check(&mut start(&disk.fork()).unwrap(), [(179, 1_113_981_501), (160, 1_057_486_750)]);

        disk.corrupt(segment, early_entry, 1).unwrap();
        // An interrupted installation has left this file, which the log does not name.
        disk.open(&store.with_file_name("db.snap"), Open::CreateNew).unwrap();
        assert!(start(&disk).is_err());
        assert!(needs_conversion(&disk, store).unwrap(), "a salvage needs the old file");
    }
}

#[test]
fn a_directory_of_etcd_3_7_opens_after_its_server_was_killed() {
    let archive = include_bytes!("../../../../tests/stores/etcd-3.7.4-killed.tar.zst");
    assert_opens(archive, [(179, 1_696_377_973), (160, 884_897_491)]);
}
