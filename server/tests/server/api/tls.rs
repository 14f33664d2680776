//! TLS on the client port, and the acceptor and connector that peers use.

use std::io::Write;
use std::net::SocketAddr;
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::Arc;

use rustix::process::Signal;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tokio_rustls::rustls::{ClientConnection, ProtocolVersion};
use trilith_net::grpc::server::{Call, Options, Routes, Server, Stop};
use trilith_net::tls::HANDSHAKE_TIMEOUT;
use trilith_net::tls::{Acceptor, Connector, HANDSHAKES_MAX, Handshakes};
use trilith_proto::mvccpb::KeyValue;
use trilith_rpc::reply::Reply;
use trilith_rpc::url::Url;
use trilith_testkit::{Launcher, Process, Rng, TempDir, free_address, under_load};
use trilith_tls::{Limits, Settings, Source};

use crate::authority::{Authority, Files, Pair, expired, unchanged};
use crate::support::{Client, Member, WAIT_TIMEOUT, block_on, new_data_dir, raise_open_file_limit, start};

/// A CA, certificate files and a data directory.
struct Fixture {
    files: Files,
    authority: Authority,
    data: TempDir,
}

impl Fixture {
    fn new(name: &str) -> Fixture {
        let fixture = Fixture {
            files: Files::new(name),
            authority: Authority::new("the authority"),
            data: new_data_dir(&format!("data-of-tls-{name}")),
        };
        fixture.files.put("ca.pem", fixture.authority.pem());
        fixture.files.pair("server", &fixture.authority.pair("server", &["127.0.0.1"], 10, unchanged));
        fixture
    }

    /// Starts a member with one TLS client port.
    fn start(&self, flags: &[&str]) -> (Member, SocketAddr) {
        let address = free_address();
        let file = |name: &str| self.files.path(name).display().to_string();
        let mut all = vec![
            format!("--listen-client-urls=https://{address}"),
            format!("--advertise-client-urls=https://{address}"),
            format!("--cert-file={}", file("server.crt")),
            format!("--key-file={}", file("server.key")),
        ];
        all.extend(flags.iter().map(|flag| (*flag).to_owned()));
        let all: Vec<&str> = all.iter().map(String::as_str).collect();
        (start(&self.data, &all), address)
    }

    fn flag(&self, flag: &str, file: &str) -> String {
        format!("{flag}={}", self.files.path(file).display())
    }

    fn anonymous(&self) -> Settings {
        let trusted_ca_file = self.files.path("ca.pem");
        Settings { trusted_ca_file, alpn: vec![b"h2".to_vec()], ..Settings::default() }
    }

    fn client(&self, name: &str, pair: &Pair) -> Settings {
        let (cert_file, key_file) = self.files.pair(name, pair);
        Settings { cert_file, key_file, ..self.anonymous() }
    }
}

async fn dial(address: SocketAddr, settings: &Settings) -> std::io::Result<TlsStream<TcpStream>> {
    let source = Source::open(settings.clone()).unwrap();
    let connector = TlsConnector::from(source.current(std::time::Instant::now()).client);
    let name = address.ip().to_string().try_into().unwrap();
    connector.connect(name, TcpStream::connect(address).await?).await
}

/// A put over a new connection.
async fn put(address: SocketAddr, settings: &Settings) -> Result<Client, String> {
    let tls = dial(address, settings).await.map_err(|error| error.to_string())?;
    let client = Client::over(tls).await.map_err(|error| error.to_string())?;
    // The client learns that its certificate was refused only after its side of the handshake.
    client.try_put("key").await.map_err(|error| error.to_string())?;
    Ok(client)
}

#[test]
fn clients_without_a_good_certificate_are_refused() {
    let fixture = Fixture::new("refused");
    fixture.files.put("crl.der", fixture.authority.revoke(&[12]).1);
    let flags = [
        "--client-cert-auth".to_owned(),
        fixture.flag("--trusted-ca-file", "ca.pem"),
        fixture.flag("--client-crl-file", "crl.der"),
        "--client-cert-allowed-hostname=127.0.0.1,other.example".to_owned(),
        "--trilith-io-threads=2".to_owned(),
    ];
    let (member, address) = fixture.start(&flags.each_ref().map(String::as_str));
    let pair = |names: &[&str], serial, change| fixture.authority.pair("alice", names, serial, change);
    let good = fixture.client("alice", &pair(&["127.0.0.1"], 11, unchanged));
    let other = Authority::new("another authority");
    let own = |name: &str, pair: &Pair| fixture.client(name, pair);
    block_on(async {
        // The connections are spread over both I/O threads.
        for _ in 0..4 {
            put(address, &good).await.unwrap();
        }
        for (client, error) in [
            (fixture.anonymous(), "tls: client didn't provide a certificate"),
            (
                own("other", &other.pair("alice", &["127.0.0.1"], 11, unchanged)),
                "signed by unknown authority",
            ),
            (own("late", &pair(&["127.0.0.1"], 11, expired)), "certificate has expired or is not yet valid"),
            (own("revoked", &pair(&["127.0.0.1"], 12, unchanged)), "transport: certificate revoked"),
            (own("name", &pair(&["10.1.1.1"], 13, unchanged)), "client certificate authentication failed"),
        ] {
            put(address, &client).await.map(drop).unwrap_err();
            let lines = member.wait_for("rejected connection on client endpoint");
            assert!(lines.last().unwrap().contains(error), "{error}: {lines:?}");
        }
        put(address, &good).await.unwrap();
        // Behind NAT or in a pod, a client's address differs from the one in its certificate.
        put(address, &own("elsewhere", &pair(&["other.example"], 14, unchanged))).await.unwrap();
    });
    member.stop();
}

/// Load balancers and TCP probes connect without sending data. A later, real warning marks the end of their lines.
#[test]
fn probes_are_logged_for_debugging_only() {
    for (level, probes_logged) in [("info", false), ("debug", true)] {
        let fixture = Fixture::new(&format!("probes-{level}"));
        let (member, address) = fixture.start(&[&format!("--log-level={level}")]);
        block_on(async {
            for _ in 0..3 {
                // The server closes once it has handled the probe's EOF.
                let mut probe = TcpStream::connect(address).await.unwrap();
                probe.shutdown().await.unwrap();
                assert_eq!(probe.read(&mut [0]).await.unwrap(), 0);
            }
            let mut plain = TcpStream::connect(address).await.unwrap();
            plain.write_all(b"GET / HTTP/1.1\r\n\r\n").await.unwrap();
            let lines = member.wait_for("first record does not look like a TLS handshake");
            let probe_lines: Vec<_> = lines
                .iter()
                .filter(|line| line.contains("rejected connection") && line.contains("\"error\":\"EOF\""))
                .collect();
            assert_eq!(probe_lines.len(), if probes_logged { 3 } else { 0 }, "{lines:?}");
            assert!(probe_lines.iter().all(|line| line.contains("\"level\":\"debug\"")), "{lines:?}");
        });
        member.stop();
    }
}

/// An etcd with `--auto-tls` left its certificate and its key, on P-521, in the data directory.
#[test]
fn auto_tls_continues_with_the_files_of_etcd() {
    let fixture = Fixture::new("etcds-files");
    let own = fixture.data.join("fixtures/client");
    std::fs::create_dir_all(&own).unwrap();
    for name in ["cert.pem", "key.pem"] {
        let written = concat!(env!("CARGO_MANIFEST_DIR"), "/../lib/tls/tests/keys/auto-tls/");
        std::fs::copy(format!("{written}{name}"), own.join(name)).unwrap();
    }
    let address = free_address();
    let url = format!("https://{address}");
    let flags = [format!("--listen-client-urls={url}"), format!("--advertise-client-urls={url}")];
    let member = start(&fixture.data, &[&flags[0], &flags[1], "--auto-tls"]);
    // Only etcd's own certificate is trusted.
    let client = Settings { trusted_ca_file: own.join("cert.pem"), ..fixture.anonymous() };
    block_on(async { put(address, &client).await.map(drop).unwrap() });
    member.stop();
}

#[test]
fn a_server_and_its_clients_may_have_keys_on_p521() {
    let fixture = Fixture::new("p521");
    let dir = concat!(env!("CARGO_MANIFEST_DIR"), "/../lib/tls/tests/keys/p521");
    let flags = ["cert-file=leaf.crt", "key-file=leaf.key", "trusted-ca-file=ca.crt"];
    let flags = flags.map(|flag| format!("--{}", flag.replace('=', &format!("={dir}/"))));
    let (member, address) = fixture.start(&[&flags[0], &flags[1], &flags[2], "--client-cert-auth"]);
    let file = |name: &str| Path::new(dir).join(name);
    let client = Settings {
        cert_file: file("leaf.crt"),
        key_file: file("leaf.key"),
        trusted_ca_file: file("ca.crt"),
        ..fixture.anonymous()
    };
    block_on(async { put(address, &client).await.map(drop).unwrap() });
    member.stop();
}

#[test]
fn a_trusted_ca_file_alone_requires_client_certificates() {
    let fixture = Fixture::new("alone");
    let (member, address) = fixture.start(&[&fixture.flag("--trusted-ca-file", "ca.pem")]);
    let alice = fixture.client("alice", &fixture.authority.pair("alice", &[], 11, unchanged));
    block_on(async {
        put(address, &alice).await.unwrap();
        put(address, &fixture.anonymous()).await.map(drop).unwrap_err();
    });
    member.stop();
}

/// Dials until the outcome is as wanted. The files are reloaded at most once a second.
async fn until(address: SocketAddr, settings: &Settings, wanted: bool) {
    while put(address, settings).await.is_ok() != wanted {}
}

#[test]
fn certificates_rotate_without_breaking_connections() {
    let fixture = Fixture::new("rotation");
    fixture.files.put("crl.pem", fixture.authority.revoke(&[]).0);
    let flags = [
        "--client-cert-auth".to_owned(),
        fixture.flag("--trusted-ca-file", "ca.pem"),
        fixture.flag("--client-crl-file", "crl.pem"),
    ];
    let (member, address) = fixture.start(&flags.each_ref().map(String::as_str));
    let alice = fixture.client("alice", &fixture.authority.pair("alice", &[], 11, unchanged));
    let bob = fixture.client("bob", &fixture.authority.pair("bob", &[], 12, unchanged));
    block_on(async {
        let established = put(address, &alice).await.unwrap();
        fixture.files.put("crl.pem", fixture.authority.revoke(&[11]).0);
        until(address, &alice, false).await;
        put(address, &bob).await.unwrap();
        established.try_put("after the list of revocations").await.unwrap();

        fixture.files.put("crl.pem", "damaged");
        let damaged = || member.wait_for("cannot reload TLS files; keeping the previous ones");
        let dials = async {
            // The previous list stays in force across reload attempts.
            for _ in 0..300 {
                put(address, &bob).await.unwrap();
                put(address, &alice).await.map(drop).unwrap_err();
            }
        };
        dials.await;
        let lines = damaged();
        assert!(lines.last().unwrap().contains("crl.pem: "), "{lines:?}");

        // After the certificate and CA are replaced, the old CA's clients are refused.
        let next = Authority::new("next authority");
        fixture.files.put("crl.pem", next.revoke(&[]).0);
        fixture.files.pair("server", &next.pair("server", &["127.0.0.1"], 30, unchanged));
        fixture.files.put("ca.pem", next.pem());
        let carol = fixture.client("carol", &next.pair("carol", &[], 13, unchanged));
        until(address, &carol, true).await;
        put(address, &Settings { insecure_skip_verify: true, ..bob.clone() }).await.map(drop).unwrap_err();
        established.try_put("after everything").await.unwrap();
    });
    member.stop();
}

#[test]
fn versions_and_suites() {
    let fixture = Fixture::new("versions");
    let suite = "TLS_ECDHE_ECDSA_WITH_AES_256_GCM_SHA384";
    let list = format!("--cipher-suites=TLS_RSA_WITH_AES_256_GCM_SHA384,{suite}");
    let (member, address) = fixture.start(&["--tls-max-version=TLS1.2", &list]);
    let with = |min: &str, max: &str, suites: &[String]| Settings {
        limits: Limits::parse(min, max, suites).unwrap(),
        ..fixture.anonymous()
    };
    block_on(async {
        let tls = dial(address, &fixture.anonymous()).await.unwrap();
        let agreed = tls.get_ref().1;
        assert_eq!(agreed.protocol_version(), Some(ProtocolVersion::TLSv1_2));
        assert_eq!(format!("{:?}", agreed.negotiated_cipher_suite().unwrap().suite()), suite);
        assert_eq!(agreed.alpn_protocol(), Some(&b"h2"[..]));
        dial(address, &with("TLS1.3", "", &[])).await.map(drop).unwrap_err();
        let other = ["TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256".to_owned()];
        dial(address, &with("", "TLS1.2", &other)).await.map(drop).unwrap_err();
    });
    member.stop();
    let (member, address) = fixture.start(&["--tls-min-version=TLS1.3"]);
    block_on(async {
        put(address, &fixture.anonymous()).await.unwrap();
        dial(address, &with("", "TLS1.2", &[])).await.map(drop).unwrap_err();
    });
    member.stop();
}

#[test]
fn auto_tls_creates_and_reuses_a_certificate() {
    use std::os::unix::fs::PermissionsExt;
    let (data, address) = (new_data_dir("data-of-tls-auto"), free_address());
    let urls = [format!("--listen-client-urls=https://{address}"), "--auto-tls".to_owned()];
    let advertise = format!("--advertise-client-urls=https://{address}");
    let flags = [&*urls[0], &*urls[1], &*advertise, "--self-signed-cert-validity=3"];
    let dir = data.join("fixtures/client");
    let cert = || std::fs::read(dir.join("cert.pem")).unwrap();
    let member = start(&data, &flags);
    let key_mode = std::fs::metadata(dir.join("key.pem")).unwrap().permissions().mode();
    assert_eq!(key_mode & 0o777, 0o600);
    let first = cert();
    let alpn = vec![b"h2".to_vec()];
    // The certificate is its own CA, as in etcd.
    let trusting = Settings { trusted_ca_file: dir.join("cert.pem"), alpn, ..Settings::default() };
    block_on(async {
        put(address, &trusting).await.unwrap();
        let untrusting = Settings { trusted_ca_file: "".into(), ..trusting.clone() };
        put(address, &untrusting).await.map(drop).unwrap_err();
    });
    member.stop();
    let member = start(&data, &flags);
    block_on(async { put(address, &trusting).await.unwrap() });
    member.stop();
    assert_eq!(first, cert(), "a restart reuses the certificate");
}

#[test]
fn slow_handshakes_do_not_affect_other_clients() {
    raise_open_file_limit();
    let fixture = Fixture::new("slow");
    let (member, address) = fixture.start(&[]);
    block_on(async {
        let began = std::time::Instant::now();
        let mut silent = Vec::new();
        for at in 0..1000 {
            let mut socket = TcpStream::connect(address).await.unwrap();
            if at % 2 == 0 {
                // An incomplete TLS record.
                socket.write_all(&[22, 3, 1, 2, 0, 1]).await.unwrap();
            }
            silent.push(socket);
        }
        let begin = std::time::Instant::now();
        put(address, &fixture.anonymous()).await.unwrap();
        assert!(
            begin.elapsed() < under_load(HANDSHAKE_TIMEOUT / 4).min(HANDSHAKE_TIMEOUT * 3 / 4),
            "{:?}",
            begin.elapsed()
        );
        // A handshake may only be slow because thousands of clients reconnect, so even the oldest gets its full time.
        let mut rest = Vec::new();
        for mut socket in silent {
            let ended = socket.read_to_end(&mut rest).await;
            assert!(ended.is_ok_and(|_| true) || rest.is_empty());
            assert!(began.elapsed() >= HANDSHAKE_TIMEOUT);
        }
        member.wait_for("rejected connection on client endpoint");
    });
    member.stop();
}

#[test]
fn a_peer_port_drops_its_oldest_handshake() {
    raise_open_file_limit();
    let fixture = Fixture::new("peer-handshakes");
    let peer = free_address();
    let flags = [format!("--listen-peer-urls=https://{peer}"), "--peer-auto-tls".to_owned()];
    let (member, _) = fixture.start(&flags.each_ref().map(String::as_str));
    block_on(async {
        let mut silent = Vec::new();
        for _ in 0..HANDSHAKES_MAX + 50 {
            silent.push(TcpStream::connect(peer).await.unwrap());
        }
        let lines = member.wait_for("too many handshakes in progress");
        assert!(lines.last().unwrap().contains("rejected connection on peer endpoint"));
    });
    member.stop();
}

#[test]
fn plain_and_secure_side_by_side() {
    let fixture = Fixture::new("both");
    let (plain, secure) = (free_address(), free_address());
    let urls = format!("http://{plain},https://{secure}");
    let (listen, advertise) =
        (format!("--listen-client-urls={urls}"), format!("--advertise-client-urls={urls}"));
    let (member, _) = fixture.start(&[&listen, &advertise]);
    block_on(async {
        let first = Client::connect(plain).await;
        assert_eq!(first.put("a", "1").await, 2);
        put(secure, &fixture.anonymous()).await.unwrap();
        assert_eq!(first.put("a", "2").await, 4);
        // HTTP/1.1 works over TLS, with and without ALPN.
        let http = Settings { alpn: vec![b"http/1.1".to_vec()], ..fixture.anonymous() };
        for settings in [http, Settings { alpn: Vec::new(), ..fixture.anonymous() }] {
            let mut tls = dial(secure, &settings).await.unwrap();
            tls.write_all(b"GET / HTTP/1.1\r\nhost: h\r\nconnection: close\r\n\r\n").await.unwrap();
            let mut response = String::new();
            tls.read_to_string(&mut response).await.unwrap();
            assert!(response.starts_with("HTTP/1.1 "), "{response}");
        }
        // Plain text at the secure port.
        let mut socket = TcpStream::connect(secure).await.unwrap();
        socket.write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n").await.unwrap();
        let _ = socket.read_to_end(&mut Vec::new()).await;
        let lines = member.wait_for("rejected connection on client endpoint");
        let output = "first record does not look like a TLS handshake";
        assert!(lines.last().unwrap().contains(output), "{lines:?}");
    });
    member.stop();
}

#[test]
fn large_values_go_both_ways() {
    let fixture = Fixture::new("large");
    let (member, address) = fixture.start(&["--max-request-bytes=4000000"]);
    block_on(async {
        let client = put(address, &fixture.anonymous()).await.unwrap();
        let value = Rng::new(1).bytes(3_000_000);
        client.put("large", value.clone()).await;
        let request = trilith_proto::etcdserverpb::RangeRequest { key: "large".into(), ..Default::default() };
        let found: trilith_proto::etcdserverpb::RangeResponse =
            client.call("/etcdserverpb.KV/Range", &request).await;
        assert!(found.kvs[0].value == value);
    });
    member.stop();
}

/// Asserts that the server exits with status 1, and that its last line contains `text`.
fn refused(flags: &[&str], text: &str) {
    let data = new_data_dir("tls-flags");
    let output = Command::new(env!("CARGO_BIN_EXE_etcd"))
        .env_clear()
        .arg(format!("--data-dir={}", data.display()))
        .args(["--advertise-client-urls=https://127.0.0.1:1"])
        .args(flags)
        .output()
        .unwrap();
    let stderr = String::from_utf8(output.stderr).unwrap();
    assert_eq!(output.status.code(), Some(1), "{flags:?}: {stderr}");
    let last = stderr.lines().last().unwrap();
    assert!(last.contains(text), "{flags:?}: {stderr}");
}

#[test]
fn invalid_flags_fail_with_etcds_texts() {
    let fixture = Fixture::new("flags");
    let (cert, key) = (fixture.flag("--cert-file", "server.crt"), fixture.flag("--key-file", "server.key"));
    let listen = "--listen-client-urls=https://127.0.0.1:1";
    refused(
        &[listen],
        "TLS key/cert (--cert-file, --key-file) must be provided for client url https://127.0.0.1:1 with HTTPS scheme",
    );
    refused(&[listen, &cert], "KeyFile and CertFile must both be present[key: , cert: ");
    refused(&[listen, &cert, &fixture.flag("--key-file", "nothing")], "/nothing: ");
    refused(&[listen, &cert, &key, "--client-cert-file=x"], "ClientKeyFile and ClientCertFile must both be");
    refused(
        &["--listen-peer-urls=https://127.0.0.1:1"],
        "cannot listen on TLS for https://127.0.0.1:1: KeyFile and CertFile are not presented",
    );
    refused(&["--tls-min-version=TLS1.0"], "unexpected TLS version \\\"TLS1.0\\\"");
    refused(
        &["--tls-min-version=TLS1.3", "--tls-max-version=TLS1.2"],
        "min version (TLS1.3) is greater than max version (TLS1.2)",
    );
    refused(&["--cipher-suites=TLS_NOPE"], "unexpected TLS cipher suite \\\"TLS_NOPE\\\"");
    refused(&["--cipher-suites=TLS_RSA_WITH_AES_128_CBC_SHA"], "TLS_RSA_WITH_AES_128_CBC_SHA");
    let none = "--self-signed-cert-validity=0";
    refused(&[listen, "--auto-tls", none], "selfSignedCertValidity is invalid,it should be greater than 0");
}

/// Responds with the common name of the client's certificate.
#[derive(Debug, Clone)]
struct EchoCommonName;

impl Routes for EchoCommonName {
    fn route(&self, _: &str, call: Call) {
        let name = call.caller().common_name().unwrap_or("anonymous").to_owned();
        call.unary(async move |_: KeyValue| {
            Ok(Reply::of(&KeyValue { value: name.into(), ..KeyValue::default() }))
        });
    }
}

#[test]
fn the_common_name_stays_with_the_connection() {
    let fixture = Fixture::new("common-name");
    let listening = |client_cert_auth| Settings {
        cert_file: fixture.files.path("server.crt"),
        key_file: fixture.files.path("server.key"),
        client_cert_auth,
        ..fixture.anonymous()
    };
    let handshakes = Handshakes::default();
    let alice = fixture.client("alice", &fixture.authority.pair("alice", &[], 11, unchanged));
    block_on(async {
        for (client_cert_auth, name) in [(true, "alice"), (false, "anonymous")] {
            let source = Arc::new(Source::open(listening(client_cert_auth)).unwrap());
            let acceptor = Acceptor::for_clients(source, handshakes.clone());
            let server =
                Server::bind(vec![(Url::parse("https://127.0.0.1:0").unwrap(), Some(acceptor))], false)
                    .unwrap();
            let address = server.local_addrs().unwrap()[0];
            let options = Options {
                receive_limit: 10_000,
                slow_call: std::time::Duration::MAX,
                max_concurrent_streams: u32::MAX,
                keepalive_interval: WAIT_TIMEOUT,
                keepalive_timeout: WAIT_TIMEOUT,
                ping_interval_min: std::time::Duration::from_secs(5),
                limits_pings_over_tls: true,
                idle_timeout: trilith_net::grpc::server::IDLE_TIMEOUT,
                max_connections: 1000,
                io_threads: 1,
                pools: trilith_process::memory::pools(),
            };
            let (stop, stopped) = Stop::new();
            let running = tokio::task::spawn_local(server.run(EchoCommonName, options, stopped));
            let client = Client::over(dial(address, &alice).await.unwrap()).await.unwrap();
            let response: KeyValue = client.call("/t.T/Who", &KeyValue::default()).await;
            assert_eq!(response.value, name);
            drop(client);
            stop.send_replace(true);
            running.await.unwrap().unwrap();
        }
    });
}

#[test]
fn peers_check_each_other() {
    let fixture = Fixture::new("peers");
    let handshakes = Handshakes::default();
    let settings = |name: &str, pair: &Pair| Settings { alpn: Vec::new(), ..fixture.client(name, pair) };
    let one = settings("one", &fixture.authority.pair("peer", &["127.0.0.1"], 21, unchanged));
    let elsewhere = settings("elsewhere", &fixture.authority.pair("peer", &["10.9.9.9"], 22, unchanged));
    let other_name = settings("name", &fixture.authority.pair("mallory", &["127.0.0.1"], 23, unchanged));
    let source = |settings: &Settings| Arc::new(Source::open(settings.clone()).unwrap());
    let allowed = |settings: &Settings| Settings { allowed_cns: vec!["peer".to_owned()], ..settings.clone() };
    let acceptor = |settings: &Settings| Acceptor::for_peers(source(settings), handshakes.clone(), true);
    let connector = |settings: &Settings| Connector::new(settings.clone(), handshakes.clone());
    // Returns whether the listener accepted the handshake, and the byte or error that the dialer received.
    let handshake = async |listening: &Settings, dialing: &Settings, host: &str| {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let (acceptor, connector) = (acceptor(listening), connector(dialing));
        let accepting = async {
            let (socket, _) = listener.accept().await.unwrap();
            let stream = acceptor.accept(socket).await;
            if let Some(mut stream) = stream {
                assert!(stream.is_tls() && stream.common_name().is_none());
                stream.write_all(b"x").await.unwrap();
                stream.flush().await.unwrap();
                return true;
            }
            false
        };
        let connecting = async {
            let socket = TcpStream::connect(address).await.unwrap();
            let mut stream = connector.connect(host, socket).await.map_err(|error| error.to_string())?;
            stream.read_u8().await.map_err(|error| error.to_string())
        };
        tokio::join!(accepting, connecting)
    };
    block_on(async {
        assert_eq!(handshake(&allowed(&one), &allowed(&one), "127.0.0.1").await, (true, Ok(b'x')));
        let (accepted, read) = handshake(&allowed(&one), &other_name, "127.0.0.1").await;
        assert!(!accepted && read.is_err());
        // A certificate for another address is refused on either side.
        let (accepted, read) = handshake(&one, &elsewhere, "127.0.0.1").await;
        assert!(!accepted && read.is_err());
        let (accepted, read) = handshake(&elsewhere, &one, "127.0.0.1").await;
        assert!(!accepted && read.unwrap_err().contains("not valid for name"));
        let (accepted, read) = handshake(&other_name, &allowed(&one), "127.0.0.1").await;
        assert_eq!((accepted, read), (false, Err("client certificate authentication failed".to_owned())));
        let anonymous = Settings { alpn: Vec::new(), ..fixture.anonymous() };
        let (accepted, read) = handshake(&one, &anonymous, "127.0.0.1").await;
        assert!(!accepted && read.is_err());
        // With self-signed certificates, neither side verifies the other.
        let urls = trilith_rpc::url::parse_list("https://127.0.0.1:1").unwrap();
        let dir = fixture.files.path("fixtures/peer");
        let own = trilith_net::tls::self_signed(Settings::default(), &dir, &urls, 1).unwrap();
        assert_eq!(handshake(&own, &own, "somewhere.example").await, (true, Ok(b'x')));
        assert!(Path::new(&own.key_file).ends_with("fixtures/peer/key.pem"));
    });
}

/// Z6: etcd limits pings over TLS only where its gRPC server has the port to itself.
#[test]
fn frequent_pings_are_allowed_on_a_tls_port_that_also_serves_http() {
    let separate_http = format!("--listen-client-http-urls=http://{}", free_address());
    for (flags, is_allowed) in [(&[][..], true), (&[separate_http.as_str()][..], false)] {
        let fixture = Fixture::new(&format!("pings-{is_allowed}"));
        let (member, address) = fixture.start(flags);
        block_on(async {
            let tls = dial(address, &fixture.anonymous()).await.unwrap();
            let (_send, mut connection) = h2::client::handshake(tls).await.unwrap();
            let mut pings = connection.ping_pong().unwrap();
            tokio::task::spawn_local(connection);
            let mut answered = 0;
            while answered < 20 && pings.ping(h2::Ping::opaque()).await.is_ok() {
                answered += 1;
            }
            assert_eq!(answered == 20, is_allowed, "{answered}");
        });
        member.stop();
    }
}

#[test]
fn a_probe_may_close_its_sending_side_with_and_without_close_notify() {
    let fixture = Fixture::new("half-close");
    let (member, address) = fixture.start(&[]);
    block_on(async {
        for notifies in [true, false] {
            let mut tls = dial(address, &Settings { alpn: Vec::new(), ..fixture.anonymous() }).await.unwrap();
            tls.write_all(b"GET /metrics HTTP/1.1\r\nHost: x\r\n\r\n").await.unwrap();
            tls.flush().await.unwrap();
            if notifies { tls.shutdown().await } else { tls.get_mut().0.shutdown().await }.unwrap();
            let mut response = String::new();
            tls.read_to_string(&mut response).await.unwrap();
            assert!(response.contains("etcd_server_has_leader 1"), "{response}");
        }
    });
    member.stop();
}

/// rustls cannot send such a name, so this test ends at the server's hello. The next one completes handshakes.
#[test]
fn a_server_name_with_a_port_gets_a_hello_however_it_is_fragmented() {
    const HANDSHAKE: u8 = 22;
    let fixture = Fixture::new("name-fragments");
    let (member, address) = fixture.start(&[]);
    let config = Source::open(fixture.anonymous()).unwrap().current(std::time::Instant::now()).client;
    let mut record = Vec::new();
    let mut client = ClientConnection::new(config, "localhost-port".try_into().unwrap()).unwrap();
    client.write_tls(&mut record).unwrap();
    let at = record.windows(5).position(|bytes| bytes == b"-port").unwrap();
    record[at..at + 5].copy_from_slice(b":2379");

    block_on(async {
        for fragment_bytes in [1, 7, 250] {
            let header = |fragment: &[u8]| [HANDSHAKE, 3, 1, 0, fragment.len() as u8];
            let records = record[5..].chunks(fragment_bytes).map(|part| [&header(part)[..], part].concat());
            let mut socket = TcpStream::connect(address).await.unwrap();
            socket.write_all(&records.collect::<Vec<_>>().concat()).await.unwrap();
            assert_eq!(socket.read_u8().await.unwrap(), HANDSHAKE, "{fragment_bytes}");
        }
    });
    member.stop();
}

#[test]
#[ignore = "needs openssl"]
fn any_server_name_is_served_and_client_certificates_are_still_checked() {
    let fixture = Fixture::new("any-name");
    let (member, address) = fixture.start(&[&fixture.flag("--trusted-ca-file", "ca.pem")]);
    let trusted = fixture.client("alice", &fixture.authority.pair("alice", &[], 11, unchanged));
    let stranger = fixture.client("bob", &Authority::new("another").pair("bob", &[], 11, unchanged));
    // The server has no X448, so it asks the last client for a second hello.
    for protocol in [&["-tls1_2"][..], &["-tls1_3"], &["-tls1_3", "-groups", "X448:P-256"]] {
        for name in ["localhost", "localhost:2379", "127.0.0.1", "127.0.0.1:2379", "[::1]", "https://a b"] {
            for (client, is_served) in [(&trusted, true), (&stranger, false)] {
                let mut openssl = Command::new("openssl");
                openssl.args(["s_client", "-quiet", "-connect", &address.to_string(), "-servername", name]);
                openssl.args(protocol).arg("-cert").arg(&client.cert_file).arg("-key").arg(&client.key_file);
                openssl.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
                let mut child = openssl.spawn().unwrap();
                // Fails if the handshake has failed already.
                let _ = child.stdin.take().unwrap().write_all(b"GET /version HTTP/1.0\r\n\r\n");
                let output = child.wait_with_output().unwrap();
                assert_eq!(
                    output.stdout.starts_with(b"HTTP/1.0 200"),
                    is_served,
                    "{name} {protocol:?} {output:?}"
                );
            }
        }
    }
    member.stop();
}

#[test]
fn a_member_warns_once_of_each_file_with_an_ignored_part() {
    let fixture = Fixture::new("ignored");
    let append = |name: &str, part: &[u8]| {
        let content = std::fs::read(fixture.files.path(name)).unwrap();
        fixture.files.put(name, [&content, part].concat());
    };
    let other = Authority::new("another authority");
    let utf16 = Vec::from_iter(other.pem().encode_utf16().flat_map(u16::to_le_bytes));
    let (list, list_in_der) = fixture.authority.revoke(&[12]);
    fixture.files.put("crl.pem", list);
    fixture.files.pair("token", &other.pair("token", &[], 13, unchanged));
    let token_key = std::fs::read(fixture.files.path("token.key")).unwrap();
    append("ca.pem", &utf16);
    append("server.crt", &other.pem().as_bytes()[..200]);
    append("server.key", &token_key);
    append("crl.pem", &list_in_der);
    append("token.key", other.pem().as_bytes());

    let address = free_address();
    let mut command = Launcher::new(env!("CARGO_BIN_EXE_etcd"), &fixture.data, address).alone(free_address());
    command.args([
        format!("--listen-client-urls=https://{address}"),
        format!("--advertise-client-urls=https://{address}"),
        fixture.flag("--cert-file", "server.crt"),
        fixture.flag("--key-file", "server.key"),
        fixture.flag("--trusted-ca-file", "ca.pem"),
        fixture.flag("--client-crl-file", "crl.pem"),
        fixture.flag("--auth-token=jwt,sign-method=ES384,priv-key", "token.key"),
    ]);
    let member = Process::spawn(command);
    let mut lines = member.wait_until_ready();
    // The first handshake reads the files again.
    let client = fixture.client("alice", &fixture.authority.pair("alice", &[], 11, unchanged));
    block_on(async { drop(put(address, &client).await.unwrap()) });
    member.signal(Signal::TERM);
    lines.extend(member.wait().1);

    lines.retain(|line| line.contains("ignoring a part"));
    for (file, reason) in [
        ("ca.pem", "UTF-16"),
        ("server.crt", "has no end"),
        ("server.key", "PRIVATE KEY is not used"),
        ("crl.pem", "binary data"),
        ("token.key", "CERTIFICATE is not used"),
    ] {
        assert!(lines.iter().any(|line| line.contains(file) && line.contains(reason)), "{file}: {lines:#?}");
    }
    assert_eq!(lines.len(), 5, "{lines:#?}");
}
