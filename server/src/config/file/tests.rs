//! Tests that keys, types and defaults of the configuration file are those of etcd 3.7.4.

use std::net::{IpAddr, Ipv4Addr};

use trilith_testkit::{Rng, TempDir, fuzz, mutate};

use super::*;
use crate::config::{Config, DefaultHost, Setting};

const HOST: DefaultHost = || Ok(IpAddr::V4(Ipv4Addr::new(10, 9, 8, 7)));

/// Parses a file. An error is its line number and text.
fn parse_file(text: &str) -> Result<Flags, (usize, String)> {
    let mut flags = Flags::default();
    fill(&mut flags, text.as_bytes()).map_err(|diagnostic| (diagnostic.line, diagnostic.text))?;
    Ok(flags)
}

/// The configuration of a valid file, and its warnings with their line numbers.
fn config(text: &str) -> (Config, Vec<(usize, String)>) {
    let mut flags = parse_file(text).unwrap_or_else(|error| panic!("{text}: {error:?}"));
    let warnings = flags.notes.drain(..).filter_map(|note| match note {
        Note::InFile { line, text } => Some((line, text)),
        _ => None,
    });
    let warnings = warnings.collect();
    (Config::from_flags(flags, HOST).unwrap_or_else(|error| panic!("{text}: {error}")), warnings)
}

/// YAML lines that set a key, which may be in sections.
fn lines(key: &str, value: &str) -> String {
    let mut text = String::new();
    for (depth, part) in key.split('.').enumerate() {
        text += &format!("{}{part}:\n", "  ".repeat(depth));
    }
    text.insert_str(text.len() - 1, &format!(" {value}"));
    text
}

#[test]
fn every_key_sets_its_flag() {
    let mut count = 0;
    for row in ROWS.iter().filter(|row| row.kind == Kind::Flag && !row.key.is_empty() && !row.has_older_key())
    {
        let (yaml, text) = match row.value_type {
            Type::Bool => ((row.default != "true").to_string(), (row.default != "true").to_string()),
            Type::Duration => ("7000000000".to_owned(), "7s".to_owned()),
            Type::Int | Type::Uint | Type::Uint32 | Type::Size => ("7".to_owned(), "7".to_owned()),
            Type::LogLevel => ("debug".to_owned(), String::new()),
            Type::UrlList => ("http://127.0.0.1:7777,http://127.0.0.1:7778".to_owned(), String::new()),
            Type::Choice("new|existing") => ("existing".to_owned(), String::new()),
            Type::Choice("auto|uring|sync") => ("sync".to_owned(), String::new()),
            Type::Choice(_) => ("gone".to_owned(), String::new()),
            Type::FeatureGates => ("AllAlpha=true".to_owned(), String::new()),
            _ if is_list(row) => ("[a, b]".to_owned(), "a,b".to_owned()),
            _ => ("'something, and more'".to_owned(), "something, and more".to_owned()),
        };
        let text = if text.is_empty() { yaml.clone() } else { text };
        // A service name has an effect only together with a domain.
        let domain = if row.name == "discovery-srv-name" { "discovery-srv: example.com\n" } else { "" };
        let flags = parse_file(&format!("{domain}{}", lines(row.key, &yaml)))
            .unwrap_or_else(|error| panic!("{error:?}"));
        assert_eq!(flags.string(row.name), text, "{}", row.key);
        count += 1;
    }
    assert_eq!(count, 124);
}

#[test]
fn a_value_of_another_type_is_refused_with_its_line() {
    for (text, line, error) in [
        (
            "name: a\nheartbeat-interval: 1500us\n",
            2,
            "heartbeat-interval must be a whole number that is not negative, not \"1500us\"",
        ),
        (
            "max-concurrent-streams: 4294967296",
            1,
            "max-concurrent-streams must be a whole number from 0 to 4294967295, not \"4294967296\"",
        ),
        (
            "quota-backend-bytes: 8GB",
            1,
            "quota-backend-bytes must be a whole number of bytes, KiB, MiB or GiB, such as 8GiB, not \"8GB\"",
        ),
        ("pre-vote: 2", 1, "pre-vote must be true or false, not \"2\""),
        ("\nname: [a]", 2, "name must be a string, not a list"),
        (
            "corrupt-check-time: 1d",
            1,
            "corrupt-check-time must be a duration such as 5s or 1h30m, or a number of nanoseconds, not \"1d\"",
        ),
        ("cipher-suites: [[a]]", 1, "cipher-suites must be a list of strings, such as [a, b], not a list"),
        (
            "listen-peer-urls: localhost:1",
            1,
            "listen-peer-urls: URL scheme must be http, https, unix, or unixs: localhost:1",
        ),
        (
            "initial-cluster-state: old",
            1,
            "initial-cluster-state: invalid value; possible values: new, existing",
        ),
        (
            "client-transport-security: true",
            1,
            "client-transport-security must be a section with keys of its own, not \"true\"",
        ),
        (
            "peer-transport-security:\n  client-cert-auth: always",
            2,
            "peer-transport-security.client-cert-auth must be true or false, not \"always\"",
        ),
        (
            "discovery-config: {client: {auth: {password: [123]}}}",
            1,
            "discovery-config.client.auth.password must be a string, not a list",
        ),
        ("etcd", 1, "the file must have lines such as 'name: node1', not \"etcd\""),
    ] {
        assert_eq!(parse_file(text).err(), Some((line, error.to_owned())), "{text}");
    }
}

#[test]
fn values_with_one_meaning_are_accepted_as_typed() {
    for (name, yaml, text) in [
        ("watch-progress-notify-interval", "5s", "5s"),
        ("watch-progress-notify-interval", "'5000000000'", "5s"),
        ("auto-compaction-retention", "1", "1"),
        ("quota-backend-bytes", "\"8589934592\"", "8589934592"),
        ("quota-backend-bytes", "8GiB", "8589934592"),
        ("election-timeout", "2.5s", "2500"),
        ("auth-token-ttl", "1h", "3600"),
        ("pre-vote", "'false'", "false"),
        ("pre-vote", "\"no\"", "false"),
        ("name", "no", "no"),
        ("name", "007", "007"),
        ("initial-cluster-token", "1.10", "1.10"),
        ("log-outputs", "stderr", "stderr"),
        ("cipher-suites", "['a,b', c]", "a,b,c"),
        ("listen-peer-urls", "\n- http://[::1]:1\n- http://[::1]:2", "http://[::1]:1,http://[::1]:2"),
        ("initial-cluster", "[a=http://a:1, b=http://b:1]", "a=http://a:1,b=http://b:1"),
    ] {
        assert_eq!(parse_file(&format!("{name}: {yaml}")).unwrap().string(name), text, "{name}: {yaml}");
    }
}

/// Splitting the name would admit a certificate of `Doe`.
#[test]
fn a_common_name_may_contain_a_comma() {
    let (config, _) = config("peer-transport-security:\n  allowed-cn: ['Doe, Jane', b]");
    assert_eq!(config.tls.peer.settings.allowed_cns, ["Doe, Jane", "b"]);
}

#[test]
fn a_file_without_settings_gets_a_warning() {
    for text in ["", "\n", "# name: a\n", "---\n", "{}"] {
        let warning = (1, "it has no settings, so the member starts with the defaults".to_owned());
        assert_eq!(config(text).1, [warning], "{text:?}");
    }
}

#[test]
fn unknown_keys_are_named_and_change_nothing() {
    let (config, warnings) = config(
        "name: a\nlisten-client-url: x\nclient-transport-security:\n  cert_file: /x\n  key-file:\n\
         peer-cert-file: /x\nca-file: /x\nx: {y: z}\npeer-transport-securty: {}",
    );
    assert_eq!(config.member.name, "a");
    let warning = |line, text: &str| (line, format!("unknown key {text}"));
    let expected = [
        warning(2, "listen-client-url has no effect: did you mean listen-client-urls?"),
        warning(
            4,
            "client-transport-security.cert_file has no effect: did you mean client-transport-security.cert-file?",
        ),
        warning(6, "peer-cert-file has no effect: did you mean peer-transport-security.cert-file?"),
        warning(
            7,
            "ca-file has no effect: etcd 3.4 has removed it: use trusted-ca-file and client-cert-auth.",
        ),
        warning(8, "x has no effect"),
        warning(9, "peer-transport-securty has no effect: did you mean peer-transport-security?"),
    ];
    assert_eq!(warnings, expected);
}

/// Defaults that differ from those of the command line.
#[test]
fn a_file_has_its_own_defaults() {
    let urls = |text: &str| {
        let (config, warnings) = config(text);
        assert_eq!(warnings, [], "{text}");
        [trilith_rpc::url::join(&config.listen_client_urls), config.member.client_urls.join(",")]
    };
    let (localhost, other) = ("http://localhost:2379", "http://127.0.0.1:1");
    assert_eq!(urls("name: a"), [localhost, localhost]);
    assert_eq!(urls("listen-client-urls: ''\nadvertise-client-urls:"), [localhost, localhost]);
    assert_eq!(urls("listen-client-urls: http://127.0.0.1:1"), [other, localhost]);
    let (config, _) = config(
        "name: a\ninitial-cluster: default=http://localhost:2380\ninitial-cluster-state: ''\n\
         self-signed-cert-validity: 0\ndiscovery-srv-name: x\nlog-outputs: []\ncors: ''\nNAME: b\n",
    );
    assert_eq!((config.tls.validity_years, config.member.existing), (1, false));
    assert_eq!((&*config.member.name, config.verify_bootstrap()), ("a", Ok(())));
    assert!(config.effective.contains(&("log-outputs", Setting::Text("default".to_owned()))));
}

#[test]
fn an_error_of_the_whole_configuration_names_its_lines() {
    let error = |text: &str| {
        let mut flags = parse_file(text).unwrap();
        flags.set(flag("config-file").unwrap(), "/etc/etcd.yml".into());
        let error = Config::from_flags(flags.clone(), HOST).map(drop).unwrap_err();
        locate(&flags, &error, |flags| Config::from_flags(flags, HOST).is_ok())
    };
    assert_eq!(error("name: a\nlogger: x"), "/etc/etcd.yml, line 2: unknown logger option \"x\"");
    assert_eq!(
        error("election-timeout: 2000\nheartbeat-interval: 500\nname: a"),
        "/etc/etcd.yml, line 2: --election-timeout[2000ms] should be at least as 5 times as \
         --heartbeat-interval[500ms]"
    );
    assert_eq!(
        error("discovery-srv: example.com\ninitial-cluster: a=http://10.0.0.1:2380"),
        "/etc/etcd.yml, line 1 or 2: multiple discovery or bootstrap flags are set. Choose one of \
         \"initial-cluster\", \"discovery-endpoints\" or \"discovery-srv\""
    );
    let error = error("logger: x\nmetrics: basic\nauto-compaction-mode: x");
    assert!(error.starts_with("/etc/etcd.yml: unknown auto-compaction-mode \"x\""), "{error}");
}

#[test]
fn a_file_overrides_flags_and_variables() {
    let dir = TempDir::new("config");
    let path = dir.join("etcd.yml");
    std::fs::write(&path, "name: file").unwrap();
    let path = path.to_str().unwrap();
    let read = |args: &[&str], env: &[(&str, &str)]| {
        let env = env.iter().map(|(name, value)| (name.into(), value.into()));
        Config::read(args.iter().map(OsString::from), env, HOST).unwrap()
    };
    let effective =
        |config: &Config, name: &str| match config.effective.iter().find(|(other, _)| *other == name) {
            Some((_, Setting::Text(text))) => text.clone(),
            other => panic!("{name}: {other:?}"),
        };
    let loaded = Note::LoadedFile { path: path.to_owned() };
    // The file has no keys for the timeouts of peer connections, so their flags count.
    let flags = ["--config-file", path, "--name=flag", "--raft-read-timeout=9s"];
    let config = read(&flags, &[("ETCD_NAME", "variable"), ("ETCD_CONFIG_FILE", "/none")]);
    assert_eq!((&*config.member.name, effective(&config, "raft-read-timeout")), ("file", "9s".to_owned()));
    assert_eq!(effective(&config, "config-file"), path);
    assert_eq!(config.notes, [loaded.clone(), Note::Ignored { name: "name" }]);
    let config = read(&["--config-file="], &[("ETCD_CONFIG_FILE", path), ("ETCD_NOPE", "1")]);
    assert_eq!((&*config.member.name, config.notes), ("file", vec![loaded]));
    assert_eq!(read(&[], &[("ETCD_CONFIG_FILE", "")]).member.name, "default");
}

/// The settings of etcd's own sample file, which has keys of earlier versions.
const SAMPLE: &str = "\
name: 'default'
data-dir:
wal-dir:
snapshot-count: 10000 # transactions
heartbeat-interval: 100
election-timeout: 1000
quota-backend-bytes: 0
listen-peer-urls: http://localhost:2380
listen-client-urls: http://localhost:2379
max-snapshots: 5
cors:
initial-advertise-peer-urls: http://localhost:2380
advertise-client-urls: http://localhost:2379
discovery:
discovery-fallback: 'proxy'
discovery-srv:
initial-cluster:
initial-cluster-token: 'etcd-cluster'
initial-cluster-state: 'new'
strict-reconfig-check: false
enable-pprof: false
proxy: 'off'
proxy-failure-wait: 5000

client-transport-security:
  cert-file:
  client-cert-auth: false
  auto-tls: false
peer-transport-security:
  cert-file:
  auto-tls: false

self-signed-cert-validity: 1
log-level: debug
logger: zap
log-outputs: [stderr]
force-new-cluster: false
auto-compaction-mode: periodic
auto-compaction-retention: \"1\"
cipher-suites: [
  TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256,
  TLS_ECDHE_RSA_WITH_AES_256_GCM_SHA384
]
tls-min-version: 'TLS1.2'
tls-max-version: 'TLS1.3'
";

#[test]
fn files_of_etcd_and_k3s_are_accepted() {
    let (config, warnings) = config(SAMPLE);
    assert_eq!(config.verify_bootstrap(), Ok(()));
    assert_eq!(config.member.retention, trilith_member::config::Retention::Period(Duration::from_secs(3600)));
    assert_eq!((config.member.strict_reconfig_check, config.logging.level), (false, log::LevelFilter::Debug));
    assert_eq!(warnings, []);

    // The file that K3s and RKE2 write for the etcd that they start.
    let k3s = "\
advertise-client-urls: https://10.0.0.1:2379
client-transport-security:
  cert-file: /tls/server-client.crt
  client-cert-auth: true
  key-file: /tls/server-client.key
  trusted-ca-file: /tls/server-ca.crt
data-dir: /var/lib/rancher/k3s/server/db/etcd
election-timeout: 5000
heartbeat-interval: 500
initial-advertise-peer-urls: https://10.0.0.1:2380
initial-cluster: node-1a2b=https://10.0.0.1:2380
initial-cluster-state: new
listen-client-http-urls: https://127.0.0.1:2382
listen-client-urls: https://127.0.0.1:2379,https://10.0.0.1:2379
listen-metrics-urls: http://127.0.0.1:2381
listen-peer-urls: https://127.0.0.1:2380,https://10.0.0.1:2380
log-outputs:
- stderr
logger: zap
name: node-1a2b
peer-transport-security:
  cert-file: /tls/peer.crt
  client-cert-auth: true
  key-file: /tls/peer.key
  trusted-ca-file: /tls/peer-ca.crt
snapshot-count: 10000
watch-progress-notify-interval: 5000000000
";
    let (config, warnings) = self::config(k3s);
    assert_eq!((config.verify_bootstrap(), warnings), (Ok(()), vec![]));
    assert_eq!(config.watch_progress_interval, Duration::from_secs(5));
    assert_eq!(config.listen_client_urls.len(), 2);
    assert!(config.tls.peer.settings.client_cert_auth);
}

#[test]
fn json_is_read_as_well() {
    for json in [
        "{\"name\":\"a\",\"pre-vote\":false,\"peer-transport-security\":{\"auto-tls\":true}}",
        "{\n\t\"name\": \"a\",\n\t\"pre-vote\": false,\n\t\"peer-transport-security\": \
         {\n\t\t\"auto-tls\": true\n\t}\n}\n",
    ] {
        let (config, warnings) = config(json);
        assert_eq!(
            (&*config.member.name, config.member.pre_vote, config.tls.peer.auto, warnings),
            ("a", false, true, vec![])
        );
    }
}

/// A damaged file is accepted or refused, but never panics. An error has the number of an existing line.
#[test]
fn damaged_files_never_panic() {
    fuzz("configuration file", 1300, 1 << 30, |rng: &mut Rng| {
        let mut bytes = SAMPLE.as_bytes().to_vec();
        mutate(&mut bytes, 16, rng);
        let mut flags = Flags::default();
        match fill(&mut flags, &bytes) {
            Ok(()) => drop(Config::from_flags(flags, HOST)),
            Err(diagnostic) => {
                let lines = 2 + bytes.iter().filter(|byte| b"\r\n".contains(byte)).count();
                assert!((1..=lines).contains(&diagnostic.line), "{diagnostic:?}");
            }
        }
    });
}
