//! `etcdutl`: works with snapshots, and with data directories while no member uses them.
//!
//! - Commands, output and exit codes are those of etcd's tool.
//! - Each command accepts files of etcd and of Trilith. It recognizes them by their content.
//! - Damaged files are refused, and the error says where the damage is.
//! - New files get their final name only when they are complete and durable.

mod backup;
mod cluster;
mod data_dir;
mod destination;
mod disk;
mod dump;
pub(crate) mod encrypted;
mod export;
mod files;
pub(crate) mod for_etcdctl;
pub(crate) mod for_undo;
mod gzip;
mod help;
mod in_place;
mod maintenance;
mod owner;
mod paced;
mod peers;
mod print;
mod quarantine;
mod restore;
mod salvage;
mod snapshot;
mod stamp;
mod status;
mod store_copy;
mod table;
pub(crate) mod trial;
mod unnamed;
mod unpack;
mod verify;
mod wal;
mod zip;

use trilith_gocompat::pflag::{FlagSet, Positional};
use trilith_proto::{ETCD_VERSION, api_version};

use crate::commands::{self, HELP_FLAG};
use crate::completion;
use crate::exit::Failure;
use crate::terminal::print_out;
use files::{lock, lock_shared};
use help::{help, with_usage};
use print::Printer;
use table::{COMMANDS, Command, GLOBAL_FLAGS};

/// Runs `etcdutl`. `args` does not include the program's name.
///
/// # Errors
/// The exit code and the text for standard error.
pub fn run(args: &[Vec<u8>]) -> Result<(), Failure> {
    let (path, args) = find(args).map_err(|Failure { code, text }| Failure {
        code,
        text: format!("{text}\nRun 'etcdutl --help' for usage.\nError: {text}"),
    })?;
    let command = COMMANDS.iter().find(|command| command.path() == path);
    let mut flags = FlagSet::new(&[command.map_or(&[], |command| command.flags), GLOBAL_FLAGS, HELP_FLAG]);

    if path == ["backup"] && args.iter().any(|arg| arg.starts_with(b"--backup-dir")) {
        return Err(Failure::error(
            "the backup command of etcd 3.5 copied the v2 store, which no longer exists; \
             use 'etcdctl snapshot save', or 'etcdutl export' for a stopped member",
        ));
    }

    let rest = flags.parse(&args).map_err(|error| with_usage(Failure::error(error), &path))?;
    let Some(command) = command.filter(|_| !flags.bool("help")) else {
        return match rest.args.first().filter(|_| !flags.bool("help")) {
            Some(word) => Err(unknown_subcommand(&path, word)),
            None => print_out(help(&path).as_bytes()),
        };
    };

    check_command_line(command, &flags, &rest).map_err(|failure| with_usage(failure, &path))?;
    (command.action)(&rest, &flags)
}

/// etcd's tool prints the help and succeeds instead, so a script may rely on a backup that was never checked.
fn unknown_subcommand(group: &[&str], word: &[u8]) -> Failure {
    if group == ["snapshot"] && word == b"save" {
        return Failure::bad_args("etcdutl does not connect to members; use 'etcdctl snapshot save'");
    }
    let paths: Vec<_> = COMMANDS.iter().map(Command::path).collect();
    commands::unknown_subcommand("etcdutl", &paths, group, word)
}

/// Checks the number of arguments and the required flags.
fn check_command_line(command: &Command, flags: &FlagSet, rest: &Positional) -> Result<(), Failure> {
    let count = rest.args.len();
    if count != 1 && ["completion", "hashkv"].contains(&command.name) {
        return Err(Failure::error(format_args!("accepts 1 arg(s), received {count}")));
    }
    let missing: Vec<String> = command
        .required
        .iter()
        .filter(|name| !flags.changed(name))
        .map(|name| format!("\"{name}\""))
        .collect();
    match missing.is_empty() {
        true => Ok(()),
        false => Err(Failure::error(format_args!("required flag(s) {} not set", missing.join(", ")))),
    }
}

/// Returns `--data-dir`. As in etcd's tool, commands that open a database wait until no other process has it locked.
fn await_data_dir(flags: &FlagSet) -> &str {
    // The command reports a lock that remains, in its own words.
    let _ = lock(&maintenance::store_file(flags.string("data-dir")), flags.duration("timeout"));
    flags.string("data-dir")
}

fn version(_: &Positional, _: &FlagSet) -> Result<(), Failure> {
    print_out(format!("etcdutl version: {ETCD_VERSION}\nAPI version: {}\n", api_version()).as_bytes())
}

fn defrag(_: &Positional, flags: &FlagSet) -> Result<(), Failure> {
    maintenance::defrag(await_data_dir(flags))
}

fn migrate(_: &Positional, flags: &FlagSet) -> Result<(), Failure> {
    maintenance::migrate(await_data_dir(flags), flags.string("target-version"), flags.bool("force"))
}

fn export(rest: &Positional, flags: &FlagSet) -> Result<(), Failure> {
    let file = || one_argument(rest, "export requires exactly one argument");
    if flags.changed("snapshot") {
        return export::export_snapshot(&file()?, flags);
    }
    if !flags.changed("data-dir") {
        let missing = "required flag(s) \"data-dir\" not set; to export a snapshot, name it with --snapshot";
        return Err(with_usage(Failure::error(missing), &["export"]));
    }

    await_data_dir(flags);
    match flags.bool("in-place") {
        false => export::export(Some(&file()?), flags),
        true if rest.args.is_empty() => export::export(None, flags),
        true => Err(Failure::bad_args("export --in-place takes no file")),
    }
}

fn snapshot_status(rest: &Positional, flags: &FlagSet) -> Result<(), Failure> {
    let file = snapshot_argument(rest, flags, "snapshot status requires exactly one argument")?;
    status::status(&file, flags.string("write-out"))
}

fn hash_kv(rest: &Positional, flags: &FlagSet) -> Result<(), Failure> {
    let file = snapshot_argument(rest, flags, "")?;
    drop(lock_shared(&file, flags.duration("timeout"))?);
    status::hash_kv(&file, flags.int("rev"), Printer::new(flags.string("write-out"))?)
}

fn db_dump(rest: &Positional, flags: &FlagSet) -> Result<(), Failure> {
    dump::db::dump(&snapshot_argument(rest, flags, "db dump requires one file or data directory")?, flags)
}

/// Runs `snapshot restore`.
fn restore_snapshot(rest: &Positional, flags: &FlagSet) -> Result<(), Failure> {
    let mut bump = restore::requested_bump(flags);
    if flags.changed("bump-from-backup") && bump == 0 {
        return Err(Failure::bad_args(
            "--bump-from-backup needs --mark-compacted and a --bump-revision, such as 1000000000",
        ));
    }

    let file = one_argument(rest, "snapshot restore requires exactly one argument")?;
    if restore::is_skipped(flags)? {
        return Ok(());
    }
    let identities = encrypted::identities(flags)?;
    unpack::unpack(&file, &identities)?;
    if flags.changed("bump-from-backup") {
        bump = backup::snapshot_bump(flags, status::revision(&file)?, identities)?;
    }
    restore::restore(&file, flags, bump)
}

/// Runs `help` and `help COMMAND`.
fn help_topic(rest: &Positional, _: &FlagSet) -> Result<(), Failure> {
    if let Ok((path, _)) = find(&rest.args) {
        return print_out(help(&path).as_bytes());
    }
    let usage: String =
        help(&[]).split_inclusive('\n').filter(|line| !line.starts_with("  -h, --help")).collect();
    commands::unknown_topic(&rest.args, &usage);
    Ok(())
}

fn completion(rest: &Positional, _: &FlagSet) -> Result<(), Failure> {
    let script = completion::script("etcdutl", &rest.args[0], COMMANDS, GLOBAL_FLAGS);
    print_out(script.map_err(|failure| with_usage(failure, &["completion"]))?.as_bytes())
}

fn one_argument(rest: &Positional, usage: &str) -> Result<std::path::PathBuf, Failure> {
    use std::os::unix::ffi::OsStrExt;
    match rest.args.as_slice() {
        [only] => Ok(std::ffi::OsStr::from_bytes(only).into()),
        _ => Err(Failure::bad_args(usage)),
    }
}

/// The only argument. If it is a pipe, or a packed or encrypted file, the commands find its content at that path.
fn snapshot_argument(rest: &Positional, flags: &FlagSet, usage: &str) -> Result<std::path::PathBuf, Failure> {
    let path = one_argument(rest, usage)?;
    unpack::unpack(&path, &encrypted::identities(flags)?)?;
    Ok(path)
}

fn find(args: &[Vec<u8>]) -> Result<(Vec<&'static str>, Vec<Vec<u8>>), Failure> {
    let paths: Vec<_> = COMMANDS.iter().map(Command::path).collect();
    commands::find("etcdutl", &paths, &[GLOBAL_FLAGS, HELP_FLAG], args)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn words(line: &str) -> Vec<Vec<u8>> {
        line.split(' ').filter(|word| !word.is_empty()).map(|word| word.as_bytes().to_vec()).collect()
    }

    #[test]
    fn a_command_is_found_among_flags() {
        for (line, path, rest) in [
            ("snapshot status f -w json", &["snapshot", "status"][..], "f -w json"),
            ("-w json snapshot status f", &["snapshot", "status"], "-w json f"),
            ("--write-out=table hashkv f", &["hashkv"], "--write-out=table f"),
            ("snapshot", &["snapshot"], ""),
            ("", &[], ""),
        ] {
            assert_eq!(find(&words(line)), Ok((path.to_vec(), words(rest))), "{line}");
        }
        assert_eq!(find(&words("bogus")).unwrap_err().code, 1);
    }

    #[test]
    fn every_command_has_valid_default_flags() {
        for command in COMMANDS {
            let flags = FlagSet::new(&[command.flags, GLOBAL_FLAGS, HELP_FLAG]);
            assert!(!flags.bool("help") && command.required.iter().all(|name| flags.has(name)));
        }
    }

    #[test]
    fn every_command_and_flag_of_the_reference_exists_with_its_default() {
        for row in include_str!("../../../proto/reference/etcdutl.tsv").lines().skip(1) {
            let columns: Vec<&str> = row.split('\t').collect();
            let path: Vec<&str> = columns[0].split(' ').skip(1).collect();
            let flags: Vec<_> = match columns[1] {
                "global-flag" => GLOBAL_FLAGS.iter().chain(HELP_FLAG).collect(),
                "command" => {
                    COMMANDS.iter().find(|command| command.path() == path).expect(row).flags.iter().collect()
                }
                _ => continue,
            };
            for wanted in columns[3].split_whitespace() {
                let parts: Vec<&str> = wanted.splitn(3, ':').collect();
                let found = flags.iter().find(|flag| {
                    let short = flag.short.map(|short| format!(",-{short}")).unwrap_or_default();
                    format!("--{}{short}", flag.name) == parts[0]
                });
                assert_eq!(found.map(|flag| flag.default), Some(parts[2].trim_matches('"')), "{wanted}");
            }
        }
    }

    #[test]
    fn wrong_arguments_have_etcds_codes() {
        for (line, code, text) in [
            ("snapshot status", 128, "snapshot status requires exactly one argument"),
            ("snapshot restore a b", 128, "snapshot restore requires exactly one argument"),
            ("hashkv", 1, "accepts 1 arg(s), received 0"),
            ("snapshot status /no/such/file", 1, "stat /no/such/file: no such file or directory"),
            ("snapshot status /dev/null -w yaml", 4, "unsupported output format"),
            ("migrate --data-dir x", 1, "required flag(s) \"target-version\" not set"),
            ("migrate --target-version 3.6", 1, "required flag(s) \"data-dir\" not set"),
            (
                "migrate --data-dir x --target-version 3.6.1",
                128,
                "wrong target version format, expected \"X.Y\", got \"3.6.1\"",
            ),
            (
                "migrate --data-dir x --target-version 3.4",
                128,
                "target version \"3.4\" not supported. Minimal \"3.5\"",
            ),
            ("defrag", 1, "required flag(s) \"data-dir\" not set"),
            ("completion tcsh", 1, "invalid argument \"tcsh\" for \"etcdutl completion\""),
        ] {
            let failure = run(&words(line)).unwrap_err();
            let first = failure.text.split("\nUsage:\n").next().unwrap_or_default();
            assert_eq!((failure.code, first), (code, text), "{line}");
        }
    }
}
