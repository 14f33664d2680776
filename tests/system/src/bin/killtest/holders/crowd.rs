//! Thousands of idle clients each send a burst of calls at the same moment.
//!
//! The frames are encoded once and in advance. Real clients would share the cores with the member, and be too slow.

use std::time::Duration;

use futures_util::future::join_all;
use tokio::io::{AsyncReadExt, AsyncWriteExt, copy, sink};
use tokio::net::TcpStream;
use tokio::time::timeout;
use trilith_proto::etcdserverpb::{PutRequest, RangeRequest};
use trilith_system::Result;
use trilith_system::client::{frame, path};

use super::target::Target;
use super::{BYSTANDER_TIMEOUT, serve_new_client};

/// Nearly as many as the member admits.
const GETTING_CLIENTS_PER_MIB: u64 = 19;
const PUTTING_CLIENTS_PER_MIB: u64 = 17;
const GETS_PER_CLIENT: u32 = 260;
/// So few leave much more memory than the member charges for them.
const PUTS_PER_CLIENT: u32 = 4;
const VALUE_BYTES: usize = 3000;
const NEWCOMERS: usize = 100;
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
    let (mut sockets, token) = connect(target, memory_mib * GETTING_CLIENTS_PER_MIB).await?;
    let get = frame(&RangeRequest { key: "crowd".into(), ..Default::default() });
    send_to_all(&mut sockets, &encode_calls(&token, path::RANGE, &get, GETS_PER_CLIENT)).await;

    drop(sockets);
    serve_new_client(target).await
}

/// The crowd stays connected afterwards. It must not keep out new clients, such as those that it has displaced.
pub(super) async fn put_in_bursts(target: &Target, memory_mib: u64) -> Result<()> {
    let (mut sockets, token) = connect(target, memory_mib * PUTTING_CLIENTS_PER_MIB).await?;
    let put =
        frame(&PutRequest { key: "crowd".into(), value: vec![0; VALUE_BYTES].into(), ..Default::default() });
    send_to_all(&mut sockets, &encode_calls(&token, path::PUT, &put, PUTS_PER_CLIENT)).await;

    serve_new_client(target).await?;
    let mut newcomers = Vec::new();
    for _ in 0..NEWCOMERS {
        let mut client = target.dialer.connect(false).await?;
        let get = RangeRequest { key: "crowd".into(), ..Default::default() };
        timeout(BYSTANDER_TIMEOUT, client.call::<_, ()>(path::RANGE, &get)).await??;
        newcomers.push(client);
    }
    Ok(())
}

/// Returns idle connections of HTTP/2, and a token.
async fn connect(target: &Target, count: u64) -> Result<(Vec<TcpStream>, String)> {
    let mut sockets = Vec::new();
    let mut token = String::new();
    for _ in 0..count {
        let mut socket;
        (socket, token) = target.dialer.socket_and_token().await?;
        socket.write_all(OPENING).await?;
        socket.read_u8().await?;
        sockets.push(socket);
    }
    Ok((sockets, token))
}

async fn send_to_all(sockets: &mut [TcpStream], frames: &[u8]) {
    let send_and_read = async |socket: &mut TcpStream| {
        socket.write_all(frames).await?;
        copy(socket, &mut sink()).await
    };
    let _ = timeout(LOAD_TIME, join_all(sockets.iter_mut().map(send_and_read))).await;
}

fn encode_calls(token: &str, path: &str, request: &[u8], count: u32) -> Vec<u8> {
    let headers = [
        (":method", "POST"),
        (":scheme", "http"),
        (":authority", "member"),
        (":path", path),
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

    let mut frames = Vec::new();
    for number in 0..count {
        let stream = 2 * number + 1;
        let block = if number == 0 { &first_block } else { &later_block };
        push_frame(&mut frames, HEADERS, END_HEADERS, stream, block);
        push_frame(&mut frames, DATA, END_STREAM, stream, request);
    }
    frames
}

fn push_frame(frames: &mut Vec<u8>, kind: u8, flags: u8, stream: u32, payload: &[u8]) {
    frames.extend_from_slice(&(payload.len() as u32).to_be_bytes()[1..]);
    frames.extend_from_slice(&[kind, flags]);
    frames.extend_from_slice(&stream.to_be_bytes());
    frames.extend_from_slice(payload);
}
