//! Streamed responses end to end: watches and large ranges, with slow readers and during a shutdown.

use bytes::Bytes;
use rustix::process::Signal;
use trilith_proto::etcdserverpb::watch_request::RequestUnion;
use trilith_proto::etcdserverpb::{
    CompactionRequest, CompactionResponse, DeleteRangeRequest, DeleteRangeResponse, PutRequest, RangeRequest,
    RangeResponse, RequestOp, TxnRequest, TxnResponse, WatchCancelRequest, WatchCreateRequest,
    WatchProgressRequest, WatchRequest, WatchResponse, request_op,
};

use crate::support::{Client, Stream, TERMINATED, block_on, new_data_dir, spawn, start};

fn key(key: &str) -> Bytes {
    Bytes::copy_from_slice(key.as_bytes())
}

fn create(request: WatchCreateRequest) -> WatchRequest {
    WatchRequest { request_union: Some(RequestUnion::CreateRequest(request)) }
}

fn progress() -> WatchRequest {
    WatchRequest { request_union: Some(RequestUnion::ProgressRequest(WatchProgressRequest {})) }
}

fn prefix(start: &str, end: &str, start_revision: i64) -> WatchCreateRequest {
    WatchCreateRequest {
        key: key(start),
        range_end: key(end),
        start_revision,
        ..WatchCreateRequest::default()
    }
}

/// Opens a stream with one watcher and reads its `created` response.
async fn watch(client: &Client, request: WatchCreateRequest) -> (Stream, WatchResponse) {
    let mut stream = client.open("/etcdserverpb.Watch/Watch", &create(request), false).await;
    let created: WatchResponse = stream.next().await.unwrap();
    assert!(created.created);
    (stream, created)
}

fn revision(response: &WatchResponse) -> i64 {
    response.header.as_ref().unwrap().revision
}

/// Mod revision, key and type of each event.
fn events(response: &WatchResponse) -> Vec<(i64, String, i32)> {
    let event = |event: &trilith_proto::mvccpb::Event| {
        let kv = event.kv.as_ref().unwrap();
        (kv.mod_revision, String::from_utf8(kv.key.to_vec()).unwrap(), event.r#type)
    };
    response.events.iter().map(event).collect()
}

#[test]
fn shutdown_ends_watches_and_releases_the_data_directory() {
    let dir = new_data_dir("start");
    let member = spawn(&dir, &["--name=m1"]);
    let lines = member.wait_until_ready();
    assert!(lines.iter().any(|line| line.contains("\"snapshot-catchup-entries\":5000")));
    let address = member.address.to_string();
    assert!(lines.iter().any(|line| line.contains("serving client traffic") && line.contains(&address)));
    let mode = std::os::unix::fs::PermissionsExt::mode(&std::fs::metadata(&dir).unwrap().permissions());
    assert_eq!(mode & 0o777, 0o700);
    // The data directory is locked, so a second process waits.
    let second = spawn(&dir, &[]);
    second.wait_for("the data directory is in use by another process");

    block_on(async {
        let client = Client::connect(member.address).await;
        assert_eq!(client.put("a", "1").await, 2);
        let (mut stream, _) = watch(&client, prefix("a", "", 0)).await;
        member.signal(Signal::TERM);
        assert_eq!(stream.next::<WatchResponse>().await.unwrap_err(), "14 etcdserver: server stopped");
    });
    let (code, rest) = member.wait();
    assert_eq!(code, TERMINATED, "{rest:?}");
    for line in lines.iter().chain(&rest) {
        assert!(!line.contains("\"level\":\"error\""), "{line}");
    }

    // The second process sees the first one's data.
    second.wait_until_ready();
    block_on(async { assert_eq!(Client::connect(second.address).await.put("b", "1").await, 3) });
    second.stop();

    // A restart reads the member's identity from disk and ignores the bootstrap flags.
    let member = start(&dir, &["--name=m1", "--initial-cluster=other=http://localhost:1"]);
    block_on(async {
        let client = Client::connect(member.address).await;
        let request = RangeRequest { key: key("a"), ..RangeRequest::default() };
        let response: RangeResponse = client.call("/etcdserverpb.KV/Range", &request).await;
        assert_eq!(response.kvs[0].value, "1");
        assert_eq!(client.put("a", "2").await, 4);
    });
    member.stop();
}

/// W4, W6, W8 to W12, W14, W18: watchers receive past and live events, progress and cancellations.
#[test]
fn watch_from_now_and_from_the_past() {
    let dir = new_data_dir("watch");
    let member = start(&dir, &[]);
    block_on(async {
        let client = Client::connect(member.address).await;
        for n in 0..5 {
            assert_eq!(client.put(&format!("k{n}"), "x").await, 2 + n);
        }
        let (mut now, created) = watch(&client, prefix("k", "l", 0)).await;
        assert_eq!((created.watch_id, revision(&created)), (0, 6));
        let (mut past, _) = watch(&client, WatchCreateRequest { prev_kv: true, ..prefix("k", "l", 3) }).await;
        let caught_up: WatchResponse = past.next().await.unwrap();
        let expected: Vec<_> = (1..5).map(|n| (2 + n, format!("k{n}"), 0)).collect();
        assert_eq!((events(&caught_up), revision(&caught_up)), (expected, 6));

        // One transaction, one response; a delete carries key and revision only.
        let put = PutRequest { key: key("k9"), value: key("v"), ..PutRequest::default() };
        let delete = DeleteRangeRequest { key: key("k0"), ..DeleteRangeRequest::default() };
        let success = vec![
            RequestOp { request: Some(request_op::Request::RequestPut(put)) },
            RequestOp { request: Some(request_op::Request::RequestDeleteRange(delete)) },
        ];
        let txn = TxnRequest { success, ..TxnRequest::default() };
        let _: TxnResponse = client.call("/etcdserverpb.KV/Txn", &txn).await;
        for stream in [&mut now, &mut past] {
            let response: WatchResponse = stream.next().await.unwrap();
            let expected = vec![(7, "k9".to_owned(), 0), (7, "k0".to_owned(), 1)];
            assert_eq!((events(&response), revision(&response)), (expected, 7));
            let deleted = response.events[1].kv.as_ref().unwrap();
            assert_eq!((deleted.version, deleted.create_revision, deleted.value.len()), (0, 0, 0));
        }
        client.put("k1", "y").await;
        let response: WatchResponse = past.next().await.unwrap();
        let prev_kv = response.events[0].prev_kv.as_ref().unwrap();
        assert_eq!((&prev_kv.value[..], prev_kv.mod_revision), (&b"x"[..], 3));
        let response: WatchResponse = now.next().await.unwrap();
        assert!(response.events[0].prev_kv.is_none());

        // A progress request, an empty request, an explicit watch id, cancellations and a half-close.
        now.send(&progress());
        let response: WatchResponse = now.next().await.unwrap();
        assert_eq!((response.watch_id, revision(&response), response.events.len()), (-1, 8, 0));
        now.send(&WatchRequest { request_union: None });
        now.send(&create(WatchCreateRequest { watch_id: 5, ..prefix("z", "", 0) }));
        let response: WatchResponse = now.next().await.unwrap();
        assert!(response.created && response.watch_id == 5);
        for watch_id in [99, 0] {
            let cancel = RequestUnion::CancelRequest(WatchCancelRequest { watch_id });
            now.send(&WatchRequest { request_union: Some(cancel) });
        }
        let response: WatchResponse = now.next().await.unwrap();
        assert!(response.canceled && response.watch_id == 0 && response.cancel_reason.is_empty());
        now.send_bytes(Bytes::new(), true);
        client.put("k1", "z").await;
        client.put("z", "z").await;
        let response: WatchResponse = now.next().await.unwrap();
        assert_eq!((response.watch_id, events(&response)), (5, vec![(10, "z".to_owned(), 0)]));
    });
    member.stop();
}

/// W1 to W3, W5: invalid watchers are refused, and one below the compacted revision is canceled.
#[test]
fn watch_below_a_compaction_and_refusals() {
    let dir = new_data_dir("compacted");
    let member = start(&dir, &[]);
    block_on(async {
        let client = Client::connect(member.address).await;
        for _ in 0..8 {
            client.put("k", "x").await;
        }
        let compact = CompactionRequest { revision: 5, physical: true };
        let _: CompactionResponse = client.call("/etcdserverpb.KV/Compact", &compact).await;
        // The normal `created` response precedes the cancellation.
        let (mut stream, created) = watch(&client, prefix("k", "", 4)).await;
        assert!(!created.canceled && created.watch_id == 0 && revision(&created) == 9);
        let end: WatchResponse = stream.next().await.unwrap();
        assert!(end.canceled && end.watch_id == 0 && end.cancel_reason.is_empty());
        assert_eq!((end.compact_revision, revision(&end)), (5, 0));
        // A start at the compacted revision is fine.
        stream.send(&create(prefix("k", "", 5)));
        let created: WatchResponse = stream.next().await.unwrap();
        assert!(created.created && created.watch_id == 1);
        let caught_up: WatchResponse = stream.next().await.unwrap();
        let revisions: Vec<_> = events(&caught_up).into_iter().map(|event| event.0).collect();
        assert_eq!(revisions, [5, 6, 7, 8, 9]);
        for (request, reason) in [
            (prefix("b", "a", 0), "mvcc: watcher range is empty"),
            (prefix("b", "", -1), "etcdserver: mvcc: required revision has been compacted"),
            (
                WatchCreateRequest { watch_id: 1, ..prefix("b", "", 0) },
                "mvcc: duplicate watch ID provided on the WatchStream",
            ),
        ] {
            stream.send(&create(request));
            let refused: WatchResponse = stream.next().await.unwrap();
            assert!(refused.created && refused.canceled && refused.watch_id == -1);
            assert_eq!((&*refused.cancel_reason, refused.compact_revision), (reason, 0));
        }
    });
    member.stop();
}

#[test]
fn a_paused_watcher_misses_no_events() {
    let dir = new_data_dir("slow");
    let member = start(&dir, &["--trilith-io-threads=2"]);
    block_on(async {
        let writer = Client::connect(member.address).await;
        let reader = Client::connect(member.address).await;
        let request = WatchCreateRequest { fragment: true, ..prefix("k", "l", 0) };
        let (mut stream, _) = watch(&reader, request).await;
        // Far more than the stream's queue and flow-control window hold.
        let (puts, bytes) = (120, 100_000);
        for n in 0..puts {
            writer.put(&format!("k{}", n % 7), vec![n as u8; bytes]).await;
            let _: DeleteRangeResponse = writer
                .call(
                    "/etcdserverpb.KV/DeleteRange",
                    &DeleteRangeRequest { key: key("k1"), ..Default::default() },
                )
                .await;
        }
        let last = writer.put("k-last", "").await;
        let mut seen: Vec<i64> = Vec::new();
        while seen.last() != Some(&last) {
            let response: WatchResponse = stream.next().await.unwrap();
            seen.extend(events(&response).into_iter().map(|event| event.0));
        }
        assert_eq!(seen, (2..=last).collect::<Vec<_>>());
    });
    member.stop();
}

#[test]
fn a_backlog_comes_in_few_responses_that_fit_a_receive_limit() {
    let dir = new_data_dir("backlog");
    let member = start(&dir, &["--unsafe-no-fsync"]);
    block_on(async {
        let (writer, reader) = (Client::connect(member.address).await, Client::connect(member.address).await);
        let (mut stream, _) =
            watch(&reader, WatchCreateRequest { prev_kv: true, ..prefix("k", "l", 0) }).await;
        // The large values fill the client's window, and then become the previous values of small ones.
        for n in 0..203 {
            writer.put(&format!("k{}", n % 3), vec![7; if n < 3 { 1_200_000 } else { 1 }]).await;
        }

        let (mut seen, mut responses) = (Vec::new(), 0);
        while seen.len() < 203 {
            let response: WatchResponse = stream.next().await.unwrap();
            seen.extend(events(&response).into_iter().map(|event| event.0));
            assert!(seen.last() <= Some(&revision(&response)) && !response.fragment);
            assert!(prost::Message::encoded_len(&response) < 1_300_000);
            responses += 1;
        }
        assert_eq!(seen, Vec::from_iter(2..205));
        assert!(responses < 30, "{responses} responses");
    });
    member.stop();
}

/// The server buffers only a few chunks of each 40 MB range response that a client does not read.
#[test]
fn a_large_range_is_not_buffered_for_a_slow_reader() {
    const LISTS: u64 = 8;
    let dir = new_data_dir("lists");
    let member = start(&dir, &["--unsafe-no-fsync"]);
    block_on(async {
        let client = Client::connect(member.address).await;
        for i in 0..400 {
            client.put(&format!("k{i:03}"), vec![i as u8; 100_000]).await;
        }
        let all = RangeRequest { key: key("k"), range_end: key("l"), ..RangeRequest::default() };
        let path = "/etcdserverpb.KV/Range";
        let (limited, limit) = (RangeRequest { limit: 20, ..all.clone() }, 20);
        let warm: RangeResponse = client.call(path, &limited).await;
        assert_eq!((warm.kvs.len(), warm.count), (limit, 400));
        let before = member.anonymous_bytes();
        let mut lists = Vec::new();
        for n in 0..LISTS {
            // `open` returns once the response has begun. Each connection has its own flow-control window.
            let reader = Client::connect(member.address).await;
            lists.push(reader.open(path, &all, true).await);
            client.put(&format!("other{n}"), "x").await;
        }
        let buffered = member.anonymous_bytes().saturating_sub(before);
        assert!(buffered < LISTS * (8 << 20), "{buffered} bytes held for {LISTS} lists");
        for mut list in lists.drain(..2) {
            let response: RangeResponse = list.next().await.unwrap();
            assert_eq!((response.kvs.len(), response.count, response.more), (400, 400, false));
            assert!(response.kvs.iter().enumerate().all(|(i, kv)| *kv.value == vec![i as u8; 100_000]));
            assert_eq!(list.next::<RangeResponse>().await.unwrap_err(), "0 ");
        }
    });
    member.stop();
}
