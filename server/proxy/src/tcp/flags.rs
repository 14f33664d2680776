//! Parses the command line of `etcd gateway`. Flags and error texts match etcd's (`proto/reference/proxycmd.tsv`).

use std::ffi::OsString;
use std::time::Duration;

use crate::srv::Lookup;
use crate::subcommand::{Command, Usage};

const START: Command = Command::start("gateway", ABOUT, include_str!("flags.tsv"));

const ABOUT: &str = "\
etcd gateway forwards TCP connections to the members of a cluster, in turn, so that clients need only
one address. It does not inspect them: with TLS, clients see the certificates of the members.";

/// The gateway's configuration.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Flags {
    pub(super) listen_addr: String,
    pub(super) endpoints: Vec<String>,
    pub(super) lookup: Lookup,
    pub(super) retry_delay: Duration,
}

impl Flags {
    /// Parses the arguments after `etcd gateway`.
    pub(super) fn read(args: &[OsString]) -> Result<Flags, Usage> {
        let values = START.read(args)?;
        Ok(Flags {
            listen_addr: values.string("listen-addr").to_owned(),
            endpoints: values.list("endpoints").to_vec(),
            lookup: Lookup::read(&values, "trusted-ca-file"),
            retry_delay: values.duration("retry-delay"),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const GROUP: Command = START.group();

    impl Default for Flags {
        fn default() -> Flags {
            Flags {
                listen_addr: "127.0.0.1:23790".to_owned(),
                endpoints: vec!["127.0.0.1:2379".to_owned()],
                lookup: Lookup::default(),
                retry_delay: Duration::from_secs(60),
            }
        }
    }

    fn read(args: &[&str]) -> Result<Flags, Usage> {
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
            lookup: Lookup { insecure: true, domain: "example.com".to_owned(), ..Lookup::default() },
        };
        assert_eq!(flags, Ok(expected));
        assert_eq!(read(&["start", r#"--endpoints="a:1","b:2","#]).unwrap().endpoints, ["a:1", "b:2"]);
        assert_eq!(read(&["start", "--endpoints="]).unwrap().endpoints, Vec::<String>::new());
    }

    #[test]
    fn lists_may_span_lines_and_durations_may_be_negative() {
        let flags = read(&["start", "--endpoints=a:1,\n  b:2\n", "--retry-delay=-1s"]).unwrap();
        assert_eq!((flags.endpoints.join(" ").as_str(), flags.retry_delay), ("a:1 b:2", Duration::ZERO));
    }

    /// The messages are those of a real etcd.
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
            let usage = read(&[&["start"], args].concat()).unwrap_err();
            assert_eq!(usage, START.refuse(error));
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
