//! A member's configuration: parses flags and `ETCD_` variables, or a configuration file, by etcd's rules.
//!
//! `proto/reference/flags.tsv` lists etcd's flags with their types and defaults. Parsing, help and tests all use that
//! table. This module writes nothing, and does not open the certificates, keys and directories that flags name.
//!
//! Reading has three steps. `parse` or `file` collects the values in `Flags`, `older` translates the flags of earlier
//! releases, and the other modules each turn their flags into a part of [`Config`].

mod advertise;
mod audit;
pub mod backup;
pub mod budget;
pub mod discovery;
mod effective;
mod encoding;
mod file;
mod flags;
mod gates;
pub(crate) mod help;
pub mod join;
mod member;
mod older;
mod parse;
pub(crate) mod suggest;
pub mod system;
mod table;
pub mod tls;
pub mod tracing;
pub mod v2;
mod value;
pub mod web;
mod yaml;

#[cfg(test)]
mod tests;

use std::collections::HashSet;
use std::ffi::OsString;
use std::net::IpAddr;
use std::path::PathBuf;
use std::time::Duration;

use trilith_gocompat::SignedDuration;
use trilith_member::config::Config as MemberConfig;
use trilith_process::logging;
use trilith_proto::ETCD_VERSION;
use trilith_rpc::url::{self, Url};

use discovery::Discovery;
use flags::Flags;

use crate::release::{BACKUP_FORMAT, LOG_FORMAT, RELEASE, STORE_FORMAT};

pub use crate::release::GIT_SHA;
pub use advertise::DefaultHost;
pub use effective::Setting;
pub use flags::Note;

#[doc(hidden)]
pub use self::EarlyExit as Refusal;

const ELECTION_MS_MAX: u64 = 50_000;
const PROGRESS_INTERVAL_DEFAULT: Duration = Duration::from_secs(600);
const WARNING_UNARY_REQUEST_DURATION_DEFAULT: Duration = Duration::from_millis(300);
const PROGRESS_INTERVAL_MIN: Duration = Duration::from_millis(100);
/// Bytes that gRPC may add to a request.
const GRPC_OVERHEAD_BYTES: usize = 512 << 10;

/// Why the process ends without starting a member.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum EarlyExit {
    /// Print to standard output and exit with 0.
    Print(String),
    /// The command line cannot be parsed: print to standard error and exit with 2.
    Usage(String),
    /// The configuration is invalid: log the error and exit with 1.
    Config(String),
}

impl EarlyExit {
    fn usage(message: String) -> EarlyExit {
        EarlyExit::Usage(format!("{message}\nRun 'etcd --help' for the flags.\n"))
    }
}

/// The validated configuration of the process.
#[derive(Debug, Clone)]
pub struct Config {
    /// The member's settings. `run` adds what is known only at startup: the discovered cluster, the ids of a joining
    /// member, the token keys, the seed and the start time.
    pub member: MemberConfig,
    /// Computes the member's memory sizes again when the memory limit changes.
    pub budget: budget::Budget,
    /// URLs to listen on for clients.
    pub listen_client_urls: Vec<Url>,
    /// Plain HTTP, metrics and health checks.
    pub web: web::Web,
    /// The v2 API and its proxy.
    pub v2: v2::V2,
    /// URLs to listen on for peers.
    pub listen_peer_urls: Vec<Url>,
    /// URLs that this member advertises to peers.
    pub advertise_peer_urls: Vec<Url>,
    /// The initial members by name. [`Config::verify_bootstrap`] checks them, on a first start only.
    pub initial_cluster: Vec<(String, Vec<Url>)>,
    /// How a first start finds the initial cluster.
    pub discovery: Discovery,
    /// The running cluster that a member without data joins. It takes the place of `discovery`.
    pub join: Option<join::Options>,
    /// The member defragments its store at startup if that frees at least this many bytes; 0 disables it.
    pub defrag_threshold_bytes: u64,
    /// How often the leader compares the members' data.
    pub checks: Checks,
    /// All feature gates: name, stage, and whether it is enabled.
    pub gates: Vec<(&'static str, &'static str, bool)>,
    /// Gate InitialCorruptCheck: a member compares its data with the other members' before it serves clients.
    pub initial_corrupt_check: bool,
    /// Kind of tokens for users that log in, as `auth::open` parses it.
    pub auth_token: String,
    /// Time without use after which a simple token expires.
    pub auth_token_ttl: Duration,
    /// bcrypt cost of new passwords.
    pub bcrypt_cost: u32,
    /// HTTP/2 streams per connection; `u32::MAX` for no limit.
    pub max_concurrent_streams: u32,
    /// Interval of the server's keepalive pings, timeout of their responses, and shortest interval between a client's
    /// pings.
    pub grpc_keepalive: (Duration, Duration, Duration),
    /// Interval between progress notifications to watchers.
    pub watch_progress_interval: Duration,
    /// Unary calls that take longer are logged.
    pub warning_unary_request_duration: Duration,
    /// Number of threads that serve connections.
    pub io_threads: usize,
    /// Socket options and timeouts between members.
    pub system: system::System,
    /// Certificates and keys.
    pub tls: tls::Tls,
    /// Whether clients can fetch profiles.
    pub pprof: bool,
    /// The collector for traces of calls, if tracing is enabled.
    pub tracing: Option<tracing::Options>,
    /// The continuous backup, if it is enabled.
    pub backup: Option<backup::Options>,
    /// Level, format and outputs of the log.
    pub logging: logging::Options,
    /// The audit log, if it is enabled.
    pub audit: Option<logging::AuditOptions>,
    /// The values in effect, by their names in the log.
    pub effective: Vec<(&'static str, Setting)>,
    /// Notes about the configuration, to be logged as soon as the logger is set up.
    pub notes: Vec<Note>,
}

impl Config {
    /// Parses the process's arguments (without its name) and environment variables.
    ///
    /// `default_host` finds the address by which other machines reach this one. It is called if the member listens on
    /// all addresses and its advertised URLs are the defaults.
    pub fn read(
        args: impl IntoIterator<Item = OsString>,
        env: impl IntoIterator<Item = (OsString, OsString)>,
        default_host: DefaultHost,
    ) -> Result<Config, EarlyExit> {
        let flags = parse::read(args, env)?;
        if flags.bool("version") {
            return Err(EarlyExit::Print(version()));
        }

        let from_file = flags.is_set("config-file").then(|| flags.clone());
        Config::from_flags(flags, default_host).map_err(|error| {
            EarlyExit::Config(match from_file {
                Some(flags) => {
                    file::locate(&flags, &error, |flags| Config::from_flags(flags, default_host).is_ok())
                }
                None => error,
            })
        })
    }

    fn from_flags(mut flags: Flags, default_host: DefaultHost) -> Result<Config, String> {
        older::translate(&mut flags);
        flags.note_gates();

        let name = flags.string("name").to_owned();
        let listen_peer_urls = listen_urls(&flags, "listen-peer-urls")?;
        let listen_client_urls = listen_urls(&flags, "listen-client-urls")?;
        let web = web::Web::read(&flags)?;
        check_http_urls(&listen_client_urls, &web.client_urls)?;
        let for_clients = listen_client_urls.iter().chain(&web.client_urls);
        let tls = tls::Tls::read(&mut flags, for_clients, &web.metrics_urls, &listen_peer_urls)?;

        let listeners = [&listen_peer_urls[..], &listen_client_urls];
        let [advertise_peer_urls, advertise_client_urls] =
            advertise::read(&mut flags, &name, listeners, default_host)?;

        let (heartbeat, election) = raft_timing(&flags)?;
        advertise::check_client_urls(&flags)?;

        let (discovery, initial_cluster) = discovery::read(&mut flags, &name, &advertise_peer_urls)?;
        let mut member = MemberConfig {
            client_urls: advertise_client_urls.iter().map(Url::to_string).collect(),
            initial_cluster_token: discovery.token(&flags),
            heartbeat,
            election,
            ..member::read(&flags)?
        };
        let budget = budget::apply(&mut flags, &mut member)?;

        let defrag_threshold_mib: u64 = flags.uint("bootstrap-defrag-threshold-megabytes")?;
        let config = Config {
            v2: v2::V2::read(&mut flags, member.retention)?,
            member,
            budget,
            listen_client_urls,
            listen_peer_urls,
            advertise_peer_urls,
            initial_cluster,
            discovery,
            join: join::read(&flags)?,
            defrag_threshold_bytes: defrag_threshold_mib.saturating_mul(1 << 20),
            checks: checks(&flags)?,
            gates: flags.gates(),
            initial_corrupt_check: flags.gate("InitialCorruptCheck"),
            auth_token: flags.string("auth-token").to_owned(),
            auth_token_ttl: Duration::from_secs(flags.uint("auth-token-ttl")?),
            bcrypt_cost: flags.uint("bcrypt-cost")?,
            max_concurrent_streams: flags.uint("max-concurrent-streams")?,
            grpc_keepalive: keepalive(&flags),
            watch_progress_interval: match flags.duration("watch-progress-notify-interval") {
                Duration::ZERO => PROGRESS_INTERVAL_DEFAULT,
                interval => interval.max(PROGRESS_INTERVAL_MIN),
            },
            warning_unary_request_duration: warning_unary_request_duration(&flags),
            io_threads: system::io_threads(&flags)?,
            system: system::System::read(&mut flags),
            tls,
            pprof: flags.bool("enable-pprof") || flags.string("log-level") == "debug",
            tracing: tracing::read(&flags)?,
            backup: backup::read(&flags)?,
            web,
            logging: logging_options(&flags)?,
            audit: audit::read(&flags)?,
            effective: Vec::new(),
            notes: std::mem::take(&mut flags.notes),
        };

        Ok(Config { effective: effective::settings(&flags, &config), ..config })
    }

    /// Checks what only a first start needs: the initial cluster lists this member with the URLs that it advertises,
    /// and no URL twice. A member that joins a running cluster may advertise other URLs than the cluster lists.
    pub fn verify_bootstrap(&self) -> Result<(), String> {
        let own = self.initial_cluster.iter().find(|(name, _)| *name == self.member.name);
        let Some((_, own)) = own else {
            return Err(format!(
                "couldn't find local name {:?} in the initial cluster configuration",
                self.member.name
            ));
        };

        // SRV records were compared by address already, since they may use other names for the same hosts.
        if !self.member.existing && !matches!(self.discovery, Discovery::Srv(_)) {
            self.verify_advertised(own)?;
        }

        let mut seen = HashSet::new();
        let mut all = self.initial_cluster.iter().flat_map(|(_, urls)| urls);
        if !all.all(|url| seen.insert(url)) {
            return Err(format!("initial cluster {} has duplicate url", self.format_initial_cluster()));
        }
        Ok(())
    }

    /// The initial cluster in the form of --initial-cluster, sorted.
    fn format_initial_cluster(&self) -> String {
        let members = self.initial_cluster.iter();
        let mut parts: Vec<String> =
            members.flat_map(|(name, urls)| urls.iter().map(move |url| format!("{name}={url}"))).collect();
        parts.sort();
        parts.join(",")
    }

    fn verify_advertised(&self, own: &[Url]) -> Result<(), String> {
        let missing = |from: &[Url], other: &[Url]| -> Vec<String> {
            from.iter().filter(|url| !other.contains(url)).map(Url::to_string).collect()
        };

        let not_advertised = missing(own, &self.advertise_peer_urls);
        if !not_advertised.is_empty() {
            let listed: Vec<_> =
                not_advertised.iter().map(|url| format!("{}={url}", self.member.name)).collect();
            let advertised = url::join(&self.advertise_peer_urls);
            return Err(format!(
                "--initial-cluster has {} but missing from --initial-advertise-peer-urls={advertised} \
                 (resolved urls: {advertised:?} != {:?})",
                listed.join(","),
                url::join(own),
            ));
        }

        let not_listed = missing(&self.advertise_peer_urls, own);
        if !not_listed.is_empty() {
            let own: Vec<_> =
                self.advertise_peer_urls.iter().map(|url| format!("{}={url}", self.member.name)).collect();
            return Err(format!(
                "--initial-advertise-peer-urls has {} but missing from --initial-cluster={}",
                not_listed.join(","),
                own.join(","),
            ));
        }
        Ok(())
    }

    /// The address from which the member dials its peers under the feature gate SetMemberLocalAddr: the first
    /// advertised one that is neither loopback nor unspecified.
    pub fn local_address(&self) -> Option<IpAddr> {
        self.gates.iter().find(|(gate, _, enabled)| *gate == "SetMemberLocalAddr" && *enabled)?;
        let mut addresses =
            self.advertise_peer_urls.iter().filter_map(|url| url.host().parse::<IpAddr>().ok());
        addresses.find(|address| !address.is_loopback() && !address.is_unspecified())
    }

    /// Largest gRPC message that the server accepts, in bytes. Larger watch responses are sent in fragments.
    pub fn grpc_message_bytes(&self) -> usize {
        self.member.max_request_bytes + GRPC_OVERHEAD_BYTES
    }

    /// The directory of the log.
    pub fn wal_dir(&self) -> PathBuf {
        self.member.wal_dir.clone().unwrap_or_else(|| self.member.data_dir.join("member").join("wal"))
    }
}

/// Go's name of this processor architecture.
pub fn go_arch() -> &'static str {
    match std::env::consts::ARCH {
        "x86_64" => "amd64",
        "aarch64" => "arm64",
        other => other,
    }
}

/// The text that `--version` prints.
pub fn version() -> String {
    format!(
        "etcd Version: {ETCD_VERSION}\nGit SHA: {GIT_SHA}\nGo Version: none\nGo OS/Arch: {}/{}\n\
         Trilith Version: {RELEASE}\n\
         Trilith Formats: store {STORE_FORMAT}, log {LOG_FORMAT}, backup {BACKUP_FORMAT}\n",
        std::env::consts::OS,
        go_arch(),
    )
}

/// The intervals of the leader's corruption checks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Checks {
    /// Interval of the check at the newest revision (--corrupt-check-time); zero disables it.
    pub periodic: Duration,
    /// Interval of the check at compactions (--compact-hash-check-time); zero without the feature CompactHashCheck.
    pub compactions: Duration,
}

fn checks(flags: &Flags) -> Result<Checks, String> {
    let name = "compact-hash-check-time";
    let compactions = flags.duration(name);
    if compactions.is_zero() {
        return Err(format!("--{name} must be >0 (set to {})", flags.string(name)));
    }
    let compactions = if flags.gate("CompactHashCheck") { compactions } else { Duration::ZERO };

    // etcd panics if this interval is negative.
    Ok(Checks { periodic: flags.non_negative_duration("corrupt-check-time")?, compactions })
}

fn warning_unary_request_duration(flags: &Flags) -> Duration {
    // As in etcd, only zero selects the default. A negative duration logs every call.
    match flags.signed_duration("warning-unary-request-duration") {
        SignedDuration(0) => WARNING_UNARY_REQUEST_DURATION_DEFAULT,
        duration => duration.clamped(),
    }
}

/// The value of a duration flag, or the default if it is zero or negative.
fn duration_or(flags: &Flags, name: &str, default: Duration) -> Duration {
    match flags.duration(name) {
        Duration::ZERO => default,
        value => value,
    }
}

fn keepalive(flags: &Flags) -> (Duration, Duration, Duration) {
    (
        duration_or(flags, "grpc-keepalive-interval", Duration::from_secs(7200)),
        duration_or(flags, "grpc-keepalive-timeout", Duration::from_secs(20)),
        duration_or(flags, "grpc-keepalive-min-time", Duration::from_secs(300)),
    )
}

/// The heartbeat interval and the election timeout, with the checks and error messages of etcd.
fn raft_timing(flags: &Flags) -> Result<(Duration, Duration), String> {
    let heartbeat: u64 = flags.uint("heartbeat-interval")?;
    let election: u64 = flags.uint("election-timeout")?;

    if heartbeat == 0 {
        return Err(format!("--heartbeat-interval must be >0 (set to {heartbeat}ms)"));
    }
    if election == 0 {
        return Err(format!("--election-timeout must be >0 (set to {election}ms)"));
    }
    if heartbeat.saturating_mul(5) > election {
        return Err(format!(
            "--election-timeout[{election}ms] should be at least as 5 times as --heartbeat-interval[{heartbeat}ms]"
        ));
    }
    if election > ELECTION_MS_MAX {
        return Err(format!(
            "--election-timeout[{election}ms] is too long, and should be set less than {ELECTION_MS_MAX}ms"
        ));
    }

    Ok((Duration::from_millis(heartbeat), Duration::from_millis(election)))
}

/// Parses a flag with URLs to listen on, whose hosts must be IP addresses or localhost.
fn listen_urls(flags: &Flags, name: &str) -> Result<Vec<Url>, String> {
    let urls = url::parse_list(flags.string(name)).map_err(|error| format!("--{name}: {error}"))?;
    let tcp = urls.iter().filter(|url| url.host_port().is_some());
    tcp.map(Url::bind_address).try_for_each(|address| address.map(drop))?;
    Ok(urls)
}

/// Refuses a port that is listed both for gRPC with `--listen-client-urls` and for plain HTTP.
fn check_http_urls(client_urls: &[Url], http_urls: &[Url]) -> Result<(), String> {
    let is_shared = |url: &&Url| client_urls.iter().any(|other| other.address == url.address);
    match http_urls.iter().find(is_shared) {
        Some(url) => Err(format!(
            "cannot bind both --listen-client-urls and --listen-client-http-urls on the same url {url}"
        )),
        None => Ok(()),
    }
}

/// Parses `name=url,name=url`, where a member with several URLs has its name once for each.
pub(crate) fn parse_cluster(cluster: &str) -> Result<Vec<(String, Vec<Url>)>, String> {
    let mut members: Vec<(String, Vec<Url>)> = Vec::new();
    for part in cluster.split(',').map(str::trim).filter(|part| !part.is_empty()) {
        let (name, url) = part.split_once('=').unwrap_or((part, ""));
        if url.is_empty() {
            return Err(format!("empty URL given for {name:?}"));
        }
        let url = Url::parse(url)?;
        match members.iter_mut().find(|(other, _)| other == name) {
            Some((_, urls)) => urls.push(url),
            None => members.push((name.to_owned(), vec![url])),
        }
    }

    for (_, urls) in &mut members {
        urls.sort_by_key(Url::to_string);
    }
    Ok(members)
}

fn logging_options(flags: &Flags) -> Result<logging::Options, String> {
    if flags.string("logger") != "zap" {
        return Err(format!("unknown logger option {:?}", flags.string("logger")));
    }

    let level = flags.string("log-level");
    let format = flags.string("log-format");
    let outputs = logging::read_outputs(flags.items("log-outputs"))?;
    Ok(logging::Options {
        level: logging::parse_level(level).ok_or_else(|| format!("unrecognized level: {level:?}"))?,
        json: match format {
            "json" | "" => true,
            "console" => false,
            _ => return Err(format!("unknown log format: {format}, supported values json, console")),
        },
        rotation: match flags.bool("enable-log-rotation") {
            true => Some(logging::Rotation::read(flags.string("log-rotation-config-json"), &outputs)?),
            false => None,
        },
        outputs,
    })
}
