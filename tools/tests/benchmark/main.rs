//! Runs `benchmark` and `etcdctl check` against real etcd, and compares their reports with what the server saw.
#![cfg(test)]

mod check;
mod commands;

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use trilith_testkit::{Launcher, Process, TempDir, free_address, real_etcd};

const BENCHMARK: &str = env!("CARGO_BIN_EXE_benchmark");
const ETCDCTL: &str = env!("CARGO_BIN_EXE_etcdctl");

/// A member that serves clients with and without TLS. Tools run in its directory, which has `cert.pem`.
struct Server {
    process: Process,
    dir: TempDir,
    plain: SocketAddr,
    tls: SocketAddr,
}

impl Server {
    fn start() -> Server {
        let (dir, plain, tls, peer) = (TempDir::new("load"), free_address(), free_address(), free_address());
        let identity = rcgen::generate_simple_self_signed([tls.ip().to_string()]).unwrap();
        std::fs::write(dir.join("cert.pem"), identity.cert.pem()).unwrap();
        std::fs::write(dir.join("key.pem"), identity.signing_key.serialize_pem()).unwrap();
        let mut command = Launcher::new(real_etcd("etcd").unwrap(), &dir.join("data"), plain).alone(peer);
        command.current_dir(&*dir);
        command.arg(format!("--listen-client-urls=http://{plain},https://{tls}"));
        command.args(["--cert-file=cert.pem", "--key-file=key.pem", "--unsafe-no-fsync"]);
        let server = Server { process: Process::spawn(command), dir, plain, tls };
        wait_until(|| finish(server.spawn(ETCDCTL, "get a")).0 == 0);
        server
    }

    fn spawn(&self, program: &str, line: &str) -> Child {
        let endpoints =
            if line.contains("--endpoints") { String::new() } else { format!("--endpoints={}", self.plain) };
        spawn(&self.dir, program, &format!("{line} {endpoints}"))
    }

    fn run(&self, program: &str, line: &str) -> String {
        let (code, out, err) = finish(self.spawn(program, line));
        assert!(code == 0 && err.is_empty() && !out.contains("Error distribution"), "{line}: {out}{err}");
        out
    }

    fn metric(&self, start: &str) -> u64 {
        let (mut socket, mut text) = (TcpStream::connect(self.plain).unwrap(), String::new());
        socket.write_all(b"GET /metrics HTTP/1.0\r\n\r\n").unwrap();
        socket.read_to_string(&mut text).unwrap();
        let line = text.lines().find(|line| line.starts_with(start));
        line.map_or(0, |line| line.rsplit(' ').next().unwrap().parse().unwrap())
    }

    fn calls(&self, method: &str) -> u64 {
        self.metric(&format!("grpc_server_started_total{{grpc_method=\"{method}\""))
    }

    fn puts(&self) -> u64 {
        self.metric("etcd_mvcc_put_total")
    }
}

fn spawn(dir: &std::path::Path, program: &str, line: &str) -> Child {
    let mut command = Command::new(program);
    command.args(line.split_whitespace()).current_dir(dir).env_clear();
    command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap()
}

/// The exit code, standard output and standard error.
fn finish(child: Child) -> (i32, String, String) {
    let (output, text) = (child.wait_with_output().unwrap(), |bytes| String::from_utf8(bytes).unwrap());
    (output.status.code().unwrap(), text(output.stdout), text(output.stderr))
}

fn wait_until(done: impl Fn() -> bool) {
    let started = Instant::now();
    while !done() {
        assert!(started.elapsed() < Duration::from_secs(60), "timed out");
    }
}
