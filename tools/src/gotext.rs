//! Formats and parses numbers, durations and quoted strings like Go's standard library, because etcd's input and
//! output use these formats.
//!
//! All functions are pure. Parse errors have Go's texts.

use std::fmt::Write;
use std::time::Duration;

pub(crate) use trilith_member::log_value::human_bytes;

const NANOS_PER_UNIT: [(&str, f64); 7] =
    [("ns", 1.0), ("us", 1e3), ("\u{b5}s", 1e3), ("\u{3bc}s", 1e3), ("ms", 1e6), ("s", 1e9), ("m", 60e9)];
const NANOS_PER_HOUR: f64 = 3600e9;

/// Quotes a string like Go's `%q`: printable characters are kept, and bytes that are not UTF-8 become `\xNN`.
pub(crate) fn quote(bytes: &[u8]) -> String {
    let mut out = String::with_capacity(bytes.len() + 2);
    out.push('"');
    for chunk in bytes.utf8_chunks() {
        for c in chunk.valid().chars() {
            quote_char(&mut out, c);
        }
        for byte in chunk.invalid() {
            let _ = write!(out, "\\x{byte:02x}");
        }
    }
    out.push('"');
    out
}

fn quote_char(out: &mut String, c: char) {
    let short = match c {
        '"' => "\\\"",
        '\\' => "\\\\",
        '\u{7}' => "\\a",
        '\u{8}' => "\\b",
        '\u{c}' => "\\f",
        '\n' => "\\n",
        '\r' => "\\r",
        '\t' => "\\t",
        '\u{b}' => "\\v",
        _ => "",
    };
    let code = u32::from(c);
    let _ = match () {
        () if !short.is_empty() => out.write_str(short),
        () if printable(c) => out.write_char(c),
        () if code < 0x20 || code == 0x7f => write!(out, "\\x{code:02x}"),
        () if code < 0x1_0000 => write!(out, "\\u{code:04x}"),
        () => write!(out, "\\U{code:08x}"),
    };
}

/// Whether a character is printable in Go: a letter, mark, number, punctuation, symbol or the ASCII space.
fn printable(c: char) -> bool {
    // `escape_debug` keeps exactly these characters. The preceding letter matters: it also escapes marks at the start.
    let text: String = ['a', c].iter().collect();
    c == '\'' || text.escape_debug().eq(text.chars())
}

/// Parses a Go string literal in double quotes or backquotes at the start of `text`. Returns its value and its length
/// in the text. None if it is invalid.
pub(crate) fn unquote_prefix(text: &[u8]) -> Option<(Vec<u8>, usize)> {
    match text.first()? {
        b'`' => {
            let end = text[1..].iter().position(|b| *b == b'`')?;
            Some((text[1..=end].to_vec(), end + 2))
        }
        b'"' => {
            let mut out = Vec::new();
            let mut at = 1;
            loop {
                match *text.get(at)? {
                    b'"' => return Some((out, at + 1)),
                    b'\n' => return None,
                    b'\\' => at = unescape(text, at + 1, &mut out)?,
                    byte => {
                        out.push(byte);
                        at += 1;
                    }
                }
            }
        }
        _ => None,
    }
}

/// Parses an escape sequence. `at` is the index after the backslash. Returns the index after the sequence.
fn unescape(text: &[u8], at: usize, out: &mut Vec<u8>) -> Option<usize> {
    let (digits, radix) = match *text.get(at)? {
        b'a' => return push(out, 7, at),
        b'b' => return push(out, 8, at),
        b'f' => return push(out, 12, at),
        b'n' => return push(out, b'\n', at),
        b'r' => return push(out, b'\r', at),
        b't' => return push(out, b'\t', at),
        b'v' => return push(out, 11, at),
        byte @ (b'\\' | b'"') => return push(out, byte, at),
        b'x' => (at + 1..at + 3, 16),
        b'u' => (at + 1..at + 5, 16),
        b'U' => (at + 1..at + 9, 16),
        b'0'..=b'7' => (at..at + 3, 8),
        _ => return None,
    };
    let end = digits.end;
    let wide = matches!(text[at], b'u' | b'U');
    let mut code = 0u32;
    for digit in text.get(digits)? {
        code = code * radix + char::from(*digit).to_digit(radix)?;
    }
    if wide {
        out.extend_from_slice(char::from_u32(code)?.encode_utf8(&mut [0; 4]).as_bytes());
    } else {
        out.push(u8::try_from(code).ok()?);
    }
    Some(end)
}

fn push(out: &mut Vec<u8>, byte: u8, at: usize) -> Option<usize> {
    out.push(byte);
    Some(at + 1)
}

/// Parses a signed number. Radix 0 accepts Go's prefixes `0x`, `0o`, `0b` and `0`.
///
/// # Errors
/// The number is invalid, with Go's error text.
pub(crate) fn parse_int(text: &str, radix: u32) -> Result<i64, String> {
    let (negative, digits) = match text.as_bytes().first() {
        Some(b'-') => (true, &text[1..]),
        Some(b'+') => (false, &text[1..]),
        _ => (false, text),
    };
    let (digits, radix) = if radix == 0 { radix_of(digits) } else { (digits, radix) };
    let fail = |reason: &str| format!("strconv.ParseInt: parsing {}: {reason}", quote(text.as_bytes()));
    if digits.is_empty() || !digits.chars().all(|c| c.is_digit(radix)) {
        return Err(fail("invalid syntax"));
    }
    let magnitude = i128::from_str_radix(digits, radix).unwrap_or(i128::MAX);
    i64::try_from(if negative { -magnitude } else { magnitude }).map_err(|_| fail("value out of range"))
}

/// Parses an unsigned hexadecimal number.
///
/// # Errors
/// The number is invalid, with Go's error text.
pub(crate) fn parse_hex(text: &str) -> Result<u64, String> {
    let fail = |reason: &str| format!("strconv.ParseUint: parsing {}: {reason}", quote(text.as_bytes()));
    if text.is_empty() || !text.chars().all(|c| c.is_ascii_hexdigit()) {
        return Err(fail("invalid syntax"));
    }
    u64::from_str_radix(text, 16).map_err(|_| fail("value out of range"))
}

fn radix_of(digits: &str) -> (&str, u32) {
    let lower = digits.to_ascii_lowercase();
    match lower.as_bytes() {
        [b'0', b'x', ..] => (&digits[2..], 16),
        [b'0', b'o', ..] => (&digits[2..], 8),
        [b'0', b'b', ..] => (&digits[2..], 2),
        [b'0', _, ..] => (&digits[1..], 8),
        _ => (digits, 10),
    }
}

/// Parses a boolean in one of Go's twelve spellings.
pub(crate) fn parse_bool(text: &str) -> Result<bool, String> {
    match text {
        "1" | "t" | "T" | "true" | "TRUE" | "True" => Ok(true),
        "0" | "f" | "F" | "false" | "FALSE" | "False" => Ok(false),
        _ => Err(format!("strconv.ParseBool: parsing {}: invalid syntax", quote(text.as_bytes()))),
    }
}

/// Parses a duration such as `5s`, `1m30s` or `100ms`. Negative durations become 0: no flag has a use for them.
pub(crate) fn parse_duration(text: &str) -> Result<Duration, String> {
    let fail = |reason: &str| format!("time: {reason} {}", quote(text.as_bytes()));
    let (negative, mut rest) = match text.as_bytes().first() {
        Some(b'-') => (true, &text[1..]),
        Some(b'+') => (false, &text[1..]),
        _ => (false, text),
    };
    if rest == "0" {
        return Ok(Duration::ZERO);
    }
    if rest.is_empty() {
        return Err(fail("invalid duration"));
    }
    let mut nanos = 0f64;
    while !rest.is_empty() {
        let length = rest.find(|c: char| !c.is_ascii_digit() && c != '.').unwrap_or(rest.len());
        let number: f64 = rest[..length].parse().map_err(|_| fail("invalid duration"))?;
        rest = &rest[length..];
        let length = rest.find(|c: char| c.is_ascii_digit() || c == '.').unwrap_or(rest.len());
        let unit = &rest[..length];
        rest = &rest[length..];
        let scale = match NANOS_PER_UNIT.iter().find(|(name, _)| *name == unit) {
            Some((_, scale)) => *scale,
            None if unit == "h" => NANOS_PER_HOUR,
            None if unit.is_empty() => return Err(fail("missing unit in duration")),
            None => {
                let unit = quote(unit.as_bytes());
                return Err(format!("time: unknown unit {unit} in duration {}", quote(text.as_bytes())));
            }
        };
        nanos += number * scale;
    }
    if nanos > i64::MAX as f64 {
        return Err(fail("invalid duration"));
    }
    Ok(Duration::from_nanos(if negative { 0 } else { nanos.round() as u64 }))
}

/// Formats a UTC time like etcd's log lines: `2026-12-20T01:28:10.389444Z`.
pub(crate) fn timestamp(since_1970: Duration) -> String {
    const DAYS_OF_400_YEARS: u64 = 146_097;
    let seconds = since_1970.as_secs();
    // Years begin on the first of March here, so that a leap day is the last day of its year.
    let days = seconds / 86_400 + 719_468;
    let day = days % DAYS_OF_400_YEARS;
    let year = (day - day / 1_460 + day / 36_524 - day / 146_096) / 365;
    let day = day - (365 * year + year / 4 - year / 100);
    let month = (5 * day + 2) / 153;
    let day = day - (153 * month + 2) / 5 + 1;
    let (month, next) = if month < 10 { (month + 3, 0) } else { (month - 9, 1) };
    let year = days / DAYS_OF_400_YEARS * 400 + year + next;
    let (hour, minute, second) = (seconds / 3_600 % 24, seconds / 60 % 60, seconds % 60);
    let micros = since_1970.subsec_micros();
    format!("{year:04}-{month:02}-{day:02}T{hour:02}:{minute:02}:{second:02}.{micros:06}Z")
}

/// Formats a duration like Go: `1.374282ms`, `2s`, `1m30s`.
pub(crate) fn duration(time: Duration) -> String {
    let nanos = time.as_nanos();
    match nanos {
        0 => "0s".to_owned(),
        1..1_000 => format!("{nanos}ns"),
        1_000..1_000_000 => format!("{}\u{b5}s", decimal(nanos, 1_000)),
        1_000_000..1_000_000_000 => format!("{}ms", decimal(nanos, 1_000_000)),
        _ => {
            let minutes = nanos / 60_000_000_000;
            let seconds = decimal(nanos % 60_000_000_000, 1_000_000_000);
            match (minutes / 60, minutes % 60) {
                (0, 0) => format!("{seconds}s"),
                (0, minutes) => format!("{minutes}m{seconds}s"),
                (hours, minutes) => format!("{hours}h{minutes}m{seconds}s"),
            }
        }
    }
}

/// `value / unit` without trailing zeros.
fn decimal(value: u128, unit: u128) -> String {
    let digits = unit.ilog10() as usize;
    let text = format!("{}.{:0digits$}", value / unit, value % unit);
    text.trim_end_matches('0').trim_end_matches('.').to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timestamps_are_in_utc() {
        for (seconds, micros, text) in [
            (0, 0, "1970-01-01T00:00:00.000000Z"),
            (951_782_399, 7, "2000-02-28T23:59:59.000007Z"),
            (951_782_400, 0, "2000-02-29T00:00:00.000000Z"),
            (1_797_730_090, 389_444, "2026-12-20T01:28:10.389444Z"),
            (1_798_761_599, 0, "2026-12-31T23:59:59.000000Z"),
            (4_107_542_400, 0, "2100-03-01T00:00:00.000000Z"),
        ] {
            assert_eq!(timestamp(Duration::new(seconds, micros * 1_000)), text);
        }
    }

    #[test]
    fn strings_are_quoted_as_go_quotes_them() {
        for (given, wanted) in [
            (&b"foo"[..], r#""foo""#),
            (b"a\"b\\c'd", r#""a\"b\\c'd""#),
            (b"\n\t\x00\x7f\x1b\x07", r#""\n\t\x00\x7f\x1b\a""#),
            (b"\xff\xfe", r#""\xff\xfe""#),
            ("ä€😀\u{301}".as_bytes(), "\"ä€😀\u{301}\""),
            ("\u{a0}\u{ad}\u{2028}\u{e000}".as_bytes(), r#""\u00a0\u00ad\u2028\ue000""#),
            ("\u{10ffff}".as_bytes(), r#""\U0010ffff""#),
        ] {
            assert_eq!(quote(given), wanted);
            assert_eq!(unquote_prefix(wanted.as_bytes()), Some((given.to_vec(), wanted.len())));
        }
    }

    #[test]
    fn literals_are_read_up_to_their_end() {
        assert_eq!(unquote_prefix(b"`a\\n`) x"), Some((b"a\\n".to_vec(), 5)));
        assert_eq!(unquote_prefix(br#""\101\x42\u00e4" rest"#), Some(("ABä".as_bytes().to_vec(), 16)));
        for bad in [&b"foo"[..], b"\"foo", b"`foo", br#""\q""#, br#""\x4""#, br#""\ud800""#, b"\"a\nb\"", b""]
        {
            assert_eq!(unquote_prefix(bad), None, "{bad:?}");
        }
    }

    #[test]
    fn numbers_and_their_errors_match_go() {
        assert_eq!(parse_int("-12", 10), Ok(-12));
        assert_eq!(parse_int("7fffffffffffffff", 16), Ok(i64::MAX));
        assert_eq!(parse_int("-9223372036854775808", 10), Ok(i64::MIN));
        assert_eq!(parse_int("0x10", 0), Ok(16));
        assert_eq!(parse_int("010", 0), Ok(8));
        assert_eq!(parse_int("0", 0), Ok(0));
        assert_eq!(parse_int("zz", 16), Err(r#"strconv.ParseInt: parsing "zz": invalid syntax"#.into()));
        assert_eq!(parse_int("", 10), Err(r#"strconv.ParseInt: parsing "": invalid syntax"#.into()));
        assert_eq!(parse_int("+-1", 10), Err(r#"strconv.ParseInt: parsing "+-1": invalid syntax"#.into()));
        let wide = "9223372036854775808";
        assert_eq!(
            parse_int(wide, 10),
            Err(format!("strconv.ParseInt: parsing \"{wide}\": value out of range"))
        );
    }

    #[test]
    fn durations_match_go() {
        for (text, nanos) in
            [("5s", 5e9), ("1m30s", 90e9), ("1.5h", 5400e9), ("100ms", 1e8), ("7us", 7e3), ("0", 0.0)]
        {
            assert_eq!(parse_duration(text), Ok(Duration::from_nanos(nanos as u64)), "{text}");
        }
        assert_eq!(parse_duration("5"), Err("time: missing unit in duration \"5\"".into()));
        assert_eq!(parse_duration("x"), Err("time: invalid duration \"x\"".into()));
        assert_eq!(parse_duration("5q"), Err("time: unknown unit \"q\" in duration \"5q\"".into()));
        for (nanos, text) in [
            (0, "0s"),
            (999, "999ns"),
            (855_331, "855.331µs"),
            (1_374_282, "1.374282ms"),
            (2_000_000_000, "2s"),
            (90_500_000_000, "1m30.5s"),
            (3_600_000_000_000, "1h0m0s"),
        ] {
            assert_eq!(duration(Duration::from_nanos(nanos)), text);
        }
    }

    #[test]
    fn sizes_are_human_readable() {
        for (size, text) in [
            (0, "0 B"),
            (9, "9 B"),
            (82, "82 B"),
            (999, "999 B"),
            (1000, "1.0 kB"),
            (20_480, "20 kB"),
            (1_700_000, "1.7 MB"),
            (2_147_483_648, "2.1 GB"),
            (8_589_934_592, "8.6 GB"),
        ] {
            assert_eq!(human_bytes(size), text);
        }
    }
}
