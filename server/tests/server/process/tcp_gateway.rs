//! `etcd gateway` as a process (R9): who gets a connection, and what it says when it cannot start.

use std::io::{Read, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::process::{Command, Output};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread::JoinHandle;

use trilith_testkit::free_address;

use crate::support::{Member, spawn_command};

/// Answers what it is sent with its name before it, connection after connection, until it is told to end.
struct Endpoint {
    address: SocketAddr,
    served: Arc<AtomicUsize>,
    thread: JoinHandle<()>,
}

const END: &[u8] = b"end";

fn endpoint(name: &'static str, address: SocketAddr) -> Endpoint {
    let listener = TcpListener::bind(address).unwrap();
    let served = Arc::new(AtomicUsize::new(0));
    let counted = served.clone();
    let thread = std::thread::spawn(move || {
        for stream in listener.incoming() {
            let mut stream = stream.unwrap();
            let mut said = Vec::new();
            stream.read_to_end(&mut said).unwrap();
            if said == END {
                return;
            }
            // The gateway also dials only to see whether somebody is there.
            if !said.is_empty() {
                counted.fetch_add(1, Ordering::Relaxed);
                stream.write_all(&[name.as_bytes(), &said].concat()).unwrap();
            }
        }
    });
    Endpoint { address, served, thread }
}

impl Endpoint {
    fn end(self) {
        TcpStream::connect(self.address).unwrap().write_all(END).unwrap();
        self.thread.join().unwrap();
    }
}

/// Says something through the gateway; the answer, empty when nobody could be reached.
fn ask(gateway: &Member, said: &[u8]) -> String {
    let mut stream = TcpStream::connect(gateway.address).unwrap();
    let mut answer = String::new();
    // A gateway without endpoints closes at once.
    if stream.write_all(said).and_then(|()| stream.shutdown(Shutdown::Write)).is_ok() {
        let _ = stream.read_to_string(&mut answer);
    }
    answer
}

fn gateway(flags: &[&str]) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_etcd"));
    // Flags may stand on both sides of the command; the first one has its value in the same argument.
    let (before, after) = flags.split_at(1);
    command.env_clear().arg("gateway").args(before).arg("start").args(after);
    command
}

#[test]
fn r9_connections_go_to_who_can_be_reached() {
    let (a, b) = (endpoint("a", free_address()), endpoint("b", free_address()));
    let (listen, at_b) = (free_address(), b.address);
    let listed = format!("http://{},{}", a.address, b.address);
    let command =
        gateway(&[&format!("--listen-addr={listen}"), "--endpoints", &listed, "--retry-delay=100ms"]);
    let gateway = spawn_command(command, listen);
    gateway.wait_for("ready to proxy client requests");
    let long = vec![b'x'; 1 << 20];
    for _ in 0..3 {
        let mut answers = [ask(&gateway, b"1"), ask(&gateway, &long)];
        answers.sort_by_key(String::len);
        let names: String = answers.iter().map(|answer| &answer[..1]).collect();
        assert!(names == "ab" || names == "ba", "in turn: {names}");
        assert_eq!((answers[0].len(), answers[1].len()), (2, 1 + long.len()));
    }
    b.end();
    for _ in 0..4 {
        assert_eq!(ask(&gateway, b"2"), "a2", "it moves on");
    }
    let b = endpoint("b", at_b);
    gateway.wait_for("activated\"");
    for _ in 0..4 {
        ask(&gateway, b"3");
    }
    assert_eq!(b.served.load(Ordering::Relaxed), 2, "it gets its share again");
    a.end();
    b.end();
    assert_eq!(ask(&gateway, b"4"), "", "nobody is there");
}

/// The texts, and where they go, are those of a real etcd.
#[test]
fn what_cannot_start_says_why() {
    let taken = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = taken.local_addr().unwrap().to_string();
    let in_use = format!("listen tcp {address}: bind: Address already in use (os error 98)\n");
    for (flags, out, err) in [
        (&["--listen-addr=127.0.0.1"][..], "failed to validate listen address: 127.0.0.1\n", ""),
        (
            &["--endpoints=127.0.0.1:23790"],
            "SRV or endpoint (127.0.0.1:23790->127.0.0.1:23790) should not resolve to the gateway listen addr \
             (127.0.0.1:23790)\n",
            "",
        ),
        (&["--endpoints="], "no endpoints found\n", ""),
        (&[&format!("--listen-addr={address}")], "", &in_use),
    ] {
        let Output { status, stdout, stderr } = gateway(flags).output().unwrap();
        let (stdout, stderr) = (String::from_utf8(stdout).unwrap(), String::from_utf8(stderr).unwrap());
        assert_eq!((status.code(), &*stdout, &*stderr), (Some(1), out, err), "{flags:?}");
    }
}
