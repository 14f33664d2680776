//! HTTP endpoints: the rows of `proto/reference/http.tsv` with etcd's headers, access control, and abusive clients.
//! The JSON gateway and the profiles have their own modules.

use std::net::SocketAddr;
use std::time::Duration;

use bytes::Bytes;
use http::{Method, Request};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use trilith_proto::etcdserverpb as pb;
use trilith_testkit::free_address;

use crate::authority::{Authority, Files, unchanged};
use crate::support::cluster::{Cluster, new_launches};
use crate::support::peers::exchange;
use crate::support::{Client, WAIT_TIMEOUT, block_on, new_data_dir, raise_open_file_limit, start};

const ROWS: &str = include_str!("../../../../proto/reference/http.tsv");

/// An HTTP response. The headers are sorted, and omit `Date` and `Connection`.
#[derive(Debug, Clone, PartialEq, Eq)]
struct HttpResponse {
    status: String,
    headers: Vec<String>,
    body: String,
}

impl HttpResponse {
    fn parse(bytes: &[u8]) -> HttpResponse {
        let text = std::str::from_utf8(bytes).unwrap();
        let (head, body) = text.split_once("\r\n\r\n").unwrap_or_else(|| panic!("no answer: {text:?}"));
        let mut lines = head.lines().map(str::to_owned);
        let status = lines.next().unwrap();
        let left_out = |line: &String| line.starts_with("Date: ") || line.starts_with("Connection: ");
        let mut headers: Vec<String> = lines.filter(|line| !left_out(line)).collect();
        headers.sort();
        HttpResponse { status, headers, body: body.to_owned() }
    }

    fn code(&self) -> &str {
        self.status.split(' ').nth(1).unwrap()
    }
}

async fn fetch_with(address: SocketAddr, method: &str, path: &str, headers: &str) -> HttpResponse {
    let host = if headers.contains("Host: ") { String::new() } else { format!("Host: {address}\r\n") };
    let request = format!("{method} {path} HTTP/1.1\r\n{host}{headers}Connection: close\r\n\r\n");
    HttpResponse::parse(&exchange(address, &request).await)
}

async fn fetch(address: SocketAddr, method: &str, path: &str) -> HttpResponse {
    fetch_with(address, method, path, "").await
}

/// The response that etcd sends. Its client port adds CORS headers.
fn expected(status: &str, headers: &[&str], body: &str, at_client_port: bool) -> HttpResponse {
    let mut headers: Vec<String> = headers.iter().map(|header| (*header).to_owned()).collect();
    headers.push(format!("Content-Length: {}", body.len()));
    if at_client_port {
        headers.push("Access-Control-Allow-Headers: accept, content-type, authorization".to_owned());
        headers.push("Access-Control-Allow-Methods: POST, GET, OPTIONS, PUT, DELETE".to_owned());
        headers.push("Access-Control-Allow-Origin: *".to_owned());
    }
    headers.sort();
    HttpResponse { status: format!("HTTP/1.1 {status}"), headers, body: body.to_owned() }
}

const TEXT: &str = "Content-Type: text/plain; charset=utf-8";
const NOSNIFF: &str = "X-Content-Type-Options: nosniff";

fn not_found(at_client_port: bool) -> HttpResponse {
    expected("404 Not Found", &[TEXT, NOSNIFF], "404 page not found\n", at_client_port)
}

/// The expected response to a GET of `path`, or `None` if another module tests that path.
fn expected_for_path(path: &str, at_client_port: bool) -> Option<HttpResponse> {
    let (content, body) = match path {
        "/health" => (&[TEXT][..], r#"{"health":"true","reason":""}"#),
        "/version" => (
            &["Content-Type: application/json"][..],
            r#"{"etcdserver":"3.7.4","etcdcluster":"3.7.0","storage":"3.7.0"}"#,
        ),
        "/v2/*" | "/" => return Some(not_found(at_client_port)),
        _ if path.starts_with("/livez") || path.starts_with("/readyz") => (&[TEXT, NOSNIFF][..], "ok\n"),
        "/debug/vars" => return None,
        _ if path.starts_with("/debug/") => return Some(not_found(at_client_port)),
        _ => return None,
    };
    Some(expected("200 OK", content, body, at_client_port))
}

/// O4, O7: every row responds as in etcd, to wrong methods too, on the client port and on the metrics port.
#[test]
fn every_endpoint_matches_the_reference() {
    let dir = new_data_dir("http-rows");
    let monitoring = free_address();
    let member = start(&dir, &[&format!("--listen-metrics-urls=http://{monitoring}")]);
    let mut seen = 0;
    block_on(async {
        for row in ROWS.lines().skip(1) {
            let columns: Vec<&str> = row.split('\t').collect();
            let (address, at_client_port) = match columns[0] {
                "client" => (member.address, true),
                "metrics" => (monitoring, false),
                _ => continue,
            };
            let Some(wanted) = expected_for_path(columns[1], at_client_port) else { continue };
            seen += 1;
            let path = columns[1].replace('*', "anything");
            assert_eq!(fetch(address, "GET", &path).await, wanted, "{row}");
            if wanted.code() == "200" {
                let wrong = expected(
                    "405 Method Not Allowed",
                    &["Allow: GET", TEXT, NOSNIFF],
                    "Method Not Allowed\n",
                    at_client_port,
                );
                assert_eq!(fetch(address, "POST", &path).await, wrong, "{row}");
                let head = fetch(address, "HEAD", &path).await;
                assert_eq!(head, HttpResponse { body: String::new(), ..wrong }, "{row}");
            }
        }
        assert_eq!(fetch(monitoring, "GET", "/version").await, not_found(false));
        let wrong = fetch(monitoring, "OPTIONS", "/health").await;
        assert_eq!(wrong.code(), "405", "the metrics port does not support CORS");
    });
    assert!(seen > 20, "{seen} rows");
    member.stop();
}

/// Failed checks are always listed; `verbose` lists the checks on success too.
#[test]
fn health_endpoints_report_alarms() {
    let dir = new_data_dir("http-alarms");
    let member = start(&dir, &[]);
    let address = member.address;
    block_on(async {
        let all = "[+]data_corruption ok\n[+]serializable_read ok\n[+]linearizable_read ok\n[+]non_learner ok\nok\n";
        assert_eq!(fetch(address, "GET", "/readyz?verbose").await.body, all);
        assert_eq!(fetch(address, "GET", "/livez?verbose=1").await.body, "[+]serializable_read ok\nok\n");
        let some = "/readyz?verbose&exclude=non%5Flearner&exclude=linearizable_read&exclude=nothing";
        let two = "[+]data_corruption ok\n[+]serializable_read ok\nok\n";
        assert_eq!(fetch(address, "GET", some).await.body, two);

        let client = Client::connect(address).await;
        let member_id = 0x8e9e_05c5_2164_694d;
        for (alarm, name) in [(pb::AlarmType::Nospace, "NOSPACE"), (pb::AlarmType::Corrupt, "CORRUPT")] {
            let request = |action: pb::alarm_request::AlarmAction| pb::AlarmRequest {
                action: action as i32,
                member_id,
                alarm: alarm as i32,
            };
            let path = "/etcdserverpb.Maintenance/Alarm";
            let raise = request(pb::alarm_request::AlarmAction::Activate);
            let _: pb::AlarmResponse = client.call(path, &raise).await;
            let body = format!("{{\"health\":\"false\",\"reason\":\"ALARM {name}\"}}\n");
            let wanted = expected("503 Service Unavailable", &[TEXT, NOSNIFF], &body, true);
            assert_eq!(fetch(address, "GET", "/health").await, wanted);
            let excluded = format!("/health?exclude=X&exclude={name}");
            assert_eq!(fetch(address, "GET", &excluded).await.code(), "200");
            assert_eq!(fetch(address, "GET", "/livez").await.code(), "200");
            let ready = fetch(address, "GET", "/readyz").await;
            if alarm == pb::AlarmType::Corrupt {
                let body = "[-]data_corruption failed: alarm activated: CORRUPT\n[+]serializable_read ok\n\
                            [+]linearizable_read ok\n[+]non_learner ok\n\n";
                let wanted = expected("503 Service Unavailable", &[TEXT, NOSNIFF], body, true);
                assert_eq!(ready, wanted);
                assert_eq!(fetch(address, "GET", "/readyz?exclude=data_corruption").await.code(), "200");
                let one = fetch(address, "GET", "/readyz/data_corruption?exclude=data_corruption").await;
                assert_eq!(one.body, "[-]data_corruption failed: alarm activated: CORRUPT\n\n");
            } else {
                assert_eq!(ready.code(), "200");
            }
            let end = request(pb::alarm_request::AlarmAction::Deactivate);
            let _: pb::AlarmResponse = client.call(path, &end).await;
        }
    });
    member.stop();
}

/// With two of three members missing, clients are not served, but the metrics port responds.
#[test]
fn health_endpoints_report_a_missing_leader() {
    let (cluster, monitoring) = (Cluster::new(new_launches("http-leaderless", 3)), free_address());
    let urls = format!("--listen-metrics-urls=http://{monitoring}");
    let member = cluster.spawn(0, &[&urls, "--heartbeat-interval=10", "--election-timeout=50"]);
    member.wait_for("serving metrics");
    block_on(async {
        let health = fetch(monitoring, "GET", "/health").await;
        assert_eq!(health.body, "{\"health\":\"false\",\"reason\":\"RAFT NO LEADER\"}\n");
        assert_eq!(fetch(monitoring, "GET", "/health?serializable=true").await.code(), "200");
        assert_eq!(fetch(monitoring, "GET", "/livez").await.code(), "200");
        let ready = fetch(monitoring, "GET", "/readyz/linearizable_read").await;
        assert_eq!(ready.body, "[-]linearizable_read failed: etcdserver: request timed out\n\n");
    });
    member.stop();
}

/// `--host-whitelist` and `--cors`.
#[test]
fn hosts_and_origins_can_be_restricted() {
    let dir = new_data_dir("http-access");
    let flags = ["--host-whitelist=localhost,127.0.0.1", "--cors=http://good.example:80,https://b.example:1"];
    let member = start(&dir, &flags);
    let address = member.address;
    block_on(async {
        let named =
            async |host: &str| fetch_with(address, "GET", "/version", &format!("Host: {host}\r\n")).await;
        for host in ["localhost", "localhost:1", "127.0.0.1:2379"] {
            assert_eq!(named(host).await.code(), "200", "{host}");
        }
        for host in ["evil.example", "evil.example:2379", "[::1]:2379"] {
            let refused = named(host).await;
            assert_eq!(refused.status, "HTTP/1.1 421 Misdirected Request");
            assert!(refused.headers.iter().all(|header| !header.starts_with("Access")), "{refused:?}");
            assert!(refused.body.contains("--host-whitelist"), "{refused:?}");
        }
        for (origin, allowed) in
            [("http://good.example:80", true), ("http://good.example", false), ("null", false)]
        {
            for method in ["GET", "OPTIONS"] {
                let response =
                    fetch_with(address, method, "/version", &format!("Origin: {origin}\r\n")).await;
                let header = format!("Access-Control-Allow-Origin: {origin}");
                assert_eq!(response.code(), "200");
                assert_eq!(response.headers.contains(&header), allowed, "{response:?}");
                assert_eq!(response.body.is_empty(), method == "OPTIONS");
            }
        }
        assert!(
            !fetch(address, "GET", "/version")
                .await
                .headers
                .iter()
                .any(|header| header.starts_with("Access"))
        );
    });
    member.stop();
}

/// With `--listen-client-http-urls`, each port serves only its own protocol.
#[test]
fn http_may_have_a_port_of_its_own() {
    let dir = new_data_dir("http-apart");
    let http_only = free_address();
    let member = start(&dir, &[&format!("--listen-client-http-urls=http://{http_only}")]);
    block_on(async {
        assert_eq!(fetch(http_only, "GET", "/version").await.code(), "200");
        let mut socket = TcpStream::connect(member.address).await.unwrap();
        socket.write_all(b"GET /version HTTP/1.1\r\nHost: x\r\n\r\n").await.unwrap();
        let mut response = Vec::new();
        // Closing with unread bytes may reset the connection.
        let _ = socket.read_to_end(&mut response).await;
        assert_eq!(response, b"");
        Client::connect(member.address).await.put("k", "v").await;
        let refused: Result<pb::PutResponse, String> = Client::connect(http_only)
            .await
            .try_call("/etcdserverpb.KV/Put", &pb::PutRequest::default())
            .await;
        assert_eq!(refused.unwrap_err(), "12 unknown method Put for service etcdserverpb.KV");
    });
    member.stop();
}

/// One request over HTTP/2: status and body.
async fn over_http2(send: &h2::client::SendRequest<Bytes>, method: Method, path: &str) -> (u16, String) {
    let request = Request::builder().method(method).uri(format!("https://localhost{path}")).body(()).unwrap();
    let (response, _) = send.clone().ready().await.unwrap().send_request(request, true).unwrap();
    let (head, mut body) = response.await.unwrap().into_parts();
    let mut text = Vec::new();
    while let Some(chunk) = body.data().await {
        let chunk = chunk.unwrap();
        body.flow_control().release_capacity(chunk.len()).unwrap();
        text.extend_from_slice(&chunk);
    }
    if !text.is_empty() {
        assert_eq!(head.headers["content-length"], text.len().to_string());
    }
    (head.status.as_u16(), String::from_utf8(text).unwrap())
}

/// Keeps an HTTP/2 request open while its response arrives. The stream must end without a reset.
async fn post_slowly_over_http2(send: &h2::client::SendRequest<Bytes>) {
    let request = Request::post("https://localhost/health").body(()).unwrap();
    let (response, mut request) = send.clone().ready().await.unwrap().send_request(request, false).unwrap();
    let (head, mut page) = response.await.unwrap().into_parts();
    assert_eq!((head.status.as_u16(), &head.headers["allow"]), (405, &"GET".parse().unwrap()));
    assert_eq!(page.data().await.unwrap().unwrap(), "Method Not Allowed\n");
    // A reset would have come before this answer.
    assert_eq!(over_http2(send, Method::GET, "/livez").await.0, 200);
    request.send_data(Bytes::from_static(b"x"), true).unwrap();
    while let Some(end) = page.data().await {
        assert_eq!(end.unwrap(), "");
    }
}

/// O4: a TLS port serves gRPC, HTTP/2 and HTTP/1.1. The host whitelist does not apply to TLS.
#[test]
fn http_and_grpc_share_a_tls_port() {
    let files = Files::new("http-tls");
    let authority = Authority::new("the authority");
    files.put("ca.pem", authority.pem());
    files.pair("server", &authority.pair("server", &["127.0.0.1"], 10, unchanged));
    let dir = new_data_dir("http-tls-data");
    let (address, monitoring) = (free_address(), free_address());
    let file = |name: &str| files.path(name).display().to_string();
    let member = start(
        &dir,
        &[
            &format!("--listen-client-urls=https://{address},http://{address},https://{address}"),
            &format!("--advertise-client-urls=https://{address}"),
            &format!("--listen-metrics-urls=https://{monitoring}"),
            &format!("--cert-file={}", file("server.crt")),
            &format!("--key-file={}", file("server.key")),
            "--host-whitelist=nobody",
        ],
    );
    let dial = async |address: SocketAddr, protocol: &[u8]| {
        let settings = trilith_tls::Settings {
            trusted_ca_file: files.path("ca.pem"),
            alpn: vec![protocol.to_vec()],
            ..Default::default()
        };
        let source = trilith_tls::Source::open(settings).unwrap();
        let connector = tokio_rustls::TlsConnector::from(source.current(std::time::Instant::now()).client);
        let name = address.ip().to_string().try_into().unwrap();
        connector.connect(name, TcpStream::connect(address).await.unwrap()).await.unwrap()
    };
    block_on(async {
        for (address, version) in [(address, 200), (monitoring, 404)] {
            let (send, connection) = h2::client::handshake(dial(address, b"h2").await).await.unwrap();
            tokio::task::spawn_local(async move { connection.await.unwrap() });
            let healthy = (200, r#"{"health":"true","reason":""}"#.to_owned());
            assert_eq!(over_http2(&send, Method::GET, "/health").await, healthy);
            assert_eq!(over_http2(&send, Method::GET, "/version").await.0, version);
            assert_eq!(over_http2(&send, Method::HEAD, "/nothing").await, (404, String::new()));
            post_slowly_over_http2(&send).await;
            let many: Vec<_> = (0..20)
                .map(|_| {
                    let send = send.clone();
                    tokio::task::spawn_local(async move { over_http2(&send, Method::GET, "/livez").await })
                })
                .collect();
            for task in many {
                assert_eq!(task.await.unwrap(), (200, "ok\n".to_owned()));
            }
            let mut tls = dial(address, b"http/1.1").await;
            tls.write_all(b"GET /health HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n").await.unwrap();
            let mut response = Vec::new();
            let _ = tls.read_to_end(&mut response).await;
            assert_eq!(HttpResponse::parse(&response).code(), "200");
        }
        // The same port serves gRPC, with and without TLS.
        let client = Client::over(dial(address, b"h2").await).await.unwrap();
        client.put("k", "v").await;
        let plain = Client::connect(address).await;
        assert_eq!(plain.put("k", "v").await, 3);
        assert_eq!(fetch(address, "GET", "/health").await.code(), "421", "the whitelist applies without TLS");
    });
    member.stop();
}

/// Clients that never finish a head, never send the announced body or never read cost little memory, and other clients
/// are still served. An oversized head is rejected.
#[test]
fn slow_and_long_requests_cost_little() {
    raise_open_file_limit();
    let dir = new_data_dir("http-slow");
    let member = start(&dir, &["--unsafe-no-fsync"]);
    let address = member.address;
    block_on(async {
        let client = Client::connect(address).await;
        client.put("k", "v").await;
        let before = member.anonymous_bytes();
        let mut sockets = Vec::new();
        for n in 0..300 {
            let mut socket = TcpStream::connect(address).await.unwrap();
            let request = match n % 3 {
                0 => "GET /hea".to_owned(),
                1 => "POST /version HTTP/1.1\r\nHost: x\r\nContent-Length: 1000000000\r\n\r\nab".to_owned(),
                _ => "GET /version HTTP/1.1\r\nHost: x\r\n\r\n".repeat(200),
            };
            socket.write_all(request.as_bytes()).await.unwrap();
            sockets.push(socket);
        }
        let endless = format!("GET / HTTP/1.1\r\nX: {}", "y".repeat(1 << 20));
        let mut socket = TcpStream::connect(address).await.unwrap();
        // The server may close before the write completes.
        let _ = socket.write_all(endless.as_bytes()).await;
        let mut response = Vec::new();
        let _ = socket.read_to_end(&mut response).await;
        assert!(response.is_empty() || response.starts_with(b"HTTP/1.1 431 "), "{response:?}");
        for _ in 0..100 {
            client.put("k", "v").await;
        }
        assert_eq!(fetch(address, "GET", "/health").await.code(), "200");
        let grown = member.anonymous_bytes().saturating_sub(before);
        assert!(grown < 32 << 20, "{grown} bytes for {} clients", sockets.len());
    });
    member.stop();
}

/// The member closes keep-alive connections when it stops.
#[test]
fn idle_connections_do_not_delay_shutdown() {
    let dir = new_data_dir("http-idle");
    let member = start(&dir, &[]);
    let address = member.address;
    let ended = block_on(async {
        let mut socket = TcpStream::connect(address).await.unwrap();
        socket.write_all(b"GET /health HTTP/1.1\r\nHost: x\r\n\r\n").await.unwrap();
        assert!(socket.read(&mut [0; 1000]).await.unwrap() > 0);
        let begin = std::time::Instant::now();
        tokio::task::spawn_blocking(move || member.stop()).await.unwrap();
        assert_eq!(socket.read(&mut [0; 1000]).await.unwrap(), 0);
        begin.elapsed()
    });
    assert!(ended < WAIT_TIMEOUT.min(Duration::from_secs(20)), "{ended:?}");
}

#[test]
fn the_console_needs_its_flag_the_gateway_and_the_client_port() {
    for (flag, code) in [("console=true", "200"), ("console=false", "404"), ("gateway=false", "404")] {
        let flag =
            format!("--{}-{flag}", if flag.starts_with("console") { "trilith" } else { "enable-grpc" });
        let (dir, monitoring) = (new_data_dir("console"), free_address());
        let member = start(&dir, &[&flag, &format!("--listen-metrics-urls=http://{monitoring}")]);
        block_on(async {
            assert_eq!(fetch(member.address, "GET", "/console/").await.code(), code, "{flag}");
            assert_eq!(fetch(monitoring, "GET", "/console/").await.code(), "404");
        });
    }
}
