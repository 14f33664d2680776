//! Thousands of idle clients each send a burst of gets at the same moment.
//!
//! The frames are encoded once and in advance. Real clients would share the cores with the member, and be too slow.

use std::time::Duration;

use futures_util::future::join_all;
use tokio::io::{AsyncReadExt, AsyncWriteExt, copy, sink};
use tokio::net::TcpStream;
use tokio::time::timeout;
use trilith_proto::etcdserverpb::RangeRequest;
use trilith_system::client::{frame, path};
use trilith_system::{Result, eventually};

use super::serve;
use super::target::Target;

/// Nearly as many as the member admits.
const CLIENTS_PER_MIB: u64 = 19;
const GETS_PER_CLIENT: u32 = 260;
/// The member's memory peaks within the first seconds.
const LOAD_TIME: Duration = Duration::from_secs(8);

/// HTTP/2's preface with empty settings.
const OPENING: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0";
const DATA: u8 = 0;
const HEADERS: u8 = 1;
const END_STREAM: u8 = 0x1;
const END_HEADERS: u8 = 0x4;
/// HPACK's prefixes for a header that enters the dynamic table, and for one that a table has.
const NEW_HEADER: u8 = 0x40;
const KNOWN_HEADER: u8 = 0x80;
const FIRST_DYNAMIC_INDEX: u8 = 62;

/// The clients may be refused or disconnected.
pub(super) async fn get_in_bursts(target: &Target, memory_mib: u64) -> Result<()> {
    let mut sockets = Vec::new();
    let mut token = String::new();
    for _ in 0..memory_mib * CLIENTS_PER_MIB {
        let mut socket;
        (socket, token) = target.dialer.socket_and_token().await?;
        socket.write_all(OPENING).await?;
        socket.read_u8().await?;
        sockets.push(socket);
    }

    let burst = encode_gets(&token);
    let send_and_read = async |mut socket: TcpStream| {
        socket.write_all(&burst).await?;
        copy(&mut socket, &mut sink()).await
    };
    let _ = timeout(LOAD_TIME, join_all(sockets.into_iter().map(send_and_read))).await;

    eventually("a new client is served", async || {
        Ok(serve(target.dialer.connect(false).await?).await.is_ok())
    })
    .await
}

fn encode_gets(token: &str) -> Vec<u8> {
    let headers = [
        (":method", "POST"),
        (":scheme", "http"),
        (":authority", "member"),
        (":path", path::RANGE),
        ("content-type", "application/grpc"),
        ("te", "trailers"),
        ("token", token),
    ];
    let mut first_block = Vec::new();
    for (name, value) in headers {
        first_block.push(NEW_HEADER);
        for string in [name, value] {
            assert!(string.len() < 127, "the length fits into one byte");
            first_block.push(string.len() as u8);
            first_block.extend_from_slice(string.as_bytes());
        }
    }
    // The newest header has the lowest index.
    let later_block =
        Vec::from_iter((0..headers.len() as u8).rev().map(|age| KNOWN_HEADER | (FIRST_DYNAMIC_INDEX + age)));

    let request = frame(&RangeRequest { key: "crowd".into(), ..Default::default() });
    let mut frames = Vec::new();
    for number in 0..GETS_PER_CLIENT {
        let stream = 2 * number + 1;
        let block = if number == 0 { &first_block } else { &later_block };
        push_frame(&mut frames, HEADERS, END_HEADERS, stream, block);
        push_frame(&mut frames, DATA, END_STREAM, stream, &request);
    }
    frames
}

fn push_frame(frames: &mut Vec<u8>, kind: u8, flags: u8, stream: u32, payload: &[u8]) {
    frames.extend_from_slice(&(payload.len() as u32).to_be_bytes()[1..]);
    frames.extend_from_slice(&[kind, flags]);
    frames.extend_from_slice(&stream.to_be_bytes());
    frames.extend_from_slice(payload);
}
