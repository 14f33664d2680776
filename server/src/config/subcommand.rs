//! Parses the command lines of `etcd gateway` and `etcd grpc-proxy`, and formats their help from a table of flags.
//!
//! In etcd these commands use another flag library than the member. Syntax and error texts match that library.

use std::ffi::OsString;
use std::process::ExitCode;
use std::time::Duration;

use super::help::{paragraph, show};
use super::suggest::closest;
use super::value::{parse_bool, parse_duration, parse_int, parse_uint};

/// `etcd NAME start`, or its group `etcd NAME`.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Command {
    name: &'static str,
    about: &'static str,
    table: &'static str,
    is_start: bool,
}

/// A row of a command's table.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Flag {
    pub(crate) name: &'static str,
    /// The type's name in etcd.
    pub(crate) kind: &'static str,
    pub(crate) default: &'static str,
    purpose: &'static str,
}

impl Flag {
    /// Returns Go's error text if the value does not fit the flag's type.
    fn objection(self, value: &str) -> Option<String> {
        let (function, reason) = match self.kind {
            "duration" if parse_duration(value).is_none() => {
                return Some(format!("time: invalid duration {value:?}"));
            }
            "bool" if parse_bool(value).is_none() => ("ParseBool", "invalid syntax"),
            "int" if parse_int(value).is_none() => ("ParseInt", "invalid syntax"),
            "uint" | "uint32" if parse_uint(value).is_none() => ("ParseUint", "invalid syntax"),
            "uint32" if parse_uint(value) > Some(u32::MAX.into()) => ("ParseUint", "value out of range"),
            _ => return None,
        };
        Some(format!("strconv.{function}: parsing {value:?}: {reason}"))
    }
}

/// Why a command exits without starting.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Refusal {
    /// Help was asked for: text for standard output.
    Help(String),
    /// The command line cannot be read: text for standard error.
    Usage(String),
}

impl Refusal {
    /// Prints the text, and returns the exit status.
    pub(crate) fn report(self) -> ExitCode {
        match self {
            Refusal::Help(text) => {
                show(&text);
                ExitCode::SUCCESS
            }
            Refusal::Usage(text) => {
                eprint!("{text}");
                ExitCode::FAILURE
            }
        }
    }
}

/// The values of a command's flags. Each fits the type of its flag.
#[derive(Debug)]
pub(crate) struct Values(Vec<(&'static str, String)>);

impl Values {
    fn all(&self, name: &str) -> impl DoubleEndedIterator<Item = &String> {
        self.0.iter().filter(move |(other, _)| *other == name).map(|(_, value)| value)
    }

    pub(crate) fn text(&self, name: &str) -> String {
        self.all(name).next_back().expect("the flag is in the table").clone()
    }

    /// The comma-separated items of all uses of a flag. etcd reads them as CSV, so they may be in double quotes.
    pub(crate) fn list(&self, name: &str) -> Vec<String> {
        let items = self.all(name).flat_map(|value| value.split(','));
        let items = items.map(|item| item.trim().trim_matches('"'));
        items.filter(|item| !item.is_empty()).map(str::to_owned).collect()
    }

    pub(crate) fn is_true(&self, name: &str) -> bool {
        parse_bool(&self.text(name)).expect("the flag is a bool")
    }

    pub(crate) fn duration(&self, name: &str) -> Duration {
        parse_duration(&self.text(name)).expect("the flag is a duration")
    }

    pub(crate) fn int(&self, name: &str) -> i64 {
        parse_int(&self.text(name)).expect("the flag is an int")
    }

    /// An unsigned value, saturated to 32 bits.
    pub(crate) fn uint(&self, name: &str) -> u32 {
        parse_uint(&self.text(name)).expect("the flag is a uint").try_into().unwrap_or(u32::MAX)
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
            Flag { name: cell(), kind: cell(), default: cell(), purpose: cell() }
        })
    }

    /// Parses the arguments after `etcd NAME`. Flags may come before or after `start`.
    pub(crate) fn read(self, args: &[OsString]) -> Result<Values, Refusal> {
        let mut args: Vec<String> = args.iter().map(|arg| arg.to_string_lossy().into_owned()).collect();
        let command = match first_positional(&args) {
            Some(at) if args[at] == "start" => {
                args.remove(at);
                self
            }
            _ => self.group(),
        };
        let (mut given, mut help) = (Vec::new(), false);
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
                (name, value) => {
                    let flag = self.flags().find(|flag| command.is_start && flag.name == name);
                    let flag = flag.ok_or_else(|| command.refuse_flag(name))?;
                    let value = value
                        .or_else(|| if flag.kind == "bool" { Some("true".to_owned()) } else { args.next() });
                    let value =
                        value.ok_or_else(|| command.refuse(&format!("flag needs an argument: --{name}")))?;
                    if let Some(reason) = flag.objection(&value) {
                        let error = format!("invalid argument {value:?} for \"--{name}\" flag: {reason}");
                        return Err(command.refuse(&error));
                    }
                    given.push((flag.name, value));
                }
            }
        }
        if help || !command.is_start {
            return Err(command.help());
        }

        for flag in self.flags() {
            if given.iter().all(|(name, _)| *name != flag.name) {
                given.push((flag.name, flag.default.to_owned()));
            }
        }
        Ok(Values(given))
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
            paragraph(&mut text, 6, flag.purpose);
        }
        text + "  -h, --help\n      Shows this help.\n"
    }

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

    pub(crate) fn help(self) -> Refusal {
        Refusal::Help(format!("{}\n\n{}", self.about, self.usage()))
    }

    pub(crate) fn refuse(self, error: &str) -> Refusal {
        Refusal::Usage(format!("Error: {error}\n{}\n{error}\n", self.usage()))
    }

    fn refuse_flag(self, name: &str) -> Refusal {
        let names = || self.flags().map(|flag| flag.name);
        let hint = match names().any(|other| other == name) {
            true => Some(format!("It belongs to 'etcd {} start'.", self.name)),
            false => closest(name, names()).map(|name| format!("Did you mean --{name}?")),
        };
        let hint = hint.map(|hint| format!("\n{hint}")).unwrap_or_default();
        self.refuse(&format!("unknown flag: --{name}{hint}"))
    }
}
