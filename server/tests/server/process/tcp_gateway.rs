//! `etcd gateway` as a process: load balancing, failover and startup errors.

use std::io::{Read, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::process::{Command, Output};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread::JoinHandle;

use trilith_testkit::free_address;

use crate::support::{Member, WAIT_TIMEOUT, spawn_command};

/// A TCP server that echoes each request, prefixed with its name, until it receives [`END`].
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
            let mut request = Vec::new();
            stream.read_to_end(&mut request).unwrap();
            if request == END {
                return;
            }
            // The gateway's liveness probes send nothing.
            if !request.is_empty() {
                counted.fetch_add(1, Ordering::Relaxed);
                stream.write_all(&[name.as_bytes(), &request].concat()).unwrap();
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

/// Sends bytes through the gateway. The response is empty if no endpoint is reachable.
fn exchange(gateway: &Member, request: &[u8]) -> String {
    let mut stream = TcpStream::connect(gateway.address).unwrap();
    let mut response = String::new();
    // A gateway without endpoints closes at once.
    if stream.write_all(request).and_then(|()| stream.shutdown(Shutdown::Write)).is_ok() {
        let _ = stream.read_to_string(&mut response);
    }
    response
}

fn gateway(flags: &[&str]) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_etcd"));
    // Flags may precede or follow the subcommand. The first flag must have the form `--name=value`.
    let (before, after) = flags.split_at(1);
    command.env_clear().arg("gateway").args(before).arg("start").args(after);
    command
}

#[test]
fn connections_go_to_reachable_endpoints() {
    let (a, b) = (endpoint("a", free_address()), endpoint("b", free_address()));
    let (listen, at_b) = (free_address(), b.address);
    let listed = format!("http://{},{}", a.address, b.address);
    let command =
        gateway(&[&format!("--listen-addr={listen}"), "--endpoints", &listed, "--retry-delay=100ms"]);
    let gateway = spawn_command(command, listen);
    gateway.wait_for("ready to proxy client requests");
    let long = vec![b'x'; 1 << 20];
    for _ in 0..3 {
        let mut responses = [exchange(&gateway, b"1"), exchange(&gateway, &long)];
        responses.sort_by_key(String::len);
        let names: String = responses.iter().map(|response| &response[..1]).collect();
        assert!(names == "ab" || names == "ba", "in turn: {names}");
        assert_eq!((responses[0].len(), responses[1].len()), (2, 1 + long.len()));
    }
    b.end();
    for _ in 0..4 {
        assert_eq!(exchange(&gateway, b"2"), "a2", "the gateway fails over");
    }
    let b = endpoint("b", at_b);
    gateway.wait_for("activated\"");
    for _ in 0..4 {
        exchange(&gateway, b"3");
    }
    assert_eq!(b.served.load(Ordering::Relaxed), 2, "it gets its share again");
    a.end();
    b.end();
    assert_eq!(exchange(&gateway, b"4"), "", "no endpoint is reachable");
}

#[test]
fn clients_beyond_the_soft_limit_of_open_files_are_served() {
    let (member, listen) = (TcpListener::bind("127.0.0.1:0").unwrap(), free_address());
    let mut command = Command::new("/bin/sh");
    command.env_clear().args(["-c", "ulimit -Sn 32; exec \"$0\" \"$@\"", env!("CARGO_BIN_EXE_etcd")]);
    command.args(["gateway", "start", &format!("--listen-addr={listen}")]);
    command.arg(format!("--endpoints={}", member.local_addr().unwrap()));
    let gateway = spawn_command(command, listen);
    gateway.wait_for("ready to proxy client requests");

    // Greets each connection, and keeps it open.
    std::thread::spawn(move || {
        let mut open = Vec::new();
        for mut stream in member.incoming().flatten() {
            stream.write_all(b"!").unwrap();
            open.push(stream);
        }
    });
    let clients: Vec<_> = (0..40).map(|_| TcpStream::connect(listen).unwrap()).collect();
    for mut client in &clients {
        client.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
        client.read_exact(&mut [0]).unwrap();
    }
}

/// The texts and their output streams match etcd's.
#[test]
fn startup_errors_name_the_cause() {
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
