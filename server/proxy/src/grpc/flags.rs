//! Reads and checks the flags of `etcd grpc-proxy start`. Names, defaults and checks match etcd's.

use std::net::ToSocketAddrs;
use std::path::PathBuf;
use std::time::Duration;

use trilith_gocompat::pflag::FlagSet;
use trilith_net::grpc::server;
use trilith_rpc::url::Url;
use trilith_tls::{Limits, Settings};

use super::upstream;
use crate::srv::Lookup;
use crate::subcommand::Command;

pub(super) const START: Command = Command::start("grpc-proxy", ABOUT, include_str!("flags.tsv"));

const ABOUT: &str = "\
etcd grpc-proxy combines the watches and lease renewals of many clients and caches serializable
reads, and so takes load off a cluster.";

/// The largest request that etcd's proxy reads. A larger --max-send-bytes raises it here.
const REQUEST_BYTES_MAX: usize = 4 << 20;

/// The proxy's configuration. An empty string disables its feature.
#[derive(Debug)]
pub(super) struct Flags {
    pub(super) upstream: upstream::Options,
    pub(super) lookup: Lookup,
    /// Zero for never.
    pub(super) auto_sync_interval: Duration,
    pub(super) listen: Url,
    pub(super) metrics_url: Option<Url>,
    pub(super) server: server::Options,
    /// TLS towards clients. It has no certificate yet under --auto-tls.
    pub(super) tls: Settings,
    pub(super) validity_years: u32,
    pub(super) data_dir: PathBuf,
    pub(super) advertise: String,
    pub(super) resolver_prefix: String,
    /// In seconds.
    pub(super) resolver_ttl: i64,
    pub(super) namespace: String,
    pub(super) serializable_ordering: bool,
    pub(super) leasing_prefix: String,
    pub(super) grpc_logging: bool,
    pub(super) pprof: bool,
    pub(super) debug: bool,
}

impl Flags {
    pub(super) fn read(values: &FlagSet) -> Result<Flags, String> {
        check(values)?;

        let tls = listener_tls(values)?;
        let scheme = if values.bool("auto-tls") || !tls.is_empty() { "https" } else { "http" };
        let listen = Url::parse(&format!("{scheme}://{}", values.string("listen-addr")));
        let listen = listen
            .map_err(|_| format!("--listen-addr {:?} is not HOST:PORT", values.string("listen-addr")))?;

        let metrics_url = match values.string("metrics-addr").trim_end_matches('/') {
            "" => None,
            text => Some(Url::parse(text).map_err(|error| format!("--metrics-addr: {error}"))?),
        };
        if let Some(url) = metrics_url.as_ref().filter(|url| url.is_tls() && !listen.is_tls()) {
            return Err(no_certificate(&url.address));
        }

        let upstream = upstream_options(values);
        Ok(Flags {
            server: server_options(values, upstream.max_send_bytes),
            upstream,
            lookup: Lookup::read(values, "cacert"),
            auto_sync_interval: values.duration("endpoints-auto-sync-interval"),
            listen,
            metrics_url,
            tls,
            validity_years: values.uint32("self-signed-cert-validity"),
            data_dir: values.string("data-dir").into(),
            advertise: values.string("advertise-client-url").to_owned(),
            resolver_prefix: values.string("resolver-prefix").to_owned(),
            resolver_ttl: values.int("resolver-ttl"),
            namespace: values.string("namespace").to_owned(),
            serializable_ordering: values.bool("experimental-serializable-ordering"),
            leasing_prefix: values.string("experimental-leasing-prefix").to_owned(),
            grpc_logging: values.bool("experimental-enable-grpc-logging"),
            pprof: values.bool("enable-pprof"),
            debug: values.bool("debug"),
        })
    }
}

/// Checks the flags that depend on each other. Each error begins with etcd's text.
fn check(values: &FlagSet) -> Result<(), String> {
    let (registers, ttl) = (!values.string("resolver-prefix").is_empty(), values.int("resolver-ttl"));
    if registers && ttl < 1 {
        return Err(format!("invalid resolver-ttl {ttl}: --resolver-prefix needs at least 1 second"));
    }
    if !registers && ttl > 0 {
        return Err("invalid resolver-prefix \"\": --resolver-ttl needs a prefix".to_owned());
    }
    if registers && values.string("advertise-client-url").is_empty() {
        return Err("invalid advertise-client-url \"\": --resolver-prefix needs an address".to_owned());
    }
    if values.bool("auto-tls") && values.uint32("self-signed-cert-validity") == 0 {
        return Err("selfSignedCertValidity is invalid,it should be greater than 0".to_owned());
    }
    Ok(())
}

fn no_certificate(address: &str) -> String {
    format!("cannot listen on TLS for {address}: KeyFile and CertFile are not presented")
}

fn listener_tls(values: &FlagSet) -> Result<Settings, String> {
    let version = |name: &str| {
        let text = values.string(name);
        Limits::parse(text, "", &[]).map(|_| text).map_err(|error| format!("{name} is invalid: {error}"))
    };
    let (min, max) = (version("tls-min-version")?, version("tls-max-version")?);
    let settings = Settings {
        cert_file: values.string("cert-file").into(),
        key_file: values.string("key-file").into(),
        trusted_ca_file: values.string("trusted-ca-file").into(),
        crl_file: values.string("client-crl-file").into(),
        limits: Limits::parse(min, max, values.list("listen-cipher-suites"))?,
        alpn: vec![b"h2".to_vec(), b"http/1.1".to_vec()],
        ..Settings::default()
    };
    // Neither a plain port nor a self-signed one would check clients.
    if settings.is_empty() && settings.wants_client_certificates() {
        return Err(no_certificate(values.string("listen-addr")));
    }
    Ok(settings)
}

fn upstream_options(values: &FlagSet) -> upstream::Options {
    upstream::Options {
        endpoints: values.list("endpoints").to_vec(),
        tls: Settings {
            cert_file: values.string("cert").into(),
            key_file: values.string("key").into(),
            trusted_ca_file: values.string("cacert").into(),
            insecure_skip_verify: values.bool("insecure-skip-tls-verify"),
            ..Settings::default()
        },
        keepalive_time: values.duration("dial-keepalive-time"),
        keepalive_timeout: values.duration("dial-keepalive-timeout"),
        permit_without_stream: values.bool("permit-without-stream"),
        max_send_bytes: values.size("max-send-bytes"),
        max_recv_bytes: values.size("max-recv-bytes"),
        ..upstream::Options::default()
    }
}

fn server_options(values: &FlagSet, max_send_bytes: usize) -> server::Options {
    server::Options {
        receive_limit: max_send_bytes.max(REQUEST_BYTES_MAX),
        // The members log slow calls.
        slow_call: Duration::MAX,
        max_concurrent_streams: match values.uint32("max-concurrent-streams") {
            0 => u32::MAX,
            streams => streams,
        },
        keepalive_interval: duration_or(values, "grpc-keepalive-interval", 7200),
        keepalive_timeout: duration_or(values, "grpc-keepalive-timeout", 20),
        ping_interval_min: duration_or(values, "grpc-keepalive-min-time", 300),
        limits_pings_over_tls: true,
        idle_timeout: server::IDLE_TIMEOUT,
        max_connections: server::max_connections(),
        io_threads: 1,
        pools: trilith_process::memory::pools(),
    }
}

/// A duration for which zero selects the default of Go's gRPC library.
fn duration_or(values: &FlagSet, name: &str, default_seconds: u64) -> Duration {
    Some(values.duration(name)).filter(|time| !time.is_zero()).unwrap_or(Duration::from_secs(default_seconds))
}

/// Resolves the host of a listen URL. Unlike a member, the proxy accepts names, and an empty host for all addresses.
pub(super) fn resolve(url: &Url) -> Result<Url, String> {
    let Some((host, port)) = url.host_port() else { return Ok(url.clone()) };
    let found = (if host.is_empty() { "0.0.0.0" } else { host }, port).to_socket_addrs();
    let found = found.map_err(|error| format!("listen tcp: lookup {host}: {error}"))?;
    let address = found.min_by_key(|address| address.is_ipv6());
    let address = address.ok_or_else(|| format!("listen tcp: lookup {host}: no such host"))?;
    Ok(Url { scheme: url.scheme.clone(), address: address.to_string() })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_types_and_defaults_match_etcd() {
        let rows = include_str!("../../../../proto/reference/proxycmd.tsv").lines();
        let rows = rows.filter_map(|row| row.strip_prefix("etcd grpc-proxy start\tflag\t--"));
        let theirs: Vec<Vec<&str>> = rows
            .map(|row| row.split('\t').take(3).map(|cell| cell.trim_matches(['[', ']'])).collect())
            .collect();
        let mut ours: Vec<_> =
            START.flags().map(|flag| vec![flag.name, flag.kind.name(), flag.default]).collect();
        ours.sort();
        assert_eq!(ours, theirs);
    }
}
