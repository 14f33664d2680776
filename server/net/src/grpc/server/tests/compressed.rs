//! Tests requests that are compressed with gzip: their content, their limit and their memory.

use std::io::Write;

use flate2::Compression;
use flate2::write::GzEncoder;
use trilith_rpc::pool::Pools;
use trilith_testkit::Rng;

use super::*;

const GZIP: &[(&str, &str)] = &[("grpc-encoding", "gzip")];

fn gzip(bytes: &[u8]) -> Vec<u8> {
    let mut encoder = GzEncoder::new(Vec::new(), Compression::best());
    encoder.write_all(bytes).unwrap();
    encoder.finish().unwrap()
}

fn flagged(compressed: &[u8]) -> Bytes {
    [&[1][..], &(compressed.len() as u32).to_be_bytes(), compressed].concat().into()
}

fn compress(frame: &[u8]) -> Bytes {
    flagged(&gzip(&frame[5..]))
}

/// Messages that are small or large, before and after they are inflated.
fn messages() -> Vec<Bytes> {
    let random = |len| Response::of(&KeyValue { value: Rng::new(1).bytes(len).into(), ..pair(0) }).0;
    vec![message(1), message(90_000), random(2_000), random(60_000), message(2)]
}

#[test]
fn unary_and_streamed_messages_are_inflated() {
    with_server(1, async |address, _, _| {
        let mut client = Client::connect(address).await;
        for message in messages() {
            assert_eq!(client.call("/t.T/Echo", GZIP, compress(&message)).await.responses, [message]);
        }

        // A client chooses for each message whether to compress it.
        let (response, mut stream) = client.start("/t.T/Chat", GZIP).await;
        let body: Vec<Bytes> = messages().into_iter().flat_map(|plain| [compress(&plain), plain]).collect();
        stream.send_data(body.concat().into(), true).unwrap();
        let twice: Vec<Bytes> = messages().into_iter().flat_map(|plain| [plain.clone(), plain]).collect();
        assert!(finish(response).await.responses == twice);

        // The trailer has only the size of the last part.
        let whole = message(50_000);
        let parts = flagged(&[gzip(&whole[5..49_990]), gzip(&whole[49_990..])].concat());
        assert_eq!(client.call("/t.T/Echo", GZIP, parts).await.responses, [whole]);
    });
}

#[test]
fn inflating_stops_at_the_limit_and_at_damage() {
    with_server(1, async |address, _, _| {
        let mut client = Client::connect(address).await;
        let overhead = message(LIMIT).len() - 5 - LIMIT;
        let largest = message(LIMIT - overhead);
        assert_eq!(client.call("/t.T/Echo", GZIP, compress(&largest)).await.responses, [largest]);

        // The damaged end is never reached.
        let bomb = flagged(&[gzip(&[0; 1 << 20]).repeat(50), vec![7; 20]].concat());
        let text = format!("grpc: received message after decompression larger than max {LIMIT}");
        for body in [compress(&message(LIMIT - overhead + 1)), bomb] {
            assert_eq!(client.call("/t.T/Echo", GZIP, body).await, refused(Code::ResourceExhausted, &text));
        }

        let whole = gzip(&message(50_000)[5..]);
        for damaged in [&b""[..], b"not compressed at all", &whole[..whole.len() - 1]] {
            let outcome = client.call("/t.T/Echo", GZIP, flagged(damaged)).await;
            assert_eq!(outcome.code, Code::Internal as u16);
            assert!(outcome.message.starts_with("grpc: failed to decompress"), "{outcome:?}");
        }
        let text = "grpc: compressed flag set with identity or empty encoding";
        assert_eq!(client.call("/t.T/Echo", &[], flagged(&whole)).await, refused(Code::Internal, text));
    });
}

#[test]
fn a_message_is_inflated_only_when_the_result_has_memory() {
    let pools: &Pools = Box::leak(Box::new(Pools::new(32 << 20)));
    with_options(Options { pools, ..options() }, async |address, routes, _| {
        let mut client = Client::connect(address).await;
        let (large, held_bytes) = (message(90_000), pools.budget().limit() - 50_000);
        let held = pools.budget().charge(held_bytes);
        let mut calls = Vec::new();
        for path in ["/t.T/Chat", "/t.T/Hang"] {
            let (response, mut stream) = client.start(path, GZIP).await;
            stream.send_data(compress(&large), true).unwrap();
            calls.push(tokio::task::spawn_local(finish(response)));
        }
        // A waiter makes the pool refuse even nothing. Small messages pass it.
        until(|| pools.budget().try_reserve(0).is_none()).await;
        assert_eq!(client.call("/t.T/Echo", GZIP, compress(&message(1))).await.responses, [message(1)]);
        assert!(pools.budget().used() < held_bytes + 20_000);
        assert!(!calls[0].is_finished() && routes.sent.load(Ordering::SeqCst) == 0);

        drop(held);
        assert_eq!(calls.remove(0).await.unwrap().responses, std::slice::from_ref(&large));
        until(|| routes.sent.load(Ordering::SeqCst) == 1).await;
        assert!((180_000..200_000).contains(&pools.budget().used()));
        calls.remove(0).abort();
        until(|| pools.budget().used() == 0).await;
    });
}

#[test]
fn a_message_needs_memory_only_for_its_inflated_size() {
    let pools: &Pools = Box::leak(Box::new(Pools::new(32 << 20)));
    with_options(Options { pools, ..options() }, async |address, _, _| {
        let _held = pools.budget().charge(pools.budget().limit() - 50_000);
        let random = messages().swap_remove(2);
        let outcome = Client::connect(address).await.call("/t.T/Echo", GZIP, compress(&random)).await;
        assert_eq!(outcome.responses, [random]);
    });
}
