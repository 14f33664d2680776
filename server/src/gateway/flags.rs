//! Parses the command line of `etcd gateway`. Flags and error texts match etcd's (`reference/proxycmd.tsv`).

use std::ffi::OsString;
use std::time::Duration;

use crate::config::suggest::closest;
use crate::config::value::{parse_bool, parse_duration};

/// The help texts of a command.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Command {
    about: &'static str,
    usage: &'static str,
}

/// `etcd gateway` without a command.
const GROUP: Command = Command { about: ABOUT, usage: GROUP_USAGE };
const START: Command = Command { about: ABOUT, usage: START_USAGE };

const ABOUT: &str = "\
etcd gateway forwards TCP connections to the members of a cluster, in turn, so that clients need only
one address. It does not inspect them: with TLS, clients see the certificates of the members.";

const GROUP_USAGE: &str = "Usage:
  etcd gateway start [flags]

Commands:
  start        Starts the gateway: see 'etcd gateway start --help'.

Flags:
  -h, --help   Shows this help.
";

const START_USAGE: &str = "Usage:
  etcd gateway start [flags]

Flags:
  --endpoints '127.0.0.1:2379'
      Client addresses of the members, as HOST:PORT separated by commas.
  --listen-addr '127.0.0.1:23790'
      Address at which the gateway listens for clients.
  --retry-delay '1m0s'
      Pause before a member that could not be reached is tried again.
  --discovery-srv ''
      DNS domain whose SRV records name the members. --endpoints is not used then.
  --discovery-srv-name ''
      Suffix of the name of these records: with 'x' they are those of _etcd-client-x._tcp.
  --trusted-ca-file ''
      Authorities that sign the certificates of members found in DNS (a PEM file).
  --insecure-discovery 'false'
      Also forwards to members that DNS lists without TLS, and checks none before the start.
  -h, --help
      Shows this help.
";

/// The flags of `start`, besides the help.
const FLAGS: [&str; 7] = [
    "discovery-srv",
    "discovery-srv-name",
    "endpoints",
    "insecure-discovery",
    "listen-addr",
    "retry-delay",
    "trusted-ca-file",
];

/// The gateway's configuration.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Flags {
    pub(super) listen_addr: String,
    pub(super) endpoints: Vec<String>,
    /// The domain whose records name the endpoints; empty for none.
    pub(super) discovery_srv: String,
    pub(super) discovery_srv_name: String,
    /// Accept SRV records without TLS, and do not probe the endpoints at startup.
    pub(super) insecure_discovery: bool,
    pub(super) trusted_ca_file: String,
    pub(super) retry_delay: Duration,
}

/// Why the gateway exits without starting.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Refusal {
    /// Help was asked for: text for standard output.
    Help(String),
    /// The command line cannot be read: text for standard error.
    Usage(String),
}

impl Default for Flags {
    fn default() -> Flags {
        Flags {
            listen_addr: "127.0.0.1:23790".to_owned(),
            endpoints: vec!["127.0.0.1:2379".to_owned()],
            discovery_srv: String::new(),
            discovery_srv_name: String::new(),
            insecure_discovery: false,
            trusted_ca_file: String::new(),
            retry_delay: Duration::from_secs(60),
        }
    }
}

impl Flags {
    /// Parses the arguments after `etcd gateway`. Flags may come before or after `start`.
    pub(super) fn read(args: &[OsString]) -> Result<Flags, Refusal> {
        let mut args: Vec<String> = args.iter().map(|arg| arg.to_string_lossy().into_owned()).collect();
        let command = match first_positional(&args) {
            Some(at) if args[at] == "start" => {
                args.remove(at);
                START
            }
            _ => GROUP,
        };
        let (mut flags, mut listed, mut help) = (Flags::default(), Vec::new(), false);
        let mut args = args.into_iter();
        while let Some(arg) = args.next() {
            // Positional arguments are ignored.
            let Some(body) = arg.strip_prefix('-').filter(|body| !body.is_empty()) else { continue };
            let Some(body) = body.strip_prefix('-') else {
                help = command.parse_short_flags(body)?;
                continue;
            };
            if body.is_empty() {
                break;
            }
            let (name, value) = match body.split_once('=') {
                Some((name, value)) => (name, Some(value.to_owned())),
                None => (body, None),
            };
            match (name, value) {
                ("", _) => return Err(command.refuse(&format!("bad flag syntax: {arg}"))),
                (name, _) if name.starts_with('-') => {
                    return Err(command.refuse(&format!("bad flag syntax: {arg}")));
                }
                ("help", value) => help = command.asks_for_help(value.as_deref().unwrap_or("true"))?,
                (name, _) if command == GROUP || !FLAGS.contains(&name) => {
                    return Err(command.refuse_flag(name));
                }
                ("insecure-discovery", None) => flags.insecure_discovery = true,
                (name, Some(value)) => flags.set(name, value, &mut listed)?,
                (name, None) => match args.next() {
                    Some(value) => flags.set(name, value, &mut listed)?,
                    None => return Err(command.refuse(&format!("flag needs an argument: --{name}"))),
                },
            }
        }
        if help || command == GROUP {
            return Err(command.help());
        }
        if !listed.is_empty() {
            listed.retain(|endpoint| !endpoint.is_empty());
            flags.endpoints = listed;
        }
        Ok(flags)
    }

    fn set(&mut self, name: &str, value: String, listed: &mut Vec<String>) -> Result<(), Refusal> {
        let invalid = |reason: String| {
            START.refuse(&format!("invalid argument {value:?} for \"--{name}\" flag: {reason}"))
        };
        match name {
            "listen-addr" => self.listen_addr = value,
            // Repeated uses of this flag append to one list.
            "endpoints" => listed.extend(value.split(',').map(str::to_owned)),
            "discovery-srv" => self.discovery_srv = value,
            "discovery-srv-name" => self.discovery_srv_name = value,
            "trusted-ca-file" => self.trusted_ca_file = value,
            "insecure-discovery" => {
                let reason = || invalid(format!("strconv.ParseBool: parsing {value:?}: invalid syntax"));
                self.insecure_discovery = parse_bool(&value).ok_or_else(reason)?;
            }
            "retry-delay" => {
                let reason = || invalid(format!("time: invalid duration {value:?}"));
                self.retry_delay = parse_duration(&value).ok_or_else(reason)?;
            }
            _ => return Err(START.refuse_flag(name)),
        }
        Ok(())
    }
}

/// The position of the first argument that is neither a flag nor the value of one. Before the command is known, a flag
/// without `=` is taken to have a value, unless only one argument is left.
fn first_positional(args: &[String]) -> Option<usize> {
    let mut at = 0;
    while at < args.len() {
        let arg = args[at].as_str();
        let may_take_value = arg.starts_with("--") || (arg.starts_with('-') && arg.len() == 2);
        match arg {
            "--" => return None,
            _ if may_take_value && !arg.contains('=') && args.len() - at <= 2 => return None,
            _ if may_take_value && !arg.contains('=') => at += 2,
            "" => at += 1,
            _ if arg.starts_with('-') => at += 1,
            _ => return Some(at),
        }
    }
    None
}

impl Command {
    /// Parses a group of short flags, of which only `h` exists. Returns whether help was requested.
    fn parse_short_flags(self, body: &str) -> Result<bool, Refusal> {
        let mut help = false;
        let mut rest = body;
        while let Some(letter) = rest.chars().next() {
            if letter != 'h' {
                return Err(self.refuse(&format!("unknown shorthand flag: {letter:?} in -{rest}")));
            }
            rest = &rest[1..];
            match rest.strip_prefix('=') {
                Some(value) => return self.asks_for_help(value),
                None => help = true,
            }
        }
        Ok(help)
    }

    fn asks_for_help(self, value: &str) -> Result<bool, Refusal> {
        parse_bool(value).ok_or_else(|| {
            let reason = format!("strconv.ParseBool: parsing {value:?}: invalid syntax");
            self.refuse(&format!("invalid argument {value:?} for \"-h, --help\" flag: {reason}"))
        })
    }

    fn help(self) -> Refusal {
        Refusal::Help(format!("{}\n\n{}", self.about, self.usage))
    }

    fn refuse(self, error: &str) -> Refusal {
        Refusal::Usage(format!("Error: {error}\n{}\n{error}\n", self.usage))
    }

    fn refuse_flag(self, name: &str) -> Refusal {
        let hint = match self {
            GROUP if FLAGS.contains(&name) => Some("It belongs to 'etcd gateway start'.".to_owned()),
            _ => closest(name, FLAGS).map(|name| format!("Did you mean --{name}?")),
        };
        let hint = hint.map(|hint| format!("\n{hint}")).unwrap_or_default();
        self.refuse(&format!("unknown flag: --{name}{hint}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(args: &[&str]) -> Result<Flags, Refusal> {
        Flags::read(&args.iter().map(OsString::from).collect::<Vec<_>>())
    }

    #[test]
    fn flags_are_read_in_all_their_forms() {
        assert_eq!(read(&["start"]), Ok(Flags::default()));
        let flags = read(&[
            "start",
            "ignored",
            "--endpoints=a:1,http://b:2",
            "--endpoints",
            "c",
            "--listen-addr",
            "127.0.0.1:0",
            "--retry-delay=1m0.5s",
            "--insecure-discovery",
            "--discovery-srv=example.com",
            "--",
            "--nope",
        ]);
        let expected = Flags {
            endpoints: ["a:1", "http://b:2", "c"].map(str::to_owned).into(),
            listen_addr: "127.0.0.1:0".to_owned(),
            retry_delay: Duration::from_millis(60_500),
            insecure_discovery: true,
            discovery_srv: "example.com".to_owned(),
            ..Flags::default()
        };
        assert_eq!(flags, Ok(expected));
        assert_eq!(read(&["start", "--endpoints="]).unwrap().endpoints, Vec::<String>::new());
    }

    /// The texts are those of a real etcd.
    #[test]
    fn usage_errors_match_etcd() {
        for (args, error) in [
            (&["--nope"][..], "unknown flag: --nope"),
            (&["--nope=1"], "unknown flag: --nope"),
            (&["-x"], "unknown shorthand flag: 'x' in -x"),
            (&["--endpoints"], "flag needs an argument: --endpoints"),
            (
                &["--retry-delay", "x"],
                "invalid argument \"x\" for \"--retry-delay\" flag: time: invalid duration \"x\"",
            ),
            (
                &["--insecure-discovery=maybe"],
                "invalid argument \"maybe\" for \"--insecure-discovery\" flag: strconv.ParseBool: parsing \"maybe\": \
                 invalid syntax",
            ),
        ] {
            let refusal = read(&[&["start"], args].concat()).unwrap_err();
            assert_eq!(refusal, START.refuse(error));
        }
        for (args, error) in [
            (&["--endpoints=a:1"][..], "unknown flag: --endpoints\nIt belongs to 'etcd gateway start'."),
            (&["--endpoints", "start"], "unknown flag: --endpoints\nIt belongs to 'etcd gateway start'."),
            (&["--=3"], "bad flag syntax: --=3"),
            (
                &["-h=maybe"],
                "invalid argument \"maybe\" for \"-h, --help\" flag: strconv.ParseBool: parsing \"maybe\": \
                 invalid syntax",
            ),
        ] {
            assert_eq!(read(args), Err(GROUP.refuse(error)), "{args:?}");
        }
        assert_eq!(read(&["-hx", "start"]), Err(START.refuse("unknown shorthand flag: 'x' in -x")));
        assert_eq!(read(&["start", "-h"]), Err(START.help()));
        for args in [
            &[][..],
            &["stop"],
            &["--help"],
            &["-h", "start"],
            &["--help", "start"],
            &["help", "start"],
            &["--", "start"],
        ] {
            assert_eq!(read(args), Err(GROUP.help()), "{args:?}");
        }
    }

    /// etcd's command-line library accepts these forms.
    #[test]
    fn flags_may_precede_the_command() {
        let a = |endpoint: &str| Flags { endpoints: vec![endpoint.to_owned()], ..Flags::default() };
        for (args, flags) in [
            (&["--endpoints=a:1", "start"][..], a("a:1")),
            (&["--endpoints", "a:1", "start"], a("a:1")),
            (&["--endpoints", "start", "start"], a("start")),
            (&["--insecure-discovery=false", "--endpoints=a:1", "start", "--retry-delay=1m"], a("a:1")),
            (&["-", "--help=false", "start", "start", "--endpoints=a:1"], a("a:1")),
        ] {
            assert_eq!(read(args), Ok(flags), "{args:?}");
        }
    }
}
