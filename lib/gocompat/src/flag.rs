//! Splits a command line like Go's package `flag`: `-name value`, `-name=value`, or `-name` alone for a boolean. Two
//! dashes mean the same as one. The flags end at `--`, or at the first argument that is not a flag.
//!
//! The caller owns the table of flags, and checks the values.

use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt;

/// The next part of a command line.
#[derive(Debug, PartialEq, Eq)]
pub enum Token<F> {
    /// A flag from the caller's table, with its value. A boolean flag without a value has the value `true`.
    Flag(F, OsString),
    /// The flags have ended. Holds the first argument after them, if there is one.
    End(Option<OsString>),
}

/// Why a command line cannot be split. It is displayed with Go's message.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// The command line has `-h` or `-help`.
    #[error("flag: help requested")]
    Help,
    /// This argument has three dashes or no name.
    #[error("bad flag syntax: {0}")]
    BadSyntax(String),
    /// No flag has this name.
    #[error("flag provided but not defined: -{0}")]
    Undefined(String),
    /// The command line ends before the value of the flag with this name.
    #[error("flag needs an argument: -{0}")]
    MissingValue(String),
}

/// Takes the next flag and its value from `args`. `lookup` finds a flag by its name, and says whether it is boolean.
pub fn next<F>(
    args: &mut impl Iterator<Item = OsString>,
    lookup: impl Fn(&str) -> Option<(F, bool)>,
) -> Result<Token<F>, Error> {
    let Some(arg) = args.next() else { return Ok(Token::End(None)) };
    let body = match arg.as_bytes() {
        b"--" => return Ok(Token::End(args.next())),
        [b'-', b'-', body @ ..] | [b'-', body @ ..] if !body.is_empty() => body,
        _ => return Ok(Token::End(Some(arg))),
    };

    let (name, value) =
        split_value(body).ok_or_else(|| Error::BadSyntax(arg.to_string_lossy().into_owned()))?;
    let name = String::from_utf8_lossy(name).into_owned();
    let Some((flag, is_bool)) = lookup(&name) else {
        return Err(if name == "h" || name == "help" { Error::Help } else { Error::Undefined(name) });
    };

    let value = match value {
        Some(value) => OsStr::from_bytes(value).to_owned(),
        None if is_bool => OsString::from("true"),
        None => args.next().ok_or(Error::MissingValue(name))?,
    };
    Ok(Token::Flag(flag, value))
}

/// Splits `name` or `name=value`, which follows the dashes. None if the name is empty or begins with another dash.
pub(crate) fn split_value(body: &[u8]) -> Option<(&[u8], Option<&[u8]>)> {
    let mut parts = body.splitn(2, |byte| *byte == b'=');
    let name = parts.next().filter(|name| !name.is_empty() && !name.starts_with(b"-"))?;
    Some((name, parts.next()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn first(args: &[&str]) -> Result<Token<&'static str>, Error> {
        let lookup = |name: &str| [("name", false), ("debug", true)].into_iter().find(|flag| flag.0 == name);
        next(&mut args.iter().map(OsString::from), lookup)
    }

    #[test]
    fn flags_have_one_or_two_dashes() {
        for (args, name, value) in [
            (&["-name", "-a"][..], "name", "-a"),
            (&["--name=a=b"], "name", "a=b"),
            (&["--name=", "a"], "name", ""),
            (&["-debug", "false"], "debug", "true"),
            (&["--debug=false"], "debug", "false"),
        ] {
            assert_eq!(first(args), Ok(Token::Flag(name, value.into())), "{args:?}");
        }
    }

    #[test]
    fn the_flags_end_at_the_first_other_argument() {
        for (args, rest) in [
            (&[][..], None),
            (&["--"], None),
            (&["--", "-x"], Some("-x")),
            (&["-"], Some("-")),
            (&["a"], Some("a")),
        ] {
            assert_eq!(first(args), Ok(Token::End(rest.map(OsString::from))), "{args:?}");
        }
    }

    #[test]
    fn errors_have_the_messages_of_go() {
        for (arg, message) in [
            ("--name", "flag needs an argument: -name"),
            ("--nope=1", "flag provided but not defined: -nope"),
            ("---name", "bad flag syntax: ---name"),
            ("-=x", "bad flag syntax: -=x"),
            ("-h", "flag: help requested"),
        ] {
            assert_eq!(first(&[arg]).unwrap_err().to_string(), message);
        }
    }
}
