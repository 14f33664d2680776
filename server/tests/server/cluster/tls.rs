//! Member processes that use TLS or Unix sockets for their peers and clients.

use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::Instant;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpStream, UnixStream};
use tokio_rustls::TlsConnector;
use trilith_proto::etcdserverpb as pb;
use trilith_testkit::store_file;
use trilith_tls::{Settings, Source};

use crate::authority::{Authority, Files, Pair, unchanged};
use crate::support::cluster::{Cluster, Launch, alarms, alter_value, get, new_launches, put, strs, until};
use crate::support::{Client, Member, block_on, new_data_dir, spawn};

/// Prepares three members with custom peer URLs.
fn prepare(name: &str, url: impl Fn(&Launch) -> String) -> Cluster {
    let mut launches = new_launches(name, 3);
    for launch in &mut launches {
        launch.custom_peer_url = Some(url(launch));
        launch.flags = vec![format!("--listen-peer-urls={}", url(launch))];
    }
    Cluster::new(launches)
}

/// Asserts that a write through any member is visible on all.
async fn assert_replicates(cluster: &Cluster) {
    let key = "key";
    for writer in 0..3 {
        let value = writer.to_string();
        put(cluster.launches[writer].client, key, &value).await.unwrap();
        for reader in &cluster.launches {
            assert_eq!(get(reader.client, key).await.unwrap().as_ref(), Some(&value));
        }
    }
}

/// The next log line about a peer that the member has rejected. Skips the handshakes that the peer broke off, as a
/// killed one does.
fn next_rejection(member: &Member) -> String {
    loop {
        let line = member.wait_for("rejected connection on peer endpoint").pop().unwrap();
        if !line.contains("os error") {
            return line;
        }
    }
}

/// A CA, a revocation list, and a certificate for each of three members.
struct Certificates {
    files: Files,
    authority: Authority,
}

impl Certificates {
    fn new(name: &str) -> Certificates {
        let own = Certificates { files: Files::new(name), authority: Authority::new("the authority") };
        own.files.put("ca.pem", own.authority.pem());
        own.files.put("crl.pem", own.authority.revoke(&[]).0);
        for at in 0..3 {
            own.files.pair(&format!("infra{at}"), &own.pair("peer", 10 + at));
        }
        own
    }

    fn pair(&self, common_name: &str, serial: u64) -> Pair {
        self.authority.pair(common_name, &["127.0.0.1"], serial, unchanged)
    }

    /// The TLS settings that member `at` dials with.
    fn dialing(&self, at: usize) -> Settings {
        let path = |file: String| self.files.path(&file);
        Settings {
            trusted_ca_file: self.files.path("ca.pem"),
            cert_file: path(format!("infra{at}.crt")),
            key_file: path(format!("infra{at}.key")),
            ..Settings::default()
        }
    }

    fn flags(&self, at: usize) -> Vec<String> {
        let flag = |flag: &str, file: &str| format!("{flag}={}", self.files.path(file).display());
        vec![
            flag("--peer-cert-file", &format!("infra{at}.crt")),
            flag("--peer-key-file", &format!("infra{at}.key")),
            flag("--peer-trusted-ca-file", "ca.pem"),
            flag("--peer-crl-file", "crl.pem"),
            "--peer-client-cert-auth".to_owned(),
            "--peer-cert-allowed-cn=peer".to_owned(),
        ]
    }
}

#[test]
fn members_verify_each_other_and_reload_certificates() {
    let cluster = prepare("peer-tls", |launch| format!("https://{}", launch.peer));
    let files = Certificates::new("peer-tls");
    let mut members = cluster.run_all(|at| files.flags(at));
    block_on(assert_replicates(&cluster));

    // A wrong common name is refused in both directions.
    drop(members.pop());
    files.files.pair("infra2", &files.pair("mallory", 20));
    let mallory = cluster.spawn(2, &strs(&files.flags(2)));
    for member in &members {
        let line = next_rejection(member);
        assert!(line.contains("client certificate authentication failed"), "{line}");
    }
    block_on(async {
        until(async || put(cluster.launches[0].client, "without", "1").await.ok()).await;
    });
    // With a valid certificate the member rejoins, without any restart.
    files.files.pair("infra2", &files.pair("peer", 21));
    mallory.wait_until_ready();
    block_on(assert_replicates(&cluster));

    // A revoked certificate is refused at its next connection.
    drop(mallory);
    files.files.put("crl.pem", files.authority.revoke(&[21]).0);
    block_on(async {
        // The files are reloaded at most once a second.
        for launch in &cluster.launches[..2] {
            while members_at(launch.peer, &files.dialing(2)).await.is_ok() {}
        }
    });
    for member in &members {
        member.wait_for("transport: certificate revoked");
    }
    let revoked = cluster.spawn(2, &strs(&files.flags(2)));
    for member in &members {
        member.wait_for("transport: certificate revoked");
    }
    files.files.put("crl.pem", files.authority.revoke(&[]).0);
    revoked.wait_until_ready();
    block_on(assert_replicates(&cluster));
}

/// Hash requests use the same TLS settings as other peer traffic.
#[test]
fn corruption_checks_work_over_tls() {
    let cluster = prepare("corrupt-tls", |launch| format!("https://{}", launch.peer));
    let files = Certificates::new("corrupt-tls");
    let flags = |at| [files.flags(at), vec!["--corrupt-check-time=200ms".to_owned()]].concat();
    let mut members = cluster.run_all(flags);
    block_on(assert_replicates(&cluster));
    let last = members.pop().unwrap();
    last.stop();
    alter_value(&cluster.launches[2].data_dir(), "key");

    // The initial check makes the diverged member exit.
    let gate = "--feature-gates=InitialCorruptCheck=true".to_owned();
    let (code, lines) = cluster.spawn(2, &strs(&[flags(2), vec![gate]].concat())).wait();
    assert_eq!(code, Some(1), "{lines:#?}");
    assert!(lines.last().unwrap().contains("found data inconsistency with peers"), "{lines:#?}");

    let _altered = cluster.spawn(2, &strs(&flags(2)));
    block_on(async {
        let raised = until(async || {
            Some(alarms(cluster.launches[0].client).await).filter(|raised| !raised.is_empty())
        });
        let corrupt = pb::AlarmMember { member_id: cluster.ids[2], alarm: pb::AlarmType::Corrupt as i32 };
        assert_eq!(raised.await, [corrupt]);
    });
}

#[test]
fn repairs_work_over_tls() {
    let cluster = prepare("repair-tls", |launch| format!("https://{}", launch.peer));
    let files = Certificates::new("repair-tls");
    let mut members = cluster.run_all(|at| files.flags(at));
    block_on(put(cluster.launches[2].client, "damaged", "precious")).unwrap();
    // The damaged page must not be a root: the member would open its previous checkpoint instead.
    for _ in 0..30 {
        block_on(put(cluster.launches[2].client, "filler", &"x".repeat(300))).unwrap();
    }
    let store = cluster.launches[2].data_dir().join("member/snap/db");
    // A page is fetched while the member runs. Without its meta pages, the whole store is fetched at startup.
    for (whole, done) in [(false, "the database file is intact again"), (true, "repaired the data directory")]
    {
        members.pop().unwrap().stop();
        let mut bytes = std::fs::read(&store).unwrap();
        let meta_pages = [100, 4196].into_iter().filter(|_| whole);
        for at in store_file::find(&bytes, b"precious").into_iter().chain(meta_pages) {
            bytes[at] ^= 1;
        }
        std::fs::write(&store, bytes).unwrap();
        members.push(cluster.spawn(2, &strs(&files.flags(2))));
        members[2].wait_for(done);
        let value = block_on(until(async || get(cluster.launches[2].client, "damaged").await.ok()));
        assert_eq!(value.unwrap(), "precious");
    }
}

/// Fetches `/members` from a peer port.
async fn members_at(peer: SocketAddr, settings: &Settings) -> std::io::Result<Vec<u8>> {
    let source = Source::open(settings.clone()).unwrap();
    let connector = TlsConnector::from(source.current(Instant::now()).client);
    let name = peer.ip().to_string().try_into().unwrap();
    let mut tls = connector.connect(name, TcpStream::connect(peer).await?).await?;
    tls.write_all(b"GET /members HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n").await?;
    let mut response = Vec::new();
    tls.read_to_end(&mut response).await?;
    Ok(response)
}

#[test]
fn the_peer_port_refuses_clients_without_a_certificate() {
    let cluster = prepare("peer-tls-stranger", |launch| format!("https://{}", launch.peer));
    let files = Certificates::new("peer-tls-stranger");
    let skip = |at| (at == 1).then(|| "--peer-skip-client-san-verification".to_owned());
    let members = cluster.run_all(|at| files.flags(at).into_iter().chain(skip(at)).collect());
    let elsewhere = files.authority.pair("peer", &["10.9.9.9"], 30, unchanged);
    let (cert_file, key_file) = files.files.pair("elsewhere", &elsewhere);
    let elsewhere = Settings { cert_file, key_file, ..files.dialing(0) };
    let anonymous = Settings { trusted_ca_file: files.files.path("ca.pem"), ..Settings::default() };
    block_on(async {
        members_at(cluster.launches[0].peer, &anonymous).await.unwrap_err();
        let response = members_at(cluster.launches[0].peer, &files.dialing(0)).await.unwrap();
        assert!(response.starts_with(b"HTTP/1.1 200 OK"), "{:?}", String::from_utf8_lossy(&response));
    });
    let line = next_rejection(&members[0]);
    assert!(line.contains("tls: client didn't provide a certificate"), "{line}");
    // A certificate for another address is refused too, unless SAN verification is off.
    block_on(async {
        members_at(cluster.launches[0].peer, &elsewhere).await.unwrap_err();
        members_at(cluster.launches[1].peer, &elsewhere).await.unwrap();
    });
    members[0].wait_for("x509: certificate is valid for 10.9.9.9, not 127.0.0.1");
}

/// A put over TLS at a client port.
async fn put_over_tls(launch: &Launch, settings: &Settings) -> Result<(), String> {
    let source = Source::open(Settings { alpn: vec![b"h2".to_vec()], ..settings.clone() }).unwrap();
    let connector = TlsConnector::from(source.current(Instant::now()).client);
    let name = launch.client.ip().to_string().try_into().unwrap();
    let socket = TcpStream::connect(launch.client).await.unwrap();
    let tls = connector.connect(name, socket).await.map_err(|error| error.to_string())?;
    let client = Client::over(tls).await.map_err(|error| error.to_string())?;
    client.try_put("key").await.map_err(|error| error.to_string())
}

/// Flags for a client port with TLS.
fn secure_clients(launch: &Launch) -> Vec<String> {
    let url = format!("https://{}", launch.client);
    vec![format!("--listen-client-urls={url}"), format!("--advertise-client-urls={url}")]
}

#[test]
fn clients_and_peers_use_mutual_tls() {
    let cluster = prepare("r2-tls", |launch| format!("https://{}", launch.peer));
    let files = Certificates::new("r2-tls");
    let _members = cluster.run_all(|at| {
        let file = |flag: &str, name: &str| format!("--{flag}={}", files.files.path(name).display());
        let own = vec![
            file("cert-file", &format!("infra{at}.crt")),
            file("key-file", &format!("infra{at}.key")),
            file("trusted-ca-file", "ca.pem"),
            "--client-cert-auth".to_owned(),
        ];
        [files.flags(at), secure_clients(&cluster.launches[at]), own].concat()
    });
    let anonymous = Settings { trusted_ca_file: files.files.path("ca.pem"), ..Settings::default() };
    block_on(async {
        for launch in &cluster.launches {
            put_over_tls(launch, &files.dialing(0)).await.unwrap();
            put_over_tls(launch, &anonymous).await.unwrap_err();
        }
    });
}

#[test]
fn clients_and_peers_use_self_signed_certificates() {
    let cluster = prepare("r2-auto-tls", |launch| format!("https://{}", launch.peer));
    let _members = cluster.run_all(|at| {
        let own = ["--auto-tls", "--peer-auto-tls"].map(str::to_owned);
        [secure_clients(&cluster.launches[at]), own.to_vec()].concat()
    });
    let unverified = Settings { insecure_skip_verify: true, ..Settings::default() };
    block_on(async {
        for launch in &cluster.launches {
            put_over_tls(launch, &unverified).await.unwrap();
            for port in ["client", "peer"] {
                assert!(launch.data_dir().join(format!("fixtures/{port}/cert.pem")).exists());
            }
        }
    });
}

#[test]
fn an_https_peer_port_needs_a_certificate() {
    let cluster = prepare("peer-tls-none", |launch| format!("https://{}", launch.peer));
    let (code, lines) = cluster.spawn(0, &[]).wait();
    assert_eq!(code, Some(1));
    let expected = "KeyFile and CertFile are not presented";
    assert!(lines.iter().any(|line| line.contains(expected)), "{lines:#?}");
}

#[test]
fn peers_connect_over_unix_sockets() {
    let sockets = Files::new("peer-unix");
    for scheme in ["unix", "unixs"] {
        let url = |launch: &Launch| format!("{scheme}://{}", sockets.path(&launch.name).display());
        let cluster = prepare(&format!("peer-{scheme}"), url);
        let members = cluster.run_all(|_| match scheme {
            "unixs" => vec!["--peer-auto-tls".to_owned()],
            _ => Vec::new(),
        });
        block_on(assert_replicates(&cluster));
        let path = sockets.path(&cluster.launches[0].name);
        assert!(path.exists());
        for member in members {
            member.stop();
        }
        assert!(!path.exists(), "shutdown removes the socket");
    }
}

/// A client on a Unix socket has no address that its certificate could name.
#[test]
fn clients_use_mutual_tls_over_a_unix_socket() {
    let (files, data) = (Certificates::new("client-unix-cert"), new_data_dir("client-unix-cert-data"));
    let socket = files.files.path("client.sock");
    let file = |flag: &str, name: &str| format!("--{flag}={}", files.files.path(name).display());
    let flags = [
        format!("--listen-client-urls=unixs://{}", socket.display()),
        format!("--advertise-client-urls=unixs://{}", socket.display()),
        file("cert-file", "infra0.crt"),
        file("key-file", "infra0.key"),
        file("trusted-ca-file", "ca.pem"),
        "--client-cert-auth".to_owned(),
    ];
    let member = spawn(&data, &flags.each_ref().map(String::as_str));
    member.wait_until_ready();
    let client = Settings { insecure_skip_verify: true, alpn: vec![b"h2".to_vec()], ..files.dialing(1) };
    block_on(put_at(&socket, Some(Arc::new(Source::open(client).unwrap()))));
    member.stop();
}

async fn put_at(path: &Path, tls: Option<Arc<Source>>) {
    let socket = UnixStream::connect(path).await.unwrap();
    let client = match tls {
        None => Client::over(socket).await,
        Some(source) => {
            let connector = TlsConnector::from(source.current(Instant::now()).client);
            let name = "localhost".try_into().unwrap();
            Client::over(connector.connect(name, socket).await.unwrap()).await
        }
    };
    client.unwrap().try_put("key").await.unwrap();
}

#[test]
fn clients_connect_over_unix_sockets() {
    let (files, data) = (Files::new("client-unix"), new_data_dir("client-unix-data"));
    let (plain, secure) = (files.path("plain.sock"), files.path("secure.sock"));
    // A stale socket file does not prevent the bind.
    drop(std::os::unix::net::UnixListener::bind(&plain).unwrap());
    let urls = format!("unix://{},unixs://{}", plain.display(), secure.display());
    let both = ["--listen-client-urls", "--advertise-client-urls"].map(|flag| format!("{flag}={urls}"));
    let member = spawn(&data, &[&both[0], &both[1], "--auto-tls", "--trilith-io-threads=2"]);
    member.wait_until_ready();
    let source = Source::open(Settings {
        insecure_skip_verify: true,
        alpn: vec![b"h2".to_vec()],
        ..Settings::default()
    });
    let source = Arc::new(source.unwrap());
    block_on(async {
        for _ in 0..3 {
            put_at(&plain, None).await;
            put_at(&secure, Some(source.clone())).await;
        }
    });
    member.stop();
    assert!(!plain.exists() && !secure.exists());
    let taken = files.put("taken", "x");
    let urls = format!("unix://{}", taken.display());
    let both = ["--listen-client-urls", "--advertise-client-urls"].map(|flag| format!("{flag}={urls}"));
    let (code, lines) = spawn(&data, &[&both[0], &both[1]]).wait();
    assert_eq!(code, Some(1));
    let expected = format!("listen unix {}: bind: ", taken.display());
    assert!(lines.iter().any(|line| line.contains(&expected)), "{lines:#?}");
    assert_eq!(std::fs::read(&taken).unwrap(), b"x");
}
