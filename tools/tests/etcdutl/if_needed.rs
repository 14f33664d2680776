//! `--if-needed` leaves out a restore only for peers that show themselves to be members.

use std::io::{Read, Write};
use std::net::TcpListener;

use trilith_testkit::free_address;

use super::restores::{Host, ready};
use super::*;

/// Listens like the sidecar of a member that is down, for one connection.
fn sidecar(scheme: &str, reply: &'static str) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("{scheme}://{}", listener.local_addr().unwrap());
    std::thread::spawn(move || {
        let (mut stream, _) = listener.accept().unwrap();
        let _ = stream.read(&mut [0; 4096]);
        let _ = stream.write_all(reply.as_bytes());
    });
    url
}

fn restore_beside(host: &Host, [one, other]: &[String; 2], flags: &str, code: i32) -> String {
    let cluster = format!("default=http://localhost:2380,one={one},other={other}");
    let line =
        format!("snapshot restore {SNAPSHOT} --if-needed --data-dir d --initial-cluster {cluster} {flags}");
    host.run(ETCDUTL, &line, code)
}

#[test]
fn a_proxy_that_accepts_connections_is_not_a_running_member() {
    for scheme in ["http", "https"] {
        for reply in ["", "HTTP/1.0 503 Service Unavailable\r\n\r\n", "HTTP/1.0 200 OK\r\n\r\n[]"] {
            let peers = [sidecar(scheme, reply), sidecar(scheme, reply)];
            let output = restore_beside(&Host::new(), &peers, "", 0);
            assert!(output.contains("restored snapshot"), "{scheme}, {reply:?}: {output}");
        }
    }
}

#[test]
fn the_question_to_the_peers_ignores_the_proxy_of_the_environment() {
    let proxy = TcpListener::bind("127.0.0.1:0").unwrap();
    proxy.set_nonblocking(true).unwrap();

    // Go never uses a proxy for a loopback address. This one reaches the same host.
    let port = free_address().port();
    let cluster = format!("default=http://localhost:2380,one=http://0.0.0.0:{port}");
    let variable = format!("NO_PROXY= no_proxy= HTTP_PROXY=http://{}", proxy.local_addr().unwrap());
    let line = format!("snapshot restore {SNAPSHOT} --if-needed --data-dir d --initial-cluster {cluster}");
    Host::new().run("/usr/bin/env", &format!("{variable} {ETCDUTL} {line}"), 0);
    assert_eq!(proxy.accept().unwrap_err().kind(), std::io::ErrorKind::WouldBlock);
}

#[test]
fn members_that_want_a_certificate_count_with_and_without_one() {
    let host = Host::new();
    let pair = rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()]).unwrap();
    let pem = path_in(&host.dir, "peer.pem");
    std::fs::write(&pem, pair.cert.pem() + &pair.signing_key.serialize_pem()).unwrap();
    let tls = format!("--peer-cert-file {pem} --peer-key-file {pem} --peer-trusted-ca-file {pem}");

    let urls = [(); 2].map(|()| format!("https://127.0.0.1:{}", free_address().port()));
    let _members = urls.each_ref().map(|url| {
        let peer = Host::new();
        let flags =
            format!("--listen-peer-urls {url} --initial-advertise-peer-urls {url} --initial-cluster m={url}");
        (ready(peer.spawn(&format!("{flags} {tls}"))), peer)
    });

    // An unfinished restore would keep the member from joining.
    host.run(ETCDUTL, &format!("snapshot restore {SNAPSHOT} --data-dir d"), 0);
    host.rename("d/member/snap/db", "d/member/snap/db.restore");
    for flags in [tls.as_str(), ""] {
        let output = restore_beside(&host, &urls, flags, 0);
        assert!(output.contains("most members are running"), "{output}");
        assert_eq!(output.contains("is unknown"), flags.is_empty(), "{output}");
        assert!(
            ["d/member/snap", "d/member/wal"]
                .iter()
                .all(|dir| file_names(&path_in(&host.dir, dir)).is_empty())
        );
    }

    // The kernel accepts connections for a stalled member.
    let stalled = TcpListener::bind("127.0.0.1:0").unwrap();
    let peers = [urls[0].clone(), format!("https://{}", stalled.local_addr().unwrap())];
    for flags in [tls.as_str(), ""] {
        let output = restore_beside(&host, &peers, flags, 1);
        assert!(output.contains("cannot tell whether a restore is needed"), "{output}");
    }
    assert!(restore_beside(&host, &urls, "--peer-trusted-ca-file absent", 1).contains("cannot load"));
}

#[test]
fn an_empty_founder_that_has_never_had_a_leader_has_no_data() {
    let [host, ..] = Host::three();
    let member = host.spawn("");
    member.wait_for("opened the data directory");
    member.signal(rustix::process::Signal::TERM);
    member.wait();

    let line = host.restore_line(&format!("snapshot restore {SNAPSHOT} --if-needed --data-dir d"));
    let output = host.run(ETCDUTL, &line, 1);
    assert!(output.contains("not empty"), "{output}");
}
