//! In-process peer transports with a fake core, a fault-injecting proxy, and a raw HTTP client for the peer port.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use bytes::Bytes;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Mutex as AsyncMutex, mpsc, watch};
use tokio::time::timeout;
use trilith_disk::Disk;
use trilith_disk::sim::SimDisk;
use trilith_engine::{Options as StoreOptions, Store, TreeId};
use trilith_member::core::{PeerEvent, QueueFull};
use trilith_proto::etcdserverpb::{HashKvResponse, LeaseTimeToLiveResponse, ResponseHeader};
use trilith_proto::raftpb::{Entry, Message, MessageType, Snapshot, SnapshotMetadata};
use trilith_rpc::status::{self, Status};
use trilith_rpc::url::Url;
use trilith_server::peer::versions::Versions;
use trilith_server::peer::{BoxFuture, Listener, Options, Remote, Sink, Transport};
use trilith_state::apply::members::Member;
use trilith_testkit::{Rng, TempDir};

use super::cluster::until;
use super::{TEST_TIMEOUT, WAIT_TIMEOUT};

pub const CLUSTER: u64 = 0xc1;

pub fn block_on<T>(test: impl Future<Output = T>) -> T {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    runtime.block_on(async { timeout(TEST_TIMEOUT, test).await.expect("the test ends") })
}

/// A fake core that records events and returns canned responses.
#[derive(Clone)]
pub struct FakeCore {
    events: mpsc::UnboundedSender<PeerEvent>,
    pub full: Arc<AtomicBool>,
    pub needs_pinned_space: Arc<AtomicBool>,
    pub reader_evictions: Arc<AtomicUsize>,
    pub members: Arc<Mutex<Vec<Member>>>,
    pub older_builds: Arc<Mutex<BTreeSet<u64>>>,
    /// A test holds this lock to pause the installation of snapshots.
    pub installing: Arc<AsyncMutex<()>>,
}

impl Sink for FakeCore {
    fn event(&self, event: PeerEvent) -> Result<(), QueueFull> {
        if self.full.load(Ordering::Relaxed) {
            return Err(QueueFull);
        }
        let _ = self.events.send(event);
        Ok(())
    }

    fn reader_evictions(&self) -> usize {
        self.reader_evictions.load(Ordering::Relaxed)
    }

    fn needs_pinned_space(&self) -> bool {
        self.needs_pinned_space.load(Ordering::Relaxed)
    }

    fn repair(&self, _: u64, request: Bytes) -> BoxFuture<Result<Bytes, Status>> {
        Box::pin(async { Ok(request) })
    }

    fn install_snapshot(&self, message: Message) -> BoxFuture<Result<(), Status>> {
        let core = self.clone();
        Box::pin(async move {
            core.event(PeerEvent::Message(message)).map_err(Status::internal)?;
            let _installing = core.installing.lock().await;
            Ok(())
        })
    }

    fn older_build(&self, member: u64, older: bool) {
        let mut builds = self.older_builds.lock().unwrap();
        if older {
            builds.insert(member)
        } else {
            builds.remove(&member)
        };
    }

    fn members(&self) -> Result<Vec<Member>, Status> {
        Ok(self.members.lock().unwrap().clone())
    }

    fn versions(&self) -> Result<Versions, Status> {
        Ok(Versions { etcdserver: "3.7.4".into(), etcdcluster: "3.7.0".into(), storage: "3.7.0".into() })
    }

    /// Lease 7 exists, 8 does not, 9 fails as on a follower, and 10 hangs.
    fn renew(&self, lease: i64) -> BoxFuture<Result<i64, Status>> {
        Box::pin(async move {
            match lease {
                7 => Ok(60),
                9 => Err(status::NOT_PRIMARY),
                10 => std::future::pending().await,
                _ => Ok(0),
            }
        })
    }

    fn lease(&self, id: i64, keys: bool) -> BoxFuture<Result<Option<LeaseTimeToLiveResponse>, Status>> {
        Box::pin(async move {
            let keys = if keys { vec![Bytes::from_static(b"k")] } else { vec![] };
            match id {
                7 => Ok(Some(LeaseTimeToLiveResponse {
                    header: Some(ResponseHeader::default()),
                    id,
                    ttl: 33,
                    granted_ttl: 60,
                    keys,
                })),
                9 => Err(status::NOT_PRIMARY),
                10 => std::future::pending().await,
                _ => Ok(None),
            }
        })
    }

    fn hash_kv(&self, revision: i64) -> BoxFuture<Result<HashKvResponse, Status>> {
        let header = Some(ResponseHeader { revision: 12, ..ResponseHeader::default() });
        Box::pin(std::future::ready(match revision {
            3 => Err(status::COMPACTED),
            13.. => Err(status::FUTURE_REV),
            _ => Ok(HashKvResponse { header, hash: 77, compact_revision: 4, hash_revision: 12 }),
        }))
    }

    /// 5 can be promoted with the right token.
    fn promote(&self, id: u64, token: Option<String>) -> BoxFuture<Result<Vec<Member>, Status>> {
        let members = self.members.lock().unwrap().clone();
        Box::pin(std::future::ready(match id {
            5 if token.as_deref() == Some("secret") => Ok(members),
            6 => Err(status::MEMBER_NOT_LEARNER),
            7 => Err(status::LEARNER_NOT_READY),
            8 => Err(status::TIMEOUT),
            _ => Err(status::MEMBER_NOT_FOUND),
        }))
    }

    fn downgrade_enabled(&self) -> BoxFuture<Result<bool, Status>> {
        Box::pin(std::future::ready(Ok(true)))
    }
}

/// A running transport with its fake core.
pub struct Node {
    pub id: u64,
    pub transport: Transport,
    pub address: SocketAddr,
    pub core: FakeCore,
    pub events: mpsc::UnboundedReceiver<PeerEvent>,
    pub dir: TempDir,
}

/// A node whose port is bound but whose transport has not started.
pub struct BoundNode {
    id: u64,
    listener: Listener,
    pub address: SocketAddr,
}

pub fn url_of(address: SocketAddr) -> String {
    format!("http://{address}")
}

impl BoundNode {
    pub fn new(id: u64) -> BoundNode {
        let listener = Listener::bind(&[Url::parse("http://127.0.0.1:0").unwrap()], None, false).unwrap();
        let address = listener.local_addrs().unwrap()[0];
        BoundNode { id, listener, address }
    }

    pub fn start(self) -> Node {
        self.start_in(CLUSTER)
    }

    pub fn start_in(self, cluster: u64) -> Node {
        self.start_with(cluster, |options| options)
    }

    pub fn start_with(self, cluster: u64, change: impl FnOnce(Options) -> Options) -> Node {
        let dir = TempDir::new("peer");
        let (sender, events) = mpsc::unbounded_channel();
        let core = FakeCore {
            events: sender,
            full: Arc::default(),
            needs_pinned_space: Arc::default(),
            reader_evictions: Arc::default(),
            members: Arc::default(),
            older_builds: Arc::default(),
            installing: Arc::default(),
        };
        let urls = vec![url_of(self.address)];
        let options = change(Options::new(self.id, cluster, urls, dir.to_path_buf()));
        let transport = Transport::start(options, self.listener, core.clone());
        Node { id: self.id, transport, address: self.address, core, events, dir }
    }
}

impl Node {
    pub fn new(id: u64) -> Node {
        BoundNode::new(id).start()
    }

    pub fn remote(&self) -> Remote {
        Remote { id: self.id, urls: vec![url_of(self.address)] }
    }

    /// Waits for the next event that reaches the core.
    pub async fn next_event(&mut self) -> PeerEvent {
        timeout(WAIT_TIMEOUT, self.events.recv()).await.expect("an event arrives in time").unwrap()
    }

    /// Waits for the next raft message, skipping probes and other events.
    pub async fn message(&mut self) -> Message {
        loop {
            if let PeerEvent::Message(message) = self.next_event().await
                && message.context() != PROBE
            {
                return message;
            }
        }
    }

    /// Waits for an event.
    pub async fn wait_for_event(&mut self, event: PeerEvent) {
        while self.next_event().await != event {}
    }

    /// Waits until `other` reads both streams of this node, so that later messages use the streams.
    pub async fn wait_until_read_by(&mut self, other: &mut Node) {
        let probe = Message {
            context: Some(Bytes::from_static(PROBE)),
            ..message(MessageType::MsgHeartbeat, self.id, other.id)
        };
        while !self.transport.has_streams(other.id) {
            self.transport.send(vec![probe.clone()]);
            // The probe may be lost while no stream is connected.
            let _ = timeout(Duration::from_millis(50), other.events.recv()).await;
        }
    }
}

const PROBE: &[u8] = b"probe";

/// Makes the nodes members of one cluster, and waits until all streams between them are up.
pub async fn connect(nodes: &mut [Node]) {
    let all: Vec<Remote> = nodes.iter().map(Node::remote).collect();
    for node in nodes.iter() {
        node.transport.set_members(all.clone(), []);
    }
    for i in 0..nodes.len() {
        for j in 0..nodes.len() {
            if i != j {
                let [a, b] = nodes.get_disjoint_mut([i, j]).unwrap();
                a.wait_until_read_by(b).await;
            }
        }
    }
}

pub fn message(kind: MessageType, from: u64, to: u64) -> Message {
    Message { r#type: Some(kind.into()), from: Some(from), to: Some(to), term: Some(1), ..Message::default() }
}

/// A MsgApp with one entry whose data is `bytes` long.
pub fn append(from: u64, to: u64, index: u64, bytes: usize) -> Message {
    let entry = Entry {
        term: Some(1),
        index: Some(index + 1),
        data: Some(vec![index as u8; bytes].into()),
        r#type: None,
    };
    Message {
        index: Some(index),
        log_term: Some(1),
        entries: vec![entry],
        commit: Some(0),
        ..message(MessageType::MsgApp, from, to)
    }
}

/// The faults that a proxy injects.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Faults {
    /// Only connections whose first request has this prefix are affected. Empty for all.
    pub head: &'static str,
    /// Stops reading and forwarding.
    pub stalls: bool,
    /// The delay after each read.
    pub delay: Duration,
    /// Closes a connection after this many bytes in either direction.
    pub cut_after: Option<usize>,
    /// Splits writes into pieces of this many bytes.
    pub piece: Option<usize>,
    /// Each change of this number closes the open connections.
    pub generation: u64,
}

/// A TCP proxy in front of a peer port.
pub struct Proxy {
    pub address: SocketAddr,
    pub faults: watch::Sender<Faults>,
    pub connections: Arc<AtomicU64>,
}

impl Proxy {
    pub async fn new(to: SocketAddr) -> Proxy {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let (faults, updates) = watch::channel(Faults::default());
        let connections = Arc::new(AtomicU64::new(0));
        tokio::spawn(relay_all(listener, to, updates, connections.clone()));
        Proxy { address, faults, connections }
    }

    pub fn remote(&self, id: u64) -> Remote {
        Remote { id, urls: vec![url_of(self.address)] }
    }
}

/// Forwards all connections of a listener, and counts them.
pub async fn relay_all(
    from: TcpListener,
    to: SocketAddr,
    faults: watch::Receiver<Faults>,
    count: Arc<AtomicU64>,
) {
    loop {
        let (socket, _) = from.accept().await.unwrap();
        count.fetch_add(1, Ordering::Relaxed);
        tokio::spawn(relay(socket, to, faults.clone()));
    }
}

async fn relay(client: TcpStream, to: SocketAddr, updates: watch::Receiver<Faults>) {
    let Ok(server) = TcpStream::connect(to).await else { return };
    let _ = (client.set_nodelay(true), server.set_nodelay(true));
    let (mut client_in, client_out) = client.into_split();
    let (server_in, mut server_out) = server.into_split();
    let mut head = vec![0; 24];
    if client_in.read_exact(&mut head).await.is_err() || server_out.write_all(&head).await.is_err() {
        return;
    }
    let head = String::from_utf8_lossy(&head).into_owned();
    let open = updates.borrow().generation;
    let up = pump(client_in, server_out, head.clone(), updates.clone());
    let down = pump(server_in, client_out, head.clone(), updates.clone());
    let mut closing = updates;
    tokio::select! {
        () = up => {}
        () = down => {}
        _ = closing.wait_for(|faults| faults.generation != open && head.starts_with(faults.head)) => {}
    }
}

async fn pump(
    mut from: OwnedReadHalf,
    mut to: OwnedWriteHalf,
    head: String,
    mut updates: watch::Receiver<Faults>,
) {
    let mut buffer = vec![0; 64 << 10];
    let mut passed = 0;
    loop {
        if updates.wait_for(|faults| !(faults.stalls && head.starts_with(faults.head))).await.is_err() {
            return;
        }
        let Some(mut len) = from.read(&mut buffer).await.ok().filter(|len| *len > 0) else { return };
        // A stall may have begun during the read.
        let stalls = |faults: &Faults| faults.stalls && head.starts_with(faults.head);
        if updates.wait_for(|faults| !stalls(faults)).await.is_err() {
            return;
        }
        let faults = updates.borrow().clone();
        let affected = head.starts_with(faults.head);
        if affected && !faults.delay.is_zero() {
            tokio::time::sleep(faults.delay).await;
        }
        let mut cut = false;
        if let Some(limit) = faults.cut_after.filter(|_| affected)
            && passed + len >= limit
        {
            len = limit.saturating_sub(passed);
            cut = true;
        }
        let piece = faults.piece.filter(|_| affected).unwrap_or(len).max(1);
        for piece in buffer[..len].chunks(piece) {
            if to.write_all(piece).await.is_err() {
                return;
            }
        }
        passed += len;
        if cut {
            return;
        }
    }
}

/// A complete HTTP response.
pub struct HttpResponse {
    pub code: u16,
    pub headers: Vec<(String, String)>,
    pub body: Vec<u8>,
}

impl HttpResponse {
    pub fn header(&self, name: &str) -> Option<&str> {
        self.headers.iter().find(|(n, _)| n == name).map(|(_, value)| value.as_str())
    }

    pub fn text(&self) -> String {
        String::from_utf8_lossy(&self.body).into_owned()
    }
}

/// Sends a raw request, and reads until the server closes.
pub async fn exchange(address: SocketAddr, request: &str) -> Vec<u8> {
    let mut socket = TcpStream::connect(address).await.unwrap();
    socket.write_all(request.as_bytes()).await.unwrap();
    let mut response = Vec::new();
    socket.read_to_end(&mut response).await.unwrap();
    response
}

/// Sends one HTTP request on a new connection.
pub async fn fetch(
    address: SocketAddr,
    method: &str,
    path: &str,
    headers: &[(&str, &str)],
    body: &[u8],
) -> HttpResponse {
    let mut request = format!("{method} {path} HTTP/1.1\r\nHost: x\r\nConnection: close\r\n");
    request.push_str(&format!("Content-Length: {}\r\n", body.len()));
    for (name, value) in headers {
        request.push_str(&format!("{name}: {value}\r\n"));
    }
    request.push_str("\r\n");
    let mut bytes = request.into_bytes();
    bytes.extend_from_slice(body);
    let mut socket = TcpStream::connect(address).await.unwrap();
    let _ = socket.write_all(&bytes).await;
    let mut read = Vec::new();
    let _ = timeout(WAIT_TIMEOUT, socket.read_to_end(&mut read)).await.expect("the response arrives in time");
    parse(&read)
}

pub fn parse(read: &[u8]) -> HttpResponse {
    let at = read.windows(4).position(|four| four == b"\r\n\r\n").expect("a head");
    let head = String::from_utf8_lossy(&read[..at]).into_owned();
    let mut lines = head.split("\r\n");
    let code = lines.next().unwrap().split(' ').nth(1).unwrap().parse().unwrap();
    let pair = |line: &str| line.split_once(": ").map(|(name, value)| (name.to_owned(), value.to_owned()));
    HttpResponse { code, headers: lines.filter_map(pair).collect(), body: read[at + 4..].to_vec() }
}

/// The sorted file names of a directory.
pub fn files(dir: &Path) -> Vec<String> {
    let mut names: Vec<String> =
        std::fs::read_dir(dir).unwrap().map(|e| e.unwrap().file_name().into_string().unwrap()).collect();
    names.sort();
    names
}

/// The length of each value of [`store`].
const VALUE_BYTES: usize = 20_000;

/// A store on a simulated disk with incompressible values, applied up to index 0x1f of term 3.
pub fn store(values: u32) -> Store {
    let disk = SimDisk::new();
    disk.create_dir_all(Path::new("d")).unwrap();
    let options = StoreOptions {
        path: "d/db".into(),
        disk: Arc::new(disk),
        cache_bytes: 2 << 20,
        os_cache_bytes: u64::MAX,
        dirty_bytes_max: 1 << 30,
        compress: false,
    };
    let mut store = Store::open(options).unwrap();
    let mut rng = Rng::new(u64::from(values));
    for i in 0..values {
        store.insert(TreeId::Cluster, &i.to_be_bytes(), &rng.bytes(VALUE_BYTES)).unwrap();
    }
    store.set_applied(0x1f, 3);
    store.publish();
    store
}

pub fn snapshot(from: u64, to: u64, index: u64) -> Message {
    let metadata = SnapshotMetadata { index: Some(index), term: Some(3), ..SnapshotMetadata::default() };
    let snapshot = Snapshot { data: Some(Bytes::from_static(b"{}")), metadata: Some(metadata) };
    Message { snapshot: Some(snapshot), ..message(MessageType::MsgSnap, from, to) }
}

/// Connects nodes 1 and 2 through proxies. Returns both nodes, then the proxy in front of each.
pub async fn proxied_pair() -> (Node, Node, Proxy, Proxy) {
    let (mut a, mut b) = (Node::new(1), Node::new(2));
    let (to_a, to_b) = (Proxy::new(a.address).await, Proxy::new(b.address).await);
    a.transport.set_members(vec![to_b.remote(2)], []);
    b.transport.set_members(vec![to_a.remote(1)], []);
    a.wait_until_read_by(&mut b).await;
    b.wait_until_read_by(&mut a).await;
    (a, b, to_a, to_b)
}

pub fn heartbeat(number: u64) -> Message {
    Message { commit: Some(number), ..message(MessageType::MsgHeartbeat, 1, 2) }
}

/// Waits until the member with this client address has proposed one request that is not applied yet.
pub async fn wait_for_a_proposal(address: SocketAddr) {
    let metrics = async || fetch(address, "GET", "/metrics", &[], b"").await.text();
    until(async || metrics().await.contains("\netcd_server_proposals_pending 1\n").then_some(())).await;
}

/// Sends heartbeats one at a time. Returns their median and maximum latency.
pub async fn heartbeat_latency(a: &Node, b: &mut Node, count: u64) -> (Duration, Duration) {
    let mut took = Vec::new();
    for number in 0..count {
        let number = (1 << 40) + number;
        let begin = Instant::now();
        a.transport.send(vec![heartbeat(number)]);
        loop {
            let received = b.message().await;
            if received.r#type() == MessageType::MsgHeartbeat && received.commit() == number {
                break;
            }
        }
        took.push(begin.elapsed());
    }
    took.sort();
    (took[took.len() / 2], took[took.len() - 1])
}

/// The bytes that a snapshot transfer between Trilith members sends for this store.
pub fn image(store: &Store) -> Vec<u8> {
    let (mut image, mut bytes) = (trilith_engine::Image::new(store.reader().root()), Vec::new());
    while let Some(chunk) = image.next_chunk().unwrap() {
        bytes.extend_from_slice(&chunk);
    }
    bytes
}
