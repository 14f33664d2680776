//! Splits a command line into flags with their values, and positional arguments.
//!
//! Arguments are bytes, because keys and values need not be UTF-8.

use super::table::{Flag, Kind};
use crate::flag::split_value;
use crate::quote::quote;

/// The arguments that are not flags.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Positional {
    /// In the order of the command line, including those after `--`.
    pub args: Vec<Vec<u8>>,
    /// The number of arguments before `--`. None if there is no `--`.
    pub before_dashes: Option<usize>,
}

/// Why a command line is invalid. It is displayed with pflag's message.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// The command has no flag with this long name.
    #[error("unknown flag: --{0}")]
    UnknownFlag(String),
    /// Any other mistake, with its whole message.
    #[error("{0}")]
    Invalid(String),
}

/// Calls `set` with each flag in `args` and its value, and returns the other arguments. The error of `set` says why
/// the value is invalid.
pub fn split(
    flags: &[Flag],
    args: &[Vec<u8>],
    mut set: impl FnMut(&Flag, &[u8]) -> Result<(), String>,
) -> Result<Positional, Error> {
    let mut rest = Positional::default();
    let mut args = args.iter().map(Vec::as_slice);
    let mut set =
        |flag: &Flag, value: &[u8]| set(flag, value).map_err(|why| invalid_value(flag, value, &why));

    while let Some(arg) = args.next() {
        match arg {
            b"--" => {
                rest.before_dashes = Some(rest.args.len());
                rest.args.extend(args.map(<[u8]>::to_vec));
                break;
            }
            [b'-', b'-', body @ ..] => {
                let (flag, value) = long_flag(flags, body, &mut args)?;
                set(flag, value)?;
            }
            [b'-', _, ..] => {
                let mut letters = &arg[1..];
                while !letters.is_empty() {
                    let (flag, value) = short_flag(flags, &mut letters, &mut args)?;
                    set(flag, value)?;
                }
            }
            _ => rest.args.push(arg.to_vec()),
        }
    }
    Ok(rest)
}

/// Parses `name` or `name=value`, which follows two dashes. Takes the value from `args` if necessary.
fn long_flag<'f, 'a>(
    flags: &'f [Flag],
    body: &'a [u8],
    args: &mut impl Iterator<Item = &'a [u8]>,
) -> Result<(&'f Flag, &'a [u8]), Error> {
    let Some((name, value)) = split_value(body) else {
        return Err(Error::Invalid(format!("bad flag syntax: --{}", String::from_utf8_lossy(body))));
    };
    let Some(flag) = flags.iter().find(|flag| flag.name.as_bytes() == name) else {
        return Err(Error::UnknownFlag(String::from_utf8_lossy(name).into_owned()));
    };

    let value = match value {
        Some(value) => value,
        None if flag.kind == Kind::Bool => b"true",
        None => {
            args.next().ok_or_else(|| Error::Invalid(format!("flag needs an argument: --{}", flag.name)))?
        }
    };
    Ok((flag, value))
}

/// Takes the first flag from a non-empty group of short flags such as `iwjson`. A flag that is not boolean takes the
/// rest of the group as its value, or else the next of `args`.
fn short_flag<'f, 'a>(
    flags: &'f [Flag],
    letters: &mut &'a [u8],
    args: &mut impl Iterator<Item = &'a [u8]>,
) -> Result<(&'f Flag, &'a [u8]), Error> {
    let group = std::mem::take(letters);
    let (letter, after) = (char::from(group[0]), &group[1..]);
    let fail = |what| Error::Invalid(format!("{what}: '{letter}' in -{}", String::from_utf8_lossy(group)));
    let flag =
        flags.iter().find(|flag| flag.short == Some(letter)).ok_or_else(|| fail("unknown shorthand flag"))?;

    let value = match after {
        [b'=', value @ ..] => value,
        _ if flag.kind == Kind::Bool => {
            *letters = after;
            b"true"
        }
        [] => args.next().ok_or_else(|| fail("flag needs an argument"))?,
        value => value,
    };
    Ok((flag, value))
}

fn invalid_value(flag: &Flag, value: &[u8], reason: &str) -> Error {
    let short = flag.short.map(|letter| format!("-{letter}, ")).unwrap_or_default();
    Error::Invalid(format!("invalid argument {} for \"{short}--{}\" flag: {reason}", quote(value), flag.name))
}

/// The index of the first argument that is neither a flag nor a flag's value. Cobra takes it as the next word of the
/// command.
///
/// The command's own flags are not known yet, so each flag is assumed to have a value, unless it is a boolean in
/// `tables`. Like Cobra, this skips `-` and empty arguments.
pub fn first_positional(args: &[Vec<u8>], tables: &[&[Flag]]) -> Option<usize> {
    let booleans = || tables.iter().copied().flatten().filter(|flag| flag.kind == Kind::Bool);
    let takes_next = |arg: &[u8]| match arg {
        _ if arg.contains(&b'=') => false,
        [b'-', b'-', name @ ..] => booleans().all(|flag| flag.name.as_bytes() != name),
        [b'-', letter] => booleans().all(|flag| flag.short != Some(char::from(*letter))),
        _ => false,
    };

    let mut at = 0;
    loop {
        match args.get(at)?.as_slice() {
            b"--" => return None,
            arg @ ([] | [b'-', ..]) => at += 1 + usize::from(takes_next(arg)),
            _ => return Some(at),
        }
    }
}
