//! Parses flag values by the rules of Go's flag package.

use std::time::Duration;

use trilith_process::logging;

/// Validates a value for a type name from the table of flags. The error texts are Go's.
pub(super) fn check(type_name: &str, text: &str) -> Result<(), String> {
    let parse_error = || Err("parse error".to_owned());
    match type_name {
        "bool" if parse_bool(text).is_none() => parse_error(),
        "uint" | "uint64" if parse_uint(text).is_none() => parse_error(),
        "size" if parse_size(text).is_none() => parse_error(),
        "uint32" => match parse_uint(text) {
            None => parse_error(),
            Some(n) if n > u64::from(u32::MAX) => Err("value out of range".to_owned()),
            Some(_) => Ok(()),
        },
        "int" | "int64" if parse_int(text).is_none() => parse_error(),
        "level" if logging::parse_level(text).is_none() => Err(format!(
            "unrecognized level: {text:?}; possible values: debug, info, warn, error, panic, fatal"
        )),
        "duration" if parse_duration(text).is_none() => parse_error(),
        "url-list" if text == "*" => Ok(()),
        "url-list" => trilith_member::url::parse_list(text).map(|_| ()),
        _ if type_name.starts_with("map[string]bool") => super::gates::check(text),
        _ => match type_name.strip_prefix("enum(").and_then(|rest| rest.strip_suffix(')')) {
            Some(choices) if !choices.split('|').any(|choice| choice == text) => {
                Err(format!("invalid value; possible values: {}", choices.replace('|', ", ")))
            }
            _ => Ok(()),
        },
    }
}

/// Whether two texts of a type have the same value.
pub(super) fn same(type_name: &str, a: &str, b: &str) -> bool {
    match type_name {
        "bool" => parse_bool(a) == parse_bool(b),
        "uint" | "uint32" | "uint64" => parse_uint(a) == parse_uint(b),
        "int" | "int64" => parse_int(a) == parse_int(b),
        "duration" => parse_duration(a) == parse_duration(b),
        "size" => parse_size(a) == parse_size(b),
        _ => a == b,
    }
}

pub(crate) fn parse_bool(text: &str) -> Option<bool> {
    match text {
        "1" | "t" | "T" | "true" | "TRUE" | "True" => Some(true),
        "0" | "f" | "F" | "false" | "FALSE" | "False" => Some(false),
        _ => None,
    }
}

/// Parses a decimal number, or one with a 0x, 0o, 0b or 0 prefix. Digits may have single underscores between them.
pub(super) fn parse_uint(text: &str) -> Option<u64> {
    let lower = text.to_ascii_lowercase();
    let (digits, radix) = match lower.strip_prefix('0') {
        Some(rest) => match rest.as_bytes().first() {
            None => return Some(0),
            Some(b'x') => (&rest[1..], 16),
            Some(b'o') => (&rest[1..], 8),
            Some(b'b') => (&rest[1..], 2),
            Some(_) => (rest, 8),
        },
        None => (&lower[..], 10),
    };
    if digits.starts_with('+') || digits.ends_with('_') || digits.contains("__") {
        return None;
    }
    u64::from_str_radix(&digits.replace('_', ""), radix).ok()
}

/// Parses a number of bytes, or of KiB, MiB or GiB. Only Trilith's own flags have this type.
pub(super) fn parse_size(text: &str) -> Option<u64> {
    let units = [("KiB", 1 << 10), ("MiB", 1 << 20), ("GiB", 1 << 30)];
    let unit = units.into_iter().find_map(|(name, bytes)| Some((text.strip_suffix(name)?, bytes)));
    let (number, bytes) = unit.unwrap_or((text, 1));
    parse_uint(number)?.checked_mul(bytes)
}

pub(super) fn parse_int(text: &str) -> Option<i64> {
    match text.strip_prefix('-') {
        Some(rest) => 0i64.checked_sub_unsigned(parse_uint(rest)?),
        None => i64::try_from(parse_uint(text.strip_prefix('+').unwrap_or(text))?).ok(),
    }
}

/// Parses a duration in Go's notation, such as `1h15m0.5s`. A negative one is an error, since no flag has a use for
/// it.
pub(crate) fn parse_duration(text: &str) -> Option<Duration> {
    let mut rest = text.strip_prefix('+').unwrap_or(text);
    if rest == "0" {
        return Some(Duration::ZERO);
    }
    let mut nanos: u128 = 0;
    let mut any = false;
    while !rest.is_empty() {
        let number = rest.find(|c: char| !c.is_ascii_digit() && c != '.')?;
        let (digits, after) = rest.split_at(number);
        let unit_len = after.find(|c: char| c.is_ascii_digit() || c == '.').unwrap_or(after.len());
        let (unit, after) = after.split_at(unit_len);
        nanos = nanos.checked_add(scaled(digits, unit_nanos(unit)?)?)?;
        any = true;
        rest = after;
    }
    // Go stores durations as 64-bit nanoseconds.
    let nanos = u64::try_from(nanos).ok().filter(|&nanos| nanos <= i64::MAX as u64)?;
    any.then_some(Duration::from_nanos(nanos))
}

fn unit_nanos(unit: &str) -> Option<u128> {
    Some(match unit {
        "ns" => 1,
        "us" | "\u{b5}s" | "\u{3bc}s" => 1_000,
        "ms" => 1_000_000,
        "s" => 1_000_000_000,
        "m" => 60 * 1_000_000_000,
        "h" => 3600 * 1_000_000_000,
        _ => return None,
    })
}

/// Multiplies a decimal number by a unit, rounded down to whole nanoseconds.
fn scaled(digits: &str, unit: u128) -> Option<u128> {
    let (whole, fraction) = digits.split_once('.').unwrap_or((digits, ""));
    if (whole.is_empty() && fraction.is_empty()) || whole.len() > 19 || fraction.contains('.') {
        return None;
    }
    let parse = |text: &str| if text.is_empty() { Some(0) } else { text.parse::<u128>().ok() };
    let fraction = &fraction[..fraction.len().min(18)];
    Some(
        parse(whole)?.checked_mul(unit)?
            + parse(fraction)?.checked_mul(unit)? / 10u128.pow(fraction.len() as u32),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers() {
        for (text, n) in [("0", 0), ("10", 10), ("0x10", 16), ("010", 8), ("0b11", 3), ("1_000", 1000)] {
            assert_eq!(parse_uint(text), Some(n), "{text}");
        }
        for bad in ["", "-1", "+1", "1.5", "ten", "08", "1__0", "18446744073709551616"] {
            assert_eq!(parse_uint(bad), None, "{bad}");
        }
        for (text, bytes) in
            [("0", 0), ("4096", 4096), ("7KiB", 7168), ("512MiB", 512 << 20), ("3GiB", 3 << 30)]
        {
            assert_eq!(parse_size(text), Some(bytes), "{text}");
        }
        for bad in ["MiB", "1.5GiB", "1 MiB", "1MB", "1kib", "-1KiB", "17179869184GiB"] {
            assert_eq!(parse_size(bad), None, "{bad}");
        }
        assert_eq!(parse_int("-9223372036854775808"), Some(i64::MIN));
        assert_eq!(parse_int("9223372036854775808"), None);
    }

    #[test]
    fn durations() {
        for (text, nanos) in [
            ("0", 0),
            ("0s", 0),
            ("1us", 1_000),
            ("100ms", 100_000_000),
            ("1h0m0s", 3_600_000_000_000),
            ("1.5s", 1_500_000_000),
            (".5m", 30_000_000_000),
            ("2h45m0.25s", 9_900_250_000_000),
        ] {
            assert_eq!(parse_duration(text), Some(Duration::from_nanos(nanos)), "{text}");
        }
        for bad in ["", "5", "s", "5x", "1.2.3s", ".s", "-1s", "1 s", "9999999999h"] {
            assert_eq!(parse_duration(bad), None, "{bad}");
        }
    }
}
