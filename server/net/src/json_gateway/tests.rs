//! Tests how requests and responses behave when memory is short, or a call fails.

use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;
use std::task::{Context, Waker};

use bytes::Bytes;
use futures_util::FutureExt;
use http::HeaderMap;
use tokio::sync::mpsc;
use trilith_proto::etcdserverpb::SnapshotResponse;
use trilith_rpc::holder::FREE_BYTES;
use trilith_rpc::pool::Pool;
use trilith_rpc::response;
use trilith_rpc::status;

use super::responses::Chunk;
use super::*;
use crate::grpc::client::{Connection, Settings};
use crate::grpc::metrics::CallRecorder;

const JSON_BYTES_MAX: usize = 1 << 20;

fn reader(pool: &Arc<Pool>) -> Reader {
    let memory = Memory::new(pool);
    Reader { method: json::method("/v3/kv/put").unwrap(), memory, json_bytes_max: JSON_BYTES_MAX }
}

/// A put with a value of this many characters, and the sender that keeps an incomplete body open.
fn put(characters: usize, is_complete: bool) -> (RequestBody, mpsc::Sender<Bytes>) {
    let (sender, chunks) = mpsc::channel(2);
    sender.try_send(format!(r#"{{"value":"{}"}}"#, "A".repeat(characters)).into()).unwrap();
    if is_complete {
        sender.try_send(Bytes::new()).unwrap();
    }
    (RequestBody::Messages(chunks), sender)
}

#[tokio::test]
async fn only_a_large_request_waits_for_memory_and_holds_it_until_it_is_sent() {
    let pool = Pool::new(2 * JSON_BYTES_MAX);
    let (reader, held) = (reader(&pool), pool.charge(2 * pool.limit()));
    let (mut small, mut large) = (put(1000, true).0, put(2 * FREE_BYTES, true).0);
    let mut reading = pin!(reader.single(&mut large));
    assert!(reading.as_mut().poll(&mut Context::from_waker(Waker::noop())).is_pending());
    assert_eq!(reader.single(&mut small).await.unwrap().len(), 753);

    drop(held);
    let message = reading.await.unwrap();
    assert_eq!(pool.used(), 2 * FREE_BYTES + 12);
    drop(message);
    assert_eq!(pool.used(), 0);
}

#[tokio::test]
async fn slow_uploads_are_charged_for_what_they_have_sent_and_delay_no_other() {
    let pool = Pool::new(4 * JSON_BYTES_MAX);
    let reader = reader(&pool);
    let mut bodies: Vec<_> = (0..24).map(|_| put(2 * FREE_BYTES, false)).collect();
    let mut slow: Vec<_> = bodies.iter_mut().map(|(body, _)| Box::pin(reader.single(body))).collect();
    assert!(slow.iter_mut().all(|upload| upload.now_or_never().is_none()));
    assert!((24 * 2..24 * 5).contains(&(pool.used() / FREE_BYTES)), "{}", pool.used());
    assert!(matches!(reader.single(&mut put(500_000, true).0).now_or_never(), Some(Ok(_))));
}

#[tokio::test]
async fn the_largest_stalled_request_gives_way_to_one_that_waits() {
    let pool = Pool::new(4 * JSON_BYTES_MAX);
    let readers = [(); 3].map(|()| reader(&pool));
    let [mut small, mut large, mut next] = [put(20_000, false), put(600_000, false), put(100_000, true)];
    let (mut reading_small, mut stalled) =
        (pin!(readers[0].single(&mut small.0)), pin!(readers[1].single(&mut large.0)));
    assert!(stalled.as_mut().now_or_never().is_none() && reading_small.as_mut().now_or_never().is_none());

    pool.set_limit(JSON_BYTES_MAX);
    let others = async {
        let (stalled, next) = tokio::join!(stalled, readers[2].single(&mut next.0));
        assert_eq!((stalled, next.map(drop)), (Err(status::TOO_MANY_REQUESTS), Ok(())));
        small.1.try_send(Bytes::new()).unwrap();
    };
    assert_eq!(tokio::join!(biased; others, reading_small).1.map(drop), Ok(()));
}

#[tokio::test]
async fn a_stalled_request_gives_way_although_the_waiting_ones_hold_most_of_the_memory() {
    let pool = Pool::new(4 * JSON_BYTES_MAX);
    let readers = [(); 2].map(|()| reader(&pool));
    let mut bodies: Vec<_> = (0..9).map(|_| put(50_000, false)).collect();
    let mut waiting = Vec::new();
    for (body, sender) in &mut bodies {
        let mut upload = Box::pin(readers[0].single(body));
        assert!(upload.as_mut().now_or_never().is_none());
        sender.try_send(vec![b' '; 60_000].into()).unwrap();
        waiting.push(upload);
    }
    let (mut body, _open) = put(100_000, false);
    let mut stalled = pin!(readers[1].single(&mut body));
    assert!(stalled.as_mut().now_or_never().is_none());

    pool.set_limit(JSON_BYTES_MAX);
    assert!(waiting.iter_mut().all(|upload| upload.now_or_never().is_none()));
    let ended = tokio::time::timeout(std::time::Duration::from_secs(60), stalled).await;
    assert_eq!(ended, Ok(Err(status::TOO_MANY_REQUESTS)));
}

#[tokio::test]
async fn a_new_request_does_not_wait_for_all_stalled_ones() {
    let pool = Pool::new(4 * JSON_BYTES_MAX);
    let (readers, newcomer) = ([(); 300].map(|()| reader(&pool)), reader(&pool));
    let mut bodies: Vec<_> = readers.iter().map(|_| put(100_000, false)).collect();
    let mut uploads = futures_util::stream::FuturesUnordered::new();
    for (reader, (body, _)) in readers.iter().zip(&mut bodies) {
        let mut upload = Box::pin(tokio::task::unconstrained(reader.single(body)));
        assert!(upload.as_mut().now_or_never().is_none());
        uploads.push(upload);
    }

    let mut body = put(100_000, true).0;
    tokio::select! {
        biased;
        read = newcomer.single(&mut body) => assert_eq!(read.map(drop), Ok(())),
        _ = futures_util::StreamExt::count(&mut uploads) => panic!("all stalled requests went first"),
    }
    assert!(uploads.len() > 200, "{}", uploads.len());
}

#[tokio::test]
async fn only_small_requests_are_read_while_the_process_is_about_to_be_killed() {
    let pool = Pool::new(4 * JSON_BYTES_MAX);
    trilith_rpc::lasting::set_critical(&pool, true);
    assert!(reader(&pool).single(&mut put(1000, true).0).await.is_ok());
    assert_eq!(reader(&pool).single(&mut put(10_000, true).0).await, Err(status::TOO_MANY_REQUESTS));
}

#[test]
fn lasting_reservations_never_make_memory_short() {
    let pool = Pool::new(100);
    let memory = Memory::new(&pool);
    assert!(memory.try_reserve_lasting(51).is_none());
    let _held = memory.try_reserve_lasting(50).unwrap();
    assert!(memory.try_reserve_lasting(1).is_none() && !pool.is_short());
}

#[tokio::test]
async fn a_large_request_over_http2_is_refused_instead_of_filling_its_window() {
    let (ours, theirs) = tokio::io::duplex(1000);
    tokio::spawn(async move {
        let (mut client, connection) = h2::client::handshake(theirs).await.unwrap();
        let request = http::Request::post("http://h/").body(()).unwrap();
        let (_response, mut upload) = client.send_request(request, false).unwrap();
        upload.send_data(vec![b' '; 2 * FREE_BYTES].into(), true).unwrap();
        connection.await
    });
    let mut server = h2::server::handshake(ours).await.unwrap();
    let (request, _respond) = server.accept().await.unwrap().unwrap();
    tokio::spawn(async move { server.accept().await.is_some() });

    let pool = Pool::new(JSON_BYTES_MAX);
    let (reader, _held) = (reader(&pool), pool.charge(2 * pool.limit()));
    let mut body = RequestBody::Http2(request.into_body(), None);
    let read = tokio::task::LocalSet::new().run_until(reader.single(&mut body)).await;
    assert_eq!(read, Err(status::TOO_MANY_REQUESTS));
}

/// The chunks of a snapshot call whose server sends `wire` and then `code`, and the error that follows them.
async fn snapshot_chunks(pool: &Arc<Pool>, wire: Bytes, code: &'static str) -> (Vec<String>, Option<Status>) {
    let (ours, theirs) = tokio::io::duplex(1000);
    tokio::spawn(async move {
        let mut server = h2::server::handshake(theirs).await.unwrap();
        let (_request, mut respond) = server.accept().await.unwrap().unwrap();
        let mut stream = respond.send_response(Response::new(()), false).unwrap();
        stream.send_data(wire, false).unwrap();
        let status = (HeaderName::from_static("grpc-status"), HeaderValue::from_static(code));
        stream.send_trailers(HeaderMap::from_iter([status])).unwrap();
        server.accept().await;
    });
    let pipe = Connection::start(ours, None, Settings::default()).await.unwrap();
    let (_requests, replies) = pipe.open("/a/b", HeaderMap::new()).unwrap();
    let method = json::method("/v3/maintenance/snapshot").unwrap();
    let mut responses = Responses::new(method, Memory::new(pool), replies, None);

    let mut chunks = Vec::new();
    loop {
        let Chunk { json, ends_value } = match poll_fn(|cx| responses.poll_chunk(cx)).await {
            Ok(Some(chunk)) => chunk,
            end => return (chunks, end.err()),
        };
        assert_eq!(ends_value, json.ends_with(b"\n"));
        assert!(json.len() < 2 * FREE_BYTES || json.len() <= pool.used(), "a large chunk is accounted for");
        chunks.push(String::from_utf8(json.to_vec()).unwrap());
    }
}

fn blob() -> Bytes {
    response::Response::of(&SnapshotResponse { blob: vec![0; 90_000].into(), ..Default::default() }).0
}

#[tokio::test]
async fn a_line_is_split_only_when_memory_is_short() {
    let line = format!("{{\"result\":{{\"blob\":\"{}\"}}}}\n", "A".repeat(120_000));
    let wire = Bytes::from(blob().repeat(2));
    let pool = Pool::new(1 << 20);
    assert!(snapshot_chunks(&pool, wire.clone(), "0").await == (vec![line.clone(); 2], None));
    assert_eq!(pool.used(), 0);

    let _held = pool.try_reserve(pool.limit());
    let (chunks, error) = snapshot_chunks(&pool, wire, "0").await;
    assert!(chunks.concat() == line.repeat(2) && error.is_none());
    assert!(chunks.iter().all(|chunk| chunk.len() < 2 * FREE_BYTES));
}

#[tokio::test]
async fn a_failure_is_a_line_unless_a_part_of_another_has_been_sent() {
    let cut = blob().slice(..50_000);
    let failed = snapshot_chunks(&Pool::new(1 << 20), cut.clone(), "15").await;
    assert_eq!(failed, (vec!["{\"error\":{\"code\":15}}\n".to_owned()], None));

    for (code, expected) in [("15", status::Code::DataLoss), ("0", status::Code::Internal)] {
        let (chunks, error) = snapshot_chunks(&Pool::new(0), cut.clone(), code).await;
        assert!(!chunks.is_empty() && !chunks.concat().contains('\n'));
        assert_eq!(error.unwrap().code, expected);
    }
}

#[test]
fn every_method_has_metrics() {
    let document: serde_json::Value = serde_json::from_str(openapi()).unwrap();
    let routes = document["paths"].as_object().unwrap();
    assert!(routes.contains_key("/v3/trilith/usage"));
    for path in routes.keys().map(|route| &json::method(route).unwrap().path) {
        assert!(CallRecorder::begin(&Default::default(), path).method().is_some(), "{path}");
    }
}
