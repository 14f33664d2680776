//! Maintenance.Snapshot: the messages and the content of the file.

use trilith_member::service::snapshot;
use trilith_proto::etcdserverpb as pb;
use trilith_rpc::response::Response;

use crate::harness::TestNode;
use crate::import::import_of;
use crate::messages::{decode, delete};

/// Reads all messages of a snapshot.
fn messages(node: &mut TestNode) -> Vec<pb::SnapshotResponse> {
    let handle = node.handle.clone();
    node.run(async move {
        let mut stream = snapshot::begin(&handle, pb::SnapshotRequest {}).unwrap();
        let mut all = Vec::new();
        loop {
            let chunk = stream.next_part().await.unwrap();
            if chunk.is_empty() {
                return all;
            }
            all.extend(chunk.into_iter().map(Response::from).map(decode::<pb::SnapshotResponse>));
        }
    })
}

#[test]
fn x10_messages_match_etcd_and_the_file_matches_the_store() {
    let mut node = TestNode::new();
    node.grant(5, 600).unwrap();
    for i in 0..400 {
        node.put(&format!("k{:03}", i % 130), &"v".repeat(i));
    }
    node.try_put(pb::PutRequest { lease: 5, ..crate::messages::put("leased", "x") }).unwrap();
    // The hash must cover several batches of messages.
    for i in 0..3 {
        node.put(&format!("large{i}"), &i.to_string().repeat(400_000));
    }
    node.delete(delete("k01", "k02")).unwrap();
    node.compact(200, true).unwrap();
    let messages = messages(&mut node);
    let (last, database) = messages.split_last().unwrap();
    let total: u64 = database.iter().map(|message| message.blob.len() as u64).sum();
    assert!(total.is_multiple_of(4096) && database.len() > 2);
    let mut remaining = total;
    for (i, message) in messages.iter().enumerate() {
        assert!(message.header.is_none(), "H5");
        assert_eq!(message.version, "3.7.0");
        if i < database.len() {
            assert!(message.blob.len() == 32 << 10 || i + 1 == database.len());
            remaining -= message.blob.len() as u64;
        }
        assert_eq!(message.remaining_bytes, remaining);
    }
    assert_eq!((last.blob.len(), last.remaining_bytes), (32, 0));

    let file: Vec<u8> = messages.iter().flat_map(|message| message.blob.to_vec()).collect();
    let copy = import_of(&file);
    copy.check().unwrap();
    let root = node.handle.root();
    assert_eq!(copy.applied(), root.applied());
    assert_eq!(copy.view().hash_kv(0).unwrap(), root.view().hash_kv(0).unwrap());
    assert_eq!(copy.view().hash().unwrap(), root.view().hash().unwrap());
    assert_eq!(copy.view().lease_keys(5).unwrap(), ["leased"]);
}

#[test]
fn a_snapshot_counts_its_largest_value_before_it_reads_any() {
    let mut node = TestNode::new();
    node.put("smaller", &"v".repeat(600_000));
    node.put("larger", &"v".repeat(1_400_000));

    let handle = node.handle.clone();
    let kept_bytes = node.run(snapshot::kept_bytes_max(&handle)).unwrap();
    assert_eq!(kept_bytes / 1_400_000, 4);
}

#[test]
fn a_message_shares_no_buffer_with_a_large_value() {
    let mut node = TestNode::new();
    node.put("large", &"v".repeat(1_400_000));

    let mut stream = snapshot::begin(&node.handle, pb::SnapshotRequest {}).unwrap();
    let first_part = node.run(async move {
        let first_part = stream.next_part().await.unwrap();
        // The hash shares the blobs until the end.
        while !stream.next_part().await.unwrap().is_empty() {}
        first_part
    });
    assert!(first_part.iter().flat_map(|message| &message.0).all(|piece| piece.is_unique()));
}
