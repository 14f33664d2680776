//! Checks and compares flag values according to their types.

use std::ffi::{OsStr, OsString};

use trilith_gocompat::help::closest;
use trilith_gocompat::{parse_bool, parse_duration, parse_int, parse_uint, size};
use trilith_process::logging;

use super::table::{Row, Support, Type, gates};

/// The default of --v2-deprecation in etcd 3.5.
pub(super) const V2_STORE_KEPT: &str = "not-yet";

/// Validates a value from the command line or from a variable, and returns it in the notation of its flag. A size may
/// have any spelling that the configuration file takes.
pub(super) fn read(row: &Row, value: &OsStr) -> Result<OsString, String> {
    let Err(error) = check(row, value) else { return Ok(value.to_owned()) };

    let input = value.to_str().unwrap_or_default();
    let (number, advice) = if size::is_flag(row.name) {
        let example = if row.name == "max-request-bytes" { "10MiB" } else { "8GiB" };
        (size::parse(input), format!("{}, such as {example}", size::SPELLINGS))
    } else if row.name.ends_with("-megabytes") {
        (size::parse_whole_number(input.trim()), "a number of MiB without a unit, such as 100".to_owned())
    } else {
        return Err(error);
    };

    let converted = number.map(|number| OsString::from(number.to_string()));
    converted.filter(|value| check(row, value).is_ok()).ok_or_else(|| format!("{error}; use {advice}"))
}

/// Validates the value of a flag. Only the paths of the data and the log may have bytes that are not UTF-8.
pub(super) fn check(row: &Row, value: &OsStr) -> Result<(), String> {
    match value.to_str() {
        // The default is always valid, even if it is not a value of the flag's type.
        Some(value) if value == row.default && row.support != Support::Older => Ok(()),
        Some("") if row.value_type == Type::UrlList => Ok(()),
        Some(V2_STORE_KEPT) if row.name == "v2-deprecation" => Ok(()),
        Some(value) => check_type(row.value_type, value),
        None if row.name == "data-dir" || row.name == "wal-dir" => Ok(()),
        None => Err("not valid UTF-8".to_owned()),
    }
}

/// Validates a value of a type. The error messages are those of Go's package `flag`, or begin like etcd's.
fn check_type(value_type: Type, value: &str) -> Result<(), String> {
    let require = |is_valid: bool| if is_valid { Ok(()) } else { Err("parse error".to_owned()) };
    match value_type {
        Type::Bool => require(parse_bool(value).is_ok()),
        Type::Int => require(parse_int(value, 0).is_ok()),
        Type::Uint32 if parse_uint(value, 0).is_ok_and(|n| n > u32::MAX.into()) => {
            Err("value out of range".to_owned())
        }
        Type::Uint | Type::Uint32 => require(parse_uint(value, 0).is_ok()),
        Type::Size => require(size::parse_with_unit(value).is_some()),
        Type::Duration => require(parse_duration(value).is_ok()),
        Type::UrlList if value == "*" => Ok(()),
        Type::UrlList => trilith_rpc::url::parse_list(value).map(drop),
        Type::LogLevel if logging::parse_level(value).is_none() => Err(format!(
            "unrecognized level: {value:?}; possible values: debug, info, warn, error, panic, fatal"
        )),
        Type::FeatureGates => check_gates(value),
        Type::Choice(choices) if !choices.split('|').any(|choice| choice == value) => {
            Err(format!("invalid value; possible values: {}", choices.replace('|', ", ")))
        }
        Type::LogLevel | Type::Choice(_) | Type::String | Type::List | Type::Ignored => Ok(()),
    }
}

/// Validates the value of `--feature-gates`. The errors begin like etcd's.
fn check_gates(value: &str) -> Result<(), String> {
    for setting in value.split(',').filter(|setting| !setting.is_empty()) {
        let (name, value) = setting.split_once('=').unwrap_or((setting, ""));
        let (name, value) = (name.trim(), value.trim());
        if !setting.contains('=') {
            return Err(format!("missing bool value for {name}"));
        }
        if parse_bool(value).is_err() {
            return Err(format!("invalid value of {name}={value}, err: it must be true or false"));
        }

        if !gates().any(|gate| gate.name == name) {
            let suggestion = closest(name, gates().map(|gate| gate.name));
            let hint = suggestion.map(|name| format!("; did you mean {name}?")).unwrap_or_default();
            return Err(format!("unrecognized feature gate: {name}{hint}"));
        }
    }
    Ok(())
}

/// Whether two strings are spellings of the same value. Two strings that cannot be parsed count as the same.
pub(super) fn same(value_type: Type, a: &str, b: &str) -> bool {
    match value_type {
        Type::Bool => parse_bool(a).ok() == parse_bool(b).ok(),
        Type::Int => parse_int(a, 0).ok() == parse_int(b, 0).ok(),
        Type::Uint | Type::Uint32 => parse_uint(a, 0).ok() == parse_uint(b, 0).ok(),
        Type::Size => size::parse_with_unit(a) == size::parse_with_unit(b),
        Type::Duration => parse_duration(a).ok() == parse_duration(b).ok(),
        _ => a == b,
    }
}
