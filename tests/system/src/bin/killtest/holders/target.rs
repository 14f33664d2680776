//! One member with a memory limit, authentication, and client ports with and without TLS.

use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use bytes::Bytes;
use http::Request;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use rustls::{ClientConfig, RootCertStore};
use tokio::net::{TcpSocket, TcpStream};
use tokio_rustls::TlsConnector;
use trilith_proto::etcdserverpb::*;
use trilith_system::cgroup::Cgroup;
use trilith_system::client::{Client, path};
use trilith_system::http::{Http, ResponseBody};
use trilith_system::member::{Launch, Member};
use trilith_system::{Result, host};
use trilith_testkit::free_address;

/// The user that logs in again and again. All other calls have one token of root, which must stay valid.
pub(super) const LEAKING_USER: &str = "leaking";
const PASSWORD: &str = "password";
/// The store gets its smallest budget, so that it hides little of the clients' memory.
const FLAGS: [&str; 5] = [
    "--trilith-memory-budget=16MiB",
    "--bcrypt-cost=4",
    "--unsafe-no-fsync",
    "--max-request-bytes=10485760",
    "--enable-v2",
];

pub(super) struct Target {
    member: Member,
    /// Declared after the member, because its process must end first.
    cgroup: Cgroup,
    metrics: SocketAddr,
    /// A gRPC proxy in front of the member, with a memory limit of its own.
    proxy: Member,
    proxy_cgroup: Cgroup,
    pub(super) dialer: Dialer,
}

/// Connects clients that are logged in.
pub(super) struct Dialer {
    plain: SocketAddr,
    secure: SocketAddr,
    tls: TlsConnector,
    token: String,
}

impl Dialer {
    pub(super) async fn connect(&self, uses_tls: bool) -> Result<Client> {
        let socket = TcpStream::connect(if uses_tls { self.secure } else { self.plain }).await?;
        socket.set_nodelay(true)?;
        let client = match uses_tls {
            true => Client::over(self.tls.connect(self.secure.ip().into(), socket).await?).await?,
            false => Client::over(socket).await?,
        };
        Ok(client.with_token(&self.token))
    }

    /// For a client of another protocol.
    pub(super) async fn socket_and_token(&self) -> Result<(TcpStream, String)> {
        let socket = TcpStream::connect(self.plain).await?;
        socket.set_nodelay(true)?;
        Ok((socket, self.token.clone()))
    }
}

impl Target {
    pub(super) async fn start(
        server: &Path,
        dir: &Path,
        limit_bytes: u64,
        proxy_limit_bytes: u64,
        io_threads: usize,
    ) -> Result<Target> {
        let files = getrlimit(Resource::Nofile);
        setrlimit(Resource::Nofile, Rlimit { current: files.maximum, ..files })?;
        std::fs::create_dir_all(dir)?;
        let secure = free_address();
        let metrics = free_address();
        let tls = create_certificate(dir, secure)?;

        let cgroup = Cgroup::memory("holders", limit_bytes)?;
        let mut launch = Launch::new(server, dir.to_owned(), &FLAGS)?;
        launch.command_prefix = cgroup.command_prefix();
        launch.io_threads = vec![io_threads];
        launch.flags.extend([
            format!("--listen-client-urls=http://{},https://{secure}", launch.client),
            format!("--listen-metrics-urls=http://{metrics}"),
            format!("--cert-file={}", dir.join("server.crt").display()),
            format!("--key-file={}", dir.join("server.key").display()),
        ]);
        let member = launch.start().await?;
        let proxy_cgroup = Cgroup::memory("holders-proxy", proxy_limit_bytes)?;
        let proxy = launch.start_proxy_through(&proxy_cgroup.command_prefix(), server).await?;

        let token = enable_authentication(Client::connect(launch.client).await?).await?;
        let dialer = Dialer { plain: launch.client, secure, tls, token };
        Ok(Target { member, cgroup, metrics, proxy, proxy_cgroup, dialer })
    }

    pub(super) async fn connect_through_proxy(&self) -> Result<Client> {
        Ok(Client::connect(self.proxy.address).await?.with_token(&self.dialer.token))
    }

    /// The server must keep all output beyond 64 KiB until this client reads it.
    pub(super) async fn connect_through_proxy_with_small_window(&self) -> Result<Client> {
        Ok(Client::over(TcpStream::connect(self.proxy.address).await?).await?.with_token(&self.dialer.token))
    }

    /// The same, for a client of the member.
    pub(super) async fn connect_with_small_window(&self) -> Result<Client> {
        Ok(Client::over(TcpStream::connect(self.dialer.plain).await?).await?.with_token(&self.dialer.token))
    }

    /// Sends watch requests in JSON, on a connection of their own.
    pub(super) async fn watch_through_gateway(&self, requests: String) -> Result<(Http, ResponseBody)> {
        let request = Request::post("/v3/watch").header("authorization", &self.dialer.token);
        let mut connection = Http::new(self.dialer.plain);
        let response = connection.open(request.body(requests.into())?).await?;
        Ok((connection, response.into_body()))
    }

    /// The kernel takes little of the output for this client.
    pub(super) async fn socket_to_proxy_with_small_buffer(&self) -> Result<TcpStream> {
        let socket = TcpSocket::new_v4()?;
        socket.set_recv_buffer_size(16 << 10)?;
        Ok(socket.connect(self.proxy.address).await?)
    }

    /// A get in JSON, as an HTTP/1.1 request.
    pub(super) fn json_get(&self, key: &str) -> String {
        let json = format!(r#"{{"key":"{}"}}"#, BASE64_STANDARD.encode(key));
        let headers =
            format!("Host: x\r\nAuthorization: {}\r\nContent-Length: {}", self.dialer.token, json.len());
        format!("POST /v3/kv/range HTTP/1.1\r\n{headers}\r\n\r\n{json}")
    }

    pub(super) fn check_alive(&mut self) -> Result<()> {
        if self.cgroup.oom_killed()? {
            return Err("the member was killed for lack of memory".into());
        }
        if self.proxy_cgroup.oom_killed()? {
            return Err("the proxy was killed for lack of memory".into());
        }
        match self.member.try_wait()? {
            Some(status) => {
                Err(format!("the member exited with {status}: {}", self.member.log_tail()).into())
            }
            None => Ok(()),
        }
    }

    /// Whether the member has just closed a connection for its memory. Timing decides which rule finds a stalled one.
    pub(super) fn has_evicted(&self) -> bool {
        let log = self.member.log_tail();
        log.contains("closing the connection that holds the most memory")
            || log.contains("closed a connection that reads no events")
    }

    pub(super) fn resident_bytes(&self) -> Result<u64> {
        Ok(host::usage(self.member.pid())?.anonymous_bytes)
    }

    /// The member's own account of its clients' memory.
    pub(super) async fn charged_bytes(&self) -> Result<u64> {
        Ok(Http::new(self.metrics).metric("trilith_client_memory_bytes").await? as u64)
    }

    pub(super) async fn metrics_page_bytes(&self) -> Result<u64> {
        let request = Request::get("/metrics").body(Default::default())?;
        Ok(Http::new(self.metrics).send(request).await?.body().len() as u64)
    }

    pub(super) async fn get_through_gateway(&self) -> Result<()> {
        self.post_to_gateway("kv/range", Bytes::from_static(br#"{"key":"aw=="}"#)).await
    }

    /// Makes a call in JSON, on a connection of its own.
    pub(super) async fn post_to_gateway(&self, method: &str, json: Bytes) -> Result<()> {
        let request = Request::post(format!("/v3/{method}")).header("authorization", &self.dialer.token);
        let request = request.body(json)?;
        let response = Http::new(self.dialer.plain).send(request).await?;
        if response.status().is_success() { Ok(()) } else { Err(format!("the gateway: {response:?}").into()) }
    }
}

/// Writes the server's certificate and key. Returns a connector that trusts them.
fn create_certificate(dir: &Path, address: SocketAddr) -> Result<TlsConnector> {
    let pair = rcgen::generate_simple_self_signed([address.ip().to_string()])?;
    std::fs::write(dir.join("server.crt"), pair.cert.pem())?;
    std::fs::write(dir.join("server.key"), pair.signing_key.serialize_pem())?;

    let mut roots = RootCertStore::empty();
    roots.add(pair.cert.der().clone())?;
    #[expect(deprecated, reason = "ring is the only provider in this build")]
    let mut config = ClientConfig::builder().with_root_certificates(roots).with_no_client_auth();
    config.alpn_protocols = vec![b"h2".to_vec()];
    Ok(Arc::new(config).into())
}

pub(super) fn login_request(user: &str) -> AuthenticateRequest {
    AuthenticateRequest { name: user.into(), password: PASSWORD.into() }
}

/// Returns a token of root.
async fn enable_authentication(mut client: Client) -> Result<String> {
    for name in ["root", LEAKING_USER] {
        let user = AuthUserAddRequest { name: name.into(), password: PASSWORD.into(), ..Default::default() };
        client.call::<_, ()>(path::USER_ADD, &user).await?;
    }
    let grant = AuthUserGrantRoleRequest { user: "root".into(), role: "root".into() };
    client.call::<_, ()>(path::USER_GRANT_ROLE, &grant).await?;
    client.call::<_, ()>(path::AUTH_ENABLE, &AuthEnableRequest {}).await?;

    let login: AuthenticateResponse = client.call(path::AUTHENTICATE, &login_request("root")).await?;
    Ok(login.token)
}
