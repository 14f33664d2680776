//! Starts proxies and reads their pages.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::ops::Deref;
use std::process::Command;

use trilith_testkit::free_address;

use crate::support::peers::{HttpResponse, parse};
use crate::support::{Member, WAIT_TIMEOUT, etcd_binary, spawn_command};

/// A running proxy. Dropping it kills the process.
pub(crate) struct ProxyProcess(Member);

/// The command of a proxy that listens at `address` and advertises it.
pub(super) fn command(address: SocketAddr, endpoints: &[String], flags: &[&str]) -> Command {
    let mut command = Command::new(etcd_binary());
    command.env_clear().args(["grpc-proxy", "start", "--endpoints", &endpoints.join(",")]);
    command.arg(format!("--listen-addr={address}")).arg(format!("--advertise-client-url={address}"));
    command.args(flags);
    command
}

impl ProxyProcess {
    /// Starts a proxy and waits until it serves.
    pub(crate) fn start(endpoints: &[String], flags: &[&str]) -> ProxyProcess {
        let address = free_address();
        let process = spawn_command(command(address, endpoints, flags), address);
        process.wait_for("started gRPC proxy");
        ProxyProcess(process)
    }

    pub(crate) fn address(&self) -> SocketAddr {
        self.0.address
    }

    /// A value at `/proxy/metrics`. `name` includes the labels, if there are any.
    pub(super) fn metric(&self, name: &str) -> f64 {
        let text = page(self.address(), "/proxy/metrics").text();
        let value = text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
        value.unwrap_or_else(|| panic!("no {name} in {text}")).parse().unwrap()
    }

    /// Shuts the proxy down gracefully.
    pub(super) fn stop(self) {
        self.0.stop();
    }
}

impl Deref for ProxyProcess {
    type Target = Member;

    fn deref(&self) -> &Member {
        &self.0
    }
}

/// Fetches a page of a proxy or a member. Blocks the thread.
pub(crate) fn page(address: SocketAddr, path: &str) -> HttpResponse {
    let mut socket = TcpStream::connect(address).unwrap();
    socket.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
    socket.write_all(format!("GET {path} HTTP/1.0\r\n\r\n").as_bytes()).unwrap();
    let mut read = Vec::new();
    socket.read_to_end(&mut read).unwrap();
    parse(&read)
}
