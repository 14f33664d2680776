//! The command line: help, suggestions, and the values that each flag accepts.

use std::path::Path;
use std::process::Command;

use trilith_testkit::{TempDir, real_etcd};

use crate::support::{new_data_dir, spawn_with};

const OURS: &str = env!("CARGO_BIN_EXE_etcd");
const FLAGS: &str = include_str!("../../../../proto/reference/flags.tsv");

/// Exit status, standard output and standard error.
fn run(server: &Path, dir: &Path, args: &[&str]) -> (i32, String, String) {
    let output = Command::new(server).env_clear().current_dir(dir).args(args).output().unwrap();
    let text = |bytes| String::from_utf8(bytes).unwrap();
    (output.status.code().unwrap(), text(output.stdout), text(output.stderr))
}

fn etcd(args: &[&str]) -> (i32, String, String) {
    run(Path::new(OURS), &std::env::temp_dir(), args)
}

#[test]
fn help_is_printed_when_it_is_asked_for() {
    let (code, help, err) = etcd(&["--help"]);
    assert_eq!((code, &*err), (0, ""));
    for part in ["\n  etcd gateway start", "\nMember:\n", "\n  --name 'default' [ETCD_NAME]\n", "WARNING"] {
        assert!(help.contains(part), "{part:?} in {help}");
    }
    for args in [&["-h"][..], &["help"], &["-help"], &["--name=a", "--help"]] {
        assert_eq!(etcd(args), (0, help.clone(), String::new()), "{args:?}");
    }
    for (args, part) in [
        (&["gateway", "--help"][..], "etcd gateway start"),
        (&["gateway", "start", "--help"], "--endpoints"),
        (&["grpc-proxy", "--help"], "etcd grpc-proxy start"),
        (&["grpc-proxy"], "etcd grpc-proxy start"),
        (&["grpc-proxy", "start", "--help"], "--namespace"),
    ] {
        let (code, out, err) = etcd(args);
        assert!((code, &*err) == (0, "") && out.contains(part), "{args:?}: {out}{err}");
    }
    let (code, out, err) = etcd(&["grpc-proxy", "start", "--namespac=a"]);
    assert!((code, &*out) == (1, "") && err.contains("Did you mean --namespace?"), "{err}");
}

#[test]
fn help_to_a_closed_pipe_is_not_an_error() {
    let (reader, writer) = std::io::pipe().unwrap();
    drop(reader);
    let output = Command::new(OURS).arg("--help").stdout(writer).output().unwrap();
    assert_eq!((output.status.code(), &*output.stderr), (Some(0), &b""[..]));
}

#[test]
fn a_misspelt_name_gets_a_suggestion() {
    for (args, code, hint) in [
        (&["--listen-client-url=http://a:1"][..], 2, "Did you mean --listen-client-urls?"),
        (&["--ca-file=ca.pem"], 2, "use --trusted-ca-file and --client-cert-auth."),
        (&["--initial-cluster-state=exsting"], 2, "possible values: new, existing"),
        (&["--feature-gates=CompactHashChek=true"], 2, "did you mean CompactHashCheck?"),
        (&["gatway"], 1, "did you mean 'etcd gateway'?"),
        (&["--pre-vote", "false"], 1, "as in --pre-vote=false"),
        (&["--auto-compaction-mode=revisions"], 1, "periodic or revision"),
        (&["gateway", "start", "--endpoint=a:1"], 1, "Did you mean --endpoints?"),
        (&["gateway", "strat", "--endpoints=a:1"], 1, "It belongs to 'etcd gateway start'."),
    ] {
        let (got, out, err) = etcd(args);
        assert!((got, &*out) == (code, "") && err.contains(hint), "{args:?}: {got} {out}{err}");
    }
    let dir = new_data_dir("variables");
    let member = spawn_with(&dir, &[], &[("ETCD_DATADIR", "x")]);
    let lines = member.wait_for("unrecognized environment variable");
    assert!(lines.last().unwrap().contains("did you mean ETCD_DATA_DIR?"), "{lines:?}");
}

#[test]
fn a_member_of_an_older_release_keeps_its_flags() {
    let dir = new_data_dir("older-flags");
    let discovery = "--discovery=127.0.0.1:1/token";
    let (code, lines) = spawn_with(&dir, &[discovery], &[]).wait();
    assert!(code == Some(1) && lines.concat().contains("--discovery must be a URL"), "{lines:#?}");
    assert!(!dir.exists());

    let flags = ["--experimental-watch-progress-notify-interval=5s", "--enable-v2=false"];
    let member = spawn_with(&dir, &flags, &[("ETCD_EXPERIMENTAL_INITIAL_CORRUPT_CHECK", "true")]);
    let lines = member.wait_until_ready();
    let count =
        |parts: [&str; 2]| lines.iter().filter(|line| parts.iter().all(|part| line.contains(part))).count();
    assert_eq!(count([r#""level":"warn""#, "is deprecated"]), 2, "{lines:#?}");
    assert_eq!(count([r#""initial-corrupt-check":true"#, r#""watch-progress-notify-interval":"5s""#]), 1);
    member.stop();

    // A member with data needs no discovery.
    let member = spawn_with(&dir, &[discovery], &[]);
    member.wait_for(r#""member-initialized":true"#);
    member.wait_until_ready();
}

#[test]
fn values_of_unknown_variables_are_not_logged() {
    let dir = new_data_dir("secrets");
    let member = spawn_with(&dir, &[], &[("ETCD_ROOT_PASSWORD", "hunter2")]);
    let log = member.wait_until_ready().join("\n");
    assert!(log.contains("ETCD_ROOT_PASSWORD=***") && !log.contains("hunter2"), "{log}");
}

/// A flag, arguments with a valid non-default value, and arguments with an invalid value if one exists.
type Case = (&'static str, Vec<String>, Option<Vec<String>>);

/// Every flag of etcd 3.7.4 that can be combined with others.
fn cases() -> Vec<Case> {
    let rows = FLAGS.lines().skip(1).map(|line| line.split('\t').collect::<Vec<_>>());
    let flags = rows.filter(|row| row[1] == "flag" && !row[9].starts_with("removed"));
    flags
        .filter(|row| !["version", "config-file"].contains(&row[0]))
        .map(|row| case(row[0], row[3], row[4]))
        .collect()
}

fn case(name: &'static str, type_name: &str, default: &str) -> Case {
    let (valid, invalid) = match (name, type_name) {
        ("auto-compaction-mode", _) => ("revision", "bogus"),
        ("auto-compaction-retention", _) => ("7m", ""),
        ("cipher-suites", _) => ("TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256", ""),
        ("compact-hash-check-time", _) => ("7m", "0s"),
        ("discovery-endpoints", _) => ("127.0.0.1:7777", " "),
        // Unlike etcd 3.7, Trilith also accepts `proxy`, the default of older releases.
        ("discovery-fallback", _) => ("exit", "bogus"),
        ("election-timeout", _) => ("7000", "499"),
        ("feature-gates", _) => ("CompactHashCheck=true", "Nope=true"),
        ("initial-cluster", _) => ("default=http://127.0.0.1:7777", ""),
        ("log-format", _) => ("console", "xml"),
        ("log-level", _) => ("debug", "bogus"),
        ("log-outputs", _) => ("stdout", ""),
        ("log-rotation-config-json", _) => (r#"{"maxsize": 7}"#, "{"),
        ("logger", _) => ("zap", "glog"),
        ("tls-max-version" | "tls-min-version", _) => ("TLS1.3", "TLS9"),
        (_, "bool") => (if default == "true" { "false" } else { "true" }, "maybe"),
        (_, "ignored") => ("anything", ""),
        (_, "uint" | "uint32" | "uint64" | "int" | "int64") => ("7", "many"),
        (_, "duration") => ("7m", "7x"),
        (_, "url-list") => ("http://127.0.0.1:7777", "nope"),
        (_, list) if list.starts_with("enum(") => {
            (list[5..list.len() - 1].split('|').next_back().unwrap(), "bogus")
        }
        _ => ("something", ""),
    };
    let needs: &[&str] = match name {
        "discovery-endpoints" => &["--discovery-token=t"],
        "discovery-token" => &["--discovery-endpoints=127.0.0.1:7777"],
        "enable-log-rotation" => &["--log-outputs=log"],
        "listen-client-urls" => &["--advertise-client-urls=http://127.0.0.1:7777"],
        "log-rotation-config-json" => &["--log-outputs=log", "--enable-log-rotation"],
        _ => &[],
    };
    let args = |value: &str| {
        let needs = needs.iter().map(|flag| (*flag).to_owned());
        needs.chain([format!("--{name}={value}")]).collect::<Vec<_>>()
    };
    (name, args(valid), (!invalid.is_empty()).then(|| args(invalid)))
}

/// The exit status if the server rejects its flags, or `None` if it accepts them. The data directory and token type
/// are unusable, so the server exits either way, before it touches the network.
fn refusal(server: &Path, dir: &Path, args: &[String]) -> Option<i32> {
    let mut args: Vec<&str> = args.iter().map(String::as_str).collect();
    args.extend(["--auth-token=nonexistent", "--data-dir=file"]);
    let (code, out, err) = run(server, dir, &args);
    assert_ne!(code, 0, "{args:?}: {out}{err}");
    (code != 1 || [out, err].iter().any(|text| text.contains("failed to verify flags"))).then_some(code)
}

fn working_dir(name: &str) -> TempDir {
    let dir = TempDir::new(name);
    std::fs::write(dir.join("file"), "").unwrap();
    dir
}

#[test]
fn every_flag_accepts_valid_values_and_refuses_others() {
    let dir = working_dir("values");
    let own = [
        ("trilith-wal-io", "enum(auto|uring|sync)", "auto"),
        ("trilith-io-threads", "uint", "0"),
        ("trilith-compress-values", "bool", "true"),
        ("trilith-scrub-interval", "duration", "24h0m0s"),
    ];
    let own = own.map(|(name, type_name, default)| case(name, type_name, default));
    for (name, valid, invalid) in cases().into_iter().chain(own) {
        assert_eq!(refusal(Path::new(OURS), &dir, &valid), None, "--{name}: {valid:?}");
        let refused = invalid.as_ref().map(|args| refusal(Path::new(OURS), &dir, args));
        assert!(!matches!(refused, Some(None)), "--{name}: {invalid:?}");
    }
}

#[test]
#[ignore = "needs a real etcd"]
fn a_real_etcd_accepts_and_refuses_the_same_values() {
    let dir = working_dir("real-values");
    let real = real_etcd("etcd").unwrap();
    let mut differences = Vec::new();
    for (_, valid, invalid) in cases() {
        for args in [Some(valid), invalid].into_iter().flatten() {
            let statuses = [Path::new(OURS), &real].map(|server| refusal(server, &dir, &args));
            if statuses[0] != statuses[1] {
                differences.push(format!("{args:?}: {statuses:?}"));
            }
        }
    }
    assert!(differences.is_empty(), "ours and etcd's: {differences:#?}");
}
