//! Parses the command line and environment variables by the rules of etcd and Go's flag package.

use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt;

use trilith_gocompat::flag::{self as go_flag, Token};
use trilith_gocompat::quote;

use super::flags::{Flags, Note, SECRET_FLAG};
use super::table::{Kind, ROWS, Row, Support, Type, flag};
use super::value::{self, V2_STORE_KEPT};
use super::{EarlyExit, file, help, suggest};

/// Flags that apply even with a configuration file, because the file has no keys for them.
const FLAGS_WITHOUT_FILE_KEY: [&str; 2] = ["raft-read-timeout", "raft-write-timeout"];

/// Parses the arguments (without the program's name), and then the variables. If either names a configuration file,
/// that replaces both.
pub(super) fn read(
    args: impl IntoIterator<Item = OsString>,
    env: impl IntoIterator<Item = (OsString, OsString)>,
) -> Result<Flags, EarlyExit> {
    let mut flags = Flags::default();
    read_args(&mut flags, args)?;
    if flags.bool("version") {
        return Ok(flags);
    }

    let env: Vec<_> = env.into_iter().collect();
    let variable = env.iter().find(|(name, _)| name == "ETCD_CONFIG_FILE").map(|(_, path)| &**path);
    let Some(path) = flags.path("config-file").or(variable.filter(|path| !path.is_empty())) else {
        read_env(&mut flags, env)?;
        return Ok(flags);
    };

    let mut from_file = file::read(path)?;
    for (name, value) in flags.values {
        match flag(name) {
            Some(row) if FLAGS_WITHOUT_FILE_KEY.contains(&name) => from_file.set(row, value),
            _ if name == "config-file" => {}
            _ => from_file.notes.push(Note::Ignored { name }),
        }
    }
    Ok(from_file)
}

fn read_args(flags: &mut Flags, args: impl IntoIterator<Item = OsString>) -> Result<(), EarlyExit> {
    let mut args = args.into_iter();
    let lookup = |name: &str| {
        let row = flag(name).filter(|row| row.support != Support::Removed)?;
        Some((row, matches!(row.value_type, Type::Bool | Type::Ignored)))
    };

    loop {
        let (row, value) = match go_flag::next(&mut args, lookup).map_err(syntax_error)? {
            Token::Flag(row, value) => (row, value),
            Token::End(Some(arg)) => return Err(not_a_flag(&arg)),
            Token::End(None) => return Ok(()),
        };
        let value =
            refuse_v2_store(row, &value).and_then(|()| value::read(row, &value)).map_err(|error| {
                let what = if row.value_type == Type::Bool { "boolean value" } else { "value" };
                EarlyExit::usage(format!(
                    "invalid {what} {} for flag -{}: {error}",
                    quote(value.as_bytes()),
                    row.name
                ))
            })?;
        flags.set(row, value);
    }
}

fn syntax_error(error: go_flag::Error) -> EarlyExit {
    match &error {
        go_flag::Error::Help => EarlyExit::Print(help::text()),
        go_flag::Error::Undefined(name) => EarlyExit::usage(format!("{error}{}", suggest::for_flag(name))),
        _ => EarlyExit::usage(error.to_string()),
    }
}

/// Refuses the flag that asks for the v2 store. The error begins like etcd's, which etcd's tests expect.
fn refuse_v2_store(row: &Row, value: &OsStr) -> Result<(), String> {
    match row.name == "v2-deprecation" && value == V2_STORE_KEPT {
        true => Err(format!(
            "invalid value {V2_STORE_KEPT:?}: Trilith keeps no v2 store, not even with --enable-v2; remove the flag"
        )),
        false => Ok(()),
    }
}

fn not_a_flag(word: &OsStr) -> EarlyExit {
    let word = word.to_string_lossy();
    EarlyExit::Config(format!("{word:?} is not a valid flag{}", suggest::for_argument(&word)))
}

/// Sets flags from `ETCD_` variables. As in etcd, it is an error if the command line has set the same flag.
fn read_env(flags: &mut Flags, env: impl IntoIterator<Item = (OsString, OsString)>) -> Result<(), EarlyExit> {
    let from_args: Vec<&'static str> = flags.values.keys().copied().collect();
    for (name, value) in env {
        let Some(name) = name.to_str().filter(|name| name.starts_with("ETCD_")) else { continue };
        // etcd has two variables without flags: for its self-checks, and to allow unsupported platforms.
        let known = ["ETCD_VERIFY", "ETCD_UNSUPPORTED_ARCH"].contains(&name);
        let row = ROWS.iter().find(|row| row.kind == Kind::Flag && row.env == name);
        let row = row.filter(|row| row.support != Support::Removed && row.name != "version");

        match row {
            Some(row) if from_args.contains(&row.name) => {
                return Err(EarlyExit::Config(format!(
                    "conflicting environment variable {name:?} is shadowed by corresponding command-line flag \
                     (either unset environment variable or disable flag)"
                )));
            }
            // An empty variable counts as not set, as in etcd.
            Some(_) if value.is_empty() => {}
            // The value of an older flag is not logged, because it may be a URL with a password.
            Some(row) if row.is_of_older_release() => match value::read(row, &value) {
                Ok(value) => flags.set(row, value),
                // etcd 3.7 starts with such a variable, which another program may have set.
                Err(_) => {
                    flags.notes.push(Note::Warning(format!("{name} has no effect: its value is invalid")))
                }
            },
            Some(row) => {
                let converted = value::read(row, &value).map_err(|error| {
                    EarlyExit::Config(format!(
                        "invalid value {:?} for {name}: {error}",
                        value.to_string_lossy()
                    ))
                })?;

                let shown = if row.name == SECRET_FLAG { "***".into() } else { value.to_string_lossy() };
                flags.notes.push(Note::UsedVariable { name: name.to_owned(), value: shown.into_owned() });
                flags.set(row, converted);
            }
            None if known => {}
            None => flags.notes.push(Note::UnknownVariable { name: name.to_owned() }),
        }
    }
    Ok(())
}
