//! Parses the command lines of `etcd gateway` and `etcd grpc-proxy`, and formats their help from a table of flags.
//!
//! In etcd these commands use pflag, unlike the member. Syntax and error messages match that library.

use std::ffi::OsString;
use std::process::ExitCode;

use trilith_gocompat::help::{closest, paragraph, show};
use trilith_gocompat::pflag::{self, Flag, FlagSet, Kind};

/// `etcd NAME start`, or its group `etcd NAME`.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Command {
    name: &'static str,
    about: &'static str,
    table: &'static str,
    is_start: bool,
}

/// The output of a command that exits without starting.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Usage {
    /// The help that the user asked for.
    Help(String),
    /// The error in the command line, followed by the usage.
    Error(String),
}

impl Usage {
    /// Prints help to standard output, or an error to standard error. Returns the exit status.
    pub(crate) fn report(self) -> ExitCode {
        match self {
            Usage::Help(help) => {
                show(&help);
                ExitCode::SUCCESS
            }
            Usage::Error(message) => {
                eprint!("{message}");
                ExitCode::FAILURE
            }
        }
    }
}

impl Command {
    /// Describes `etcd NAME start`. After its heading, `table` has name, type, default and purpose of a flag per line.
    pub(crate) const fn start(name: &'static str, about: &'static str, table: &'static str) -> Command {
        Command { name, about, table, is_start: true }
    }

    pub(crate) const fn group(self) -> Command {
        Command { is_start: false, ..self }
    }

    pub(crate) fn flags(self) -> impl Iterator<Item = Flag> {
        self.table.lines().skip(1).map(|line| {
            let mut cells = line.split('\t');
            let mut cell = || cells.next().expect("a row has four cells");
            let (name, kind) = (cell(), Kind::from_name(cell()).expect("the table has only pflag's types"));
            pflag::flag(name, kind, cell(), cell())
        })
    }

    /// Parses the arguments after `etcd NAME`. Flags may come before or after `start`, and other arguments are
    /// ignored.
    pub(crate) fn read(self, args: &[OsString]) -> Result<FlagSet, Usage> {
        let mut args: Vec<Vec<u8>> =
            args.iter().map(|arg| arg.to_string_lossy().as_bytes().to_vec()).collect();
        let (command, mut flags) = match pflag::first_positional(&args, &[]) {
            Some(at) if args[at] == b"start" => {
                args.remove(at);
                (self, self.flags().collect())
            }
            _ => (self.group(), Vec::new()),
        };
        flags.push(pflag::HELP);

        let mut values = FlagSet::new(&[&flags]);
        let set = |flag: &Flag, value: &[u8]| match flag.kind {
            // pflag would read only the first line of a list, and silently drop the endpoints on the others.
            Kind::List => values.set(flag.name, String::from_utf8_lossy(value).replace('\n', " ").as_bytes()),
            _ => values.set(flag.name, value),
        };
        pflag::split(&flags, &args, set).map_err(|error| command.refuse(&self.with_hint(&error)))?;

        if values.bool("help") || !command.is_start {
            return Err(command.help());
        }
        Ok(values)
    }

    fn usage(self) -> String {
        let name = self.name;
        let mut text = format!("Usage:\n  etcd {name} start [flags]\n\n");
        if !self.is_start {
            text +=
                &format!("Commands:\n  start        Starts the {name}: see 'etcd {name} start --help'.\n");
            return text + "\nFlags:\n  -h, --help   Shows this help.\n";
        }

        text += "Flags:\n";
        for flag in self.flags() {
            text += &format!("  --{} '{}'\n", flag.name, flag.default);
            paragraph(&mut text, 6, flag.help);
        }
        text + "  -h, --help\n      Shows this help.\n"
    }

    pub(crate) fn help(self) -> Usage {
        Usage::Help(format!("{}\n\n{}", self.about, self.usage()))
    }

    pub(crate) fn refuse(self, error: &str) -> Usage {
        Usage::Error(format!("Error: {error}\n{}\n{error}\n", self.usage()))
    }

    /// The message of an error. For an unknown flag, a second line suggests a correction.
    fn with_hint(self, error: &pflag::Error) -> String {
        let pflag::Error::UnknownFlag(name) = error else { return error.to_string() };
        let names = || self.flags().map(|flag| flag.name);
        if names().any(|other| other == name) {
            return format!("{error}\nIt belongs to 'etcd {} start'.", self.name);
        }

        match closest(name, names()) {
            Some(name) => format!("{error}\nDid you mean --{name}?"),
            None => error.to_string(),
        }
    }
}
