//! The client of a cluster: tonic's stubs over the [`Channel`] of `trilith_net`. Its errors have etcd's messages.

pub(crate) mod logger;
mod retry;
mod stubs;
mod watcher;

use std::future::Future;
use std::io::Write;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use http::header::USER_AGENT;
use http::{HeaderMap, HeaderValue};
use tokio::time::Instant;
use tonic::{Code, Response, Status};
use trilith_dns::Resolver;
use trilith_gocompat::pflag::FlagSet;
use trilith_net::grpc::client::{
    Channel, ChannelOptions, Dialer, Endpoint, Keepalive, Settings, unavailable,
};
use trilith_proto::ETCD_VERSION;

use crate::exit::Failure;
use crate::login::Login;
use crate::srv;
use crate::terminal::print_err;
use crate::transport::Tls;

use retry::{MAX_RESPONSE_BYTES, RETRY_PAUSE, Retry};
use stubs::auth_client::AuthClient;
use stubs::cluster_client::ClusterClient;
use stubs::inspect_client::InspectClient;
use stubs::kv_client::KvClient;
use stubs::lease_client::LeaseClient;
use stubs::lock_client::LockClient;
use stubs::maintenance_client::MaintenanceClient;
use stubs::watch_client::WatchClient;
pub(crate) use watcher::{Watcher, cancel_text};

/// etcd's error text for a request that exceeded its deadline.
pub(crate) const DEADLINE_EXCEEDED: &str = "context deadline exceeded";

/// Limits the unread responses of one call, and so the bytes of a snapshot per round trip.
const WINDOW_BYTES: u32 = 2 << 20;
/// The maximum size of a request in bytes, unless `--max-request-bytes` is set.
const DEFAULT_MAX_REQUEST_BYTES: usize = 2 << 20;
/// Error messages of etcd that its client does not know. It shows the whole gRPC status for them.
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
    /// The maximum size of a response in bytes; 0 for the default.
    pub(crate) max_response_bytes: usize,
}

impl Config {
    /// Reads the connection flags of `etcdctl`. Prompts on `screen` for a missing password.
    ///
    /// # Errors
    /// Code 128: a flag is invalid, or a file cannot be used. Code 1: the domain of `--discovery-srv` has no records.
    pub(crate) fn from_flags(flags: &FlagSet, screen: &mut dyn Write) -> Result<Config, Failure> {
        for name in ["cert", "key", "cacert"] {
            if flags.changed(name) && flags.string(name).is_empty() {
                return Err(Failure::bad_args(format_args!("empty string is passed to --{name} option")));
            }
        }
        let config = Config {
            endpoints: endpoints(flags)?,
            tls: Tls::from_flags(flags)?,
            login: Login::from_flags(flags, screen)?,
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

    /// Checks the endpoints, and warns about invalid ones. As in etcd, one valid endpoint is enough.
    ///
    /// # Errors
    /// Code 128: there is no valid endpoint.
    pub(crate) fn check(&self) -> Result<(), Failure> {
        self.valid_endpoints()?;
        for failure in self.endpoints.iter().filter_map(|endpoint| self.tls.endpoint(endpoint).err()) {
            print_err(format_args!("warning: cannot use {}", failure.text));
        }
        Ok(())
    }

    /// The valid endpoints. If there is none, the error is that of the first endpoint.
    fn valid_endpoints(&self) -> Result<Vec<Endpoint>, Failure> {
        let first = self.endpoints.first().ok_or_else(|| Failure::bad_args("no endpoints given"))?;
        let valid: Vec<_> =
            self.endpoints.iter().filter_map(|endpoint| self.tls.endpoint(endpoint).ok()).collect();
        if valid.is_empty() { Ok(vec![self.tls.endpoint(first)?]) } else { Ok(valid) }
    }

    /// The same settings with a single endpoint.
    pub(crate) fn only(&self, endpoint: &str) -> Config {
        Config { endpoints: vec![endpoint.to_owned()], ..self.clone() }
    }

    fn channel_options(&self) -> ChannelOptions {
        let (interval, timeout) = (self.keepalive_time, self.keepalive_timeout);
        let settings = Settings {
            keepalive: Some(Keepalive { interval, timeout, without_calls: false }),
            window_bytes: WINDOW_BYTES,
            lost: unavailable("connection lost"),
            ..Settings::default()
        };
        let mut options = ChannelOptions {
            dialer: Dialer { connector: self.tls.connector.clone(), settings, ..Dialer::default() },
            probe_timeout: if self.dial_timeout.is_zero() { Duration::MAX } else { self.dial_timeout },
            metadata: HeaderMap::from_iter([(USER_AGENT, user_agent())]),
            ..ChannelOptions::default()
        };

        match self.login.clone() {
            Login::Anonymous => {}
            Login::User { name, password } => options.user = Some((name, password)),
            Login::Token(token) => drop(options.metadata.insert("token", token)),
        }
        options
    }

    /// The deadline of a command that starts now.
    pub(crate) fn deadline(&self) -> Instant {
        Instant::now() + self.command_timeout
    }

    /// Connects to the first reachable endpoint, and logs in. Tries all endpoints repeatedly until the deadline.
    ///
    /// # Errors
    /// Code 1 with [`DEADLINE_EXCEEDED`]: no endpoint was reachable. Code 2: the login failed. Code 128: no endpoint
    /// is valid.
    pub(crate) async fn connect(&self, deadline: Instant) -> Result<Client, Failure> {
        let channel =
            Channel::new(self.valid_endpoints()?, self.channel_options()).expect("there is a valid endpoint");
        let or = |size: usize, default: usize| if size == 0 { default } else { size };
        let client = Client {
            service: Retry { channel, login: Arc::new(self.login.clone()), max_outage: self.command_timeout },
            deadline,
            max_request_bytes: or(self.max_request_bytes, DEFAULT_MAX_REQUEST_BYTES),
            max_response_bytes: or(self.max_response_bytes, MAX_RESPONSE_BYTES),
        };
        loop {
            match tokio::time::timeout_at(deadline, client.service.connect(false)).await {
                Ok(Ok(_)) => break,
                Ok(Err(status)) if client.service.is_transient(&status) => {
                    tokio::time::sleep(RETRY_PAUSE).await
                }
                Ok(Err(status)) => return Err(Failure::bad_connection(status_text(&status))),
                Err(_) => return Err(Failure::error(client.timeout_text())),
            }
        }
        client.service.channel.end_outage();
        Ok(client)
    }
}

/// The program's name and version, by which a member shows this caller.
fn user_agent() -> HeaderValue {
    let program = std::env::args_os().next().unwrap_or_default();
    let name = Path::new(&program).file_name().unwrap_or_default().to_string_lossy();
    HeaderValue::try_from(format!("{name}/{ETCD_VERSION}")).unwrap_or(HeaderValue::from_static("etcdctl"))
}

/// The endpoints that `--discovery-srv` finds, or those of `--endpoints` if it finds none.
fn endpoints(flags: &FlagSet) -> Result<Vec<String>, Failure> {
    let found = match flags.string("discovery-srv") {
        "" => Vec::new(),
        domain => {
            let (name, insecure) = (flags.string("discovery-srv-name"), flags.bool("insecure-discovery"));
            srv::endpoints(&Resolver::system(), domain, name, insecure)?
        }
    };
    if found.is_empty() { Ok(flags.list("endpoints").to_vec()) } else { Ok(found) }
}

/// A client with the deadline of its command. Clones share the connection.
#[derive(Clone)]
pub(crate) struct Client {
    service: Retry,
    deadline: Instant,
    max_request_bytes: usize,
    max_response_bytes: usize,
}

/// Defines a method that returns the client of one of etcd's gRPC services.
macro_rules! service {
    ($name:ident, $client:ident) => {
        pub(crate) fn $name(&self) -> $client<Retry> {
            $client::new(self.service.clone()).max_decoding_message_size(self.max_response_bytes)
        }
    };
}

impl Client {
    service!(auth, AuthClient);
    service!(kv, KvClient);
    service!(lease, LeaseClient);
    service!(lock, LockClient);
    service!(watch, WatchClient);
    service!(cluster, ClusterClient);
    service!(maintenance, MaintenanceClient);
    service!(inspect, InspectClient);

    /// The same client with another deadline, for a command that makes any number of calls.
    pub(crate) fn with_deadline(&self, deadline: Instant) -> Client {
        Client { deadline, ..self.clone() }
    }

    /// Makes a unary call to a gRPC path with an encoded request. Returns the encoded response.
    ///
    /// # Errors
    /// The status of the call.
    pub(crate) async fn call_encoded(&self, path: &str, request: &[u8]) -> Result<bytes::Bytes, Status> {
        self.service.clone().call_encoded(path, request).await
    }

    /// Lets requests outside [`Client::call`] wait for the cluster beyond `--command-timeout`.
    pub(crate) fn retry_forever(mut self) -> Client {
        logger::enable();
        self.service.max_outage = Duration::MAX;
        self
    }

    /// Moves on to the next endpoint after a stream has failed. The caller then opens the stream again.
    ///
    /// # Errors
    /// `status`, if a new stream would fail in the same way.
    pub(crate) async fn fail_over(&self, status: Status) -> Result<(), Status> {
        let service = &self.service;
        // A server that shuts down can end its streams with any of these codes.
        let is_broken = matches!(status.code(), Code::Internal | Code::Unknown | Code::Cancelled);
        if !is_broken && !service.is_transient(&status) && !service.needs_login(status.message()) {
            return Err(status);
        }

        logger::enable();
        service.channel.abandon_current(status.message());
        tokio::time::sleep(RETRY_PAUSE).await;
        Ok(())
    }

    fn timeout_text(&self) -> String {
        match self.service.channel.causes().as_str() {
            "" => DEADLINE_EXCEEDED.to_owned(),
            causes => format!("{DEADLINE_EXCEEDED}: {causes}"),
        }
    }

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

    /// Waits for the response to a request until the command's deadline.
    ///
    /// # Errors
    /// The error text of etcd's tools.
    pub(crate) async fn call<T>(
        &self,
        request: impl Future<Output = Result<Response<T>, Status>>,
    ) -> Result<T, String> {
        match tokio::time::timeout_at(self.deadline, request).await {
            Ok(Ok(response)) => Ok(response.into_inner()),
            Ok(Err(status)) => Err(status_text(&status)),
            Err(_) => Err(self.timeout_text()),
        }
    }
}

/// Code 1 with the text of a status.
pub(crate) fn status_failure(status: Status) -> Failure {
    Failure::error(status_text(&status))
}

/// Formats a gRPC status like etcd's client: etcd's own errors by their text alone, all others as
/// `rpc error: code = ... desc = ...`.
pub(crate) fn status_text(status: &Status) -> String {
    let message = status.message();
    if message.starts_with("etcdserver: ") && !ERRORS_UNKNOWN_TO_CLIENT.contains(&message) {
        return message.to_owned();
    }
    rpc_error_text(status)
}

/// Formats a status like Go's gRPC library.
pub(crate) fn rpc_error_text(status: &Status) -> String {
    let message = status.message();
    // tonic reports the sizes only in its text.
    let sizes = message
        .strip_prefix("Error, decoded message length too large: found ")
        .and_then(|rest| rest.strip_suffix(" bytes")?.split_once(" bytes, the limit is: "));
    if let Some((size, max)) = sizes {
        let text = format!("grpc: received message larger than max ({size} vs. {max})");
        return rpc_error_text(&Status::resource_exhausted(text));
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

    fn parse(args: &[&str]) -> Result<Config, Failure> {
        let mut flags = FlagSet::new(&[GLOBAL_FLAGS]);
        let args: Vec<_> = args.iter().map(|arg| arg.as_bytes().to_vec()).collect();
        flags.parse(&args).unwrap();
        Config::from_flags(&flags, &mut std::io::sink())
    }

    #[test]
    fn the_scheme_of_an_endpoint_is_optional() {
        let config = parse(&["--endpoints=127.0.0.1:1,http://localhost:2,[::1]:3"]).unwrap();
        let uri = |config: &Config| -> Vec<_> {
            config
                .endpoints
                .iter()
                .map(|endpoint| config.tls.endpoint(endpoint).unwrap().url.to_string())
                .collect()
        };
        assert_eq!(uri(&config), ["http://127.0.0.1:1", "http://localhost:2", "http://[::1]:3"]);
        assert_eq!(uri(&parse(&["--endpoints=a,https://b/c"]).unwrap()), ["http://a:80", "https://b:443"]);
        let endpoints = "--endpoints=a:1,http://b:2,https://[::1]:3,unix:///tmp/c,unix:d,unixs://e:1";
        let config = parse(&[endpoints]).unwrap();
        let unix = ["unix:///tmp/c", "unix://d", "unixs://e:1"];
        assert_eq!(uri(&config)[..3], ["http://a:1", "http://b:2", "https://[::1]:3"]);
        assert_eq!(uri(&config)[3..], unix);
        for flag in ["--insecure-transport=false", "--insecure-skip-tls-verify"] {
            let config = parse(&[endpoints, flag]).unwrap();
            let unix = ["unixs:///tmp/c", "unixs://d", "unixs://e:1"];
            assert_eq!(uri(&config)[..3], ["https://a:1", "http://b:2", "https://[::1]:3"]);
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
            let failure = parse(args).unwrap_err();
            assert!(failure.code == 128 && failure.text.contains(part), "{args:?}: {failure:?}");
        }
        assert!(parse(&["--insecure-transport=true", "--insecure-skip-tls-verify=false"]).is_ok());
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
