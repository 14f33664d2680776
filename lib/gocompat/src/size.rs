//! The spellings of a size, which are the same in the configuration file, in variables, and in the flags of the server
//! and of the tools. They extend Go's notation for integers: a number in that notation keeps its value.

use crate::strconv::parse_uint;

/// The spellings, as a phrase for error messages.
pub const SPELLINGS: &str = "a whole number of bytes, KiB, MiB or GiB";

const UNITS: [(&str, u64); 3] = [("KiB", 1 << 10), ("MiB", 1 << 20), ("GiB", 1 << 30)];

/// The flags that take a number of bytes although their names do not end with `-bytes`.
const OTHER_FLAGS: [&str; 4] = ["initial-memory-map-size", "key-size", "trilith-memory-budget", "val-size"];

/// Whether the flag with this name takes a number of bytes.
pub fn is_flag(name: &str) -> bool {
    name.ends_with("-bytes") || OTHER_FLAGS.contains(&name)
}

/// Parses a size in any spelling, such as `4096`, `2e9` or `8GiB`, to bytes. The caller checks the range.
pub fn parse(input: &str) -> Option<i128> {
    let input = input.trim();
    parse_whole_number(input).or_else(|| parse_with_unit(input).map(i128::from))
}

/// Parses a number of bytes, or of KiB, MiB or GiB.
pub fn parse_with_unit(input: &str) -> Option<u64> {
    let unit = UNITS.into_iter().find_map(|(name, bytes)| Some((input.strip_suffix(name)?, bytes)));
    let (number, bytes) = unit.unwrap_or((input, 1));
    parse_uint(number, 0).ok()?.checked_mul(bytes)
}

/// Parses a whole number like Go's YAML library, also if it is written as `1e9`.
pub fn parse_whole_number(input: &str) -> Option<i128> {
    if !input.starts_with(|c: char| c.is_ascii_digit() || "+-.".contains(c)) {
        return None;
    }

    let plain = input.replace('_', "");
    let (sign, digits) = match plain.strip_prefix('-') {
        Some(digits) => (-1, digits),
        None => (1, plain.strip_prefix('+').unwrap_or(&plain)),
    };
    if let Ok(number) = parse_uint(digits, 0) {
        return Some(sign * i128::from(number));
    }

    // Rust prints a float without an exponent, so only a whole number survives the second parse.
    plain.parse::<f64>().ok()?.to_string().parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_have_binary_units() {
        for (input, bytes) in [
            ("0", 0),
            ("4096", 4096),
            ("010", 8),
            ("-1", -1),
            ("2.5e9", 2_500_000_000),
            ("7KiB", 7168),
            (" 512MiB\r", 512 << 20),
            ("3GiB", 3 << 30),
        ] {
            assert_eq!(parse(input), Some(bytes), "{input}");
        }
        for bad in ["", "MiB", "1.5", "1.5GiB", "1 MiB", "1MB", "1kib", "-1KiB", "17179869184GiB"] {
            assert_eq!(parse(bad), None, "{bad}");
        }
    }
}
