//! Checks and compares flag values according to their types.

use trilith_gocompat::{parse_bool, parse_duration, parse_int, parse_uint};
use trilith_process::logging;

use super::table::Type;

/// Validates a value. The error messages are those of Go's package `flag`, or begin like etcd's.
pub(super) fn check(value_type: Type, value: &str) -> Result<(), String> {
    let require = |is_valid: bool| if is_valid { Ok(()) } else { Err("parse error".to_owned()) };
    match value_type {
        Type::Bool => require(parse_bool(value).is_ok()),
        Type::Int => require(parse_int(value, 0).is_ok()),
        Type::Uint32 if parse_uint(value, 0).is_ok_and(|n| n > u32::MAX.into()) => {
            Err("value out of range".to_owned())
        }
        Type::Uint | Type::Uint32 => require(parse_uint(value, 0).is_ok()),
        Type::Size => require(parse_size(value).is_some()),
        Type::Duration => require(parse_duration(value).is_ok()),
        Type::UrlList if value == "*" => Ok(()),
        Type::UrlList => trilith_member::url::parse_list(value).map(drop),
        Type::LogLevel if logging::parse_level(value).is_none() => Err(format!(
            "unrecognized level: {value:?}; possible values: debug, info, warn, error, panic, fatal"
        )),
        Type::FeatureGates => super::gates::check(value),
        Type::Choice(choices) if !choices.split('|').any(|choice| choice == value) => {
            Err(format!("invalid value; possible values: {}", choices.replace('|', ", ")))
        }
        Type::LogLevel | Type::Choice(_) | Type::String | Type::List | Type::Ignored => Ok(()),
    }
}

/// Whether two strings are spellings of the same value. Two strings that cannot be parsed count as the same.
pub(super) fn same(value_type: Type, a: &str, b: &str) -> bool {
    match value_type {
        Type::Bool => parse_bool(a).ok() == parse_bool(b).ok(),
        Type::Int => parse_int(a, 0).ok() == parse_int(b, 0).ok(),
        Type::Uint | Type::Uint32 => parse_uint(a, 0).ok() == parse_uint(b, 0).ok(),
        Type::Size => parse_size(a) == parse_size(b),
        Type::Duration => parse_duration(a).ok() == parse_duration(b).ok(),
        _ => a == b,
    }
}

/// Parses a number of bytes, or of KiB, MiB or GiB.
pub(super) fn parse_size(value: &str) -> Option<u64> {
    let units = [("KiB", 1 << 10), ("MiB", 1 << 20), ("GiB", 1 << 30)];
    let unit = units.into_iter().find_map(|(name, bytes)| Some((value.strip_suffix(name)?, bytes)));
    let (number, bytes) = unit.unwrap_or((value, 1));
    parse_uint(number, 0).ok()?.checked_mul(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_have_binary_units() {
        for (text, bytes) in
            [("0", 0), ("4096", 4096), ("7KiB", 7168), ("512MiB", 512 << 20), ("3GiB", 3 << 30)]
        {
            assert_eq!(parse_size(text), Some(bytes), "{text}");
        }
        for bad in ["MiB", "1.5GiB", "1 MiB", "1MB", "1kib", "-1KiB", "17179869184GiB"] {
            assert_eq!(parse_size(bad), None, "{bad}");
        }
    }
}
