//! Maintenance.Snapshot with a slow client, which must not delay others.

use bytes::Bytes;
use trilith_proto::etcdserverpb as pb;
use trilith_testkit::Rng;

use crate::import::import_of;
use crate::support::{Client, block_on, new_data_dir, start};

#[test]
fn a_stalled_snapshot_does_not_block_other_clients() {
    let dir = new_data_dir("snapshot");
    let member = start(&dir, &[]);
    let file = block_on(async {
        let client = Client::connect(member.address).await;
        for i in 0..200 {
            // Values that do not compress.
            let value = Rng::new(i).bytes(20_000);
            client.put(&format!("k{i}"), value).await;
        }
        let path = "/etcdserverpb.Maintenance/Snapshot";
        let mut stream = client.open(path, &pb::SnapshotRequest {}, true).await;
        let first: pb::SnapshotResponse = stream.next().await.unwrap();
        // From here on the flow-control window is full.
        let other = Client::connect(member.address).await;
        for i in 0..200 {
            other.put(&format!("later{i}"), Bytes::from_static(b"x")).await;
        }
        let mut file = first.blob.to_vec();
        let mut last = first;
        loop {
            match stream.next::<pb::SnapshotResponse>().await {
                Ok(message) => {
                    file.extend_from_slice(&message.blob);
                    last = message;
                }
                Err(end) => {
                    assert_eq!(end, "0 ");
                    break;
                }
            }
        }
        assert_eq!((last.remaining_bytes, last.blob.len()), (0, 32));
        assert!(file.len() > 4_000_000);
        file
    });
    // The file contains the store as of the start of the call.
    let copy = import_of(&file);
    assert_eq!(copy.view().revision(), 201);
    member.stop();
}
