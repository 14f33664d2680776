//! Connects to a cluster: to the first endpoint that answers before the deadline. Errors have etcd's texts.
//!
//! A [`Client`] uses a single connection. It sends each request only once: repeating a write that has already reached
//! the server could apply it twice.

use std::future::Future;
use std::time::Duration;

use tokio::time::Instant;
use tonic::service::interceptor::InterceptedService;
use tonic::transport::Channel;
use tonic::{Code, Response, Status};
use trilith_dns::Resolver;
use trilith_proto::etcdserverpb::AuthenticateRequest;

use crate::exit::Failure;
use crate::flags::Flags;
use crate::login::{Login, Token};
use crate::srv;
use crate::terminal::warn;
use crate::transport::{Target, Tls};

mod stubs {
    //! The generated client stubs.
    #![allow(missing_docs, unreachable_pub, clippy::all)]
    tonic::include_proto!("etcdserverpb");
}

use stubs::auth_client::AuthClient;
use stubs::cluster_client::ClusterClient;
use stubs::kv_client::KvClient;
use stubs::lease_client::LeaseClient;
use stubs::maintenance_client::MaintenanceClient;
use stubs::watch_client::WatchClient;

/// etcd's error text for a request that exceeded its deadline.
pub(crate) const DEADLINE_EXCEEDED: &str = "context deadline exceeded";

/// The minimum time between two pings, regardless of `--keepalive-time`: servers close connections with more frequent
/// pings.
const MIN_PING_INTERVAL: Duration = Duration::from_secs(10);
/// The `caller` field of log lines.
const CALLER: &str = "client/client.rs";
/// The pause before all endpoints are tried again.
const RETRY_PAUSE: Duration = Duration::from_millis(100);
/// The maximum size of a request in bytes, unless `--max-request-bytes` is set.
const DEFAULT_MAX_REQUEST_BYTES: usize = 2 << 20;
/// Error texts of etcd that its client does not know. It shows the whole gRPC status for them.
const ERRORS_UNKNOWN_TO_CLIENT: [&str; 7] = [
    "etcdserver: request canceled",
    "etcdserver: context deadline exceeded",
    "etcdserver: invalid client api version",
    "etcdserver: permission not given",
    "etcdserver: request timed out, waiting for the applied index took too long",
    "etcdserver: request timed out, leader transfer took too long",
    "etcdserver: unknown method",
];

/// The connection settings.
#[derive(Clone, Debug)]
pub(crate) struct Config {
    pub(crate) endpoints: Vec<String>,
    pub(crate) tls: Tls,
    pub(crate) login: Login,
    pub(crate) dial_timeout: Duration,
    /// The limit for a whole command, including the connection.
    pub(crate) command_timeout: Duration,
    pub(crate) keepalive_time: Duration,
    pub(crate) keepalive_timeout: Duration,
    /// The maximum size of a request in bytes; 0 for the default.
    pub(crate) max_request_bytes: usize,
    /// The maximum size of an answer in bytes; 0 for the default.
    pub(crate) max_response_bytes: usize,
}

impl Config {
    /// Reads the connection flags of `etcdctl`.
    ///
    /// # Errors
    /// Code 128: a flag is invalid, or a file cannot be used. Code 1: the domain of `--discovery-srv` has no records.
    pub(crate) fn from_flags(flags: &Flags) -> Result<Config, Failure> {
        for name in ["cert", "key", "cacert"] {
            if flags.changed(name) && flags.text(name).is_empty() {
                return Err(Failure::bad_args(format_args!("empty string is passed to --{name} option")));
            }
        }
        let config = Config {
            endpoints: endpoints(flags)?,
            tls: Tls::from_flags(flags)?,
            login: Login::from_flags(flags)?,
            dial_timeout: flags.duration("dial-timeout"),
            command_timeout: flags.duration("command-timeout"),
            keepalive_time: flags.duration("keepalive-time"),
            keepalive_timeout: flags.duration("keepalive-timeout"),
            max_request_bytes: flags.size("max-request-bytes"),
            max_response_bytes: flags.size("max-recv-bytes"),
        };
        config.check()?;
        Ok(config)
    }

    /// Checks the endpoints.
    ///
    /// # Errors
    /// Code 128: there is no endpoint, or one is invalid.
    pub(crate) fn check(&self) -> Result<(), Failure> {
        if self.endpoints.is_empty() {
            return Err(Failure::bad_args("no endpoints given"));
        }
        self.endpoints.iter().try_for_each(|endpoint| self.target(endpoint).map(drop))
    }

    /// The same settings with a single endpoint.
    pub(crate) fn only(&self, endpoint: &str) -> Config {
        Config { endpoints: vec![endpoint.to_owned()], ..self.clone() }
    }

    fn target(&self, endpoint: &str) -> Result<Target, Failure> {
        self.tls.target(endpoint, |target| {
            target
                .tcp_nodelay(true)
                .http2_keep_alive_interval(self.keepalive_time.max(MIN_PING_INTERVAL))
                .keep_alive_timeout(self.keepalive_timeout)
        })
    }

    /// The deadline of a command that starts now.
    pub(crate) fn deadline(&self) -> Instant {
        Instant::now() + self.command_timeout
    }

    /// Connects to the first reachable endpoint, and logs in. Tries all endpoints repeatedly until the deadline.
    ///
    /// # Errors
    /// Code 1 with [`DEADLINE_EXCEEDED`]: no endpoint was reachable. Code 2: the login failed. Code 128: an endpoint
    /// is invalid.
    pub(crate) async fn connect(&self, deadline: Instant) -> Result<Client, Failure> {
        let mut targets = Vec::with_capacity(self.endpoints.len());
        for endpoint in &self.endpoints {
            targets.push(self.target(endpoint)?);
        }
        let mut reason = DEADLINE_EXCEEDED.to_owned();
        let mut failed_endpoint = "";
        loop {
            for (target, endpoint) in targets.iter().zip(&self.endpoints) {
                let until = deadline.min(Instant::now() + self.dial_timeout);
                match tokio::time::timeout_at(until, target.connect()).await {
                    Ok(Ok(channel)) => return self.log_in(self.client(channel, deadline)).await,
                    Ok(Err(error)) => (reason, failed_endpoint) = (error, endpoint),
                    Err(_) => {}
                }
            }
            if Instant::now() + RETRY_PAUSE >= deadline {
                tokio::time::sleep_until(deadline).await;
                warn(CALLER, "no endpoint could be reached", |line| {
                    line.text("endpoint", failed_endpoint);
                    line.text("error", &reason);
                });
                return Err(Failure::error(DEADLINE_EXCEEDED));
            }
            tokio::time::sleep(RETRY_PAUSE).await;
        }
    }

    /// Obtains a token for the user. If authentication is disabled, any name and password are accepted.
    async fn log_in(&self, client: Client) -> Result<Client, Failure> {
        let token = match &self.login {
            Login::Anonymous => return Ok(client),
            Login::Token(token) => token.clone(),
            Login::User { name, password } => {
                let request = AuthenticateRequest { name: name.clone(), password: password.clone() };
                match client.call(client.auth().authenticate(request)).await {
                    Ok(answer) => Token::new(&answer.token).map_err(Failure::bad_connection)?,
                    Err(text) if text == "etcdserver: authentication is not enabled" => return Ok(client),
                    Err(text) => return Err(Failure::bad_connection(text)),
                }
            }
        };
        Ok(Client { token, ..client })
    }

    fn client(&self, channel: Channel, deadline: Instant) -> Client {
        let or = |size: usize, default: usize| if size == 0 { default } else { size };
        Client {
            channel,
            token: Token::default(),
            deadline,
            max_request_bytes: or(self.max_request_bytes, DEFAULT_MAX_REQUEST_BYTES),
            max_response_bytes: or(self.max_response_bytes, i32::MAX as usize),
        }
    }
}

/// The endpoints that `--discovery-srv` finds, or those of `--endpoints` if it finds none.
fn endpoints(flags: &Flags) -> Result<Vec<String>, Failure> {
    let found = match flags.text("discovery-srv") {
        "" => Vec::new(),
        domain => {
            let (name, insecure) = (flags.text("discovery-srv-name"), flags.bool("insecure-discovery"));
            srv::endpoints(&Resolver::system(), domain, name, insecure)?
        }
    };
    if found.is_empty() { Ok(flags.list("endpoints").to_vec()) } else { Ok(found) }
}

/// A connection with the deadline of its command.
#[derive(Clone)]
pub(crate) struct Client {
    channel: Channel,
    token: Token,
    deadline: Instant,
    max_request_bytes: usize,
    max_response_bytes: usize,
}

/// Defines a method that returns the client of one of etcd's gRPC services.
macro_rules! service {
    ($name:ident, $client:ident) => {
        pub(crate) fn $name(&self) -> $client<InterceptedService<Channel, Token>> {
            $client::with_interceptor(self.channel.clone(), self.token.clone())
                .max_decoding_message_size(self.max_response_bytes)
        }
    };
}

impl Client {
    service!(auth, AuthClient);
    service!(kv, KvClient);
    service!(lease, LeaseClient);
    service!(watch, WatchClient);
    service!(cluster, ClusterClient);
    service!(maintenance, MaintenanceClient);

    /// Checks that a request is not larger than `--max-request-bytes`.
    ///
    /// # Errors
    /// Code 1, with the text of Go's gRPC library.
    pub(crate) fn check_size(&self, request: &impl prost::Message) -> Result<(), Failure> {
        let (size, max) = (request.encoded_len(), self.max_request_bytes);
        if size > max {
            let text = format!("trying to send message larger than max ({size} vs. {max})");
            return Err(Failure::error(status_text(&Status::resource_exhausted(text))));
        }
        Ok(())
    }

    /// Waits for the answer to a request until the command's deadline.
    ///
    /// # Errors
    /// The error text of etcd's tools.
    pub(crate) async fn call<T>(
        &self,
        request: impl Future<Output = Result<Response<T>, Status>>,
    ) -> Result<T, String> {
        match tokio::time::timeout_at(self.deadline, request).await {
            Ok(Ok(answer)) => Ok(answer.into_inner()),
            Ok(Err(status)) => Err(status_text(&status)),
            Err(_) => Err(DEADLINE_EXCEEDED.to_owned()),
        }
    }
}

/// Formats a gRPC status like etcd's client: etcd's own errors by their text alone, all others as
/// `rpc error: code = ... desc = ...`.
pub(crate) fn status_text(status: &Status) -> String {
    let message = status.message();
    if message.starts_with("etcdserver: ") && !ERRORS_UNKNOWN_TO_CLIENT.contains(&message) {
        return message.to_owned();
    }
    let code = match status.code() {
        Code::Cancelled => "Canceled".to_owned(),
        code => format!("{code:?}"),
    };
    format!("rpc error: code = {code} desc = {message}")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::global_flags::GLOBAL_FLAGS;

    fn flags(args: &[&str]) -> Flags {
        let mut flags = Flags::new(&[GLOBAL_FLAGS]);
        let args: Vec<_> = args.iter().map(|arg| arg.as_bytes().to_vec()).collect();
        flags.parse(&args).unwrap();
        flags
    }

    #[test]
    fn the_scheme_of_an_endpoint_is_optional() {
        let config =
            Config::from_flags(&flags(&["--endpoints=127.0.0.1:1,http://localhost:2,[::1]:3"])).unwrap();
        let uri = |config: &Config| -> Vec<_> {
            config.endpoints.iter().map(|endpoint| config.target(endpoint).unwrap().uri()).collect()
        };
        assert_eq!(uri(&config), ["http://127.0.0.1:1/", "http://localhost:2/", "http://[::1]:3/"]);
        let endpoints = "--endpoints=a:1,http://b:2,https://[::1]:3,unix:///tmp/c,unix:d,unixs://e:1";
        let config = Config::from_flags(&flags(&[endpoints])).unwrap();
        let unix = ["http://localhost//tmp/c", "http://localhost/d", "https://localhost/e:1"];
        assert_eq!(uri(&config)[..3], ["http://a:1/", "http://b:2/", "https://[::1]:3/"]);
        assert_eq!(uri(&config)[3..], unix);
        for flag in ["--insecure-transport=false", "--insecure-skip-tls-verify"] {
            let config = Config::from_flags(&flags(&[endpoints, flag])).unwrap();
            let unix = ["https://localhost//tmp/c", "https://localhost/d", "https://localhost/e:1"];
            assert_eq!(uri(&config)[..3], ["https://a:1/", "http://b:2/", "https://[::1]:3/"]);
            assert_eq!(uri(&config)[3..], unix);
        }
    }

    #[test]
    fn errors_name_the_invalid_flag_or_endpoint() {
        for (args, part) in [
            (&["--cert=a"][..], "KeyFile and CertFile must both be present[key: , cert: a]"),
            (&["--cacert=/nothing/here"], "open /nothing/here: "),
            (&["--key="], "empty string is passed to --key option"),
            (&["--endpoints=ftp://a"], "ftp"),
            (&["--endpoints=unixs://"], "\"unixs://\""),
            (&["--endpoints=a b"], "\"a b\""),
            (&["--endpoints="], "no endpoints"),
        ] {
            let failure = Config::from_flags(&flags(args)).unwrap_err();
            assert!(failure.code == 128 && failure.text.contains(part), "{args:?}: {failure:?}");
        }
        assert!(
            Config::from_flags(&flags(&["--insecure-transport=true", "--insecure-skip-tls-verify=false"]))
                .is_ok()
        );
    }

    #[test]
    fn errors_of_the_server_are_shown_by_their_text() {
        for (status, text) in [
            (
                Status::out_of_range("etcdserver: mvcc: required revision has been compacted"),
                "etcdserver: mvcc: required revision has been compacted",
            ),
            (
                Status::unavailable(
                    "etcdserver: request timed out, waiting for the applied index took too long",
                ),
                "rpc error: code = Unavailable desc = etcdserver: request timed out, \
                 waiting for the applied index took too long",
            ),
            (Status::unknown("raft: stopped"), "rpc error: code = Unknown desc = raft: stopped"),
            (Status::cancelled("x"), "rpc error: code = Canceled desc = x"),
        ] {
            assert_eq!(status_text(&status), text);
        }
    }
}
