//! A blocking client of the v2 API, and a look at the v3 keys behind it.

use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::time::{Duration, Instant};

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use prost::Message;
use serde_json::Value;
use trilith_proto::etcdserverpb as pb;
use trilith_testkit::TempDir;
use trilith_testkit::grpc::path;

use crate::support::{Client, Member, WAIT_TIMEOUT, block_on, new_data_dir, start};

/// The metric that counts the events sent to v3 watchers.
pub(super) const V3_EVENTS: &str = "etcd_debugging_mvcc_events_total";

/// A member with `--enable-v2`, a client of it, and its data directory.
pub(super) fn start_v2(name: &str, flags: &[&str]) -> (Member, V2, TempDir) {
    let dir = new_data_dir(name);
    let member = start(&dir, &[&["--enable-v2", "--unsafe-no-fsync"], flags].concat());
    let client = V2::new(member.address);
    (member, client, dir)
}

/// Sends each request on a new connection.
#[derive(Debug, Clone)]
pub(super) struct V2 {
    pub(super) address: SocketAddr,
    headers: String,
}

impl V2 {
    pub(super) fn new(address: SocketAddr) -> V2 {
        V2 { address, headers: String::new() }
    }

    pub(super) fn with_header(&self, name: &str, value: &str) -> V2 {
        V2 { headers: format!("{}{name}: {value}\r\n", self.headers), ..self.clone() }
    }

    /// `pair` is `name:password`.
    pub(super) fn as_user(&self, pair: &str) -> V2 {
        self.with_header("Authorization", &format!("Basic {}", STANDARD.encode(pair)))
    }

    /// Sends a request, and reads the headers of its response.
    pub(super) fn open(&self, method: &str, target: &str, body: &str) -> Open {
        self.announce(method, target, body.len(), body)
    }

    /// Like [`V2::open`], with any `Content-Length`.
    pub(super) fn announce(&self, method: &str, target: &str, len: usize, body: &str) -> Open {
        let mut headers = self.headers.clone();
        let form = "application/x-www-form-urlencoded";
        for (name, default) in [("Host", &*self.address.to_string()), ("Content-Type", form)] {
            if !headers.contains(name) {
                headers += &format!("{name}: {default}\r\n");
            }
        }

        let mut socket = TcpStream::connect(self.address).unwrap();
        socket.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
        let head = format!(
            "{method} {target} HTTP/1.1\r\n{headers}Content-Length: {len}\r\nConnection: close\r\n\r\n"
        );
        socket.write_all((head + body).as_bytes()).unwrap();

        let mut input = BufReader::new(socket);
        let lines = input.by_ref().lines().map(Result::unwrap).take_while(|line| !line.is_empty());
        let mut lines: Vec<String> = lines.collect();
        let status = lines.remove(0).split(' ').nth(1).unwrap().parse().unwrap();
        Open { reply: Reply { status, headers: lines, body: String::new() }, input, unread: Vec::new() }
    }

    pub(super) fn send(&self, method: &str, target: &str, body: &str) -> Reply {
        self.open(method, target, body).finish()
    }

    /// `target` is a path below `/v2/keys`, with its query.
    pub(super) fn get(&self, target: &str) -> Reply {
        self.send("GET", &format!("/v2/keys{target}"), "")
    }

    pub(super) fn put(&self, target: &str, form: &str) -> Reply {
        self.send("PUT", &format!("/v2/keys{target}"), form)
    }

    pub(super) fn post(&self, target: &str, form: &str) -> Reply {
        self.send("POST", &format!("/v2/keys{target}"), form)
    }

    pub(super) fn delete(&self, target: &str) -> Reply {
        self.send("DELETE", &format!("/v2/keys{target}"), "")
    }

    /// Returns when the server has accepted the wait.
    pub(super) fn wait(&self, path: &str, query: &str) -> Open {
        let open = self.open("GET", &format!("/v2/keys{path}?wait=true&{query}"), "");
        assert!(open.reply.status == 200, "{:?}", open.finish());
        open
    }

    /// The paths in a recursive list.
    pub(super) fn tree(&self, path: &str) -> Vec<String> {
        self.get(&format!("{path}?recursive=true")).listed()
    }

    /// The value of a metric without labels.
    pub(super) fn metric(&self, name: &str) -> u64 {
        let page = self.send("GET", "/metrics", "").body;
        page.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' ')?.parse().ok()).unwrap()
    }
}

/// A response whose body is still arriving.
pub(super) struct Open {
    pub(super) reply: Reply,
    input: BufReader<TcpStream>,
    unread: Vec<u8>,
}

impl Open {
    /// Reads more of the body. Returns false at its end, and an error if it was aborted.
    fn read(&mut self) -> io::Result<bool> {
        if self.reply.header("Transfer-Encoding").is_none() {
            return Ok(self.input.read_to_end(&mut self.unread)? > 0);
        }
        let mut line = String::new();
        self.input.read_line(&mut line)?;
        let len = usize::from_str_radix(line.trim(), 16).map_err(|_| io::ErrorKind::UnexpectedEof)?;
        let mut chunk = vec![0; len + 2];
        self.input.read_exact(&mut chunk)?;
        self.unread.extend_from_slice(&chunk[..len]);
        Ok(len > 0)
    }

    pub(super) fn finish(mut self) -> Reply {
        while self.read().unwrap() {}
        Reply { body: String::from_utf8(self.unread).unwrap(), ..self.reply }
    }

    /// The next event of a wait.
    pub(super) fn event(&mut self) -> Value {
        loop {
            if let Some(end) = self.unread.iter().position(|byte| *byte == b'\n') {
                return serde_json::from_slice(&self.unread.drain(..=end).collect::<Vec<_>>()).unwrap();
            }
            assert!(self.read().unwrap(), "the body has ended");
        }
    }

    /// Whether a wait ends without an event, and without a proper end of its body.
    pub(super) fn is_aborted(&mut self) -> bool {
        self.read().is_err_and(|error| error.kind() == io::ErrorKind::UnexpectedEof)
    }
}

#[derive(Debug, Clone)]
pub(super) struct Reply {
    pub(super) status: u16,
    pub(super) headers: Vec<String>,
    pub(super) body: String,
}

impl Reply {
    pub(super) fn header(&self, name: &str) -> Option<&str> {
        self.headers.iter().find_map(|line| line.strip_prefix(name)?.strip_prefix(": "))
    }

    pub(super) fn json(&self) -> Value {
        serde_json::from_str(&self.body).unwrap_or_else(|error| panic!("{self:?}: {error}"))
    }

    /// The body of a success.
    #[track_caller]
    pub(super) fn ok(&self) -> Value {
        assert!(self.status < 300, "{self:?}");
        self.json()
    }

    /// The index of a successful write.
    #[track_caller]
    pub(super) fn index(&self) -> u64 {
        self.ok()["node"]["modifiedIndex"].as_u64().unwrap()
    }

    /// The HTTP status and the error code.
    pub(super) fn error(&self) -> (u16, u64) {
        (self.status, self.json()["errorCode"].as_u64().unwrap_or(0))
    }

    /// The paths below the node, in order. Those of directories end with a slash.
    pub(super) fn listed(&self) -> Vec<String> {
        fn walk(node: &Value, paths: &mut Vec<String>) {
            for child in node["nodes"].as_array().into_iter().flatten() {
                paths.push(format!("{}{}", text(&child["key"]), if child["dir"] == true { "/" } else { "" }));
                walk(child, paths);
            }
        }
        let mut paths = Vec::new();
        walk(&self.ok()["node"], &mut paths);
        paths
    }
}

pub(super) fn text(value: &Value) -> &str {
    value.as_str().unwrap_or("-")
}

/// An event as its action, its path, and the values of its node and its previous node.
pub(super) fn summary(event: &Value) -> String {
    let (node, previous) = (&event["node"], &event["prevNode"]);
    [&event["action"], &node["key"], &node["value"], &previous["value"]].map(text).join(" ")
}

/// Makes a v3 call.
pub(super) fn v3<R: Message + Default>(address: SocketAddr, method: &str, request: &impl Message) -> R {
    block_on(async { Client::connect(address).await.call(method, request).await })
}

/// Writes a node `count` times. The v3 API is faster.
pub(super) fn rewrite(address: SocketAddr, path: &str, record: &'static str, count: usize) {
    let request =
        pb::PutRequest { key: format!("/v2/keys{path}/").into(), value: record.into(), ..Default::default() };
    block_on(async {
        let client = Client::connect(address).await;
        for _ in 0..count {
            let _: pb::PutResponse = client.call(path::PUT, &request).await;
        }
    });
}

/// All v3 keys, and the number of leases.
pub(super) fn stored(address: SocketAddr) -> (Vec<String>, usize) {
    let all = pb::RangeRequest { key: "\0".into(), range_end: "\0".into(), ..Default::default() };
    let keys: pb::RangeResponse = v3(address, path::RANGE, &all);
    let leases: pb::LeaseLeasesResponse = v3(address, path::LEASE_LEASES, &pb::LeaseLeasesRequest {});
    (keys.kvs.iter().map(|kv| String::from_utf8_lossy(&kv.key).into_owned()).collect(), leases.leases.len())
}

/// Waits until `actual` returns the expected value.
#[track_caller]
pub(super) fn eventually<T: PartialEq + std::fmt::Debug>(expected: T, actual: impl Fn() -> T) {
    let deadline = Instant::now() + WAIT_TIMEOUT;
    while actual() != expected {
        assert!(Instant::now() < deadline, "expected {expected:?}, found {:?}", actual());
        std::thread::sleep(Duration::from_millis(20));
    }
}
