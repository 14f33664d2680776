//! `etcdctl`: parses the command line, and runs the command.
//!
//! Commands check their arguments before they connect, and print an answer only when it is complete.

mod activity;
mod alarm;
mod auth;
mod check;
mod concurrency;
mod console;
mod copy_v2;
mod defrag;
mod doctor;
mod downgrade;
mod endpoint;
mod environment;
mod exec;
mod handover;
mod help;
mod inspect;
mod kv;
mod lease;
mod member;
mod mirror;
mod replace;
mod retire;
mod snapshot;
mod table;
mod txn;
mod undo;
mod watch;

use std::io::IsTerminal;

use serde_json::json;
use tokio::time::Instant;
use trilith_gocompat::pflag::{FlagSet, Positional};
use trilith_proto::{ETCD_VERSION, api_version};

use crate::client::{Client, Config};
use crate::commands::{self, HELP_FLAG};
use crate::completion;
use crate::exit::Failure;
use crate::global_flags::GLOBAL_FLAGS;
use crate::print::{Answer, Printer};
use crate::signals::block_on;
use crate::terminal::{columns, print_err, print_out, warn};
use crate::utl::for_etcdctl;

use table::{Action, COMMANDS, Command, OLD_COMMANDS, OWN_COMMANDS};

const ENV_PREFIX: &str = "ETCDCTL";

/// A running command with its flags and arguments.
struct Session {
    flags: FlagSet,
    rest: Positional,
    config: Config,
    printer: Printer,
    started: Instant,
}

impl Session {
    /// The arguments that are not flags.
    fn args(&self) -> &[Vec<u8>] {
        &self.rest.args
    }

    /// An argument as text, for messages and numbers. Empty if it is missing.
    fn text(&self, at: usize) -> String {
        self.args().get(at).map(|arg| String::from_utf8_lossy(arg).into_owned()).unwrap_or_default()
    }

    /// The arguments as text, of which there must be exactly `N`. Otherwise, `usage` is the error.
    fn exactly<const N: usize>(&self, usage: &str) -> Result<[String; N], Failure> {
        if self.args().len() != N {
            return Err(Failure::bad_args(usage));
        }
        Ok(std::array::from_fn(|at| self.text(at)))
    }

    fn deadline(&self) -> Instant {
        self.started + self.config.command_timeout
    }

    /// Connects. The timeout begins now, so that typing a password or reading a value does not count.
    async fn connect(&self) -> Result<Client, Failure> {
        self.config.connect(self.config.deadline()).await
    }

    fn print(&self, answer: &Answer<'_>) -> Result<(), Failure> {
        self.printer.print(answer)
    }
}

/// Runs `etcdctl` with the process's environment. `args` does not include the program's name.
///
/// # Errors
/// The exit code and the text for standard error.
pub fn run(args: Vec<Vec<u8>>) -> Result<(), Failure> {
    let (path, args) = find(&args)?;
    let command = table::lookup(&path);
    let own = command.map_or(help::group_flags(&path), |command| command.flags);
    let mut flags = FlagSet::new(&[own, table::old_flags(&path), GLOBAL_FLAGS, HELP_FLAG]);
    let rest = flags.parse(&args).map_err(|error| with_usage(Failure::error(error), &path))?;

    let Some(command) = command.filter(|_| !flags.bool("help")) else {
        return print_help(&path, rest.args.first().filter(|_| !flags.bool("help")));
    };

    let action = match command.action {
        Action::Offline(action) => return action(&flags, &rest),
        _ if command.name == "defrag" && !flags.string("data-dir").is_empty() => {
            return for_etcdctl::defrag(flags.string("data-dir"));
        }
        Action::Online(action) => action,
    };

    read_environment(&mut flags, command)?;
    let printer = Printer::new(flags.string("write-out"), flags.bool("hex"))?;
    let printer = Printer { columns: columns(), ..printer };
    // A password prompt must not become part of the snapshot.
    let config = if command.name == "snapshot save" && snapshot::goes_to_stdout(&rest.args) {
        Config::from_flags(&flags, &mut std::io::stderr())?
    } else {
        Config::from_flags(&flags, &mut std::io::stdout())?
    };

    block_on(action(&Session { flags, rest, config, printer, started: Instant::now() }))
}

fn find(args: &[Vec<u8>]) -> Result<(Vec<&'static str>, Vec<Vec<u8>>), Failure> {
    let paths = all_paths();
    let tables = [GLOBAL_FLAGS, HELP_FLAG, table::ENDPOINT_FLAGS];
    let among_first = |count: usize| commands::find("etcdctl", &paths[..count], &tables, args);
    // Tries the commands of etcd 3.7 first, then its old ones, then ours. So no abbreviation becomes ambiguous.
    let mut found = among_first(COMMANDS.len());
    for count in [COMMANDS.len() + OLD_COMMANDS.len(), paths.len()] {
        if !found.as_ref().is_ok_and(|(path, _)| table::lookup(path).is_some()) {
            found = among_first(count).or_else(|failure| found.map_err(|_| failure));
        }
    }
    found.map_err(|failure| Failure { text: failure.text + "\nRun 'etcdctl --help' for usage.", ..failure })
}

fn all_paths() -> Vec<commands::Path> {
    COMMANDS.iter().chain(OLD_COMMANDS).chain(OWN_COMMANDS).map(Command::path).collect()
}

/// Prints the help for `path`. `unknown` is a word after it that is no command.
///
/// etcd's tool succeeds after an unknown subcommand, and scripts see the same here. `snapshot` fails instead: a script
/// would take the success for a backup, and delete older ones.
fn print_help(path: &[&str], unknown: Option<&Vec<u8>>) -> Result<(), Failure> {
    if let (["snapshot"], Some(word)) = (path, unknown) {
        return Err(commands::unknown_subcommand("etcdctl", &all_paths(), path, word));
    }
    print_out(help::help(path).as_bytes())?;
    if let Some(word) = unknown.filter(|_| std::io::stderr().is_terminal()) {
        help::suggest(path, &String::from_utf8_lossy(word));
    }
    Ok(())
}

/// Sets flags from `ETCDCTL_*` variables, and warns about unknown ones.
fn read_environment(flags: &mut FlagSet, command: &Command) -> Result<(), Failure> {
    let globals = environment::listing(&FlagSet::new(&[GLOBAL_FLAGS]), ENV_PREFIX);
    let known = |name: &str| globals.iter().any(|(known, _)| known == name);
    environment::read(flags, ENV_PREFIX, |name| if known(name) { std::env::var_os(name) } else { None })?;

    for (name, value) in std::env::vars_os() {
        let Some(name) = name.to_str().filter(|name| name.starts_with("ETCDCTL_")) else { continue };
        let is_watch_variable =
            command.name == "watch" && ["ETCDCTL_WATCH_KEY", "ETCDCTL_WATCH_RANGE_END"].contains(&name);
        let is_legacy_api = name == "ETCDCTL_API" && value == "3";
        if !known(name) && !is_watch_variable && !is_legacy_api {
            // The value may be a secret under a misspelt name.
            warn(
                "flags/flag.go",
                "unrecognized environment variable",
                json!({"environment-variable": format!("{name}=***")}),
            );
        }
    }

    if flags.bool("debug") {
        for (name, value) in
            environment::listing(flags, ENV_PREFIX).into_iter().filter(|(name, _)| known(name))
        {
            print_err(format_args!("{name}={}", without_secret(&name, &value)));
        }
    }
    Ok(())
}

/// The value of a variable as `--debug` prints it.
fn without_secret(name: &str, value: &str) -> String {
    match (name, value.split_once(':')) {
        ("ETCDCTL_PASSWORD" | "ETCDCTL_AUTH_JWT_TOKEN", _) if !value.is_empty() => "***".to_owned(),
        ("ETCDCTL_USER", Some((user, _))) => format!("{user}:***"),
        _ => value.to_owned(),
    }
}

fn version(_: &FlagSet, _: &Positional) -> Result<(), Failure> {
    print_out(format!("etcdctl version: {ETCD_VERSION}\nAPI version: {}\n", api_version()).as_bytes())
}

fn options(_: &FlagSet, _: &Positional) -> Result<(), Failure> {
    print_out(help::options().as_bytes())
}

fn completion(_: &FlagSet, rest: &Positional) -> Result<(), Failure> {
    let script = match rest.args.as_slice() {
        [shell] => completion::script("etcdctl", shell, COMMANDS.iter().chain(OWN_COMMANDS), GLOBAL_FLAGS),
        args => Err(Failure::error(format_args!("accepts 1 arg(s), received {}", args.len()))),
    };
    print_out(script.map_err(|failure| with_usage(failure, &["completion"]))?.as_bytes())
}

/// Runs `help` and `help COMMAND`.
fn help_topic(_: &FlagSet, rest: &Positional) -> Result<(), Failure> {
    match find(&rest.args) {
        Ok((path, _)) => print_out(help::help(&path).as_bytes())?,
        Err(_) => commands::unknown_topic(&rest.args, &help::usage(&[])),
    }
    Ok(())
}

/// Adds the usage of the command to the error of a wrong command line.
fn with_usage(failure: Failure, path: &[&str]) -> Failure {
    Failure { text: format!("{}\n{}", failure.text, help::usage(path)), ..failure }
}

#[cfg(test)]
mod tests {
    use trilith_gocompat::pflag::Flag;

    use super::*;

    fn words(line: &str) -> Vec<Vec<u8>> {
        line.split(' ').filter(|word| !word.is_empty()).map(|word| word.as_bytes().to_vec()).collect()
    }

    #[test]
    fn a_command_is_found_among_flags() {
        for (line, path, rest) in [
            ("get foo", &["get"][..], "foo"),
            ("--endpoints a:1 -w json get foo", &["get"], "--endpoints a:1 -w json foo"),
            ("--endpoints=a:1 -wjson --hex get get", &["get"], "--endpoints=a:1 -wjson --hex get"),
            ("lease --hex grant 5", &["lease", "grant"], "--hex 5"),
            ("compact 5", &["compaction"], "5"),
            ("lease time 12", &["lease", "timetolive"], "12"),
            ("endpoint --cluster health", &["endpoint", "health"], "--cluster"),
            ("snapshot s f", &["snapshot", "save"], "f"),
            ("-w json snap stat f", &["snapshot", "status"], "-w json f"),
            ("lease bogus", &["lease"], "bogus"),
            ("h get", &["help"], "get"),
            ("wat k", &["watch"], "k"),
            ("hist k", &["history"], "k"),
            ("-h", &[], "-h"),
            ("", &[], ""),
        ] {
            assert_eq!(find(&words(line)), Ok((path.to_vec(), words(rest))), "{line}");
        }
        let text = "unknown command \"bogus\" for \"etcdctl\"\nRun 'etcdctl --help' for usage.";
        assert_eq!(find(&words("bogus")), Err(Failure::error(text)));
        assert_eq!(find(&words("comp")).unwrap_err().code, 1, "compaction and completion");
    }

    /// A flag in the notation of the reference.
    fn notation(flag: &Flag) -> String {
        let short = flag.short.map(|letter| format!(",-{letter}")).unwrap_or_default();
        let value = match (flag.kind.name(), flag.default) {
            ("string", "") => "string:\"\"".to_owned(),
            ("stringSlice", default) => format!("stringSlice:[{default}]"),
            (kind, default) => format!("{kind}:{default}"),
        };
        format!("--{}{short}:{value}", flag.name)
    }

    #[test]
    fn every_row_of_the_reference_is_covered() {
        let globals: Vec<_> = GLOBAL_FLAGS.iter().chain(HELP_FLAG).map(notation).collect();
        let mut commands = 0;
        for line in include_str!("../../../proto/reference/etcdctl.tsv").lines().skip(1) {
            let row: Vec<_> = line.split('\t').collect();
            let path: Vec<_> = row[0].split(' ').skip(1).collect();
            let flags = row[3].replace(":int64:", ":int:");
            match row[1] {
                "global-flag" => assert!(globals.contains(&flags), "{line}"),
                "group" => assert!(help::help(&path).contains("Available Commands:"), "{line}"),
                "command" => {
                    let command = COMMANDS.iter().find(|command| command.path() == path).expect(line);
                    let mut own: Vec<_> = command.flags.iter().map(notation).collect();
                    own.sort();
                    if command.name == "snapshot save" {
                        assert_eq!(
                            std::mem::take(&mut own),
                            [
                                "--encrypt-to:stringSlice:[]",
                                "--format:string:etcd",
                                "--identity:stringSlice:[]",
                                "--verify:bool:false"
                            ]
                        );
                    }
                    own.retain(|flag| command.name != "get" || !flag.starts_with("--decode:"));
                    assert_eq!(own.join(" "), flags, "{line}");
                    assert_eq!(command.usage, format!("{} {}", path.join(" "), row[2]).trim_end());
                    commands += 1;
                }
                // tests/parity compares these, and the output formats, with etcd's tool.
                kind => assert!(["env", "exit-codes"].contains(&kind), "{line}"),
            }
        }
        assert_eq!(commands, COMMANDS.len());
    }

    #[test]
    fn every_command_has_valid_default_flags() {
        for command in COMMANDS.iter().chain(OWN_COMMANDS) {
            let flags = FlagSet::new(&[command.flags, GLOBAL_FLAGS, HELP_FLAG]);
            assert!(!flags.bool("help") && !flags.changed("help"));
            assert!(command.usage.starts_with(&command.path().join(" ")), "{:?}", command.path());
        }
    }
}
