//! Tests every flag, variable and key of etcd 3.4 to 3.6, from the lists in `proto/reference/older-flags.tsv`.

use std::ffi::OsString;

use trilith_testkit::TempDir;

use super::*;
use crate::config::table::{Type, gates};
use crate::config::{Config, EarlyExit, Setting};

const LISTS: &str = include_str!("../../../../proto/reference/older-flags.tsv");

/// Older flags without an `experimental-` twin: name, value, and the flag that means the same, if there is one.
const MEANINGS: [[&str; 3]; 11] = [
    ["debug", "true", "--log-level=debug"],
    ["log-output", "stdout", "--log-outputs=stdout"],
    ["experimental-compact-hash-check-enabled", "true", "--feature-gates=CompactHashCheck=true"],
    ["experimental-enable-lease-checkpoint", "true", "--feature-gates=LeaseCheckpoint=true"],
    ["experimental-enable-lease-checkpoint-persist", "false", "--feature-gates=LeaseCheckpointPersist=false"],
    ["experimental-initial-corrupt-check", "true", "--feature-gates=InitialCorruptCheck=true"],
    ["experimental-stop-grpc-service-on-defrag", "true", "--feature-gates=StopGRPCServiceOnDefrag=true"],
    [
        "experimental-txn-mode-write-with-shared-buffer",
        "false",
        "--feature-gates=TxnModeWriteWithSharedBuffer=false",
    ],
    ["experimental-enable-v2v3", "v2/", ""],
    ["log-package-levels", "etcdserver=DEBUG", ""],
    ["next-cluster-version-compatible", "true", ""],
];

fn listed(kind: &str) -> Vec<&'static str> {
    let names =
        LISTS.lines().filter_map(|line| line.strip_prefix(kind)?.strip_prefix('\t')?.split('\t').next());
    names.collect()
}

fn try_read(args: &[&str], env: &[(&str, &str)]) -> Result<Config, EarlyExit> {
    let env = env.iter().map(|(name, value)| (name.into(), value.into()));
    Config::read(args.iter().map(OsString::from), env, || Err("no route".to_owned()))
}

fn read(args: &[&str], env: &[(&str, &str)]) -> Config {
    try_read(args, env).unwrap_or_else(|error| panic!("{args:?} {env:?}: {error:?}"))
}

fn read_file(text: &str) -> Config {
    let dir = TempDir::new("older-keys");
    let path = dir.join("etcd.yml");
    std::fs::write(&path, text).unwrap();
    read(&["--config-file", path.to_str().unwrap()], &[])
}

fn warnings(config: &Config) -> Vec<&str> {
    let warnings = config.notes.iter().filter_map(|note| match note {
        Note::Warning(text) | Note::InFile { text, .. } | Note::UnknownVariable { name: text } => {
            Some(&**text)
        }
        _ => None,
    });
    warnings.collect()
}

fn in_effect(config: &Config) -> Vec<&(&'static str, Setting)> {
    config.effective.iter().filter(|(name, _)| *name != "config-file").collect()
}

/// A value for an older flag, and the flag that means the same.
fn meaning(row: &Row) -> (&'static str, String) {
    if let Some([_, value, same]) = MEANINGS.iter().find(|[name, ..]| *name == row.name) {
        return (value, (*same).to_owned());
    }
    let value = match row.value_type {
        Type::Bool => "true",
        Type::Duration => "7m",
        Type::String => "localhost:7",
        _ => "7",
    };
    (value, format!("--{}={value}", row.name.strip_prefix("experimental-").unwrap()))
}

#[test]
fn every_name_of_the_older_releases_is_known() {
    let [flags, keys, old_gates] = ["flag", "key", "feature-gate"].map(listed);
    assert_eq!([flags.len(), keys.len(), old_gates.len()], [166, 133, 7]);
    for name in flags {
        assert!(flag(name).is_some_and(|row| row.support != Support::Removed), "--{name}");
    }
    for key in keys {
        let yaml =
            key.split_once('.').map_or(key.to_owned(), |(section, key)| format!("{section}:\n  {key}"));
        assert_eq!(warnings(&read_file(&format!("{yaml}:\n"))), [""; 0], "{key}");
    }
    for name in old_gates {
        assert!(gates().any(|gate| gate.name == name), "{name}");
    }

    for (program, table) in [
        ("grpc-proxy", include_str!("../../../proxy/src/grpc/flags.tsv")),
        ("gateway", include_str!("../../../proxy/src/tcp/flags.tsv")),
    ] {
        let names = listed(program);
        assert!(names.len() >= 7);
        for name in names {
            assert!(
                table.lines().skip(1).any(|row| row.split('\t').next() == Some(name)),
                "{program} --{name}"
            );
        }
    }
}

#[test]
fn every_older_flag_variable_and_key_has_its_meaning_and_one_warning() {
    let rows: Vec<_> =
        listed("flag").into_iter().filter_map(flag).filter(|row| row.support == Support::Older).collect();
    assert_eq!(rows.len(), 29);
    for row in rows {
        let (value, same) = meaning(row);
        let expected = if same.is_empty() { read(&[], &[]) } else { read(&[&same], &[]) };
        let successor = match same.split_once('=') {
            Some(("--feature-gates" | "--log-level", _)) => format!("Use '{same}' instead."),
            Some((name, _)) => format!("Use '{name}' instead."),
            None => "It has no effect: ".to_owned(),
        };

        for config in [
            read(&[&format!("--{}={value}", row.name)], &[]),
            read(&[], &[(row.env, value)]),
            read_file(&format!("{}: {value}", row.name)),
        ] {
            assert_eq!(in_effect(&config), in_effect(&expected), "{}", row.name);
            let [warning] = warnings(&config)[..] else { panic!("{}: {:?}", row.name, config.notes) };
            assert!(
                warning.starts_with(&format!("--{}", row.name)) && warning.contains(&successor),
                "{warning}"
            );
        }
    }
}

#[test]
fn older_spellings_keep_their_meaning() {
    assert_eq!(read_file("experimental-snapshot-catch-up-entries: 7").member.catchup_entries, 7);
    assert_eq!(read(&["--debug=false"], &[]).logging.level, log::LevelFilter::Info);

    let config = read(&["--experimental-initial-corrupt-check", "--feature-gates=LeaseCheckpoint=true"], &[]);
    assert!(config.initial_corrupt_check && config.member.lease_checkpoints);

    let config = read(&["--logger=capnslog"], &[]);
    assert!(warnings(&config)[0].starts_with("--logger=capnslog is deprecated."));
}

#[test]
fn a_successor_takes_precedence() {
    let config = read_file(
        "experimental-initial-corrupt-check: true\nfeature-gates: InitialCorruptCheck=false\n\
         experimental-corrupt-check-time: 1s\ncorrupt-check-time: 2s",
    );
    assert_eq!((config.initial_corrupt_check, config.checks.periodic.as_secs()), (false, 2));
    assert_eq!(
        warnings(&config)[0],
        "--experimental-corrupt-check-time is deprecated, and etcd 3.7 has removed it. It has no effect, because its \
         successor is set in --corrupt-check-time."
    );
}

/// etcd 3.7 starts with such variables and keys, and no release starts with such flags.
#[test]
fn an_invalid_value_stops_the_start_only_on_the_command_line() {
    assert_eq!(
        warnings(&read(&[], &[("ETCD_DEBUG", "all")])),
        ["ETCD_DEBUG has no effect: its value is invalid"]
    );
    assert_eq!(
        warnings(&read_file("debug: all")),
        ["debug must be true or false, not \"all\"; it has no effect"]
    );
    for arg in ["--debug=all", "--experimental-initial-corrupt-check="] {
        assert!(matches!(try_read(&[arg], &[]), Err(EarlyExit::Usage(_))), "{arg}");
    }
}

/// etcd's end-to-end tests expect these texts.
#[test]
fn flags_that_etcd_has_deprecated_get_its_warnings() {
    let expected = ["--max-snapshots is deprecated in 3.6 and will be decommissioned in 3.8."];
    assert_eq!(warnings(&read(&["--max-snapshots=10"], &[])), expected);
    assert_eq!(warnings(&read_file("max-snapshots: 5")), expected);

    let expected =
        ["--v2-deprecation is deprecated and scheduled for removal in v3.8. The default value is enforced, \
                     ignoring user input."];
    for config in [read(&["--v2-deprecation=gone"], &[]), read_file("v2-deprecation: not-yet")] {
        assert_eq!(warnings(&config), expected);
        assert!(config.effective.contains(&("v2-deprecation", Setting::Text("write-only".to_owned()))));
    }

    let Err(EarlyExit::Usage(error)) = try_read(&["--v2-deprecation=not-yet"], &[]) else { panic!() };
    assert!(
        error.starts_with(r#"invalid value "not-yet" for flag -v2-deprecation: invalid value "not-yet""#)
    );
}
