//! Flags that say how a new member finds its cluster: through a discovery service, a v2 directory or DNS SRV records.

use std::path::PathBuf;
use std::time::Duration;

use trilith_net::grpc::client::endpoint;
use trilith_rpc::url::Url;
use trilith_tls::Settings;

use super::advertise::lists_cluster;
use super::flags::{Flags, Note};
use super::parse_cluster;

/// Members with their peer URLs, by name.
pub type Members = Vec<(String, Vec<Url>)>;

/// How a first start finds the initial cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Discovery {
    /// `--initial-cluster` lists it.
    Off,
    /// The members find each other through another etcd cluster.
    Service(Box<Service>),
    /// The members find each other in a directory of the v2 API.
    Directory(Box<Directory>),
    /// DNS SRV records list it.
    Srv(Srv),
}

/// How to connect to a discovery service, which is another etcd cluster.
#[derive(Clone, PartialEq, Eq)]
pub struct Service {
    /// Identifies the new cluster within the service. Member ids and the cluster id are derived from it.
    pub token: String,
    /// URLs or `host:port`; tried in turn.
    pub endpoints: Vec<String>,
    /// Whether to use TLS for endpoints without a scheme.
    pub secure: bool,
    /// Certificate, key and certificate authorities.
    pub tls: Settings,
    /// Time limit for connecting to one endpoint.
    pub dial_timeout: Duration,
    /// Time limit for one request.
    pub request_timeout: Duration,
    /// Time without data after which the client pings the service.
    pub keepalive_time: Duration,
    /// Time limit for the response to a ping.
    pub keepalive_timeout: Duration,
    /// User name and password, if the service requires authentication.
    pub user: Option<(String, String)>,
    /// Base of the exponential backoff: each of the first eight failures doubles it, and the client then waits that
    /// long.
    pub backoff: Duration,
}

impl std::fmt::Debug for Service {
    /// Omits the password.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Service").field("token", &self.token).field("endpoints", &self.endpoints).finish()
    }
}

impl Service {
    /// The URL of an endpoint.
    pub fn url(&self, endpoint: &str) -> Result<Url, String> {
        endpoint::parse(endpoint, self.secure)
    }
}

/// The directory of `--discovery`. Only a first start checks its URLs, because a member with data ignores them.
#[derive(Clone, PartialEq, Eq)]
pub struct Directory {
    /// Member ids and the cluster id are derived from it.
    pub url: String,
    /// `--discovery-proxy`; may be empty.
    pub http_proxy: String,
    /// Whether the process becomes a proxy if the cluster is full.
    pub falls_back_to_proxy: bool,
    /// The TLS settings, credentials and time limits of the `--discovery-` flags. It has no endpoints.
    pub service: Service,
}

impl std::fmt::Debug for Directory {
    /// Omits the URLs, which may contain passwords.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Directory").finish_non_exhaustive()
    }
}

/// Which SRV records to look up.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Srv {
    /// The value of `--discovery-srv`.
    pub domain: String,
    /// Suffix of the service's name in the records; may be empty.
    pub service_name: String,
}

impl Discovery {
    /// The token from which member ids and the cluster id are derived.
    pub(super) fn token(&self, flags: &Flags) -> String {
        match self {
            Discovery::Service(service) => service.token.clone(),
            Discovery::Directory(directory) => directory.url.clone(),
            Discovery::Off | Discovery::Srv(_) => flags.string("initial-cluster-token").to_owned(),
        }
    }
}

/// Parses how the initial cluster is found, and its members as far as the flags list them. `name` and `urls` are those
/// of this member.
pub(super) fn read(flags: &mut Flags, name: &str, urls: &[Url]) -> Result<(Discovery, Members), String> {
    let discovery = read_flags(flags)?;
    if !flags.string("discovery").is_empty() && !matches!(discovery, Discovery::Directory(_)) {
        let text = "--discovery has no effect, because another flag names the initial cluster";
        flags.notes.push(Note::Warning(text.to_owned()));
    }

    let is_set = flags.is_set("initial-cluster");
    let has_srv_flag =
        ["discovery-srv", "discovery-srv-name"].iter().any(|name| !flags.string(name).is_empty());

    let cluster = match &discovery {
        Discovery::Off | Discovery::Srv(_) if lists_cluster(flags) => {
            let cluster = parse_cluster(flags.string("initial-cluster"));
            cluster.map_err(|error| format!("error setting up initial cluster: {error}"))?
        }
        Discovery::Off | Discovery::Srv(_) if has_srv_flag && !is_set => Vec::new(),
        // `verify_bootstrap` refuses a member without a name, because the cluster does not list it.
        Discovery::Off if name.is_empty() => vec![("default".to_owned(), urls.to_vec())],
        // Until it has registered with the service, a member only knows itself.
        _ => vec![(name.to_owned(), urls.to_vec())],
    };
    Ok((discovery, cluster))
}

/// Parses the flags and checks their combination, in etcd's order and with its error messages.
fn read_flags(flags: &Flags) -> Result<Discovery, String> {
    let (endpoints, domain) = (flags.string("discovery-endpoints"), flags.string("discovery-srv"));
    let token = flags.string("discovery-token");
    let listed = flags.is_set("initial-cluster") && !flags.string("initial-cluster").is_empty();

    let methods =
        [!endpoints.is_empty(), !domain.is_empty(), listed].iter().filter(|is_set| **is_set).count();
    if methods > 1 {
        return Err("multiple discovery or bootstrap flags are set. Choose one of \"initial-cluster\", \
                    \"discovery-endpoints\" or \"discovery-srv\""
            .to_owned());
    }
    if token.is_empty() != endpoints.is_empty() {
        return Err("both --discovery-token and --discovery-endpoints must be set".to_owned());
    }

    if !domain.is_empty() {
        let (domain, service_name) = (domain.to_owned(), flags.string("discovery-srv-name").to_owned());
        return Ok(Discovery::Srv(Srv { domain, service_name }));
    }
    if methods == 0 && !flags.string("discovery").is_empty() {
        return Ok(Discovery::Directory(Box::new(Directory {
            url: flags.string("discovery").to_owned(),
            http_proxy: flags.string("discovery-proxy").to_owned(),
            falls_back_to_proxy: flags.string("discovery-fallback") == "proxy",
            service: service(flags, Vec::new()),
        })));
    }
    if endpoints.is_empty() {
        return Ok(Discovery::Off);
    }

    let endpoints: Vec<String> = endpoints.split(',').map(|endpoint| endpoint.trim().to_owned()).collect();
    endpoints.iter().try_for_each(|endpoint| check_endpoint(endpoint))?;
    Ok(Discovery::Service(Box::new(service(flags, endpoints))))
}

/// The settings for calls to another cluster at these endpoints.
pub(super) fn service(flags: &Flags, endpoints: Vec<String>) -> Service {
    let credentials = ["discovery-user", "discovery-password"].map(|name| flags.string(name).to_owned());
    let user = match credentials {
        [user, password] if !user.is_empty() && !password.is_empty() => Some((user, password)),
        _ => None,
    };

    let path = |name: &str| flags.path(name).map(PathBuf::from).unwrap_or_default();
    let tls = Settings {
        cert_file: path("discovery-cert"),
        key_file: path("discovery-key"),
        trusted_ca_file: path("discovery-cacert"),
        insecure_skip_verify: flags.bool("discovery-insecure-skip-tls-verify"),
        alpn: vec![b"h2".to_vec()],
        ..Settings::default()
    };
    let has_tls_files = !tls.is_empty() || !tls.trusted_ca_file.as_os_str().is_empty();
    let secure = has_tls_files || tls.insecure_skip_verify || !flags.bool("discovery-insecure-transport");

    Service {
        token: flags.string("discovery-token").to_owned(),
        endpoints,
        secure,
        tls,
        dial_timeout: flags.duration("discovery-dial-timeout"),
        request_timeout: flags.duration("discovery-request-timeout"),
        keepalive_time: flags.duration("discovery-keepalive-time"),
        keepalive_timeout: flags.duration("discovery-keepalive-timeout"),
        user,
        backoff: Duration::from_secs(1),
    }
}

fn check_endpoint(endpoint: &str) -> Result<(), String> {
    if endpoint.is_empty() {
        return Err("--discovery-endpoints must not contain empty endpoints".to_owned());
    }
    let parsed = endpoint::parse(endpoint, false);
    parsed.map(drop).map_err(|error| format!("--discovery-endpoints: {error}"))
}

#[cfg(test)]
mod tests {
    use super::super::{Config, EarlyExit};
    use super::*;

    fn read(args: &[&str]) -> Result<Config, String> {
        match Config::read(args.iter().map(std::ffi::OsString::from), [], || Err("none".to_owned())) {
            Ok(config) => Ok(config),
            Err(EarlyExit::Config(error)) => Err(error),
            Err(other) => panic!("{args:?}: {other:?}"),
        }
    }

    #[test]
    fn conflicting_and_invalid_flags_are_refused() {
        let conflict = "multiple discovery or bootstrap flags are set.";
        let half = "both --discovery-token and --discovery-endpoints must be set";
        for (args, error) in [
            (&["--discovery-token=t"][..], half),
            (&["--discovery-endpoints=a:1"], half),
            (&["--discovery-srv=example.com", "--initial-cluster=a=http://a:1"], conflict),
            (&["--discovery-srv=x.org", "--discovery-endpoints=a:1", "--discovery-token=t"], conflict),
            (
                &["--discovery-endpoints=a:1, ", "--discovery-token=t"],
                "--discovery-endpoints must not contain empty endpoints",
            ),
            (
                &["--discovery-endpoints=a", "--discovery-token=t"],
                "--discovery-endpoints: URL address does not have the form \"host:port\": http://a",
            ),
            (
                &["--discovery-endpoints=ftp://a:1", "--discovery-token=t"],
                "--discovery-endpoints: URL scheme must be http, https, unix, or unixs: ftp://a:1",
            ),
        ] {
            let got = read(args).unwrap_err();
            assert!(got.starts_with(error), "{got}");
        }
    }

    #[test]
    fn tls_flags_choose_the_default_scheme() {
        for (flag, url) in [
            ("--discovery-insecure-transport=true", "http://a:1"),
            ("--discovery-insecure-transport=false", "https://a:1"),
            ("--discovery-cacert=ca.pem", "https://a:1"),
            ("--discovery-cert=cert.pem", "https://a:1"),
            ("--discovery-insecure-skip-tls-verify", "https://a:1"),
        ] {
            let args = ["--discovery-token=t", "--discovery-endpoints=a:1,HTTPS://b:2/,http://c:3", flag];
            let Discovery::Service(service) = read(&args).unwrap().discovery else { panic!("{flag}") };
            let urls = service.endpoints.iter().map(|endpoint| service.url(endpoint).unwrap().to_string());
            assert_eq!(urls.collect::<Vec<_>>(), [url, "https://b:2", "http://c:3"], "{flag}");
        }
    }

    #[test]
    fn discovery_flags_are_parsed() {
        let config = read(&["--name=a"]).unwrap();
        assert_eq!((config.discovery, config.initial_cluster.len()), (Discovery::Off, 1));
        let config = read(&["--discovery-srv=example.com", "--discovery-srv-name=x"]).unwrap();
        let (domain, service_name) = ("example.com".to_owned(), "x".to_owned());
        assert_eq!(config.discovery, Discovery::Srv(Srv { domain, service_name }));
        assert!(config.initial_cluster.is_empty(), "{:?}", config.initial_cluster);
        let config = read(&[
            "--name=a",
            "--discovery-token=t",
            "--discovery-endpoints=http://a:1, b:2",
            "--discovery-user=u",
            "--discovery-password=secret",
            "--discovery-dial-timeout=3s",
        ])
        .unwrap();
        let Discovery::Service(service) = &config.discovery else { panic!("{:?}", config.discovery) };
        assert_eq!(service.endpoints, ["http://a:1", "b:2"]);
        let urls = service.endpoints.iter().map(|endpoint| service.url(endpoint).unwrap().to_string());
        assert_eq!(urls.collect::<Vec<_>>(), ["http://a:1", "http://b:2"]);
        assert_eq!(service.user, Some(("u".to_owned(), "secret".to_owned())));
        let times = [service.dial_timeout, service.request_timeout].map(|time| time.as_secs());
        assert_eq!(times, [3, 5]);
        let pings = [service.keepalive_time, service.keepalive_timeout].map(|time| time.as_secs());
        assert_eq!(pings, [2, 6]);
        assert_eq!(config.member.initial_cluster_token, "t");
        assert_eq!(config.initial_cluster[0].0, "a");
        assert!(!format!("{config:?}").contains("secret"), "the password is not shown");
    }
}
