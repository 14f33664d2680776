//! A data directory with known content: entry and revision N put the key `key-N`.

use std::os::unix::fs::FileExt;

use prost::Message;
use trilith_proto::etcdserverpb::{InternalRaftRequest, PutRequest};
use trilith_testkit::store_file;
use trilith_wal::Metadata;

use super::*;

/// The last entry in the store.
pub(crate) const APPLIED: u64 = 300;
/// The last entry in the log.
pub(crate) const LAST: u64 = 320;

pub(crate) struct Fixture {
    pub(crate) dir: TempDir,
    pub(crate) data: String,
    pub(crate) db: String,
}

/// Every tenth value needs an overflow extent.
fn value(n: u64) -> Vec<u8> {
    format!("<value-{n}>{}", "x".repeat(if n.is_multiple_of(10) { 5000 } else { 100 })).into_bytes()
}

pub(crate) fn put(key: &[u8], value: &[u8]) -> InternalRaftRequest {
    let put = PutRequest { key: key.to_vec().into(), value: value.to_vec().into(), ..Default::default() };
    InternalRaftRequest { put: Some(put), ..Default::default() }
}

pub(crate) fn append(log: &mut Wal, index: u64, request: &InternalRaftRequest) {
    let entry = EntryRef { kind: EntryType::EntryNormal, term: 1, index, data: &request.encode_to_vec() };
    log.append(
        std::iter::once(entry),
        Some(&HardState { term: Some(1), vote: Some(1), commit: Some(index) }),
        true,
    );
    log.flush().unwrap();
}

pub(crate) fn overwrite(path: &str, at: usize, bytes: &[u8]) {
    std::fs::File::options().write(true).open(path).unwrap().write_all_at(bytes, at as u64).unwrap();
}

pub(crate) fn flip(path: &str, at: usize, bit: usize) {
    overwrite(path, at, &[std::fs::read(path).unwrap()[at] ^ (1 << bit)]);
}

/// The offsets of a value in a file.
pub(crate) fn offsets(path: &str, n: u64) -> Vec<usize> {
    store_file::find(&std::fs::read(path).unwrap(), format!("<value-{n}>").as_bytes())
}

impl Fixture {
    /// The log continues with the requests `more`.
    pub(crate) fn new(more: &[InternalRaftRequest]) -> Fixture {
        // A child that is forked now would inherit the locks of the log and the store.
        let _guard = STARTING.lock().unwrap();
        let dir = TempDir::new("utl-fixture");
        std::fs::create_dir_all(dir.join("member/snap")).unwrap();
        let (data, db) = (path_in(&dir, ""), path_in(&dir, "member/snap/db"));
        let options = trilith_wal::Options {
            dir: dir.join("member/wal"),
            disk: Arc::new(RealDisk),
            io: IoChoice::Sync,
            segment_bytes: 128 << 10,
            fsync: false,
            max_segments: 0,
        };
        let mut log = Wal::create(options, Metadata { node_id: 1, cluster_id: 2 }).unwrap();
        let puts = (1..=LAST).map(|n| put(format!("key-{n}").as_bytes(), &value(n)));
        (1..)
            .zip(puts.chain(more.iter().cloned()))
            .for_each(|(index, request)| append(&mut log, index, &request));
        let mut store = open(&db);
        store.insert(TreeId::Members, b"1", br#"{"id":1}"#).unwrap();
        store.insert(TreeId::Meta, b"confState", br#"{"voters":[1]}"#).unwrap();
        for n in 2..=APPLIED {
            let mut txn = store.txn();
            txn.put(format!("key-{n}").as_bytes(), &value(n), 0).unwrap();
            txn.end();
        }
        store.set_applied(APPLIED, 1);
        checkpoint(&mut store);
        Fixture { dir, data, db }
    }

    /// Changes the store, in a new checkpoint.
    pub(crate) fn change(&self, change: impl FnOnce(&mut Store)) {
        let _guard = STARTING.lock().unwrap();
        let mut store = open(&self.db);
        change(&mut store);
        checkpoint(&mut store);
    }

    /// The segment and the offset of an entry's value.
    pub(crate) fn in_log(&self, n: u64) -> (String, usize) {
        let dir = path_in(&self.dir, "member/wal");
        let mut paths = file_names(&dir).into_iter().map(|name| format!("{dir}/{name}"));
        paths.find_map(|path| offsets(&path, n).pop().map(|at| (path, at))).unwrap()
    }
}
