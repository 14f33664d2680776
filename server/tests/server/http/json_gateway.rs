//! The JSON gateway over HTTP/1.1, HTTP/2 and WebSockets. Statuses, headers and bodies match etcd 3.7.4.

use std::net::SocketAddr;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt, AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;
use trilith_testkit::free_address;

use crate::authority::{Authority, Files, unchanged};
use crate::support::{Client, block_on, new_data_dir, start};

/// A persistent HTTP/1.1 connection.
pub(super) struct Http<S = TcpStream>(pub(super) BufReader<S>);

/// The status and headers of a response.
#[derive(Debug)]
pub(super) struct Head {
    pub(super) code: u16,
    headers: Vec<(String, String)>,
}

impl Head {
    pub(super) fn get(&self, name: &str) -> Option<&str> {
        self.headers.iter().find(|(other, _)| other == name).map(|(_, value)| value.as_str())
    }
}

impl Http {
    pub(super) async fn connect(address: SocketAddr) -> Http {
        Http(BufReader::new(TcpStream::connect(address).await.unwrap()))
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> Http<S> {
    pub(super) async fn write(&mut self, text: impl AsRef<[u8]>) {
        self.0.write_all(text.as_ref()).await.unwrap();
    }

    pub(super) async fn head(&mut self) -> Head {
        let mut lines = Vec::new();
        loop {
            let mut line = String::new();
            assert_ne!(self.0.read_line(&mut line).await.unwrap(), 0, "closed after {lines:?}");
            match line.trim_end() {
                "" => break,
                line => lines.push(line.to_owned()),
            }
        }
        let code = lines[0].split(' ').nth(1).unwrap().parse().unwrap();
        let headers = lines[1..].iter().map(|line| line.split_once(": ").unwrap());
        Head { code, headers: headers.map(|(name, value)| (name.to_owned(), value.to_owned())).collect() }
    }

    /// Sends a request and reads the response, which must have a `Content-Length`.
    pub(super) async fn request(
        &mut self,
        method: &str,
        path: &str,
        headers: &str,
        body: &str,
    ) -> (Head, String) {
        let length = body.len();
        self.write(format!(
            "{method} {path} HTTP/1.1\r\nHost: x\r\n{headers}Content-Length: {length}\r\n\r\n{body}"
        ))
        .await;
        let head = self.head().await;
        let length = head.get("Content-Length").unwrap_or_else(|| panic!("{head:?}")).parse().unwrap();
        let mut body = vec![0; length];
        self.0.read_exact(&mut body).await.unwrap();
        (head, String::from_utf8(body).unwrap())
    }

    pub(super) async fn post(&mut self, path: &str, body: Value) -> Value {
        let (head, response) = self.request("POST", path, "", &body.to_string()).await;
        assert_eq!(head.code, 200, "{path}: {response}");
        serde_json::from_str(&response).unwrap()
    }

    /// The next line of a streamed response, or `None` at its end. Each line is one chunk.
    pub(super) async fn line(&mut self) -> Option<Value> {
        let mut size = String::new();
        self.0.read_line(&mut size).await.unwrap();
        let mut chunk = vec![0; usize::from_str_radix(size.trim_end(), 16).unwrap() + 2];
        self.0.read_exact(&mut chunk).await.unwrap();
        let line = chunk.strip_suffix(b"\r\n").unwrap();
        (!line.is_empty()).then(|| serde_json::from_slice(line.strip_suffix(b"\n").unwrap()).unwrap())
    }
}

pub(super) fn base64(text: impl AsRef<[u8]>) -> String {
    STANDARD.encode(text)
}

fn revision(response: &Value) -> u64 {
    response["header"]["revision"].as_str().unwrap().parse().unwrap()
}

/// Covers both spellings of field names and all version prefixes, over one connection.
#[test]
fn keys_are_read_and_written() {
    let dir = new_data_dir("gateway-keys");
    let member = start(&dir, &["--unsafe-no-fsync"]);
    block_on(async {
        let mut http = Http::connect(member.address).await;
        for (number, version) in ["v3", "v3beta", "v3alpha"].into_iter().enumerate() {
            let key = base64(version);
            let put = json!({ "key": key, "value": base64("1"), "lease": "0" });
            let response = http.post(&format!("/{version}/kv/put"), put).await;
            assert_eq!(revision(&response), number as u64 * 3 + 2);
            let put = json!({ "key": key, "value": base64("2"), "prevKv": true });
            let response = http.post(&format!("/{version}/kv/put"), put).await;
            assert_eq!(response["prev_kv"]["value"], base64("1"));
            let delete = json!({ "key": key, "prev_kv": true });
            let response = http.post(&format!("/{version}/kv/deleterange"), delete).await;
            assert_eq!(
                (&response["deleted"], &response["prev_kvs"][0]["value"]),
                (&json!("1"), &json!(base64("2")))
            );
        }
        let compare = json!({ "target": "CREATE", "key": base64("k"), "createRevision": "0" });
        let txn = json!({
            "compare": [compare],
            "success": [{ "requestPut": { "key": base64("k"), "value": base64("v") } }],
            "failure": [{ "request_range": { "key": base64("k") } }],
        });
        let response = http.post("/v3/kv/txn", txn.clone()).await;
        assert_eq!((&response["succeeded"], revision(&response)), (&json!(true), 11));
        let response = http.post("/v3/kv/txn", txn).await;
        assert_eq!(response["succeeded"], Value::Null);
        assert_eq!(response["responses"][0]["response_range"]["kvs"][0]["value"], base64("v"));
        for name in ["rangeEnd", "range_end"] {
            let response = http.post("/v3/kv/range", json!({ "key": "AA==", name: "AA==" })).await;
            let found = json!([{
                "key": base64("k"), "value": base64("v"), "create_revision": "11", "mod_revision": "11", "version": "1"
            }]);
            assert_eq!((&response["kvs"], &response["count"]), (&found, &json!("1")));
        }
    });
    member.stop();
}

#[test]
fn errors_are_those_of_etcd() {
    let dir = new_data_dir("gateway-errors");
    let member = start(&dir, &["--unsafe-no-fsync", "--max-request-bytes=1000"]);
    let limit = 1000 + (512 << 10);
    let value = |bytes: usize| json!({ "key": "aw==", "value": base64(vec![0; bytes]) }).to_string();
    let too_large = format!("grpc: received message larger than max ({} vs. {limit})", limit + 7);
    let no_json = "invalid character 'x' looking for beginning of value";
    block_on(async {
        let mut http = Http::connect(member.address).await;
        for (method, path, body, code, status, message) in [
            ("GET", "/v3/kv/range", "", 501, 12, "Method Not Allowed"),
            ("PUT", "/v3beta/kv/put", "{}", 501, 12, "Method Not Allowed"),
            ("POST", "/v3/kv", "{}", 404, 5, "Not Found"),
            ("GET", "/v3alpha/nothing", "", 404, 5, "Not Found"),
            ("POST", "/v3/kv/put", "x", 400, 3, no_json),
            ("POST", "/v3/kv/put", "", 400, 3, "etcdserver: key is not provided"),
            ("POST", "/v3/kv/put", &value(2000), 400, 3, "etcdserver: request is too large"),
            ("POST", "/v3/kv/put", &value(limit), 429, 8, &too_large),
            (
                "POST",
                "/v3/kv/put",
                &value(3 * limit),
                429,
                8,
                "the request's body is larger than max (1050576 bytes)",
            ),
            ("POST", "/v3/lease/revoke", r#"{"ID":7}"#, 404, 5, "etcdserver: requested lease not found"),
            ("POST", "/v3/auth/enable", "{}", 400, 9, "etcdserver: root user does not exist"),
        ] {
            let (head, response) = http.request(method, path, "", body).await;
            let what = format!("{method} {path}: {head:?} {response}");
            assert_eq!((head.code, head.get("Content-Type")), (code, Some("application/json")), "{what}");
            let response: Value = serde_json::from_str(&response).unwrap();
            assert_eq!(response, json!({ "code": status, "message": message }), "{what}");
        }
        let (head, response) = http.request("POST", "/v3/kv/range", "Grpc-Timeout: x\r\n", "{}").await;
        assert_eq!((head.code, &*response), (400, r#"{"code":3,"message":"invalid grpc-timeout: x"}"#));
        for (path, location) in [
            ("//v3/kv/range", "/v3/kv/range"),
            ("/v3?a=b", "/v3/?a=b"),
            ("/v3/./kv/../kv//range/?a=b", "/v3/kv/range/?a=b"),
            ("/.//\\x.example/..", "/"),
            ("/./\\x.example", "/%5Cx.example"),
        ] {
            let (head, _) = http.request("POST", path, "", "{}").await;
            assert_eq!((head.code, head.get("Location")), (307, Some(location)), "{path}");
        }
        // The connection still serves after all of that.
        http.post("/v3/maintenance/status", json!({})).await;
    });
    member.stop();
}

/// A known path responds to GET with 501; an unknown one would respond with 404.
#[test]
fn all_methods_are_served() {
    let dir = new_data_dir("gateway-rows");
    let member = start(&dir, &[]);
    let rows = include_str!("../../../../proto/reference/http.tsv")
        .lines()
        .map(|row| row.split('\t').collect::<Vec<_>>());
    let paths: Vec<_> = rows.filter(|row| row[3].starts_with("gateway to ")).map(|row| row[1]).collect();
    assert!(paths.len() > 50, "{paths:?}");
    block_on(async {
        let mut http = Http::connect(member.address).await;
        for path in paths {
            let (head, response) = http.request("GET", path, "", "").await;
            assert_eq!(
                (head.code, &*response),
                (501, r#"{"code":12,"message":"Method Not Allowed"}"#),
                "{path}"
            );
        }
    });
    member.stop();
}

/// Waits until the member reports `count` watchers.
async fn wait_for_watchers(http: &mut Http, count: u32) {
    let line = format!("\netcd_debugging_mvcc_watcher_total {count}\n");
    while !http.request("GET", "/metrics", "", "").await.1.contains(&line) {}
}

/// Events are streamed as they happen, and a disconnect cancels the watch.
#[test]
fn watches_are_streams_of_lines() {
    let dir = new_data_dir("gateway-watch");
    let member = start(&dir, &["--unsafe-no-fsync"]);
    block_on(async {
        let mut other = Http::connect(member.address).await;
        let mut watch = Http::connect(member.address).await;
        let create = json!({ "create_request": { "key": base64("k") } }).to_string();
        let head = "POST /v3/watch HTTP/1.1\r\nHost: x\r\n";
        watch.write(format!("{head}Content-Length: {}\r\n\r\n{create}", create.len())).await;
        let head = watch.head().await;
        assert_eq!((head.code, head.get("Content-Type")), (200, Some("application/json")));
        assert_eq!(head.get("Transfer-Encoding"), Some("chunked"));
        assert_eq!(watch.line().await.unwrap()["result"]["created"], true);
        for value in ["1", "2"] {
            other.post("/v3/kv/put", json!({ "key": base64("k"), "value": base64(value) })).await;
            let event = watch.line().await.unwrap();
            assert_eq!(event["result"]["events"][0]["kv"]["value"], base64(value));
        }
        wait_for_watchers(&mut other, 1).await;
        drop(watch);
        wait_for_watchers(&mut other, 0).await;
    });
    member.stop();
}

/// Requests follow one another in a body that stays open.
#[test]
fn leases_are_kept_alive_in_one_request() {
    let dir = new_data_dir("gateway-leases");
    let member = start(&dir, &["--unsafe-no-fsync"]);
    block_on(async {
        let mut http = Http::connect(member.address).await;
        http.post("/v3/lease/grant", json!({ "ID": "7", "TTL": 100 })).await;
        http.write("POST /v3/lease/keepalive HTTP/1.1\r\nHost: x\r\nTransfer-Encoding: chunked\r\n\r\n")
            .await;
        for number in 0..3 {
            // Each object is split across two chunks.
            http.write("5\r\n{\"ID\"\r\n4\r\n:7}\n\r\n").await;
            if number == 0 {
                assert_eq!(http.head().await.code, 200);
            }
            let alive = http.line().await.unwrap();
            assert_eq!((&alive["result"]["ID"], &alive["result"]["TTL"]), (&json!("7"), &json!("100")));
        }
        http.write("0\r\n\r\n").await;
        assert_eq!(http.line().await, None);
        http.post("/v3/lease/revoke", json!({ "ID": "7" })).await;
    });
    member.stop();
}

/// The snapshot arrives complete. An error before a stream's first line sets the status, and is a line itself.
#[test]
fn snapshots_are_streams_of_lines() {
    let dir = new_data_dir("gateway-snapshot");
    let member = start(&dir, &["--unsafe-no-fsync"]);
    block_on(async {
        let mut http = Http::connect(member.address).await;
        http.post("/v3/kv/put", json!({ "key": "aw==", "value": base64(vec![1; 1 << 20]) })).await;
        http.write("POST /v3/maintenance/snapshot HTTP/1.1\r\nHost: x\r\nContent-Length: 2\r\n\r\n{}").await;
        assert_eq!(http.head().await.code, 200);
        let (mut bytes, mut announced) = (0, None);
        while let Some(line) = http.line().await {
            let blob = STANDARD.decode(line["result"]["blob"].as_str().unwrap()).unwrap();
            let remaining =
                line["result"]["remaining_bytes"].as_str().map_or(0, |text| text.parse().unwrap());
            bytes += blob.len();
            announced.get_or_insert(blob.len() + remaining);
        }
        assert!(bytes > 1 << 20);
        // The announced size excludes the trailing checksum.
        assert_eq!(Some(bytes), announced.map(|announced: usize| announced + 32));
        http.post("/v3/kv/compaction", json!({ "revision": "2" })).await;
        let (head, response) =
            http.request("POST", "/v3/election/observe", "Grpc-Timeout: 50m\r\n", "{}").await;
        let error = "{\"error\":{\"code\":4,\"message\":\"context deadline exceeded\"}}\n";
        assert_eq!((head.code, &*response), (504, error));
    });
    member.stop();
}

/// Enables authentication and returns a token for root.
async fn enable_auth(http: &mut Http) -> String {
    http.post("/v3/auth/user/add", json!({ "name": "root", "password": "p" })).await;
    http.post("/v3/auth/role/add", json!({ "name": "root" })).await;
    http.post("/v3/auth/user/grant", json!({ "user": "root", "role": "root" })).await;
    http.post("/v3/auth/enable", json!({})).await;
    let response = http.post("/v3/auth/authenticate", json!({ "name": "root", "password": "p" })).await;
    response["token"].as_str().unwrap().to_owned()
}

/// A masked WebSocket frame with the opcode `kind`.
pub(super) fn client_frame(kind: u8, payload: &[u8]) -> Vec<u8> {
    let mut frame = vec![0x80 | kind, 0x80 | payload.len() as u8, 9, 8, 7, 6];
    frame.extend(payload.iter().zip([9, 8, 7, 6].iter().cycle()).map(|(byte, mask)| byte ^ mask));
    frame
}

impl Http {
    /// Requests an upgrade to a WebSocket.
    pub(super) async fn upgrade(&mut self, path: &str, headers: &str) -> Head {
        self.write(format!(
            "GET {path} HTTP/1.1\r\nHost: x\r\nConnection: keep-alive, Upgrade\r\nUpgrade: websocket\r\n\
             Sec-WebSocket-Version: 13\r\nSec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\n{headers}\r\n"
        ))
        .await;
        self.head().await
    }

    /// The kind and the payload of the server's next frame.
    async fn frame(&mut self) -> (u8, Vec<u8>) {
        let (first, length) = (self.0.read_u8().await.unwrap(), self.0.read_u8().await.unwrap());
        let length = if length == 126 { self.0.read_u16().await.unwrap() } else { length.into() };
        let mut payload = vec![0; length.into()];
        self.0.read_exact(&mut payload).await.unwrap();
        (first & 15, payload)
    }

    async fn message(&mut self) -> Value {
        let (kind, payload) = self.frame().await;
        assert_eq!(kind, 1, "{payload:?}");
        serde_json::from_slice(&payload).unwrap()
    }
}

/// A token is accepted in `Authorization`, with or without a scheme, and in a WebSocket's protocol or cookie.
#[test]
fn tokens_identify_the_caller() {
    let dir = new_data_dir("gateway-auth");
    let member = start(&dir, &["--unsafe-no-fsync"]);
    block_on(async {
        let mut http = Http::connect(member.address).await;
        let token = enable_auth(&mut http).await;
        let put = json!({ "key": base64("k"), "value": base64("v") }).to_string();
        for (headers, code, message) in [
            (String::new(), 400, "etcdserver: user name is empty"),
            ("Authorization: no such token\r\n".to_owned(), 401, "etcdserver: invalid auth token"),
            (format!("Authorization: {token}\r\n"), 200, ""),
            (format!("Authorization: Bearer {token}\r\n"), 200, ""),
            (format!("Grpc-Metadata-Token: {token}\r\n"), 200, ""),
        ] {
            let (head, response) = http.request("POST", "/v3/kv/put", &headers, &put).await;
            assert_eq!(head.code, code, "{headers} {response}");
            assert_eq!(
                serde_json::from_str::<Value>(&response).unwrap()["message"].as_str().unwrap_or(""),
                message
            );
            assert_eq!(head.get("Www-Authenticate"), (code == 401).then_some(message));
        }
        // A stream's error is a line, and has no such header.
        let (head, response) =
            http.request("POST", "/v3/maintenance/snapshot", "Authorization: x\r\n", "{}").await;
        assert_eq!((head.code, head.get("Www-Authenticate")), (401, None), "{response}");
        let error = "{\"error\":{\"code\":16,\"message\":\"etcdserver: invalid auth token\"}}\n";
        assert_eq!(response, error);
        let create = json!({ "create_request": { "key": base64("k"), "start_revision": 1 } }).to_string();
        for (headers, seen) in [
            (format!("Sec-WebSocket-Protocol: Bearer, {token}\r\n"), true),
            (format!("Cookie: a=b; token={token}\r\n"), true),
            ("Sec-WebSocket-Protocol: Bearer, x\r\n".to_owned(), false),
        ] {
            let mut socket = Http::connect(member.address).await;
            let head = socket.upgrade("/v3/watch", &headers).await;
            assert_eq!(head.get("Sec-Websocket-Protocol").is_some(), headers.contains("Bearer"), "{head:?}");
            socket.write(client_frame(1, create.as_bytes())).await;
            let created = &socket.message().await["result"];
            assert_eq!(created["canceled"], if seen { Value::Null } else { json!(true) }, "{created}");
        }
    });
    member.stop();
}

/// Unary and streaming calls over WebSockets, including a fragmented message with a ping between its frames.
#[test]
fn websockets_carry_calls() {
    let dir = new_data_dir("gateway-websocket");
    let member = start(&dir, &["--unsafe-no-fsync"]);
    block_on(async {
        let mut http = Http::connect(member.address).await;
        http.post("/v3/kv/put", json!({ "key": base64("k"), "value": base64([b'x'; 300]) })).await;

        let mut socket = Http::connect(member.address).await;
        let head = socket.upgrade("/v3/watch", "").await;
        assert_eq!(
            (head.code, head.get("Sec-Websocket-Accept")),
            (101, Some("s3pPLMBiTxaQ9kYGzzhZRbK+xOo="))
        );
        let create = json!({ "create_request": { "key": base64("k"), "start_revision": "2" } }).to_string();
        let mut begin = client_frame(1, &create.as_bytes()[..20]);
        begin[0] = 1;
        socket.write(begin).await;
        socket.write(client_frame(9, b"there?")).await;
        assert_eq!(socket.frame().await, (10, b"there?".to_vec()));
        socket.write(client_frame(0, &create.as_bytes()[20..])).await;
        assert_eq!(socket.message().await["result"]["created"], true);
        let event = socket.message().await;
        assert_eq!(event["result"]["events"][0]["kv"]["value"], base64([b'x'; 300]));
        socket.write(client_frame(1, br#"{"cancel_request":{"watch_id":"0"}}"#)).await;
        assert_eq!(socket.message().await["result"]["canceled"], true);
        wait_for_watchers(&mut http, 0).await;
        socket.write(client_frame(8, &[3, 0xe8])).await;
        assert_eq!(socket.frame().await, (8, vec![3, 0xe8]));
        assert_eq!(socket.0.read(&mut [0]).await.unwrap(), 0);

        for (path, request, expected) in [
            ("/v3/kv/range", r#"{"key":"aw==","count_only":true}"#, ("count", json!("1"))),
            ("/v3/nothing", "{}", ("message", json!("Not Found"))),
        ] {
            let mut socket = Http::connect(member.address).await;
            assert_eq!(socket.upgrade(path, "").await.code, 101);
            socket.write(client_frame(1, request.as_bytes())).await;
            assert_eq!(socket.message().await[expected.0], expected.1);
            assert_eq!(socket.frame().await, (8, vec![3, 0xe8]), "the call is over");
        }
        let without_key = "Connection: Upgrade\r\nUpgrade: websocket\r\nSec-WebSocket-Version: 13\r\n";
        assert_eq!(http.request("GET", "/v3/watch", without_key, "").await.0.code, 400);
    });
    member.stop();
}

/// The OpenAPI description, CORS headers, and `--enable-grpc-gateway=false`.
#[test]
fn the_gateway_is_described_and_may_be_off() {
    let paths = ["/v3/kv/range", "/v3beta/kv/range", "/v3alpha/kv/range", "/openapi.json"];
    let dir = new_data_dir("gateway-on");
    let member = start(&dir, &["--cors=http://good.example:80"]);
    block_on(async {
        let mut http = Http::connect(member.address).await;
        let (head, description) = http.request("GET", "/openapi.json", "", "").await;
        assert_eq!(head.get("Content-Type"), Some("application/json"));
        let description: Value = serde_json::from_str(&description).unwrap();
        assert!(description["paths"]["/v3/kv/range"]["post"].is_object(), "{description}");
        for (origin, allowed) in [("http://good.example:80", true), ("http://evil.example:80", false)] {
            for method in ["OPTIONS", "POST"] {
                let (head, _) = http.request(method, paths[0], &format!("Origin: {origin}\r\n"), "{}").await;
                let header = head.get("Access-Control-Allow-Origin");
                assert_eq!(header, allowed.then_some(origin), "{method}: {head:?}");
            }
        }
    });
    member.stop();
    let dir = new_data_dir("gateway-off");
    let member = start(&dir, &["--enable-grpc-gateway=false"]);
    block_on(async {
        let mut http = Http::connect(member.address).await;
        for path in paths {
            let (head, body) = http.request("POST", path, "", "{}").await;
            assert_eq!((head.code, &*body), (404, "404 page not found\n"), "{path}");
        }
    });
    member.stop();
}

/// A POST over HTTP/2: status and body.
async fn post_over_http2(send: &h2::client::SendRequest<Bytes>, path: &str, body: &str) -> (u16, Value) {
    let request = http::Request::post(format!("https://localhost{path}")).body(()).unwrap();
    let (response, mut upload) = send.clone().ready().await.unwrap().send_request(request, false).unwrap();
    upload.send_data(body.to_owned().into(), true).unwrap();
    let (head, mut body) = response.await.unwrap().into_parts();
    let mut text = Vec::new();
    while let Some(part) = body.data().await {
        text.extend_from_slice(&part.unwrap());
    }
    (
        head.status.as_u16(),
        serde_json::from_slice(&text).unwrap_or_else(|_| String::from_utf8(text).unwrap().into()),
    )
}

/// Over HTTP/2, with and without TLS. With authentication enabled, a certificate with a common name is refused, as in
/// etcd: the gateway would make the call without that identity.
#[test]
fn certificates_do_not_pass_the_gateway() {
    let files = Files::new("gateway-tls");
    let authority = Authority::new("the authority");
    files.put("ca.pem", authority.pem());
    files.pair("server", &authority.pair("server", &["127.0.0.1"], 10, unchanged));
    files.pair("root", &authority.pair("root", &[], 11, unchanged));
    files.pair("nameless", &authority.pair("", &[], 12, unchanged));
    let dir = new_data_dir("gateway-tls-data");
    let address = free_address();
    let file = |name: &str| files.path(name).display().to_string();
    let member = start(
        &dir,
        &[
            &format!("--listen-client-urls=https://{address},http://{address}"),
            &format!("--advertise-client-urls=https://{address}"),
            &format!("--cert-file={}", file("server.crt")),
            &format!("--key-file={}", file("server.key")),
            &format!("--trusted-ca-file={}", file("ca.pem")),
            "--client-cert-auth",
        ],
    );
    let dial = async |name: &str| {
        let settings = trilith_tls::Settings {
            client_cert_file: files.path(&format!("{name}.crt")),
            client_key_file: files.path(&format!("{name}.key")),
            trusted_ca_file: files.path("ca.pem"),
            alpn: vec![b"h2".to_vec()],
            ..Default::default()
        };
        let source = trilith_tls::Source::open(settings).unwrap();
        let connector = tokio_rustls::TlsConnector::from(source.current(std::time::Instant::now()).client);
        let server = address.ip().to_string().try_into().unwrap();
        let socket = connector.connect(server, TcpStream::connect(address).await.unwrap()).await.unwrap();
        let (send, connection) = h2::client::handshake(socket).await.unwrap();
        tokio::task::spawn_local(async move { drop(connection.await) });
        send
    };
    let list = ("/v3/auth/user/list", "{}");
    block_on(async {
        let (named, nameless) = (dial("root").await, dial("nameless").await);
        assert_eq!(post_over_http2(&named, list.0, list.1).await.0, 200);
        let (send, connection) =
            h2::client::handshake(TcpStream::connect(address).await.unwrap()).await.unwrap();
        tokio::task::spawn_local(async move { drop(connection.await) });
        assert_eq!(post_over_http2(&send, "/v3/maintenance/status", "{}").await.0, 200);
        enable_auth(&mut Http::connect(address).await).await;
        let text = "CommonName of client sending a request against gateway will be ignored and not used as expected\n";
        assert_eq!(post_over_http2(&named, list.0, list.1).await, (400, json!(text)));
        let (code, response) = post_over_http2(&nameless, list.0, list.1).await;
        assert_eq!((code, &response["message"]), (400, &json!("etcdserver: user name is empty")));
    });
    member.stop();
}

/// The server buffers only a small part of a response that the client does not read.
#[test]
fn slow_readers_cost_little() {
    let dir = new_data_dir("gateway-slow");
    let member = start(&dir, &["--unsafe-no-fsync"]);
    block_on(async {
        let mut http = Http::connect(member.address).await;
        let client = Client::connect(member.address).await;
        for number in 0..40 {
            client.put(&number.to_string(), vec![1; 1 << 20]).await;
        }
        let before = member.anonymous_bytes();
        let mut clients = Vec::new();
        for _ in 0..20 {
            let mut slow = Http::connect(member.address).await;
            slow.write("POST /v3/maintenance/snapshot HTTP/1.1\r\nHost: x\r\nContent-Length: 2\r\n\r\n{}")
                .await;
            assert_eq!(slow.head().await.code, 200);
            clients.push(slow);
        }
        http.post("/v3/maintenance/status", json!({})).await;
        let grown = member.anonymous_bytes().saturating_sub(before);
        // A fully buffered snapshot would take 53 MiB. Over gRPC, each one buffers 4 MiB.
        assert!(grown < 200 << 20, "{grown} bytes for {} clients", clients.len());
    });
    member.stop();
}

/// A put through the gateway takes at most three times the processor time of the same put over gRPC.
#[test]
fn a_gateway_put_costs_at_most_three_grpc_puts() {
    const PUTS: usize = 4000;
    let dir = new_data_dir("gateway-cost");
    let member = start(&dir, &["--unsafe-no-fsync"]);
    block_on(async {
        let client = Client::connect(member.address).await;
        let mut http = Http::connect(member.address).await;
        let put = json!({ "key": base64("k"), "value": base64([b'x'; 100]) });
        let (mut over_grpc, mut over_http) = (0, 0);
        for _ in 0..4 {
            let before = member.cpu_ticks();
            for _ in 0..PUTS / 4 {
                client.put("k", vec![b'x'; 100]).await;
            }
            let between = member.cpu_ticks();
            for _ in 0..PUTS / 4 {
                http.post("/v3/kv/put", put.clone()).await;
            }
            over_grpc += between - before;
            over_http += member.cpu_ticks() - between;
        }
        eprintln!("{PUTS} puts: {over_grpc} ticks over gRPC, {over_http} over HTTP");
        assert!(over_http <= 3 * over_grpc, "{over_http} ticks, and {over_grpc} over gRPC");
    });
    member.stop();
}
