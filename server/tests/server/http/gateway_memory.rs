//! The memory of the JSON gateway: large responses and requests, and idle connections.

use bytes::Bytes;
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt, AsyncReadExt};
use tokio::net::TcpStream;

use super::json_gateway::{Http, base64, client_frame};
use crate::support::{Client, Member, block_on, new_data_dir, raise_open_file_limit, start};

const KEYS: u8 = 48;
const VALUE_BYTES: usize = 500_000;
const LIST: &str = r#"{"key":"aw==","range_end":"bA=="}"#;

fn value(number: u8) -> Vec<u8> {
    vec![number; VALUE_BYTES + usize::from(number)]
}

async fn fill(member: &Member) {
    let client = Client::connect(member.address).await;
    for number in 0..KEYS {
        client.put(&format!("k{number:02}"), value(number)).await;
    }
}

/// Checks the response to [`LIST`], byte for byte after its header.
fn check_list(json: &[u8]) {
    let pair = |number: u8| {
        let (key, revision, value) = (base64(format!("k{number:02}")), number + 2, base64(value(number)));
        let revisions = format!(r#""create_revision":"{revision}","mod_revision":"{revision}""#);
        format!(r#"{{"key":"{key}",{revisions},"version":"1","value":"{value}"}}"#)
    };
    let pairs: Vec<_> = (0..KEYS).map(pair).collect();
    let expected = format!(r#","kvs":[{}],"count":"{KEYS}"}}"#, pairs.join(","));
    let header = json.strip_suffix(expected.as_bytes()).expect("the list differs");
    let header: Value = serde_json::from_slice(&[header, b"}"].concat()).unwrap();
    assert_eq!(header["header"]["revision"], (KEYS + 1).to_string());
}

impl Http {
    async fn begin_post(&mut self, path: &str, body: &str) {
        self.write(format!(
            "POST {path} HTTP/1.1\r\nHost: x\r\nContent-Length: {}\r\n\r\n{body}",
            body.len()
        ))
        .await;
    }

    async fn chunked_body(&mut self) -> Vec<u8> {
        let mut body = Vec::new();
        loop {
            let mut size = String::new();
            self.0.read_line(&mut size).await.unwrap();
            let mut chunk = vec![0; usize::from_str_radix(size.trim_end(), 16).unwrap() + 2];
            self.0.read_exact(&mut chunk).await.unwrap();
            match chunk.strip_suffix(b"\r\n").unwrap() {
                [] => return body,
                chunk => body.extend_from_slice(chunk),
            }
        }
    }

    /// Reads a WebSocket's text message, which may have many frames.
    async fn whole_message(&mut self) -> Vec<u8> {
        let mut message = Vec::new();
        loop {
            let first = self.0.read_u8().await.unwrap();
            assert_eq!(first & 0x7f, u8::from(message.is_empty()));
            let len = match self.0.read_u8().await.unwrap() {
                126 => self.0.read_u16().await.unwrap().into(),
                127 => self.0.read_u64().await.unwrap(),
                len => len.into(),
            };
            (&mut self.0).take(len).read_to_end(&mut message).await.unwrap();
            if first & 0x80 != 0 {
                return message;
            }
        }
    }
}

#[test]
fn a_large_list_is_encoded_while_the_client_reads() {
    let dir = new_data_dir("gateway-large");
    let member = start(&dir, &["--unsafe-no-fsync"]);
    block_on(async {
        fill(&member).await;
        let before = member.anonymous_bytes();
        let mut clients = Vec::new();
        for _ in 0..4 {
            let mut http = Http::connect(member.address).await;
            http.begin_post("/v3/kv/range", LIST).await;
            let head = http.head().await;
            assert_eq!((head.code, head.get("Content-Type")), (200, Some("application/json")));
            clients.push(http);
        }
        // The four responses have 128 MB.
        let grown = member.anonymous_bytes().saturating_sub(before);
        assert!(grown < 48 << 20, "{grown} bytes");

        check_list(&clients[0].chunked_body().await);
        clients[0].post("/v3/maintenance/status", json!({})).await;
    });
    member.stop();
}

#[test]
fn a_large_list_passes_a_websocket_and_http2() {
    let dir = new_data_dir("gateway-large-other");
    let member = start(&dir, &["--unsafe-no-fsync"]);
    block_on(async {
        fill(&member).await;
        let mut socket = Http::connect(member.address).await;
        assert_eq!(socket.upgrade("/v3/kv/range", "").await.code, 101);
        socket.write(client_frame(1, LIST.as_bytes())).await;
        check_list(&socket.whole_message().await);

        let socket = TcpStream::connect(member.address).await.unwrap();
        socket.set_nodelay(true).unwrap();
        let (mut send, connection) = h2::client::handshake(socket).await.unwrap();
        tokio::task::spawn_local(connection);
        let request = http::Request::post("http://localhost/v3/kv/range").body(()).unwrap();
        let (response, mut upload) = send.send_request(request, false).unwrap();
        upload.send_data(Bytes::from(LIST), true).unwrap();
        let (mut body, mut json) = (response.await.unwrap().into_body(), Vec::new());
        while let Some(chunk) = body.data().await {
            let chunk = chunk.unwrap();
            body.flow_control().release_capacity(chunk.len()).unwrap();
            json.extend_from_slice(&chunk);
        }
        check_list(&json);
    });
    member.stop();
}

/// Python's etcd3gw parses each chunk on its own.
#[test]
fn a_large_request_and_its_event_pass_a_watch_in_one_chunk() {
    let dir = new_data_dir("gateway-large-event");
    let member = start(&dir, &["--unsafe-no-fsync"]);
    let (key, value) = (base64([b'k'; 20_000]), base64(value(1)));
    block_on(async {
        let mut watch = Http::connect(member.address).await;
        watch.begin_post("/v3/watch", &json!({ "create_request": { "key": key } }).to_string()).await;
        assert_eq!(watch.head().await.code, 200);
        assert_eq!(watch.line().await.unwrap()["result"]["created"], true);
        Http::connect(member.address).await.post("/v3/kv/put", json!({ "key": key, "value": value })).await;
        assert!(watch.line().await.unwrap()["result"]["events"][0]["kv"]["value"] == value);
    });
    member.stop();
}

#[test]
fn an_oversized_request_is_refused_before_its_body_is_sent() {
    let dir = new_data_dir("gateway-oversized");
    let member = start(&dir, &[]);
    block_on(async {
        for expect in ["", "Expect: 100-continue\r\n"] {
            let mut http = Http::connect(member.address).await;
            http.write(format!(
                "POST /v3/kv/put HTTP/1.1\r\nHost: x\r\n{expect}Content-Length: 4194305\r\n\r\n"
            ))
            .await;
            assert_eq!(http.head().await.code, 429, "{expect}");
        }
    });
    member.stop();
}

/// Opens connections, and returns the member's memory for each. The allocator takes memory in steps of 2 MiB, so a
/// precise figure needs many.
async fn bytes_per_connection(member: &Member, count: u64, open: impl AsyncFn(&mut Http, u64)) -> u64 {
    const UNCOUNTED: u64 = 100;
    raise_open_file_limit();
    let (mut clients, mut before) = (Vec::new(), 0);
    for number in 0..UNCOUNTED + count {
        if number == UNCOUNTED {
            before = member.anonymous_bytes();
        }
        let mut http = Http::connect(member.address).await;
        open(&mut http, number).await;
        clients.push(http);
    }
    member.anonymous_bytes().saturating_sub(before) / count
}

#[test]
fn an_idle_connection_costs_less_than_in_etcd() {
    let dir = new_data_dir("gateway-idle");
    let member = start(&dir, &[]);
    // A large request must not leave a large buffer behind.
    let padded = format!("{LIST}{}", " ".repeat(130_000));
    let call = async |http: &mut Http, number: u64| {
        let body = if number.is_multiple_of(5) { &padded } else { LIST };
        assert_eq!(http.request("POST", "/v3/kv/range", "", body).await.0.code, 200);
    };
    let bytes = block_on(bytes_per_connection(&member, 2000, call));
    eprintln!("{bytes} bytes per idle connection");
    assert!(bytes < 27 << 10, "{bytes} bytes");
    member.stop();
}

#[test]
fn idle_watches_share_their_pipes() {
    let dir = new_data_dir("gateway-idle-watches");
    let member = start(&dir, &["--max-concurrent-streams=1"]);
    let watch = async |http: &mut Http, _| {
        http.begin_post("/v3/watch", r#"{"create_request":{"key":"aw=="}}"#).await;
        assert_eq!(http.head().await.code, 200);
        assert_eq!(http.line().await.unwrap()["result"]["created"], true);
    };
    let bytes = block_on(bytes_per_connection(&member, 600, watch));
    eprintln!("{bytes} bytes per idle watch");
    assert!(bytes < 45 << 10, "{bytes} bytes");
    member.stop();
}
