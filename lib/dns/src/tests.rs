//! Tests the resolver against a mock name server, and against one that sends malformed answers.

use std::collections::BTreeMap;
use std::net::{IpAddr, UdpSocket};
use std::time::Duration;

use simple_dns::TYPE;
use simple_dns::rdata::RData;

use super::*;
use crate::testing::{Record, serve};

fn srv(name: &str, priority: u16, weight: u16, port: u16, target: &str) -> (String, Record) {
    (name.to_owned(), Record::Srv(priority, weight, port, target.to_owned()))
}

fn address(name: &str, ip: &str) -> (String, Record) {
    (name.to_owned(), Record::Address(ip.parse().unwrap()))
}

#[test]
fn finds_instances_and_addresses() {
    let server = serve(vec![
        srv("_etcd-server._tcp.example.com", 2, 0, 2380, "c.example.com."),
        srv("_etcd-server._tcp.example.com", 1, 9, 2381, "b.example.com"),
        address("b.example.com", "10.0.0.2"),
        address("b.example.com", "::2"),
        address("six.example.com", "::6"),
        ("broken.example.com".to_owned(), Record::Fail),
    ]);
    let resolver = Resolver::with_servers(vec![server]);
    let found = resolver.srv("etcd-server", "example.com").unwrap();
    let found: Vec<_> = found.iter().map(|srv| (srv.port, srv.target.as_str())).collect();
    assert_eq!(found, [(2381, "b.example.com"), (2380, "c.example.com")]);
    let lookup =
        |host: &str| resolver.addresses(host).map(|found| format!("{found:?}")).map_err(|e| e.to_string());
    assert_eq!(lookup("B.example.com").unwrap(), "[10.0.0.2, ::2]");
    assert_eq!(lookup("six.example.com").unwrap(), "[::6]");
    assert_eq!(lookup("127.0.0.9").unwrap(), "[127.0.0.9]");
    assert_eq!(lookup("localhost").unwrap(), "[127.0.0.1]");
    assert_eq!(
        lookup("none.example.com").unwrap_err(),
        format!("lookup none.example.com on {server}: no such host")
    );
    assert_eq!(
        lookup("broken.example.com").unwrap_err(),
        format!("lookup broken.example.com on {server}: server misbehaving")
    );
    for bad in ["", ".", &"x".repeat(64), &"x.".repeat(200)] {
        assert_eq!(lookup(bad).unwrap_err(), format!("lookup {bad}: no such host"));
    }
}

#[test]
fn finds_all_names_of_an_address() {
    let name = |address: &str, name: &str| (address.to_owned(), Record::Name(name.to_owned()));
    let six = "1.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.8.b.d.0.1.0.0.2.ip6.arpa";
    let server = serve(vec![
        name("4.3.2.10.in-addr.arpa", "etcd-0.peers.example.com"),
        name("4.3.2.10.in-addr.arpa", "10-2-3-4.Clients.example.com"),
        name(six, "six.example.com"),
    ]);
    let resolver = Resolver::with_servers(vec![server]);
    let lookup = |address: &str| resolver.names(address.parse().unwrap());
    assert_eq!(lookup("10.2.3.4").unwrap(), ["etcd-0.peers.example.com", "10-2-3-4.clients.example.com"]);
    assert_eq!(lookup("2001:db8::1").unwrap(), ["six.example.com"]);
    assert!(matches!(lookup("10.2.3.5"), Err(LookupError::NoSuchHost { .. })));
}

#[test]
fn a_truncated_answer_is_retried_over_tcp() {
    let target = |n| format!("member-{n}.a-rather-long-name.example.com");
    let zone = (0..100).map(|n| srv("_x._tcp.example.com", 0, 0, n, &target(n))).collect();
    let found = Resolver::with_servers(vec![serve(zone)]).srv("x", "example.com").unwrap();
    let ports: std::collections::BTreeSet<u16> = found.iter().map(|srv| srv.port).collect();
    assert_eq!(ports, (0..100).collect());
    assert!(found.iter().all(|srv| srv.target == target(srv.port)));
}

#[test]
fn the_next_server_is_queried_after_a_timeout() {
    let silent = UdpSocket::bind("127.0.0.1:0").unwrap();
    let silent_address = silent.local_addr().unwrap();
    let server = serve(vec![address("a.example.com", "10.0.0.1")]);
    let short = Duration::from_millis(50);
    let resolver = Resolver::with_servers(vec![silent_address, server]).with_timeout(Duration::from_secs(1));
    assert_eq!(resolver.addresses("a.example.com").unwrap(), ["10.0.0.1".parse::<IpAddr>().unwrap()]);
    let resolver = Resolver::with_servers(vec![silent_address]).with_timeout(short);
    let error = resolver.addresses("a.example.com").unwrap_err().to_string();
    assert_eq!(error, format!("lookup a.example.com on {silent_address}: i/o timeout"));
}

/// Before each correct answer, the server sends one that is truncated at any byte, has any byte changed, or has
/// trailing garbage. The resolver must return an answer or a lookup error, and mostly still find the correct address.
#[test]
fn malformed_answers_are_ignored_or_reported() {
    let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
    let server = socket.local_addr().unwrap();
    let mut round = 0;
    let rounds = std::thread::spawn(move || {
        let mut buffer = [0; 512];
        while let Ok((len, from)) = socket.recv_from(&mut buffer) {
            if &buffer[..len] == b"end" {
                break;
            }
            // One record A, pointing back to the name of the question.
            let mut good = buffer[..len].to_vec();
            good[2] |= 0x80;
            good[7] = 1;
            good.extend_from_slice(&[0xc0, 12, 0, 1, 0, 1, 0, 0, 0, 60, 0, 4, 10, 0, 0, 1]);
            let mut bad = good.clone();
            match round % 3 {
                0 => bad.truncate(round % good.len()),
                1 => bad[round % good.len()] ^= 0xff,
                _ => bad.splice(len.., [0xc0, len as u8].repeat(round % 100)).for_each(drop),
            }
            round += 1;
            socket.send_to(&bad, from).unwrap();
            socket.send_to(&good, from).unwrap();
        }
        round
    });
    let resolver = Resolver { attempts: 1, ..Resolver::with_servers(vec![server]) }
        .with_timeout(Duration::from_millis(200));
    let mut correct = 0;
    for _ in 0..300 {
        let extract = |data: &RData<'_>| match data {
            RData::A(a) => Some(IpAddr::from(a.address.to_be_bytes())),
            _ => None,
        };
        match resolver.lookup("a.example.com", TYPE::A, extract) {
            Ok(found) => correct += usize::from(found == ["10.0.0.1".parse::<IpAddr>().unwrap()]),
            Err(error) => assert!(error.to_string().starts_with("lookup a.example.com on "), "{error}"),
        }
    }
    UdpSocket::bind("127.0.0.1:0").unwrap().send_to(b"end", server).unwrap();
    assert_eq!(rounds.join().unwrap(), 300);
    assert!(correct > 100, "{correct}");
}

#[test]
fn instances_come_first_in_proportion_to_their_weight() {
    let one = |port, priority, weight| Srv { priority, weight, port, target: "t".to_owned() };
    let all = vec![one(1, 0, 30), one(2, 0, 10), one(3, 0, 0), one(4, 9, 99)];
    let mut first: BTreeMap<u16, u32> = BTreeMap::new();
    for draw in 0..41 {
        let mut draws = [draw, 0, 0, 0].into_iter();
        let ordered = crate::srv::by_priority_and_weight(all.clone(), |bound| draws.next().unwrap() % bound);
        let mut ports: Vec<u16> = ordered.iter().map(|srv| srv.port).collect();
        *first.entry(ports[0]).or_default() += 1;
        assert_eq!(ports[3], 4, "the higher number comes last");
        ports.sort_unstable();
        assert_eq!(ports, [1, 2, 3, 4]);
    }
    assert_eq!(first, BTreeMap::from([(1, 30), (2, 10), (3, 1)]));
}
