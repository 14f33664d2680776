//! Parses command line flags with the syntax of etcd's tools: `--flag=value`, `--flag value`, `-f value` and
//! `-fvalue`. Flags and arguments may be mixed, `--` ends the flags, and the last of several values wins.
//!
//! A [`Flag`] is a row of a static table. [`Flags`] has the values of a command's flags. Values are checked when they
//! are set, so reading them cannot fail. Reading a flag that the command does not have, or as the wrong type, is a bug
//! and panics.

use std::time::Duration;

use crate::exit::Failure;
use crate::gotext::{parse_bool, parse_duration, parse_int, quote};
use crate::terminal::print_err;

/// The type of a flag's value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    /// True without a value; accepts `=true` and `=false`.
    Bool,
    /// A signed number.
    Int,
    /// An unsigned number.
    Uint,
    /// Any text.
    Text,
    /// Texts separated by commas, with optional double quotes. Repeating the flag adds more.
    List,
    /// A Go duration.
    Duration,
}

/// One row of a flag table.
#[derive(Debug)]
pub(crate) struct Flag {
    pub(crate) name: &'static str,
    pub(crate) short: Option<char>,
    pub(crate) kind: Kind,
    /// The default value, as text on the command line.
    pub(crate) default: &'static str,
    pub(crate) help: &'static str,
}

/// Creates a flag without a short form.
pub(crate) const fn flag(name: &'static str, kind: Kind, default: &'static str, help: &'static str) -> Flag {
    Flag { name, short: None, kind, default, help }
}

/// Adds a short form to a flag.
pub(crate) const fn short(short: char, flag: Flag) -> Flag {
    Flag { short: Some(short), ..flag }
}

#[derive(Clone, Debug)]
enum Value {
    Bool(bool),
    Int(i64),
    Text(String),
    List(Vec<String>),
    Duration(Duration),
}

/// The flags of one command, with their values.
#[derive(Clone, Debug)]
pub(crate) struct Flags {
    rows: Vec<(&'static Flag, Value, bool)>,
}

/// The arguments that are not flags.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Positional {
    pub(crate) args: Vec<Vec<u8>>,
    /// The number of arguments before `--`. None if there is no `--`.
    pub(crate) before_dashes: Option<usize>,
}

impl Flags {
    /// Creates all flags of `tables` with their default values.
    pub(crate) fn new(tables: &[&'static [Flag]]) -> Flags {
        let rows = tables.iter().copied().flatten();
        let default = |flag: &Flag| {
            parse_value(flag.kind, flag.default).expect("the tables' defaults are valid: a test reads all")
        };
        Flags { rows: rows.map(|flag| (flag, default(flag), false)).collect() }
    }

    /// Sets the flags in `args`, and returns the other arguments.
    ///
    /// # Errors
    /// Code 1: a flag is unknown, or its value is missing or invalid.
    pub(crate) fn parse(&mut self, args: &[Vec<u8>]) -> Result<Positional, Failure> {
        let mut rest = Positional::default();
        let mut args = args.iter();
        while let Some(arg) = args.next() {
            match arg.as_slice() {
                b"--" => {
                    rest.before_dashes = Some(rest.args.len());
                    rest.args.extend(args.cloned());
                    break;
                }
                [b'-', b'-', long @ ..] => self.parse_long(long, &mut args)?,
                [b'-', short @ ..] if !short.is_empty() => self.parse_short(short, &mut args)?,
                _ => rest.args.push(arg.clone()),
            }
        }
        Ok(rest)
    }

    fn parse_long<'a>(
        &mut self,
        text: &[u8],
        args: &mut impl Iterator<Item = &'a Vec<u8>>,
    ) -> Result<(), Failure> {
        let (name, value) = match text.iter().position(|b| *b == b'=') {
            Some(at) => (&text[..at], Some(&text[at + 1..])),
            None => (text, None),
        };
        let Some(at) = self.rows.iter().position(|row| row.0.name.as_bytes() == name) else {
            return Err(Failure::error(format_args!("unknown flag: --{}", String::from_utf8_lossy(name))));
        };
        match (value, self.rows[at].0.kind) {
            (Some(value), _) => self.set_bytes(at, value),
            (None, Kind::Bool) => self.set_bytes(at, b"true"),
            (None, _) => match args.next() {
                Some(value) => self.set_bytes(at, value),
                None => {
                    let name = String::from_utf8_lossy(name);
                    Err(Failure::error(format_args!("flag needs an argument: --{name}")))
                }
            },
        }
    }

    fn parse_short<'a>(
        &mut self,
        text: &[u8],
        args: &mut impl Iterator<Item = &'a Vec<u8>>,
    ) -> Result<(), Failure> {
        for (offset, byte) in text.iter().enumerate() {
            let shown = String::from_utf8_lossy(&text[offset..]);
            let letter = char::from(*byte);
            let Some(at) = self.rows.iter().position(|row| row.0.short == Some(letter)) else {
                return Err(Failure::error(format_args!("unknown shorthand flag: '{letter}' in -{shown}")));
            };
            let value = match text[offset + 1..].strip_prefix(b"=") {
                Some(value) => value,
                None if self.rows[at].0.kind == Kind::Bool => {
                    self.set_bytes(at, b"true")?;
                    continue;
                }
                None if offset + 1 < text.len() => &text[offset + 1..],
                None => match args.next() {
                    Some(value) => value,
                    None => {
                        let text = format_args!("flag needs an argument: '{letter}' in -{shown}");
                        return Err(Failure::error(text));
                    }
                },
            };
            return self.set_bytes(at, value);
        }
        Ok(())
    }

    fn set_bytes(&mut self, at: usize, value: &[u8]) -> Result<(), Failure> {
        let flag = self.rows[at].0;
        let outcome = match std::str::from_utf8(value) {
            Ok(text) => self.set(at, text),
            Err(_) => Err("not valid UTF-8".to_owned()),
        };
        outcome.map_err(|reason| {
            let short = flag.short.map(|letter| format!("-{letter}, ")).unwrap_or_default();
            let value = quote(value);
            Failure::error(format_args!(
                "invalid argument {value} for \"{short}--{}\" flag: {reason}",
                flag.name
            ))
        })
    }

    fn set(&mut self, at: usize, text: &str) -> Result<(), String> {
        let (flag, value, changed) = &mut self.rows[at];
        let new = parse_value(flag.kind, text)?;
        match (value, new) {
            (Value::List(old), Value::List(new)) if *changed => old.extend(new),
            (value, new) => *value = new,
        }
        *changed = true;
        Ok(())
    }

    /// Sets flags from environment variables, such as `--dial-timeout` from `PREFIX_DIAL_TIMEOUT`.
    ///
    /// Invalid values are ignored with a warning. etcd's tools ignore them too.
    ///
    /// # Errors
    /// Code 1: a flag is set both on the command line and in the environment.
    pub(crate) fn read_environment(
        &mut self,
        prefix: &str,
        lookup: impl Fn(&str) -> Option<std::ffi::OsString>,
    ) -> Result<(), Failure> {
        for at in 0..self.rows.len() {
            let (flag, _, changed) = &self.rows[at];
            let variable = variable(prefix, flag.name);
            let Some(value) = lookup(&variable).filter(|value| !value.is_empty()) else { continue };
            if *changed {
                return Err(Failure::error(format_args!(
                    "conflicting environment variable {variable:?} is shadowed by corresponding command-line flag \
                     (either unset environment variable or disable flag)"
                )));
            }
            let outcome = match value.to_str() {
                Some(value) => self.set(at, value),
                None => Err("not valid UTF-8".to_owned()),
            };
            if let Err(reason) = outcome {
                print_err(format_args!("warning: ignoring the invalid value of {variable}: {reason}"));
            }
        }
        Ok(())
    }

    /// The environment variables of all flags with the current values, as `--debug` prints them.
    pub(crate) fn listing(&self, prefix: &str) -> Vec<(String, String)> {
        let show = |value: &Value| match value {
            Value::Bool(value) => value.to_string(),
            Value::Int(value) => value.to_string(),
            Value::Text(value) => value.clone(),
            Value::List(values) => format!("[{}]", values.join(",")),
            Value::Duration(value) => crate::gotext::duration(*value),
        };
        let mut all: Vec<_> =
            self.rows.iter().map(|(flag, value, _)| (variable(prefix, flag.name), show(value))).collect();
        all.sort();
        all
    }

    fn value(&self, name: &str) -> &Value {
        let row = self.rows.iter().find(|row| row.0.name == name);
        &row.unwrap_or_else(|| panic!("the command has no flag --{name}")).1
    }

    /// Whether the command has the flag.
    pub(crate) fn has(&self, name: &str) -> bool {
        self.rows.iter().any(|row| row.0.name == name)
    }

    /// Whether the flag was set on the command line or in the environment.
    pub(crate) fn changed(&self, name: &str) -> bool {
        self.rows.iter().any(|row| row.0.name == name && row.2)
    }

    pub(crate) fn bool(&self, name: &str) -> bool {
        match self.value(name) {
            Value::Bool(value) => *value,
            other => panic!("--{name} holds {other:?}, not a boolean"),
        }
    }

    pub(crate) fn int(&self, name: &str) -> i64 {
        match self.value(name) {
            Value::Int(value) => *value,
            other => panic!("--{name} holds {other:?}, not a number"),
        }
    }

    /// A number as a size. Negative numbers count as 0.
    pub(crate) fn size(&self, name: &str) -> usize {
        usize::try_from(self.int(name)).unwrap_or(0)
    }

    pub(crate) fn text(&self, name: &str) -> &str {
        match self.value(name) {
            Value::Text(value) => value,
            other => panic!("--{name} holds {other:?}, not a text"),
        }
    }

    pub(crate) fn list(&self, name: &str) -> &[String] {
        match self.value(name) {
            Value::List(value) => value,
            other => panic!("--{name} holds {other:?}, not a list"),
        }
    }

    pub(crate) fn duration(&self, name: &str) -> Duration {
        match self.value(name) {
            Value::Duration(value) => *value,
            other => panic!("--{name} holds {other:?}, not a duration"),
        }
    }
}

fn variable(prefix: &str, name: &str) -> String {
    format!("{prefix}_{}", name.to_ascii_uppercase().replace('-', "_"))
}

fn parse_value(kind: Kind, text: &str) -> Result<Value, String> {
    match kind {
        Kind::Bool => parse_bool(text).map(Value::Bool),
        Kind::Int => parse_int(text, 0).map(Value::Int),
        Kind::Uint => {
            let value = parse_int(text, 0).ok().filter(|value| *value >= 0 && !text.starts_with(['-', '+']));
            let wrong = || format!("strconv.ParseUint: parsing {}: invalid syntax", quote(text.as_bytes()));
            value.map(Value::Int).ok_or_else(wrong)
        }
        Kind::Text => Ok(Value::Text(text.to_owned())),
        Kind::List => Ok(Value::List(parse_list(text))),
        Kind::Duration => parse_duration(text).map(Value::Duration),
    }
}

/// Splits a list like etcd's tools, which read the first record of it as CSV. Empty items are left out.
fn parse_list(text: &str) -> Vec<String> {
    let record = text.trim_start().lines().next().unwrap_or_default();
    let mut is_quoted = false;
    let items = record.split(|letter| {
        is_quoted ^= letter == '"';
        letter == ',' && !is_quoted
    });
    let items = items.map(|item| item.trim().trim_matches('"').trim());
    items.filter(|item| !item.is_empty()).map(str::to_owned).collect()
}

/// The index of the first argument that is neither a flag nor a flag's value. Long flags that are not in `tables` are
/// assumed to have a value.
pub(crate) fn first_positional(args: &[Vec<u8>], tables: &[&[Flag]]) -> Option<usize> {
    let takes_no_value = |name: &[u8]| {
        let boolean = |flag: &&Flag| flag.kind == Kind::Bool;
        tables.iter().copied().flatten().filter(boolean).any(|flag| match name {
            [b'-', b'-', long @ ..] => flag.name.as_bytes() == long,
            [b'-', short] => flag.short == Some(char::from(*short)),
            _ => false,
        })
    };
    let mut at = 0;
    while let Some(arg) = args.get(at) {
        match arg.as_slice() {
            b"--" => return None,
            [b'-', _, ..] => {
                let long = arg.starts_with(b"--");
                let takes_next = !arg.contains(&b'=') && (long || arg.len() == 2) && !takes_no_value(arg);
                at += 1 + usize::from(takes_next);
            }
            _ => return Some(at),
        }
    }
    None
}

/// Formats flags for a help text: one line each, with aligned descriptions.
pub(crate) fn describe(flags: &[Flag]) -> String {
    list(flags.iter().map(|flag| (flag, flag.help.to_owned())).collect())
}

/// Like [`describe`], with an additional `--help` flag for the command `name`.
pub(crate) fn describe_with_help<'a>(name: &str, flags: impl Iterator<Item = &'a Flag>) -> String {
    let help = Flag { short: Some('h'), ..flag("help", Kind::Bool, "false", "") };
    let mut all: Vec<_> = flags.map(|flag| (flag, flag.help.to_owned())).collect();
    all.push((&help, format!("help for {name}")));
    list(all)
}

fn list(mut flags: Vec<(&Flag, String)>) -> String {
    let left = |flag: &Flag| {
        let short = flag.short.map_or("    ".to_owned(), |letter| format!("-{letter}, "));
        let kind = match flag.kind {
            Kind::Bool => "",
            Kind::Int => " int",
            Kind::Uint => " uint",
            Kind::Text => " string",
            Kind::List => " strings",
            Kind::Duration => " duration",
        };
        format!("  {short}--{}{kind}", flag.name)
    };
    let default = |flag: &Flag| match (flag.kind, flag.default) {
        (_, "" | "false") | (Kind::Int | Kind::Uint, "0") | (Kind::Duration, "0" | "0s") => String::new(),
        (Kind::Text, text) => format!(" (default {text:?})"),
        (Kind::List, text) => format!(" (default [{text}])"),
        (_, text) => format!(" (default {text})"),
    };
    flags.sort_unstable_by_key(|(flag, _)| flag.name);
    let width = flags.iter().map(|(flag, _)| left(flag).len()).max().unwrap_or(0);
    let line = |(flag, help): &(&Flag, String)| format!("{:width$}   {help}{}\n", left(flag), default(flag));
    flags.iter().map(line).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    static TABLE: &[Flag] = &[
        flag("prefix", Kind::Bool, "false", ""),
        flag("limit", Kind::Int, "0", ""),
        flag("conns", Kind::Uint, "1", ""),
        flag("endpoints", Kind::List, "a,b", ""),
        flag("timeout", Kind::Duration, "5s", ""),
        Flag { name: "write-out", short: Some('w'), kind: Kind::Text, default: "simple", help: "" },
        Flag { name: "interactive", short: Some('i'), kind: Kind::Bool, default: "false", help: "" },
    ];

    fn parse(args: &[&str]) -> (Flags, Result<Positional, Failure>) {
        let mut flags = Flags::new(&[TABLE]);
        let args: Vec<Vec<u8>> = args.iter().map(|arg| arg.as_bytes().to_vec()).collect();
        let rest = flags.parse(&args);
        (flags, rest)
    }

    fn texts(args: &[&str]) -> Vec<Vec<u8>> {
        args.iter().map(|arg| arg.as_bytes().to_vec()).collect()
    }

    #[test]
    fn flags_and_arguments_come_in_any_order() {
        let (flags, rest) = parse(&[
            "k",
            "--prefix",
            "--limit",
            "-3",
            "e",
            "-w=json",
            "--limit=4",
            "-",
            "--",
            "--prefix=false",
        ]);
        let wanted = Positional { args: texts(&["k", "e", "-", "--prefix=false"]), before_dashes: Some(3) };
        assert_eq!(rest, Ok(wanted));
        assert!(flags.bool("prefix") && flags.changed("prefix") && !flags.changed("timeout"));
        assert_eq!((flags.int("limit"), flags.text("write-out")), (4, "json"));
        assert_eq!(
            (flags.list("endpoints"), flags.duration("timeout")),
            (&["a".to_owned(), "b".into()][..], Duration::from_secs(5))
        );
        for short in [&["-iwjson"][..], &["-i", "-w", "json"], &["-i=true", "-w=json"]] {
            let (flags, rest) = parse(short);
            assert_eq!(
                (rest, flags.bool("interactive"), flags.text("write-out")),
                (Ok(Positional::default()), true, "json")
            );
        }
        let (flags, _) = parse(&["--endpoints=x,y", "--endpoints", "z", "--prefix=F"]);
        assert_eq!(flags.list("endpoints").join(" "), "x y z");
        assert!(!flags.bool("prefix"));
    }

    #[test]
    fn lists_may_have_quotes_and_empty_items() {
        for text in ["a,b", ",a,, b ,", r#""a", " b""#, "\na,b\r\nc"] {
            assert_eq!(parse_list(text), ["a", "b"], "{text:?}");
        }
        assert_eq!(parse_list(r#""unix:a,b",c"#), ["unix:a,b", "c"]);
    }

    #[test]
    fn invalid_flags_have_etcds_errors() {
        for (args, text) in [
            (&["--bogus"][..], "unknown flag: --bogus"),
            (&["a", "--limit"], "flag needs an argument: --limit"),
            (
                &["--limit=x"],
                r#"invalid argument "x" for "--limit" flag: strconv.ParseInt: parsing "x": invalid syntax"#,
            ),
            (
                &["--conns=-1"],
                r#"invalid argument "-1" for "--conns" flag: strconv.ParseUint: parsing "-1": invalid syntax"#,
            ),
            (
                &["--timeout=5"],
                r#"invalid argument "5" for "--timeout" flag: time: missing unit in duration "5""#,
            ),
            (
                &["-i=x"],
                r#"invalid argument "x" for "-i, --interactive" flag: strconv.ParseBool: parsing "x": invalid syntax"#,
            ),
            (&["-iw"], "flag needs an argument: 'w' in -w"),
            (&["-x"], "unknown shorthand flag: 'x' in -x"),
        ] {
            assert_eq!(parse(args).1, Err(Failure::error(text)));
        }
    }

    #[test]
    fn environment_variables_set_the_remaining_flags() {
        let lookup = |name: &str| match name {
            "T_WRITE_OUT" => Some("json".into()),
            "T_LIMIT" => Some("".into()),
            "T_ENDPOINTS" => Some("e".into()),
            _ => None,
        };
        let mut flags = Flags::new(&[TABLE]);
        assert_eq!(flags.read_environment("T", lookup), Ok(()));
        assert_eq!(
            (flags.text("write-out"), flags.int("limit"), flags.list("endpoints").join(" ").as_str()),
            ("json", 0, "e")
        );
        let (mut flags, _) = parse(&["-w", "fields"]);
        let failure = flags.read_environment("T", lookup).unwrap_err();
        assert!(
            failure.text.starts_with("conflicting environment variable \"T_WRITE_OUT\" is shadowed"),
            "{failure:?}"
        );
        let mut flags = Flags::new(&[TABLE]);
        assert_eq!(flags.read_environment("T", |name| (name == "T_LIMIT").then(|| "x".into())), Ok(()));
        assert!(flags.int("limit") == 0 && !flags.changed("limit"), "an invalid value is ignored");
    }
}
