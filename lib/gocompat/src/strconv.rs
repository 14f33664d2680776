//! Parses and formats numbers and booleans like Go's package `strconv`.

use crate::quote::quote;

/// Go's `strconv.NumError`: the reason why a number or a boolean is invalid. It is displayed with Go's message.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("strconv.{function}: parsing {}: {reason}", quote(input.as_bytes()))]
pub struct NumError {
    /// The Go function that the message names.
    function: &'static str,
    input: String,
    reason: Reason,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
enum Reason {
    #[error("invalid syntax")]
    Syntax,
    #[error("value out of range")]
    Range,
}

impl NumError {
    fn new(function: &'static str, input: &str, reason: Reason) -> NumError {
        NumError { function, input: input.to_owned(), reason }
    }
}

/// Parses one of Go's twelve spellings of true and false.
pub fn parse_bool(input: &str) -> Result<bool, NumError> {
    match input {
        "1" | "t" | "T" | "true" | "TRUE" | "True" => Ok(true),
        "0" | "f" | "F" | "false" | "FALSE" | "False" => Ok(false),
        _ => Err(NumError::new("ParseBool", input, Reason::Syntax)),
    }
}

/// Parses a number with an optional sign. [`parse_uint`] describes `base`.
pub fn parse_int(input: &str, base: u32) -> Result<i64, NumError> {
    let fail = |reason| NumError::new("ParseInt", input, reason);
    let digits = input.strip_prefix(['-', '+']).unwrap_or(input);
    let magnitude = i128::from(magnitude(digits, base).map_err(fail)?);
    i64::try_from(if input.starts_with('-') { -magnitude } else { magnitude })
        .map_err(|_| fail(Reason::Range))
}

/// Parses a number without a sign.
///
/// `base` is 2 to 36, or 0 for the syntax of flags: a prefix (`0x`, `0o`, `0b` or `0`) selects the base, and single
/// underscores may separate the digits.
pub fn parse_uint(input: &str, base: u32) -> Result<u64, NumError> {
    magnitude(input, base).map_err(|reason| NumError::new("ParseUint", input, reason))
}

/// Like [`parse_uint`], for a number of 32 bits.
pub fn parse_uint32(input: &str, base: u32) -> Result<u32, NumError> {
    u32::try_from(parse_uint(input, base)?).map_err(|_| NumError::new("ParseUint", input, Reason::Range))
}

fn magnitude(input: &str, base: u32) -> Result<u64, Reason> {
    let (digits, radix) = match (base, input.as_bytes()) {
        (0, [b'0', b'x' | b'X', ..]) => (&input[2..], 16),
        (0, [b'0', b'o' | b'O', ..]) => (&input[2..], 8),
        (0, [b'0', b'b' | b'B', ..]) => (&input[2..], 2),
        (0, [b'0', ..]) => (input, 8),
        (0, _) => (input, 10),
        _ => (input, base),
    };
    let has_stray_underscore = input.starts_with('_') || input.ends_with('_') || input.contains("__");
    if digits.is_empty() || has_stray_underscore {
        return Err(Reason::Syntax);
    }

    digits.chars().filter(|c| base != 0 || *c != '_').try_fold(0u64, |number, c| {
        let digit = c.to_digit(radix).ok_or(Reason::Syntax)?;
        number
            .checked_mul(radix.into())
            .and_then(|number| number.checked_add(digit.into()))
            .ok_or(Reason::Range)
    })
}

/// Formats a number like `%g`: with the fewest digits that identify it, and with an exponent if it is below 0.0001 or
/// at least a million.
pub fn format_float(number: f64) -> String {
    if number.is_infinite() {
        return if number > 0.0 { "+Inf" } else { "-Inf" }.to_owned();
    }

    let scientific = format!("{number:e}");
    let (digits, exponent) = scientific.split_once('e').unwrap_or((&scientific, "0"));
    match exponent.parse::<i32>() {
        Ok(exponent) if !(-4..6).contains(&exponent) => format!("{digits}e{exponent:+03}"),
        _ => number.to_string(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn reason<T>(result: Result<T, NumError>) -> Option<Reason> {
        result.err().map(|error| error.reason)
    }

    #[test]
    fn base_zero_has_prefixes_and_underscores() {
        for (input, number) in [
            ("0", 0),
            ("00", 0),
            ("10", 10),
            ("0x10", 16),
            ("0X1F", 31),
            ("010", 8),
            ("0o17", 15),
            ("0b11", 3),
            ("0B11", 3),
            ("1_000", 1000),
            ("0x_1", 1),
            ("0_7", 7),
        ] {
            assert_eq!(
                (parse_uint(input, 0), parse_int(input, 0)),
                (Ok(number), Ok(number as i64)),
                "{input}"
            );
        }
        for input in ["", "-", "-1", "+1", "1.5", "ten", "08", "0x", "_1", "1_", "1__0", "0_x1", "0é"] {
            assert_eq!(reason(parse_uint(input, 0)), Some(Reason::Syntax), "{input}");
        }
        assert_eq!(reason(parse_int("1_0", 10)), Some(Reason::Syntax));
        assert_eq!(reason(parse_int("0x10", 16)), Some(Reason::Syntax));
    }

    #[test]
    fn numbers_end_at_the_limits_of_their_type() {
        assert_eq!((parse_int("-12", 10), parse_int("+1", 0)), (Ok(-12), Ok(1)));
        assert_eq!(parse_int("7fffffffffffffff", 16), Ok(i64::MAX));
        assert_eq!(parse_int("-9223372036854775808", 0), Ok(i64::MIN));
        assert_eq!(parse_uint("18446744073709551615", 0), Ok(u64::MAX));
        assert_eq!(parse_uint32("4294967295", 0), Ok(u32::MAX));

        for input in ["9223372036854775808", "-9223372036854775809", "99999999999999999999x"] {
            assert_eq!(reason(parse_int(input, 10)), Some(Reason::Range), "{input}");
        }
        assert_eq!(reason(parse_uint("18446744073709551616", 0)), Some(Reason::Range));
    }

    #[test]
    fn errors_have_the_messages_of_go() {
        for (error, message) in [
            (parse_int("zz", 16).unwrap_err(), r#"strconv.ParseInt: parsing "zz": invalid syntax"#),
            (parse_int("", 10).unwrap_err(), r#"strconv.ParseInt: parsing "": invalid syntax"#),
            (parse_int("+-1", 10).unwrap_err(), r#"strconv.ParseInt: parsing "+-1": invalid syntax"#),
            (parse_bool("yes").unwrap_err(), r#"strconv.ParseBool: parsing "yes": invalid syntax"#),
            (
                parse_uint32("4294967296", 0).unwrap_err(),
                r#"strconv.ParseUint: parsing "4294967296": value out of range"#,
            ),
        ] {
            assert_eq!(error.to_string(), message);
        }
    }

    #[test]
    fn floats_are_formatted_as_in_go() {
        for (number, expected) in [
            (0.0, "0"),
            (0.5, "0.5"),
            (0.0000123, "1.23e-05"),
            (0.000123, "0.000123"),
            (-2.5e-7, "-2.5e-07"),
            (12345.678, "12345.678"),
            (999_999.5, "999999.5"),
            (1_234_567.5, "1.2345675e+06"),
            (1e21, "1e+21"),
            (f64::NAN, "NaN"),
            (f64::INFINITY, "+Inf"),
            (f64::NEG_INFINITY, "-Inf"),
        ] {
            assert_eq!(format_float(number), expected);
        }
    }
}
