//! Limits of requests (section 12 of the reference), and hostile clients: they cost bounded memory, and do not slow
//! down other clients.

use std::time::{Duration, Instant};

use bytes::Bytes;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use trilith_proto::etcdserverpb as pb;
use trilith_testkit::under_load;

use crate::support::{Client, Member, block_on, new_data_dir, raise_open_file_limit, start};

/// The preface and empty settings, as a client opens a connection.
const OPENING: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0";
/// The number of frames in one flood.
const FLOOD_FRAMES: u32 = 50_000;
const HEADERS: u8 = 1;
const RESET: u8 = 3;
const CONTINUATION: u8 = 9;
const END_HEADERS: u8 = 4;

fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
    let mut frame = (payload.len() as u32).to_be_bytes()[1..].to_vec();
    frame.extend_from_slice(&[kind, flags]);
    frame.extend_from_slice(&stream.to_be_bytes());
    frame.extend_from_slice(payload);
    frame
}

/// The HPACK block of a gRPC Put. It adds nothing to the dynamic table.
fn put_headers() -> Vec<u8> {
    let mut block = vec![0x83, 0x86];
    let mut literal = |index: u8, value: &[u8]| {
        block.extend_from_slice(&[index, value.len() as u8]);
        block.extend_from_slice(value);
    };
    literal(0x04, b"/etcdserverpb.KV/Put");
    literal(0x01, b"h");
    // The static index of content-type is 31, which does not fit in the four-bit prefix.
    block.extend_from_slice(&[0x0f, 16, 16]);
    block.extend_from_slice(b"application/grpc");
    block
}

async fn raw_connection(member: &Member) -> TcpStream {
    let mut socket = TcpStream::connect(member.address).await.unwrap();
    socket.write_all(OPENING).await.unwrap();
    socket
}

/// The median latency of 200 puts.
async fn median_of_puts(client: &Client) -> Duration {
    let mut took = Vec::new();
    for n in 0..200 {
        let begin = Instant::now();
        client.put(&format!("k{}", n % 10), "v").await;
        took.push(begin.elapsed());
    }
    took.sort_unstable();
    took[100]
}

/// Silent connections, slow ones, and ones that announce large messages but send little cost next to nothing.
#[test]
fn slow_clients_do_not_affect_others() {
    raise_open_file_limit();
    let dir = new_data_dir("loris");
    let member = start(&dir, &["--unsafe-no-fsync"]);
    block_on(async {
        let client = Client::connect(member.address).await;
        median_of_puts(&client).await;
        let (before, memory) = (median_of_puts(&client).await, member.anonymous_bytes());
        let mut sockets = Vec::new();
        for n in 0..300 {
            let mut socket = match n % 3 {
                0 => TcpStream::connect(member.address).await.unwrap(),
                _ => raw_connection(&member).await,
            };
            if n % 3 == 2 {
                // Ten calls that each announce a 2 MB message but send only 100 bytes.
                let mut announced = vec![0, 0, 0x1f, 0xff, 0xff];
                announced.resize(105, 0);
                for stream in 0..10 {
                    let stream = stream * 2 + 1;
                    socket.write_all(&frame(HEADERS, END_HEADERS, stream, &put_headers())).await.unwrap();
                    socket.write_all(&frame(0, 0, stream, &announced)).await.unwrap();
                }
            }
            sockets.push(socket);
        }
        let during = median_of_puts(&client).await;
        let grown = member.anonymous_bytes().saturating_sub(memory);
        assert!(grown < 64 << 20, "{grown} bytes for {} clients", sockets.len());
        assert!(
            during < under_load(before * 5 + Duration::from_millis(5)),
            "{before:?} before, {during:?} with them"
        );
    });
    member.stop();
}

/// A name, a function that builds the n-th frames, and whether the server must close the connection.
type Flood<'f> = (&'static str, &'f dyn Fn(u32) -> Vec<u8>, bool);

/// A flood of cheap frames costs bounded memory and affects only its own connection.
#[test]
fn floods_end_their_own_connection() {
    let dir = new_data_dir("floods");
    let member = start(&dir, &["--unsafe-no-fsync"]);
    block_on(async {
        let client = Client::connect(member.address).await;
        client.put("k", "v").await;
        let memory = member.anonymous_bytes();
        let open_and_reset = |stream: u32| {
            let mut frames = frame(HEADERS, END_HEADERS, stream * 2 + 1, &put_headers());
            frames.extend(frame(RESET, 0, stream * 2 + 1, &8u32.to_be_bytes()));
            frames
        };
        let endless_headers = |number: u32| match number {
            0 => frame(HEADERS, 0, 1, &put_headers()),
            _ => frame(CONTINUATION, 0, 1, &[&[0x00, 1, b'x', 120][..], &[b'y'; 120]].concat().repeat(100)),
        };
        let pings = |_: u32| frame(6, 0, 0, &[7; 8]);
        let settings = |_: u32| frame(4, 0, 0, &[]);
        let floods: [Flood<'_>; 4] = [
            ("calls that are reset", &open_and_reset, false),
            ("headers without an end", &endless_headers, true),
            ("pings", &pings, true),
            ("settings", &settings, false),
        ];
        for (name, flood, ends) in floods {
            let mut socket = raw_connection(&member).await;
            let (mut responses, mut requests) = socket.split();
            let mut over = std::pin::pin!(async {
                let mut bytes = [0; 16 << 10];
                while matches!(responses.read(&mut bytes).await, Ok(1..)) {}
            });
            let flooding = async {
                for number in (0..FLOOD_FRAMES).step_by(100) {
                    let burst: Vec<u8> = (number..number + 100).flat_map(flood).collect();
                    if requests.write_all(&burst).await.is_err() {
                        return;
                    }
                }
            };
            let ended = tokio::select! {
                biased;
                () = &mut over => true,
                () = flooding => false,
            };
            if ends && !ended {
                over.await;
            }
            client.put("k", name.to_owned()).await;
            let grown = member.anonymous_bytes().saturating_sub(memory);
            assert!(grown < 64 << 20, "{name}: {grown} bytes");
        }
    });
    member.stop();
}

/// Proxies end a call with an empty frame after its message. A connection may see as many of those as calls.
#[test]
fn a_connection_outlives_any_number_of_empty_frames() {
    let dir = new_data_dir("empty-frames");
    let member = start(&dir, &["--unsafe-no-fsync"]);
    block_on(async {
        let socket = TcpStream::connect(member.address).await.unwrap();
        let (send, connection) = h2::client::handshake(socket).await.unwrap();
        tokio::task::spawn_local(connection);
        let put = crate::support::frame(&pb::PutRequest { key: "k".into(), ..Default::default() });
        for call in 0..300 {
            let head = http::Request::post("http://h/etcdserverpb.KV/Put")
                .header("content-type", "application/grpc");
            let (response, mut body) =
                send.clone().ready().await.unwrap().send_request(head.body(()).unwrap(), false).unwrap();
            body.send_data(put.clone(), false).unwrap();
            body.send_data(Bytes::new(), false).unwrap();
            body.send_data(Bytes::new(), true).unwrap();
            let response = response.await.unwrap_or_else(|error| panic!("call {call}: {error}"));
            assert_eq!(response.headers().get("grpc-status"), None);
        }
    });
    member.stop();
}

/// Z1, Z7: request size and operation count are limited, and HTTP/2 refuses streams beyond the configured maximum.
#[test]
fn requests_beyond_the_limits_are_refused() {
    let dir = new_data_dir("limits");
    let flags = ["--max-request-bytes=10000", "--max-txn-ops=3", "--max-concurrent-streams=5"];
    let member = start(&dir, &flags);
    block_on(async {
        let client = Client::connect(member.address).await;
        let put =
            |len: usize| pb::PutRequest { key: "k".into(), value: vec![7; len].into(), ..Default::default() };
        let refused = async |len: usize| {
            client.try_call::<_, pb::PutResponse>("/etcdserverpb.KV/Put", &put(len)).await.unwrap_err()
        };
        assert_eq!(refused(10_000).await, "3 etcdserver: request is too large");
        let (len, limit) = (600_009, 10_000 + 524_288);
        assert_eq!(
            refused(600_000).await,
            format!("8 grpc: received message larger than max ({} vs. {limit})", len - 2)
        );
        client.put("k", vec![7; 9900]).await;
        let get =
            pb::request_op::Request::RequestRange(pb::RangeRequest { key: "k".into(), ..Default::default() });
        let txn = |ops: usize| pb::TxnRequest {
            success: vec![pb::RequestOp { request: Some(get.clone()) }; ops],
            ..Default::default()
        };
        let path = "/etcdserverpb.KV/Txn";
        let done: pb::TxnResponse = client.call(path, &txn(3)).await;
        assert_eq!(done.responses.len(), 3);
        let refused = client.try_call::<_, pb::TxnResponse>(path, &txn(4)).await.unwrap_err();
        assert_eq!(refused, "3 etcdserver: too many operations in txn request");

        // This client respects the announced limit, so a sixth call waits for one of the five.
        let watch = pb::WatchRequest {
            request_union: Some(pb::watch_request::RequestUnion::CreateRequest(pb::WatchCreateRequest {
                key: "k".into(),
                ..Default::default()
            })),
        };
        let mut watches = Vec::new();
        for _ in 0..5 {
            watches.push(client.open("/etcdserverpb.Watch/Watch", &watch, false).await);
        }
        let sixth = client.put("k", Bytes::new());
        let mut sixth = std::pin::pin!(sixth);
        let other = Client::connect(member.address).await;
        for _ in 0..20 {
            tokio::select! {
                biased;
                _ = &mut sixth => panic!("a sixth stream"),
                _ = other.put("k", "v") => {}
            }
        }
        watches.pop();
        sixth.await;
        let mut socket = raw_connection(&member).await;
        let opened: Vec<u8> =
            (0..6).flat_map(|stream| frame(HEADERS, END_HEADERS, stream * 2 + 1, &put_headers())).collect();
        socket.write_all(&opened).await.unwrap();
        // RST_STREAM of the sixth: REFUSED_STREAM.
        let refusal = frame(RESET, 0, 11, &7u32.to_be_bytes());
        let mut responses = Vec::new();
        while !responses.windows(refusal.len()).any(|part| part == refusal) {
            assert!(socket.read_buf(&mut responses).await.unwrap() > 0, "{responses:?}");
        }
    });
    member.stop();
}
