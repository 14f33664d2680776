//! Probes of supervisors and load balancers: those that half-close, and those that come before the member is open.

use std::io::{Read, Write};
use std::net::{Shutdown, SocketAddr, TcpStream};

use rustix::fs::{CWD, FileType, Mode, mknodat};
use trilith_testkit::free_address;

use crate::support::cluster::{Cluster, put};
use crate::support::peers::parse;
use crate::support::{WAIT_TIMEOUT, block_on, new_data_dir, spawn};

/// Sends a request, closes the sending side, and reads until the server closes.
fn exchange(address: SocketAddr, request: &str) -> Vec<u8> {
    let mut socket = TcpStream::connect(address).unwrap();
    socket.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
    socket.write_all(request.as_bytes()).unwrap();
    socket.shutdown(Shutdown::Write).unwrap();
    let mut response = Vec::new();
    socket.read_to_end(&mut response).unwrap();
    response
}

fn probe(address: SocketAddr, path: &str) -> (u16, String) {
    let response = parse(&exchange(address, &format!("GET {path} HTTP/1.1\r\nHost: x\r\n\r\n")));
    (response.code, response.text().trim_end().to_owned())
}

#[test]
fn a_probe_that_closes_its_sending_side_is_answered() {
    let monitoring = free_address();
    let cluster = Cluster::start("half-close", 1, &[&format!("--listen-metrics-urls=http://{monitoring}")]);
    let (client, peer) = (cluster.client(0), cluster.launches[0].peer);
    for _ in 0..10 {
        for path in ["/health", "/readyz", "/metrics"] {
            assert_eq!([client, monitoring].map(|address| probe(address, path).0), [200, 200], "{path}");
        }
        assert_eq!(["/version", "/members"].map(|path| probe(peer, path).0), [200, 200]);
    }

    // The connection ends after an incomplete request too, and a watch ends with its client.
    let page = "GET /livez HTTP/1.1\r\nHost: x\r\n\r\n";
    let body = r#"{"create_request":{"key":"aw=="}}"#;
    let watch = format!("POST /v3/watch HTTP/1.1\r\nHost: x\r\nContent-Length: {}\r\n\r\n{body}", body.len());
    for next in ["GET /li", &watch] {
        assert!(exchange(client, &format!("{page}{next}")).starts_with(b"HTTP/1.1 200"));
    }
}

/// Checks the probes of all releases of kubeadm.
fn assert_alive_but_not_ready(address: SocketAddr, reason: &str) {
    let healthy = r#"{"health":"true","reason":""}"#.to_owned();
    let unhealthy = format!(r#"{{"health":"false","reason":"STARTING: {reason}"}}"#);
    for (path, expected) in [
        ("/livez", (200, "ok".to_owned())),
        ("/livez?verbose", (200, format!("[+]startup in progress: {reason}\nok"))),
        ("/health?exclude=NOSPACE&serializable=true", (200, healthy)),
        ("/readyz", (503, format!("[-]startup failed: still {reason}"))),
        ("/readyz/serializable_read", (503, format!("[-]startup failed: still {reason}"))),
        ("/health", (503, unhealthy.clone())),
        ("/health?serializable=false", (503, unhealthy)),
        ("/metrics", (503, format!("starting: {reason}"))),
        ("/version", (404, "404 page not found".to_owned())),
    ] {
        assert_eq!(probe(address, path), expected, "{path}");
    }
}

#[test]
fn probes_are_answered_during_a_conversion() {
    let dir = new_data_dir("probes-conversion");
    let archive = include_bytes!("../../../../tests/stores/etcd-3.7.4-killed.tar.zst");
    for (name, content) in trilith_testkit::unpack(archive) {
        std::fs::create_dir_all(dir.join(&name).parent().unwrap()).unwrap();
        std::fs::write(dir.join(&name), content).unwrap();
    }
    // The conversion blocks when it opens this pipe as etcd's newest snapshot file.
    let pipe = dir.join("member/snap/0000000000000003-00000000000000ca.snap");
    std::fs::remove_file(&pipe).unwrap();
    mknodat(CWD, &pipe, FileType::Fifo, Mode::RWXU, 0).unwrap();
    let monitoring = free_address();
    let member = spawn(&dir, &[&format!("--listen-metrics-urls=http://{monitoring}")]);
    member.wait_for("converting etcd's database");
    assert_alive_but_not_ready(monitoring, "converting etcd's database");

    let _writer = std::fs::File::options().write(true).open(&pipe).unwrap();
    member.wait_until_ready();
    assert_eq!(["/livez", "/readyz", "/health", "/metrics"].map(|path| probe(monitoring, path).0), [200; 4]);
    member.stop();
}

#[test]
fn probes_are_answered_during_a_repair() {
    let mut cluster = Cluster::start("probes-repair", 2, &[]);
    block_on(put(cluster.client(0), "key", "value")).unwrap();
    (0..2).for_each(|at| cluster.kill(at));
    std::fs::write(cluster.launches[0].data_dir().join("member/snap/db"), [7; 1 << 16]).unwrap();

    let (monitoring, socket) = (free_address(), cluster.launches[0].data_dir().join("socket"));
    let urls = format!("--listen-metrics-urls=http://{monitoring},unix://{}", socket.display());
    let member = cluster.spawn(0, &[&urls, "--election-timeout=5000"]);
    member.wait_for("no peer can repair the data directory yet");
    assert_alive_but_not_ready(monitoring, "repairing the data directory from a peer");
    assert!(socket.exists());
    member.stop();
    assert!(!socket.exists());
}
