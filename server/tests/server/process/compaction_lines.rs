//! The log lines about compactions are those of etcd 3.7.4: its tests and operators' scripts wait for them.

use std::path::Path;

use serde_json::{Value, json};
use trilith_proto::etcdserverpb as pb;

use crate::support::cluster::{call, hash, put};
use crate::support::{Member, block_on, new_data_dir, start, start_real_etcd};

/// Waits for a line, and returns its specific fields.
fn fields(member: &Member, message: &str) -> Value {
    let line = member.wait_for(&format!("\"msg\":\"{message}\"")).pop().unwrap();
    let mut line: serde_json::Map<String, Value> = serde_json::from_str(&line).unwrap();
    line.retain(|key, _| !["level", "ts", "caller", "msg"].contains(&key.as_str()));
    line.into()
}

fn keys(fields: &Value) -> String {
    fields.as_object().unwrap().keys().cloned().collect::<Vec<_>>().join(" ")
}

/// Writes the revisions 2 to 11 of one key, and compacts to 5.
fn compact(member: &Member) {
    block_on(async {
        for n in 0..10 {
            put(member.address, "key", &n.to_string()).await.unwrap();
        }
        let request = pb::CompactionRequest { revision: 5, physical: false };
        call::<_, pb::CompactionResponse>(member.address, "/etcdserverpb.KV/Compact", &request)
            .await
            .unwrap();
    });
}

fn check_lines(start: impl Fn(&Path, &[&str]) -> Member) {
    let dir = new_data_dir("compaction-lines");
    let member = start(&dir, &["--feature-gates=CompactHashCheck=true", "--compact-hash-check-time=200ms"]);
    compact(&member);
    assert_eq!(fields(&member, "compact tree index"), json!({"revision": 5}));
    let finished = fields(&member, "finished scheduled compaction");
    assert_eq!(
        keys(&finished),
        "compact-revision took number-of-keys-compacted hash current-db-size-bytes current-db-size \
         current-db-size-in-use-bytes current-db-size-in-use"
    );
    let stored = fields(&member, "storing new hash");

    // etcd logs that line before it stores the hash, and HashKV computes another one until then.
    let is_stored = || {
        assert_eq!(keys(&fields(&member, "starting compact hash check")), "local-member-id timeout");
        fields(&member, "finished compaction hash check") == json!({"number-of-hashes-checked": 1})
    };
    assert!((0..100).any(|_| is_stored()), "no check has covered the hash");

    let hash = block_on(hash(member.address, 5));
    assert_eq!(stored, json!({"hash": hash, "revision": 5, "compact-revision": -1}));
    let values = ["compact-revision", "number-of-keys-compacted", "hash"].map(|key| finished[key].as_u64());
    assert_eq!(values, [5, 3, hash.into()].map(Some));

    let dir = new_data_dir("auto-compaction-lines");
    let member = start(&dir, &["--auto-compaction-retention=1s"]);
    block_on(put(member.address, "key", "value")).unwrap();
    assert_eq!(fields(&member, "starting auto periodic compaction")["compact-period"], "1s");
    assert_eq!(keys(&fields(&member, "completed auto periodic compaction")), "revision compact-period took");
}

#[test]
fn lines_about_a_compaction_match_etcd() {
    check_lines(start);
}

#[test]
#[ignore = "needs a real etcd"]
fn a_real_etcd_logs_the_same_lines_about_a_compaction() {
    check_lines(|dir, flags| start_real_etcd(dir, &Vec::from_iter(flags.iter().map(ToString::to_string))));
}

#[test]
fn an_interrupted_compaction_is_logged_when_it_ends() {
    let dir = new_data_dir("resumed-compaction");
    let flags = ["--compaction-batch-limit=1", "--compaction-sleep-interval=1h", "--snapshot-count=5"];
    let member = start(&dir, &flags);
    compact(&member);
    assert_eq!(keys(&fields(&member, "saved snapshot to disk")), "snapshot-index");
    member.stop();

    let member = crate::support::spawn(&dir, &[]);
    assert_eq!(fields(&member, "resume scheduled compaction"), json!({"scheduled-compact-revision": 5}));
    assert_eq!(fields(&member, "finished scheduled compaction")["compact-revision"], 5);
    member.wait_for("previous compaction was interrupted, skip storing compaction hash value");
}
