//! Parses and formats durations like Go's `time.ParseDuration` and `Duration.String`.
//!
//! Go's durations have a sign and Rust's do not, so each caller decides what a negative duration means.

use std::fmt;
use std::time::Duration;

const NANOS_PER_MICRO: u128 = 1_000;
const NANOS_PER_MILLI: u128 = 1_000_000;
const NANOS_PER_SECOND: u128 = 1_000_000_000;
const NANOS_PER_MINUTE: u128 = 60 * NANOS_PER_SECOND;
const NANOS_PER_HOUR: u128 = 60 * NANOS_PER_MINUTE;

/// Go's `time.Duration`: a signed number of nanoseconds. It is displayed in Go's notation.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct SignedDuration(pub i64);

impl SignedDuration {
    /// The duration, or None if it is negative.
    pub fn non_negative(self) -> Option<Duration> {
        u64::try_from(self.0).ok().map(Duration::from_nanos)
    }

    /// The duration, or zero if it is negative. Go's timers and deadlines treat both alike: they expire at once.
    pub fn clamped(self) -> Duration {
        self.non_negative().unwrap_or_default()
    }
}

impl fmt::Display for SignedDuration {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let sign = if self.0 < 0 { "-" } else { "" };
        write!(f, "{sign}{}", format_duration(Duration::from_nanos(self.0.unsigned_abs())))
    }
}

/// Parses a duration such as `100ms`, `-1.5h` or `1h15m0.5s`. Only `0` needs no unit.
///
/// # Errors
/// Go's message, if the syntax is invalid or the nanoseconds do not fit into an `i64`.
pub fn parse_duration(input: &str) -> Result<SignedDuration, String> {
    let fail = |reason: &str| format!("time: {reason} {}", quote_ascii(input));
    let invalid = || fail("invalid duration");

    let mut rest = input.strip_prefix(['-', '+']).unwrap_or(input);
    match rest {
        "" => return Err(invalid()),
        "0" => return Ok(SignedDuration(0)),
        _ => {}
    }

    let mut nanos: u64 = 0;
    while !rest.is_empty() {
        let (whole, after) = split_digits(rest);
        let (fraction, after) = after.strip_prefix('.').map_or(("", after), split_digits);
        if whole.is_empty() && fraction.is_empty() {
            return Err(invalid());
        }

        let unit_end = after.find(|c: char| c.is_ascii_digit() || c == '.').unwrap_or(after.len());
        let (unit, after) = after.split_at(unit_end);
        let unit_nanos = match unit {
            "" => return Err(fail("missing unit in duration")),
            "ns" => 1,
            // The micro sign and the Greek letter mu.
            "us" | "\u{b5}s" | "\u{3bc}s" => NANOS_PER_MICRO,
            "ms" => NANOS_PER_MILLI,
            "s" => NANOS_PER_SECOND,
            "m" => NANOS_PER_MINUTE,
            "h" => NANOS_PER_HOUR,
            _ => return Err(fail(&format!("unknown unit {} in duration", quote_ascii(unit)))),
        };

        let term = multiply(whole, fraction, unit_nanos as u64);
        nanos = term.and_then(|term| nanos.checked_add(term)).ok_or_else(invalid)?;
        rest = after;
    }

    let nanos = if input.starts_with('-') { -i128::from(nanos) } else { i128::from(nanos) };
    i64::try_from(nanos).map(SignedDuration).map_err(|_| invalid())
}

fn split_digits(input: &str) -> (&str, &str) {
    input.split_at(input.find(|c: char| !c.is_ascii_digit()).unwrap_or(input.len()))
}

/// Multiplies the decimal number `whole.fraction` by a unit. None if the product overflows.
fn multiply(whole: &str, fraction: &str, unit_nanos: u64) -> Option<u64> {
    let whole: u64 = if whole.is_empty() { 0 } else { whole.parse().ok()? };

    // Go keeps the digits of the fraction that fit into 63 bits, and scales them in floating point. The same steps
    // give the same rounding.
    let (mut digits, mut scale) = (0i64, 1f64);
    for digit in fraction.bytes() {
        let Some(more) = digits.checked_mul(10).and_then(|n| n.checked_add(i64::from(digit - b'0'))) else {
            break;
        };
        (digits, scale) = (more, scale * 10.0);
    }
    let fraction_nanos = (digits as f64 * (unit_nanos as f64 / scale)) as u64;

    whole.checked_mul(unit_nanos)?.checked_add(fraction_nanos)
}

/// Quotes like the errors of Go's package `time`. Unlike `%q`, it escapes every byte outside ASCII.
fn quote_ascii(input: &str) -> String {
    let escape = |byte: u8| match byte {
        b'"' | b'\\' => format!("\\{}", char::from(byte)),
        b' '..=0x7f => char::from(byte).to_string(),
        _ => format!("\\x{byte:02x}"),
    };
    format!("\"{}\"", input.bytes().map(escape).collect::<String>())
}

/// Formats a duration like Go: `1.374282ms`, `2s`, `1m30s`.
pub fn format_duration(duration: Duration) -> String {
    let nanos = duration.as_nanos();
    let (hours, minutes) = (nanos / NANOS_PER_HOUR, nanos % NANOS_PER_HOUR / NANOS_PER_MINUTE);
    let seconds = || decimal(nanos % NANOS_PER_MINUTE, NANOS_PER_SECOND);
    match nanos {
        0 => "0s".to_owned(),
        1..NANOS_PER_MICRO => format!("{nanos}ns"),
        NANOS_PER_MICRO..NANOS_PER_MILLI => format!("{}\u{b5}s", decimal(nanos, NANOS_PER_MICRO)),
        NANOS_PER_MILLI..NANOS_PER_SECOND => format!("{}ms", decimal(nanos, NANOS_PER_MILLI)),
        NANOS_PER_SECOND..NANOS_PER_MINUTE => format!("{}s", seconds()),
        NANOS_PER_MINUTE..NANOS_PER_HOUR => format!("{minutes}m{}s", seconds()),
        _ => format!("{hours}h{minutes}m{}s", seconds()),
    }
}

/// Formats `value / unit` without trailing zeros. `unit` is a power of ten.
fn decimal(value: u128, unit: u128) -> String {
    let digits = unit.ilog10() as usize;
    let padded = format!("{}.{:0digits$}", value / unit, value % unit);
    padded.trim_end_matches('0').trim_end_matches('.').to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_are_parsed_as_in_go() {
        for (input, nanos) in [
            ("0", 0),
            ("0s", 0),
            ("-0", 0),
            ("+0", 0),
            ("1us", 1_000),
            ("7us", 7_000),
            ("1\u{3bc}s", 1_000),
            ("100ms", 100_000_000),
            ("1.s", 1_000_000_000),
            ("1.5s", 1_500_000_000),
            ("5s", 5_000_000_000),
            (".5m", 30_000_000_000),
            ("1m30s", 90_000_000_000),
            ("1h0m0s", 3_600_000_000_000),
            ("1.5h", 5_400_000_000_000),
            ("2h45m0.25s", 9_900_250_000_000),
            ("-1s", -1_000_000_000),
            ("-1.5h", -5_400_000_000_000),
            ("1.0000000005s", 1_000_000_000),
            ("0.3333333333333333333h", 1_200_000_000_000),
            ("00000000000000000000001s", 1_000_000_000),
            ("9007199254740993ns", 9_007_199_254_740_993),
            ("2562047h47m16.854775807s", i64::MAX),
            ("-9223372036854775808ns", i64::MIN),
        ] {
            assert_eq!(parse_duration(input), Ok(SignedDuration(nanos)), "{input}");
        }
    }

    #[test]
    fn invalid_durations_have_the_errors_of_go() {
        for input in ["", "-", "s", "x", ".s", "9999999999h", "9223372036854775808ns"] {
            assert_eq!(parse_duration(input), Err(format!("time: invalid duration {input:?}")));
        }
        for (input, error) in [
            ("5", r#"time: missing unit in duration "5""#),
            ("1.2.3s", r#"time: missing unit in duration "1.2.3s""#),
            ("5x", r#"time: unknown unit "x" in duration "5x""#),
            ("1 s", r#"time: unknown unit " s" in duration "1 s""#),
            ("1h-1m", r#"time: unknown unit "h-" in duration "1h-1m""#),
            ("1e3s", r#"time: unknown unit "e" in duration "1e3s""#),
            ("1\"", r#"time: unknown unit "\"" in duration "1\"""#),
            ("1\u{b5}", r#"time: unknown unit "\xc2\xb5" in duration "1\xc2\xb5""#),
        ] {
            assert_eq!(parse_duration(input), Err(error.to_owned()));
        }
    }

    #[test]
    fn durations_are_formatted_as_in_go() {
        for (nanos, expected) in [
            (0, "0s"),
            (999, "999ns"),
            (1_500, "1.5µs"),
            (855_331, "855.331µs"),
            (1_374_282, "1.374282ms"),
            (300_000_000, "300ms"),
            (1_000_000_001, "1.000000001s"),
            (2_000_000_000, "2s"),
            (90_500_000_000, "1m30.5s"),
            (3_600_000_000_000, "1h0m0s"),
            (-5_400_000_000_000, "-1h30m0s"),
            (i64::MIN, "-2562047h47m16.854775808s"),
        ] {
            assert_eq!(SignedDuration(nanos).to_string(), expected);
        }
    }

    #[test]
    fn a_negative_duration_is_refused_or_clamped() {
        assert_eq!((SignedDuration(-1).non_negative(), SignedDuration(-1).clamped()), (None, Duration::ZERO));
        assert_eq!(SignedDuration(0).non_negative(), Some(Duration::ZERO));
        assert_eq!(SignedDuration(7).clamped(), Duration::from_nanos(7));
    }
}
