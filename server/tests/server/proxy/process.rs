//! The proxy as a process: flags, listeners, pages, registration and endpoints.

use std::net::SocketAddr;
use std::os::unix::net::UnixDatagram;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use trilith_net::tls::{Connector, Handshakes};
use trilith_proto::etcdserverpb as pb;
use trilith_testkit::{TempDir, free_address};
use trilith_tls::{Limits, Settings};

use super::support::{ProxyProcess, command, page};
use crate::authority::{Authority, Files, unchanged};
use crate::support::cluster::{Cluster, call, get, member_list, put, until};
use crate::support::peers::{fetch, parse};
use crate::support::{Member, WAIT_TIMEOUT, block_on, new_data_dir, spawn_command, start};

const HEALTHY: &str = r#"{"health":"true","reason":""}"#;

fn start_member(name: &str) -> (TempDir, Member, [String; 1]) {
    let dir = new_data_dir(name);
    let member = start(&dir, &["--unsafe-no-fsync"]);
    let endpoints = [member.address.to_string()];
    (dir, member, endpoints)
}

fn assert_refused(flags: &[&str], error: &str) {
    let address = free_address();
    let (code, lines) = spawn_command(command(address, &[free_address().to_string()], flags), address).wait();
    assert!(code == Some(1) && lines.concat().contains(error), "{flags:?}: {code:?} {lines:#?}");
}

#[test]
fn wrong_flags_end_the_process() {
    for (flags, error) in [
        ("--resolver-prefix=p", "invalid resolver-ttl 0"),
        ("--resolver-ttl=1", "invalid resolver-prefix \"\""),
        ("--resolver-ttl=1 --resolver-prefix=p --advertise-client-url=", "invalid advertise-client-url"),
        ("--resolver-ttl=x", "strconv.ParseInt: parsing \"x\": invalid syntax"),
        ("--max-concurrent-streams=4294967296", "value out of range"),
        ("--auto-tls --self-signed-cert-validity=0", "selfSignedCertValidity is invalid"),
        ("--tls-max-version=1", "tls-max-version is invalid"),
        ("--tls-min-version=TLS1.3 --tls-max-version=TLS1.2", "is greater than max version"),
        ("--tls-min-version=TLS1.3 --listen-cipher-suites=x", "cipher suites cannot be configured"),
        ("--listen-cipher-suites=TLS_RSA_WITH_AES_128_CBC_SHA", "no usable TLS cipher suite is left"),
        ("--auto-tls --trusted-ca-file=ca.pem", "KeyFile and CertFile are not presented"),
        ("--metrics-addr=https://127.0.0.1:0", "KeyFile and CertFile are not presented"),
        ("--listen-addr=127.0.0.1", "is not HOST:PORT"),
    ] {
        assert_refused(&flags.split(' ').collect::<Vec<_>>(), error);
    }
}

#[test]
fn endpoints_are_accepted_as_typed() {
    let (_dir, member, _) = start_member("proxy-endpoints");
    let port = member.address.port();
    // An empty host means 127.0.0.1.
    assert_eq!(member.address.ip().to_string(), "127.0.0.1");
    for endpoints in [format!(":{port}"), format!("\"HTTP://:{port}/\",\"127.0.0.1:{port}\",")] {
        let proxy = ProxyProcess::start(&[endpoints], &[]);
        assert_eq!(page(proxy.address(), "/health").text(), HEALTHY);
    }
}

#[test]
fn starts_without_a_cluster_and_notifies_systemd() {
    let (dir, address) = (TempDir::new("proxy-notify"), free_address());
    let socket = UnixDatagram::bind(dir.join("notify")).unwrap();
    socket.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
    let mut command = command(address, &[free_address().to_string()], &["--advertise-client-url="]);
    command.env("NOTIFY_SOCKET", dir.join("notify"));
    let proxy = spawn_command(command, address);
    let mut message = [0; 7];
    socket.recv(&mut message).unwrap();
    assert_eq!(&message, b"READY=1");
    for (path, code, text) in [
        ("/health", 503, "GET ERROR:context deadline exceeded"),
        ("/proxy/health", 503, "no connection to proxy"),
        ("/metrics", 500, "Internal server error"),
        ("/debug/pprof/", 404, "not found"),
    ] {
        let page = page(address, path);
        assert!(page.code == code && page.text().contains(text), "{path}: {}", page.text());
    }
    assert_refused(&[&format!("--listen-addr={address}")], "already in use");
    proxy.stop();
}

#[test]
fn serves_the_pages_and_services_of_etcds_proxy() {
    let (_dir, member, [endpoint]) = start_member("proxy-pages");
    let monitoring = free_address();
    let flags = ["--enable-pprof", &format!("--metrics-addr=http://{monitoring}")];
    let proxy = ProxyProcess::start(&[free_address().to_string(), endpoint], &flags);
    let methods = [
        "Auth/AuthStatus",
        "Cluster/MemberList",
        "KV/Txn",
        "Lease/LeaseLeases",
        "Maintenance/Status",
        "Election/Resign",
        "Lock/Unlock",
    ];
    block_on(async {
        for row in include_str!("../../../../proto/reference/proxycmd.tsv").lines() {
            match row.split('\t').collect::<Vec<_>>()[1..3] {
                ["http-endpoint", path] => {
                    until(async || (page(proxy.address(), path).code == 200).then_some(())).await
                }
                // `/proxy/health` calls it.
                ["grpc-service", "etcdserverpb.Watch"] => {}
                ["grpc-service", name] => {
                    let (package, service) = name.split_once('.').unwrap();
                    let method = methods.iter().find(|method| method.starts_with(service)).unwrap();
                    let path = format!("/{package}.{method}");
                    let direct: Result<(), _> = call(member.address, &path, &()).await;
                    assert_eq!(call(proxy.address(), &path, &()).await, direct, "{path}");
                }
                _ => {}
            }
        }
        for path in ["/health", "/proxy/health"] {
            until(async || (page(monitoring, path).text() == HEALTHY).then_some(())).await;
        }
    });
    assert!(page(monitoring, "/metrics").text().contains("\netcd_server_has_leader 1\n"));
    assert!(!page(monitoring, "/proxy/metrics").text().contains("etcd_server_has_leader"));
    assert_eq!(page(monitoring, "/debug/pprof/").code, 404);
    let labels = r#"{grpc_method="Txn",grpc_service="etcdserverpb.KV",grpc_type="unary"}"#;
    assert_eq!(proxy.metric(&format!("grpc_server_started_total{labels}")), 1.0);
}

/// Sends bytes, and reads until the response contains `expected`.
async fn exchange(socket: &mut TcpStream, request: &[u8], expected: &str) {
    socket.write_all(request).await.unwrap();
    let mut read = Vec::new();
    while !String::from_utf8_lossy(&read).contains(expected) {
        let count = tokio::time::timeout(WAIT_TIMEOUT, socket.read_buf(&mut read)).await;
        assert!(matches!(count, Ok(Ok(1..))), "{}", String::from_utf8_lossy(&read));
    }
}

#[test]
fn the_json_gateway_carries_calls_streams_and_websockets() {
    let (_dir, member, endpoints) = start_member("proxy-json");
    let proxy = ProxyProcess::start(&endpoints, &[]);
    block_on(async {
        let (create, created) = (r#"{"create_request":{"key":"aw=="}}"#, r#""created":true"#);
        let mut stream = TcpStream::connect(proxy.address()).await.unwrap();
        let post = format!("POST /v3/watch HTTP/1.1\r\nHost: x\r\nContent-Length: {}\r\n\r\n", create.len());
        exchange(&mut stream, (post + create).as_bytes(), created).await;

        let mut websocket = TcpStream::connect(proxy.address()).await.unwrap();
        let upgrade = b"GET /v3/watch HTTP/1.1\r\nHost: x\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n\
            Sec-WebSocket-Version: 13\r\nSec-WebSocket-Key: AAAAAAAAAAAAAAAAAAAAAA==\r\n\r\n";
        exchange(&mut websocket, upgrade, "101 Switching").await;
        let text_frame = [&[0x81, 0x80 | create.len() as u8, 0, 0, 0, 0], create.as_bytes()].concat();
        exchange(&mut websocket, &text_frame, created).await;

        fetch(proxy.address(), "POST", "/v3/kv/put", &[], br#"{"key":"aw==","value":"dg=="}"#).await;
        assert_eq!(get(member.address, "k").await, Ok(Some("v".to_owned())));
        for socket in [&mut stream, &mut websocket] {
            exchange(socket, b"", r#""value":"dg==""#).await;
        }
    });
}

async fn client_urls(address: SocketAddr) -> Vec<String> {
    member_list(address).await.into_iter().flat_map(|member| member.client_ur_ls).collect()
}

#[test]
fn the_member_list_shows_registered_proxies() {
    let (_dir, member, endpoints) = start_member("proxy-registry");
    let start = |flags: &[&str]| ProxyProcess::start(&endpoints, flags);
    let register = |ttl| start(&["--namespace=n/", "--resolver-prefix=p", "--resolver-ttl", ttl]);
    let (a, b) = (register("2"), register("600"));
    let (alone, transparent) = (start(&[]), start(&["--advertise-client-url="]));
    block_on(async {
        assert_eq!(client_urls(alone.address()).await, [alone.address().to_string()]);
        assert_eq!(member_list(transparent.address()).await, member_list(member.address).await);
        put(member.address, "n/p/other", "not an entry").await.unwrap();
        let mut both = [a.address().to_string(), b.address().to_string()];
        both.sort();
        until(async || (client_urls(a.address()).await == both).then_some(())).await;

        let request = pb::RangeRequest { key: format!("n/p/{}", a.address()).into(), ..Default::default() };
        let entry = async || {
            let mut found: pb::RangeResponse =
                call(member.address, "/etcdserverpb.KV/Range", &request).await.ok()?;
            found.kvs.pop()
        };
        let first = until(&entry).await;
        let begin = format!(r#"{{"Op":0,"Addr":"{}","Metadata":"{{\"name\":\""#, a.address());
        assert!(first.value.starts_with(begin.as_bytes()), "{first:?}");
        // On a busy machine the lease may have expired already.
        let revoke = pb::LeaseRevokeRequest { id: first.lease };
        let _: Result<(), _> = call(member.address, "/etcdserverpb.Lease/LeaseRevoke", &revoke).await;
        until(async || entry().await.filter(|entry| entry.lease != first.lease)).await;

        b.stop();
        until(async || (client_urls(a.address()).await == [a.address().to_string()]).then_some(())).await;
    });
}

#[test]
fn synced_endpoints_outlive_the_configured_one() {
    let mut cluster = Cluster::start("proxy-sync", 3, &["--unsafe-no-fsync"]);
    let proxy =
        ProxyProcess::start(&[cluster.client(0).to_string()], &["--endpoints-auto-sync-interval=100ms"]);
    proxy.wait_for(&cluster.client(1).to_string());
    cluster.kill(0);
    block_on(async {
        until(async || put(proxy.address(), "k", "v").await.ok()).await;
        assert_eq!(until(async || get(cluster.client(1), "k").await.ok()).await.as_deref(), Some("v"));
    });
}

/// Fetches a page over TLS. Returns None if the connection is refused.
async fn secure_page(address: SocketAddr, settings: &Settings, path: &str) -> Option<String> {
    let (dialer, socket) =
        (Connector::new(settings.clone(), Handshakes::default()), TcpStream::connect(address));
    let mut stream = dialer.connect(&address.ip().to_string(), socket.await.unwrap()).await.ok()?;
    stream.write_all(format!("GET {path} HTTP/1.0\r\n\r\n").as_bytes()).await.ok()?;
    stream.flush().await.ok()?;
    let mut read = Vec::new();
    let _ = stream.read_to_end(&mut read).await;
    (!read.is_empty()).then(|| parse(&read).text())
}

#[test]
fn tls_protects_both_sides_and_the_metrics() {
    let (files, authority) = (Files::new("proxy-tls"), Authority::new("authority"));
    let anonymous = Settings { trusted_ca_file: files.put("ca", authority.pem()), ..Settings::default() };
    files.put("crl", authority.revoke(&[12]).1);
    let issue = |file, name, serial| {
        let (cert_file, key_file) =
            files.pair(file, &authority.pair(name, &["127.0.0.1"], serial, unchanged));
        Settings { cert_file, key_file, ..anonymous.clone() }
    };
    let (good, _, revoked) = (issue("root", "root", 10), issue("proxy", "", 11), issue("old", "old", 12));
    let flag = |name: &str, file: &str| format!("--{name}={}", files.path(file).display());
    let listener =
        [flag("cert-file", "root.crt"), flag("key-file", "root.key"), flag("trusted-ca-file", "ca")];
    let listener = listener.each_ref().map(String::as_str);
    let (dir, endpoint, monitoring) = (new_data_dir("proxy-tls-data"), free_address(), free_address());
    let _member =
        start(&dir, &[&listener[..], &[&format!("--listen-client-urls=https://{endpoint}")]].concat());

    assert_refused(&[&flag("cert", "root.crt"), &flag("key", "root.key")], "non empty Common Name (root)");
    let flags = [
        "--tls-min-version=TLS1.3",
        &format!("--metrics-addr=https://{monitoring}"),
        &flag("cert", "proxy.crt"),
        &flag("key", "proxy.key"),
        &flag("cacert", "ca"),
        &flag("client-crl-file", "crl"),
    ];
    let proxy = ProxyProcess::start(&[endpoint.to_string()], &[&listener[..], &flags].concat());
    let outdated = Settings { limits: Limits::parse("", "TLS1.2", &[]).unwrap(), ..good.clone() };
    block_on(async {
        for address in [proxy.address(), monitoring] {
            for (path, part) in [("/proxy/health", HEALTHY), ("/metrics", "etcd_server_has_leader 1")] {
                until(async || secure_page(address, &good, path).await.filter(|text| text.contains(part)))
                    .await;
            }
            for client in [&anonymous, &revoked, &outdated] {
                assert_eq!(secure_page(address, client, "/metrics").await, None, "{client:?}");
            }
        }
    });
}

#[test]
fn auto_tls_keeps_the_limits_on_cipher_suites() {
    let (dir, _member, endpoints) = start_member("proxy-auto-tls");
    let suite = "TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256";
    let list = format!("{suite},TLS_ECDHE_ECDSA_WITH_AES_256_CBC_SHA");
    let flags = ["--auto-tls", "--data-dir", dir.to_str().unwrap(), "--listen-cipher-suites", &list];
    let address = free_address();
    let proxy = spawn_command(command(address, &endpoints, &flags), address);
    proxy.wait_for("does not support the TLS cipher suites TLS_ECDHE_ECDSA_WITH_AES_256_CBC_SHA,");
    proxy.wait_for("started gRPC proxy");
    assert!(dir.join("fixtures/proxy/cert.pem").exists());
    let health = async |suite: &str| {
        let limits = Limits::parse("", "TLS1.2", &[suite.to_owned()]).unwrap();
        let client = Settings { insecure_skip_verify: true, limits, ..Settings::default() };
        secure_page(address, &client, "/proxy/health").await
    };
    block_on(async {
        until(async || health(suite).await.filter(|text| text == HEALTHY)).await;
        assert_eq!(health("TLS_ECDHE_ECDSA_WITH_AES_256_GCM_SHA384").await, None);
    });
}
