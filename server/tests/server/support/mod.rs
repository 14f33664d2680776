//! Test support: a member as a child process, and a small gRPC client for it.
#![allow(unreachable_pub, reason = "a module of test binaries")]

pub mod cluster;
pub mod io_threads;
pub mod peers;

use std::net::SocketAddr;
use std::ops::Deref;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use bytes::{Buf, Bytes, BytesMut};
use h2::client::SendRequest;
use h2::{RecvStream, SendStream};
use http::Request;
use prost::Message;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use trilith_proto::etcdserverpb::{PutRequest, PutResponse};
use trilith_testkit::{Process, TempDir, free_address, member_flags, real_etcd};

/// The exit status after a graceful shutdown on SIGTERM: the member raises the signal again when it is done.
pub const TERMINATED: Option<i32> = Some(143);
/// The limit on any wait. Generous, because the machine may be busy.
pub const WAIT_TIMEOUT: Duration = Duration::from_secs(60);

/// A temporary path that does not exist yet, so that the member creates the directory with its own permissions.
pub fn new_data_dir(name: &str) -> TempDir {
    let dir = TempDir::new(name);
    std::fs::remove_dir(&dir).unwrap();
    dir
}

/// A server process and its client address. Dropping it kills the process.
pub struct Member {
    process: Process,
    pub address: SocketAddr,
}

/// Starts a member on a data directory, without waiting until it is ready.
pub fn spawn(dir: &Path, flags: &[&str]) -> Member {
    spawn_with(dir, flags, &[])
}

/// Like [`spawn`], with environment variables.
pub fn spawn_with(dir: &Path, flags: &[&str], env: &[(&str, &str)]) -> Member {
    let address = free_address();
    let url = format!("http://{address}");
    let mut command = Command::new(env!("CARGO_BIN_EXE_etcd"));
    command
        .env_clear()
        .envs(env.iter().copied())
        .arg(format!("--data-dir={}", dir.display()))
        .args(["--listen-client-urls", &url, "--advertise-client-urls", &url])
        .arg("--listen-peer-urls=http://127.0.0.1:0")
        .arg(io_threads::flag())
        .args(flags);
    spawn_command(command, address)
}

/// Runs a command that serves clients at `address`.
pub fn spawn_command(command: Command, address: SocketAddr) -> Member {
    Member { process: Process::spawn(command), address }
}

/// Starts a real etcd as a single member and waits until it serves.
pub fn start_real_etcd(dir: &Path, flags: &[String]) -> Member {
    let (client, peer) = (free_address(), free_address());
    let mut command = Command::new(real_etcd("etcd").unwrap());
    command.args(member_flags("default", dir, client, peer));
    command.arg(format!("--initial-cluster=default=http://{peer}")).args(flags);
    let member = spawn_command(command, client);
    member.wait_for("ready to serve client requests");
    member
}

/// Starts a member and waits until it serves.
pub fn start(dir: &Path, flags: &[&str]) -> Member {
    let member = spawn(dir, flags);
    member.wait_for("ready to serve client requests");
    if !flags.iter().any(|flag| flag.contains("-listen-client-urls")) {
        io_threads::pass_over_main_thread(member.address);
    }
    member
}

impl Member {
    /// The process's resident anonymous memory, in bytes.
    pub fn anonymous_bytes(&self) -> u64 {
        self.memory("RssAnon:")
    }

    /// A line about memory from `/proc/PID/status`, in bytes.
    pub fn memory(&self, name: &str) -> u64 {
        let status = std::fs::read_to_string(format!("/proc/{}/status", self.id())).unwrap();
        let line = status.lines().find_map(|line| line.strip_prefix(name)).unwrap();
        line.trim().strip_suffix(" kB").unwrap().parse::<u64>().unwrap() << 10
    }

    /// The CPU time that the process has used, in clock ticks.
    pub fn cpu_ticks(&self) -> u64 {
        let stat = std::fs::read_to_string(format!("/proc/{}/stat", self.id())).unwrap();
        // The command name may contain spaces.
        let fields = stat.rsplit_once(") ").unwrap().1.split(' ');
        fields.skip(11).take(2).map(|ticks| ticks.parse::<u64>().unwrap()).sum()
    }

    /// Waits for the process to exit. See [`Process::wait`].
    pub fn wait(self) -> (Option<i32>, Vec<String>) {
        self.process.wait()
    }

    /// Shuts the member down gracefully.
    pub fn stop(self) {
        self.signal(rustix::process::Signal::TERM);
        let (code, lines) = self.wait();
        assert_eq!(code, TERMINATED, "{lines:#?}");
    }
}

impl Deref for Member {
    type Target = Process;

    fn deref(&self) -> &Process {
        &self.process
    }
}

/// Raises this process's limit on open files. Several tests hold hundreds of sockets each, and together they would
/// exceed the usual soft limit of 1024.
pub fn raise_open_file_limit() {
    let limit = getrlimit(Resource::Nofile);
    setrlimit(Resource::Nofile, Rlimit { current: limit.maximum, ..limit }).unwrap();
}

/// Runs a test's client side.
pub fn block_on<T>(test: impl Future<Output = T>) -> T {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    tokio::task::LocalSet::new()
        .block_on(&runtime, async { tokio::time::timeout(WAIT_TIMEOUT, test).await.unwrap() })
}

/// A gRPC connection, and the metadata that each call sends.
#[derive(Clone)]
pub struct Client(SendRequest<Bytes>, Vec<(&'static str, String)>);

/// A call in progress.
pub struct Stream {
    pub send: SendStream<Bytes>,
    receive: RecvStream,
    buffer: BytesMut,
}

impl Client {
    pub async fn connect(address: SocketAddr) -> Client {
        Client::over(TcpStream::connect(address).await.unwrap()).await.unwrap()
    }

    /// Uses an established connection.
    pub async fn over(io: impl AsyncRead + AsyncWrite + Unpin + 'static) -> Result<Client, h2::Error> {
        // By default, h2 closes a connection with about a hundred small replies that are not read yet.
        let (send, connection) =
            h2::client::Builder::new().data_frame_budget(usize::MAX / 2).handshake(io).await?;
        tokio::task::spawn_local(async move {
            let _ = connection.await;
        });
        Ok(Client(send, Vec::new()))
    }

    /// A client on the same connection with one more metadata entry.
    pub fn with(&self, name: &'static str, value: &str) -> Client {
        let mut metadata = self.1.clone();
        metadata.push((name, value.to_owned()));
        Client(self.0.clone(), metadata)
    }

    fn head(&self, path: &str) -> Request<()> {
        let head = Request::post(format!("http://h{path}")).header("content-type", "application/grpc");
        let head = self.1.iter().fold(head, |head, (name, value)| head.header(*name, value));
        head.body(()).unwrap()
    }

    /// A put that returns connection errors instead of panicking.
    pub async fn try_put(&self, key: &str) -> Result<(), h2::Error> {
        let request = PutRequest { key: Bytes::copy_from_slice(key.as_bytes()), ..PutRequest::default() };
        let mut ready = self.0.clone().ready().await?;
        let (response, mut send) = ready.send_request(self.head("/etcdserverpb.KV/Put"), false)?;
        send.send_data(frame(&request), true)?;
        let response = response.await?;
        assert_eq!(response.headers().get("grpc-status"), None);
        Ok(())
    }

    pub async fn try_connect(address: SocketAddr) -> Result<Client, String> {
        let socket = TcpStream::connect(address).await.map_err(|error| error.to_string())?;
        Client::over(socket).await.map_err(|error| error.to_string())
    }

    /// A unary call. The error is the gRPC code and message, or the transport error.
    pub async fn try_call<M: Message, R: Message + Default>(
        &self,
        path: &str,
        request: &M,
    ) -> Result<R, String> {
        let text = |error: h2::Error| error.to_string();
        let mut ready = self.0.clone().ready().await.map_err(text)?;
        let (response, mut send) = ready.send_request(self.head(path), false).map_err(text)?;
        send.send_data(frame(request), true).map_err(text)?;
        let response = response.await.map_err(text)?;
        let header = |name| response.headers().get(name).map(|value| value.to_str().unwrap().to_owned());
        if let Some(status) = header("grpc-status") {
            return Err(format!("{status} {}", header("grpc-message").unwrap_or_default()));
        }
        Stream { send, receive: response.into_body(), buffer: BytesMut::new() }.next().await
    }

    /// Runs a call to its end and returns the gRPC code and message: `0 ` on success. `request` is already framed.
    pub async fn status_of(&self, path: &str, request: Bytes, headers: &[(&str, &[u8])]) -> String {
        let mut post = Request::post(format!("http://h{path}")).header("content-type", "application/grpc");
        for (name, value) in headers {
            post = post.header(*name, *value);
        }
        let mut ready = self.0.clone().ready().await.unwrap();
        let (response, mut send) = ready.send_request(post.body(()).unwrap(), false).unwrap();
        send.send_data(request, true).unwrap();
        let response = response.await.unwrap();
        let text = |name| response.headers().get(name).map_or("", |value| value.to_str().unwrap());
        if response.headers().contains_key("grpc-status") {
            return format!("{} {}", text("grpc-status"), text("grpc-message"));
        }
        let mut stream = Stream { send, receive: response.into_body(), buffer: BytesMut::new() };
        loop {
            if let Err(status) = stream.next::<()>().await {
                return status;
            }
        }
    }

    /// Opens a call and sends its first message.
    pub async fn open<M: Message>(&self, path: &str, first: &M, last: bool) -> Stream {
        let mut ready = self.0.clone().ready().await.unwrap();
        let (response, mut send) = ready.send_request(self.head(path), false).unwrap();
        send.send_data(frame(first), last).unwrap();
        let response = response.await.unwrap();
        if let Some(status) = response.headers().get("grpc-status") {
            let message = response.headers().get("grpc-message");
            panic!("{path}: {status:?} {message:?}");
        }
        Stream { send, receive: response.into_body(), buffer: BytesMut::new() }
    }

    pub async fn call<M: Message, R: Message + Default>(&self, path: &str, request: &M) -> R {
        let mut stream = self.open(path, request, true).await;
        let reply = stream.next().await.unwrap();
        assert_eq!(stream.next::<R>().await.err().as_deref(), Some("0 "));
        reply
    }

    /// Puts a key and returns the new revision.
    pub async fn put(&self, key: &str, value: impl Into<Bytes>) -> i64 {
        let request = PutRequest {
            key: Bytes::copy_from_slice(key.as_bytes()),
            value: value.into(),
            ..PutRequest::default()
        };
        let response: PutResponse = self.call("/etcdserverpb.KV/Put", &request).await;
        response.header.unwrap().revision
    }
}

impl Stream {
    pub fn send<M: Message>(&mut self, message: &M) {
        self.send.send_data(frame(message), false).unwrap();
    }

    /// The next message, or the gRPC code and message at the end of the stream.
    pub async fn next<R: Message + Default>(&mut self) -> Result<R, String> {
        loop {
            if self.buffer.len() >= 5 {
                let len = u32::from_be_bytes(self.buffer[1..5].try_into().unwrap()) as usize;
                if self.buffer.len() >= 5 + len {
                    self.buffer.advance(5);
                    return Ok(R::decode(self.buffer.split_to(len)).unwrap());
                }
            }
            match self.receive.data().await {
                Some(chunk) => {
                    let chunk = chunk.map_err(|error| error.to_string())?;
                    self.receive.flow_control().release_capacity(chunk.len()).unwrap();
                    self.buffer.extend_from_slice(&chunk);
                }
                None => {
                    let trailers = self.receive.trailers().await.map_err(|error| error.to_string())?;
                    let trailers = trailers.unwrap_or_default();
                    let text = |name| trailers.get(name).map_or("", |value| value.to_str().unwrap());
                    return Err(format!("{} {}", text("grpc-status"), text("grpc-message")));
                }
            }
        }
    }
}

/// Encodes a message with gRPC's length prefix.
pub fn frame<M: Message>(message: &M) -> Bytes {
    let mut bytes = vec![0; 5];
    message.encode(&mut bytes).unwrap();
    let len = (bytes.len() - 5) as u32;
    bytes[1..5].copy_from_slice(&len.to_be_bytes());
    bytes.into()
}
