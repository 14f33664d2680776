//! Tests each row of the table of flags, and then the rules between flags.

use std::ffi::OsString;
use std::net::{IpAddr, Ipv4Addr};

use trilith_member::config::Retention;

use super::table::{Kind, ROWS, Row, Support, Type};
use super::*;

const HOST: DefaultHost = || Ok(IpAddr::V4(Ipv4Addr::new(10, 9, 8, 7)));

fn read(args: &[&str], env: &[(&str, &str)]) -> Result<Config, EarlyExit> {
    let env = env.iter().map(|(name, value)| (OsString::from(name), OsString::from(value)));
    Config::read(args.iter().map(OsString::from), env, HOST)
}

fn config_error(args: &[&str]) -> String {
    match read(args, &[]) {
        Err(EarlyExit::Config(error)) => error,
        other => panic!("{args:?}: {other:?}"),
    }
}

/// A valid value that is not the default.
fn other_value(row: &Row) -> String {
    match row.value_type {
        Type::Bool => (row.default != "true").to_string(),
        Type::Int | Type::Uint | Type::Uint32 => "7".to_owned(),
        Type::Duration => "7m".to_owned(),
        Type::Size => "700MiB".to_owned(),
        Type::UrlList => "http://127.0.0.1:7777".to_owned(),
        Type::Choice(choices) => {
            choices.split('|').rfind(|choice| *choice != row.default).unwrap().to_owned()
        }
        Type::FeatureGates => "CompactHashCheck=true".to_owned(),
        Type::LogLevel => "debug".to_owned(),
        _ => "something".to_owned(),
    }
}

#[test]
fn every_flag_is_handled_according_to_its_support() {
    let mut seen = [0; 4];
    for row in ROWS.iter().filter(|row| row.kind == Kind::Flag && row.name != "version") {
        let default = format!("--{}={}", row.name, row.default);
        let other = format!("-{}={}", row.name, other_value(row));
        match row.support {
            Support::Removed => {
                seen[0] += 1;
                let expected = format!("flag provided but not defined: -{}", row.name);
                for arg in [&default, &other] {
                    match read(&[arg], &[]) {
                        Err(EarlyExit::Usage(error)) => assert!(error.starts_with(&expected), "{error}"),
                        got => panic!("{arg}: {got:?}"),
                    }
                }
                let config = read(&[], &[(row.env, "x")]).unwrap();
                let expected = Note::UnknownVariable { name: row.env.to_owned() };
                assert!(config.notes.contains(&expected), "{}", row.env);
            }
            // `older::tests` checks their meaning.
            Support::Older => drop(read(&[&other, "--feature-gates=LeaseCheckpoint=true"], &[]).unwrap()),
            Support::Ignored => {
                seen[1] += 1;
                let config = read(&[&other], &[]).unwrap();
                assert!(config.notes.contains(&Note::Ignored { name: row.name }));
            }
            Support::NoEffect => {
                seen[2] += 1;
                let config = read(&[&other], &[]).unwrap();
                let note = Note::NoEffect { name: row.name, reason: row.no_effect };
                assert!(config.notes.contains(&note), "{other}");
                let warnings = usize::from(older::is_deprecated(row));
                assert_eq!(read(&[&default], &[]).unwrap().notes.len(), warnings, "{default}");
            }
            Support::Works | Support::V2 => {
                seen[3] += 1;
                let needs_more = ["listen-client-urls", "feature-gates"].contains(&row.name);
                if !needs_more {
                    read(&[&default], &[]).unwrap_or_else(|error| panic!("{default}: {error:?}"));
                }
            }
        }
    }
    assert!(seen[0] == 2 && seen[1..].iter().all(|&count| count > 5), "{seen:?}");
}

/// O1: a variable sets its flag, and it is an error to set both.
#[test]
fn every_variable_sets_its_flag_and_shadowing_is_fatal() {
    // Unlike other variables, ETCD_CONFIG_FILE is ignored if its flag is given.
    let special = ["config-file", "version"];
    for row in ROWS.iter().filter(|row| row.kind == Kind::Flag && !special.contains(&row.name)) {
        if matches!(row.support, Support::Removed) {
            continue;
        }
        let lacks_default = row.default.is_empty() || row.support == Support::Older;
        let value = if lacks_default { other_value(row) } else { row.default.to_owned() };
        let result = read(&[&format!("--{}={value}", row.name)], &[(row.env, &value)]);
        let Err(EarlyExit::Config(error)) = result else { panic!("{}: {result:?}", row.env) };
        let expected = format!("conflicting environment variable {:?} is shadowed", row.env);
        assert!(error.starts_with(&expected), "{error}");
        if row.support == Support::Works && !row.default.is_empty() && row.name != "listen-client-urls" {
            let config = read(&[], &[(row.env, row.default)]).unwrap();
            let used = Note::UsedVariable { name: row.env.to_owned(), value: row.default.to_owned() };
            assert_eq!(config.notes, [used]);
        }
    }
}

#[test]
fn every_feature_gate_can_be_toggled() {
    let gates = |args: &[&str]| {
        let config = read(args, &[]).unwrap();
        let gates = config.gates.into_iter().map(|(name, _, enabled)| (name, enabled));
        (gates.collect::<std::collections::BTreeMap<_, _>>(), config.notes)
    };
    let (defaults, notes) = gates(&[]);
    assert_eq!((defaults.len(), notes), (11, Vec::new()));
    for row in ROWS.iter().filter(|row| row.kind == Kind::FeatureGate) {
        let default = row.default == "true";
        assert_eq!(defaults[row.name], default);
        let needed = if row.name == "LeaseCheckpointPersist" { ",LeaseCheckpoint=true" } else { "" };
        let (set, notes) = gates(&["--feature-gates", &format!("{}={}{needed}", row.name, !default)]);
        assert_eq!(set[row.name], !default);
        if !row.no_effect.is_empty() {
            assert_eq!(notes, [Note::NoEffect { name: row.name, reason: row.no_effect }]);
        }
    }
    let (set, _) = gates(&[
        "--feature-gates=AllAlpha=true,LeaseCheckpointPersist=false",
        "--feature-gates=AllBeta=false",
    ]);
    let enabled: Vec<_> = set.into_iter().filter_map(|(name, enabled)| enabled.then_some(name)).collect();
    let expected = [
        "AllAlpha",
        "CompactHashCheck",
        "InitialCorruptCheck",
        "LeaseCheckpoint",
        "PriorityRequest",
        "SetMemberLocalAddr",
        "StopGRPCServiceOnDefrag",
    ];
    assert_eq!(enabled, expected);
    for (text, error) in [
        ("Nope=true", "unrecognized feature gate: Nope"),
        ("LeaseCheckpoint", "missing bool value for LeaseCheckpoint"),
        ("LeaseCheckpoint=on", "invalid value of LeaseCheckpoint=on, err: it must be true or false"),
    ] {
        let Err(EarlyExit::Usage(got)) = read(&["--feature-gates", text], &[]) else { panic!("{text}") };
        let expected = format!("invalid value {text:?} for flag -feature-gates: {error}");
        assert_eq!(got.lines().next(), Some(&*expected));
    }
}

#[test]
fn l12_feature_gates_enable_lease_checkpoints() {
    let gates = |text: &str| {
        let config = read(&["--feature-gates", text], &[]).unwrap();
        (config.member.lease_checkpoints, config.member.lease_checkpoint_persist)
    };
    assert_eq!(gates(""), (false, false));
    assert_eq!(gates("LeaseCheckpoint=true"), (true, false));
    assert_eq!(gates("LeaseCheckpointPersist=true,LeaseCheckpoint=true"), (true, true));
    let error = config_error(&["--feature-gates=LeaseCheckpointPersist=true"]);
    assert!(error.ends_with("requires enabling feature gate LeaseCheckpoint"), "{error}");
}

#[test]
fn corruption_check_flags_are_parsed() {
    let none = Checks { periodic: Duration::ZERO, compactions: Duration::ZERO };
    let checks = |args: &[&str]| {
        let config = read(args, &[]).unwrap();
        (config.checks, config.initial_corrupt_check)
    };
    assert_eq!(checks(&[]), (none, false));
    assert_eq!(checks(&["--compact-hash-check-time=3s"]), (none, false), "the gate is disabled");
    let enabled = "--feature-gates= InitialCorruptCheck=true, CompactHashCheck=true";
    let (minute, second) = (Duration::from_secs(60), Duration::from_secs(1));
    let both = Checks { periodic: second, compactions: minute };
    assert_eq!(checks(&[enabled, "--corrupt-check-time=1s"]), (both, true));
    let disabled = "--feature-gates=CompactHashCheck=true,CompactHashCheck=false";
    assert_eq!(checks(&[disabled]), (none, false));
    let error = config_error(&["--compact-hash-check-time=0s"]);
    assert_eq!(error, "--compact-hash-check-time must be >0 (set to 0s)");
}

#[test]
fn limits_of_compactions_are_read_as_etcd_does() {
    let compaction = |args: &[&str]| {
        let member = read(args, &[]).unwrap().member;
        (member.compaction_batch, member.compaction_pause.as_millis())
    };
    assert_eq!(compaction(&[]), (usize::MAX, 0));
    assert_eq!(compaction(&["--compaction-batch-limit=50"]), (50, 0));
    assert_eq!(compaction(&["--compaction-sleep-interval=10ms"]), (1000, 10));
    assert_eq!(compaction(&["--compaction-sleep-interval=10ms", "--compaction-batch-limit=50"]), (50, 10));
}

#[test]
fn help_describes_every_flag() {
    let Err(EarlyExit::Print(help)) = read(&["--help"], &[]) else { panic!() };
    for row in ROWS.iter().filter(|row| [Kind::Flag, Kind::FeatureGate].contains(&row.kind)) {
        let listed = !matches!(row.support, Support::Removed | Support::Older | Support::Ignored);
        let heading = match row.kind {
            Kind::Flag => format!("\n  --{} '{}'", row.name, row.default),
            _ => format!("\n      {}={}\n", row.name, row.default),
        };
        let listed_at = if row.name == "log-rotation-config-json" {
            "\n  --log-rotation-config-json\n"
        } else {
            &heading
        };
        assert_eq!(help.contains(listed_at), listed, "{}", row.name);
        assert_eq!(row.purpose.ends_with(['.', ':']), listed, "{}", row.name);
        let has_variable = row.kind == Kind::Flag && listed && row.name != "version";
        assert_eq!(help.contains(&format!(" [{}]\n", row.env)), has_variable, "{}", row.name);
    }
    for name in ["force-new-cluster", "unsafe-no-fsync", "discovery-insecure-skip-tls-verify"] {
        assert!(table::flag(name).unwrap().purpose.contains("WARNING: "), "{name}");
    }
    let groups: Vec<_> = help.lines().filter(|line| line.ends_with(':') && !line.starts_with(' ')).collect();
    let expected = [
        "Usage:",
        "General:",
        "Member:",
        "Clustering:",
        "Security:",
        "Auth:",
        "Profiling and Monitoring:",
        "Logging:",
        "Distributed tracing:",
        "Features:",
        "Unsafe feature:",
        "The v2 API:",
        "Trilith:",
    ];
    assert_eq!(groups, expected);
    assert!(help.lines().all(|line| line.len() <= 100), "{help}");
}

/// O2: flags have Go's syntax.
#[test]
fn go_syntax() {
    let config = read(&["-name", "a", "--name=b", "--pre-vote=false", "-max-txn-ops", "0x10"], &[]).unwrap();
    assert_eq!((&*config.member.name, config.member.pre_vote, config.member.max_txn_ops), ("b", false, 16));
    assert_eq!(config.member.data_dir, PathBuf::from("b.etcd"));
    assert!(!read(&["--unsafe-no-fsync"], &[]).unwrap().member.fsync);
    assert!(read(&["--unsafe-no-fsync=f"], &[]).unwrap().member.fsync);
    for (args, error) in [
        (&["--name"][..], "flag needs an argument: -name"),
        (&["--nope"], "flag provided but not defined: -nope"),
        (&["---name=x"], "bad flag syntax: ---name=x"),
        (&["--=x"], "bad flag syntax: --=x"),
        (&["--max-wals=many"], "invalid value \"many\" for flag -max-wals: parse error"),
        (
            &["--log-level=loud"],
            "invalid value \"loud\" for flag -log-level: unrecognized level: \"loud\"; possible values: debug, info, \
             warn, error, panic, fatal",
        ),
        (&["--pre-vote=maybe"], "invalid boolean value \"maybe\" for flag -pre-vote: parse error"),
        (
            &["--initial-cluster-state=old"],
            "invalid value \"old\" for flag -initial-cluster-state: invalid value; possible values: new, existing",
        ),
        (
            &["--listen-peer-urls=nope"],
            "invalid value \"nope\" for flag -listen-peer-urls: URL scheme must be http, https, unix, or unixs: nope",
        ),
    ] {
        let Err(EarlyExit::Usage(got)) = read(args, &[]) else { panic!("{args:?}") };
        assert_eq!(got.lines().next(), Some(error));
    }
    assert_eq!(config_error(&["start"]), "\"start\" is not a valid flag");
    assert_eq!(config_error(&["--", "x"]), "\"x\" is not a valid flag");
    let Err(EarlyExit::Print(version)) = read(&["--version"], &[]) else { panic!() };
    assert!(
        version.starts_with("etcd Version: 3.7.4\nGit SHA: ")
            && version.contains(&format!("\nTrilith Version: {}\n", crate::release::RELEASE))
    );
}

#[test]
fn sizes_have_the_spellings_of_the_file() {
    for (input, bytes) in [("8GiB", "8589934592"), ("2e9", "2000000000"), ("+0x4000000", "67108864")] {
        for name in ["quota-backend-bytes", "max-request-bytes", "trilith-memory-budget"] {
            let row = table::flag(name).unwrap();
            let from_flag = parse::read([format!("--{name}={input}").into()], []).unwrap();
            let from_variable = parse::read([], [(row.env.into(), input.into())]).unwrap();
            for flags in [from_flag, from_variable] {
                assert!(value::same(row.value_type, flags.string(name), bytes), "{name}={input}");
            }
        }
    }

    for (name, input) in [
        ("quota-backend-bytes", "8GB"),
        ("quota-backend-bytes", "1e19"),
        ("max-request-bytes", "-1"),
        ("trilith-memory-budget", "1Gi"),
        ("bootstrap-defrag-threshold-megabytes", "1GiB"),
    ] {
        let Err(EarlyExit::Usage(error)) = read(&[&format!("--{name}={input}")], &[]) else {
            panic!("{input}")
        };
        let example = error.lines().next().unwrap().split_once("such as ").unwrap().1;
        read(&[&format!("--{name}={example}")], &[]).unwrap();
    }
}

#[test]
fn paths_need_not_be_utf8_but_other_values_must() {
    use std::os::unix::ffi::{OsStrExt, OsStringExt};
    let arg = |text: &[u8]| OsString::from_vec(text.to_vec());
    let config = Config::read([arg(b"--data-dir=/tmp/\xff")], [], HOST).unwrap();
    assert_eq!(config.member.data_dir.as_os_str().as_bytes(), b"/tmp/\xff");
    assert!(matches!(Config::read([arg(b"--name=\xff")], [], HOST), Err(EarlyExit::Usage(_))));
    assert!(matches!(Config::read([arg(b"--\xff")], [], HOST), Err(EarlyExit::Usage(_))));
}

#[test]
fn variables() {
    let config =
        read(&[], &[("ETCD_NAME", "x"), ("ETCD_DATA_DIR", ""), ("ETCD_NOPE", "1"), ("HOME", "/")]).unwrap();
    assert_eq!((&*config.member.name, config.member.data_dir), ("x", PathBuf::from("x.etcd")));
    let expected = [
        Note::UsedVariable { name: "ETCD_NAME".to_owned(), value: "x".to_owned() },
        Note::UnknownVariable { name: "ETCD_NOPE".to_owned() },
    ];
    assert_eq!(config.notes, expected);
    assert!(read(&[], &[("ETCD_VERIFY", "all"), ("ETCD_UNSUPPORTED_ARCH", "arm")]).unwrap().notes.is_empty());
    match read(&[], &[("ETCD_MAX_WALS", "x")]) {
        Err(EarlyExit::Config(error)) => {
            assert_eq!(error, "invalid value \"x\" for ETCD_MAX_WALS: parse error")
        }
        other => panic!("{other:?}"),
    }
}

/// O3: combinations of flags that etcd refuses are refused.
#[test]
fn rules_between_flags() {
    for (args, error) in [
        (
            &["--listen-client-urls=http://127.0.0.1:1"][..],
            "--advertise-client-urls is required when --listen-client-urls is set explicitly",
        ),
        (
            &["--listen-client-urls=http://example.com:1", "--advertise-client-urls=http://a:1"],
            "expected IP in URL for binding (http://example.com:1)",
        ),
        (
            &["--advertise-client-urls=http://:1"],
            "--advertise-client-urls \"http://:1\" must be \"host:port\" (unexpected empty host (http://:1))",
        ),
        (
            &["--heartbeat-interval=250"],
            "--election-timeout[1000ms] should be at least as 5 times as --heartbeat-interval[250ms]",
        ),
        (
            &["--election-timeout=50001"],
            "--election-timeout[50001ms] is too long, and should be set less than 50000ms",
        ),
        (&["--heartbeat-interval=0"], "--heartbeat-interval must be >0 (set to 0ms)"),
        (&["--election-timeout=0"], "--election-timeout must be >0 (set to 0ms)"),
        (
            &["--auto-compaction-mode=bogus"],
            "unknown auto-compaction-mode \"bogus\": it must be periodic or revision",
        ),
        (&["--auto-compaction-mode="], "undefined auto-compaction-mode"),
        (
            &["--listen-metrics-urls=https://localhost:1"],
            "client TLS key/cert (--cert-file, --key-file) must be provided for metrics secure url \
             https://localhost:1",
        ),
        (
            &["--listen-client-http-urls=http://localhost:2379"],
            "cannot bind both --listen-client-urls and --listen-client-http-urls on the same url \
             http://localhost:2379",
        ),
    ] {
        assert_eq!(config_error(args), error);
    }
    let config = read(&["--watch-progress-notify-interval=1ms"], &[]).unwrap();
    assert_eq!(config.watch_progress_interval, Duration::from_millis(100));
    assert_eq!(read(&[], &[]).unwrap().watch_progress_interval, Duration::from_secs(600));
}

/// etcd 3.7.4 starts with these, and listens on the same addresses.
#[test]
fn urls_are_accepted_as_typed() {
    for (text, expected) in [
        ("", "http://localhost:2379"),
        ("HTTP://127.0.0.1:1, http://127.0.0.1:2", "http://127.0.0.1:1,http://127.0.0.1:2"),
        ("unix:/run/etcd", "unix:///run/etcd"),
    ] {
        let config = read(&["--listen-client-urls", text, "--advertise-client-urls", text], &[]).unwrap();
        assert_eq!(
            [url::join(&config.listen_client_urls), config.member.client_urls.join(",")],
            [expected; 2]
        );
    }
    let config =
        read(&["--initial-cluster=default=HTTP://localhost:2380,", "--listen-peer-urls="], &[]).unwrap();
    assert_eq!(config.verify_bootstrap(), Ok(()));
}

#[test]
fn unsupported_cipher_suites_get_one_warning() {
    let unsupported = "TLS_RSA_WITH_AES_256_GCM_SHA384,TLS_ECDHE_RSA_WITH_AES_128_CBC_SHA";
    let list = format!("--cipher-suites={unsupported},TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256");
    let warning = format!(
        "Trilith does not support the TLS cipher suites {unsupported}, and uses the others of the list"
    );
    assert_eq!(read(&[&list], &[]).unwrap().notes, [Note::Warning(warning)]);
}

#[test]
fn timeouts_of_peer_connections_are_raised_to_five_seconds() {
    let timeouts = |args: &[&str]| {
        let Config { system, notes, .. } = read(args, &[]).unwrap();
        ([system.peer_read_timeout, system.peer_write_timeout].map(|timeout| timeout.as_secs()), notes)
    };
    let raised = |name| Note::Raised { name, to: "5s" };
    assert_eq!(timeouts(&[]), ([5, 5], vec![]));
    assert_eq!(
        timeouts(&["--raft-read-timeout=4s", "--raft-write-timeout=7s"]),
        ([5, 7], vec![raised("raft-read-timeout")])
    );
    assert_eq!(timeouts(&["--raft-write-timeout=0"]), ([5, 5], vec![raised("raft-write-timeout")]));
}

/// etcd 3.7.4 starts with each of the accepted flags. It panics with a negative --corrupt-check-time.
#[test]
fn negative_durations_have_their_meaning_in_etcd() {
    let with = |name: &str| read(&[&format!("--{name}=-1s")], &[]).unwrap();
    assert_eq!(with("watch-progress-notify-interval").watch_progress_interval, Duration::from_secs(600));
    assert_eq!(with("grpc-keepalive-interval").grpc_keepalive.0, Duration::from_secs(7200));
    assert_eq!(with("raft-read-timeout").system.peer_read_timeout, Duration::from_secs(5));
    assert_eq!(with("warning-unary-request-duration").warning_unary_request_duration, Duration::ZERO);
    assert_eq!(with("warning-apply-duration").member.slow_apply, Duration::ZERO);
    assert_eq!(with("compaction-sleep-interval").member.compaction_pause, Duration::ZERO);
    assert!(!with("downgrade-check-time").member.downgrade_check_interval.is_zero());
    let logged = ("backend-batch-interval", Setting::Text("-1s".to_owned()));
    assert!(with("backend-batch-interval").effective.contains(&logged));

    for (name, bound) in
        [("compact-hash-check-time", ">0"), ("corrupt-check-time", ">=0"), ("trilith-scrub-interval", ">=0")]
    {
        assert_eq!(
            config_error(&[&format!("--{name}=-1s")]),
            format!("--{name} must be {bound} (set to -1s)")
        );
    }
}

#[test]
fn a_first_start_verifies_the_initial_cluster() {
    let verify = |args: &[&str]| read(args, &[]).unwrap().verify_bootstrap();
    assert_eq!(verify(&[]), Ok(()));
    let error = "couldn't find local name \"\" in the initial cluster configuration";
    assert_eq!(verify(&["--name="]).unwrap_err(), error);
    assert_eq!(verify(&["--name=a", "--initial-advertise-peer-urls=http://10.0.0.1:1"]), Ok(()));
    assert_eq!(
        verify(&["--name=a", "--initial-cluster=b=http://localhost:2380"]).unwrap_err(),
        "couldn't find local name \"a\" in the initial cluster configuration"
    );
    let error = verify(&["--name=a", "--initial-cluster=a=http://10.0.0.1:1"]).unwrap_err();
    assert!(
        error.starts_with(
            "--initial-cluster has a=http://10.0.0.1:1 but missing from \
             --initial-advertise-peer-urls=http://localhost:2380 ("
        ),
        "{error}"
    );
    let both = "--initial-advertise-peer-urls=http://localhost:2380,http://localhost:2381";
    assert_eq!(
        verify(&["--name=a", "--initial-cluster=a=http://localhost:2380", both]).unwrap_err(),
        "--initial-advertise-peer-urls has http://localhost:2381 but missing from \
         --initial-cluster=a=http://localhost:2380,a=http://localhost:2381"
    );
    let three =
        "--initial-cluster=default=http://localhost:2380,b=http://10.0.0.2:2380,c=http://10.0.0.3:2380";
    assert_eq!(verify(&[three]), Ok(()));
    assert_eq!(
        verify(&["--initial-cluster=default=http://localhost:2380,b=http://localhost:2380"]).unwrap_err(),
        "initial cluster b=http://localhost:2380,default=http://localhost:2380 has duplicate url"
    );
    let existing = "--initial-cluster-state=existing";
    assert_eq!(verify(&[existing, three, "--initial-advertise-peer-urls=http://10.0.0.1:1"]), Ok(()));
    assert!(verify(&[existing, three, "--name=d"]).unwrap_err().contains("local name \"d\""));
}

/// The expected URLs are those that etcd 3.7.4 lists after a start with the same flags. The exception is a cluster
/// that lists this member at `localhost`: etcd refuses to start, while Trilith accepts such configurations.
#[test]
fn default_advertised_urls_match_etcd() {
    let (peer, client) =
        ("--listen-peer-urls=http://0.0.0.0:4380", "--listen-client-urls=http://0.0.0.0:4379");
    let (localhost, host) = ("http://localhost:2380", "http://10.9.8.7:4380");
    let sample = "--initial-cluster=default=http://localhost:2380";
    for (args, advertised) in [
        (&["--name=x", peer][..], host),
        (&["--name=x", peer, sample], host),
        (&["--name=x", peer, "--initial-cluster=x=http://10.9.8.7:4380"], host),
        (&["--name=x", peer, "--initial-cluster=x=http://localhost:2380"], localhost),
        (&["--name=x", sample], localhost),
        (&["--name=x", "--listen-peer-urls=http://[::]:4380"], localhost),
        (&["--name=x", sample, "--initial-advertise-peer-urls=http://127.0.0.1:1"], "http://127.0.0.1:1"),
    ] {
        let config = read(args, &[]).unwrap();
        assert_eq!(url::join(&config.advertise_peer_urls), advertised, "{args:?}");
        assert_eq!(config.verify_bootstrap(), Ok(()), "{args:?}");
    }
    let config = read(&[client, "--advertise-client-urls=http://localhost:2379"], &[]).unwrap();
    assert_eq!(config.member.client_urls.join(","), "http://10.9.8.7:4379");
    let no_route = Config::read([OsString::from(peer)], [], || Err("no route".to_owned())).unwrap();
    assert_eq!(url::join(&no_route.advertise_peer_urls), localhost);
    let note = Note::NoDefaultHost { flag: "initial-advertise-peer-urls", error: "no route".to_owned() };
    assert_eq!(no_route.notes, [note]);
}

#[test]
fn log_levels_are_read_as_etcd_does() {
    use log::LevelFilter::{Debug, Error, Info, Warn};
    for (text, level) in
        [("INFO", Info), ("", Info), ("WARN", Warn), ("Warning", Warn), ("DEBUG", Debug), ("dpanic", Error)]
    {
        assert_eq!(read(&["--log-level", text], &[]).unwrap().logging.level, level, "{text}");
    }
}

#[test]
fn retention_is_read_as_etcd_does() {
    let hours = |hours: u64| Retention::Period(Duration::from_secs(3600 * hours));
    for (mode, text, expected) in [
        ("periodic", "0", Retention::All),
        ("periodic", "2", hours(2)),
        ("periodic", "90m", Retention::Period(Duration::from_secs(5400))),
        ("periodic", "0s", Retention::All),
        ("revision", "1000", Retention::Revisions(1000)),
        ("revision", "0", Retention::All),
        ("revision", "1us", Retention::Revisions(1000)),
    ] {
        let args = [format!("--auto-compaction-mode={mode}"), format!("--auto-compaction-retention={text}")];
        let config = read(&[&args[0], &args[1]], &[]).unwrap();
        assert_eq!(config.member.retention, expected, "{mode} {text}");
    }
    assert_eq!(read(&["--auto-compaction-retention=1"], &[]).unwrap().member.retention, hours(1));
    for bad in ["x", "-1", "-1h", "5x", "99999999999999999999"] {
        let error = config_error(&[&format!("--auto-compaction-retention={bad}")]);
        assert_eq!(error, format!("error parsing CompactionRetention: time: invalid duration {bad:?}"));
    }
}
