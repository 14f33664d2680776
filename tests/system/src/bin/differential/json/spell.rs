//! Equivalent spellings of JSON values, and invalid JSON.

use base64::Engine;
use base64::engine::general_purpose::{STANDARD, STANDARD_NO_PAD, URL_SAFE, URL_SAFE_NO_PAD};
use trilith_testkit::Rng;

/// Values that are invalid for most fields.
const INVALID_VALUES: &[&str] = &[
    "null",
    "true",
    "false",
    "\"\"",
    "\"x\"",
    "\"true\"",
    "\"1 \"",
    "\" 1\"",
    "\"0x10\"",
    "\"AAA=A\"",
    "\"\\ud800\"",
    "-1",
    "-0",
    "1.5",
    "9223372036854775808",
    "18446744073709551616",
    "1e400",
    "[]",
    "[null]",
    "{\"a\":[{}]}",
];
/// Replacements for a whole request.
const INVALID_BODIES: [&str; 16] = [
    "",
    " ",
    "null",
    "[]",
    "[{}]",
    "\"x\"",
    "7",
    "true",
    "nul",
    "{",
    "}",
    "{}}",
    "{}{}",
    "{} x",
    "\u{feff}{}",
    "'{}'",
];
/// Bytes that are special in JSON or invalid.
const DAMAGE: &[u8] = b"{}[]\",:\\/-+.0e1ntf u\n\t\0\x1f\x7f\xc3\xff";

/// A field's name as declared in the protocol, or in lower camel case.
pub(super) fn name(rng: &mut Rng, declared: &str) -> String {
    if rng.chance(60) {
        return format!("\"{declared}\"");
    }
    let mut words = declared.split('_');
    let mut name = words.next().unwrap_or_default().to_owned();
    for word in words {
        let (first, rest) = word.split_at(word.len().min(1));
        name += &first.to_ascii_uppercase();
        name += rest;
    }
    format!("\"{name}\"")
}

/// An integer, as a number or a string.
pub(super) fn number(rng: &mut Rng, number: impl std::fmt::Display) -> String {
    let digits = match rng.below(30) {
        0 => format!("{number}.0"),
        1 => format!("{number}e0"),
        2 => format!("{number}0E-1"),
        _ => number.to_string(),
    };
    if rng.chance(60) { format!("\"{digits}\"") } else { digits }
}

/// A value of an enumeration, sometimes an invalid one. `names` is ordered by number.
pub(super) fn enumeration(rng: &mut Rng, names: &[&str]) -> String {
    let at = rng.below(names.len());
    match rng.below(50) {
        0 => "9".to_owned(),
        1 => "\"NO_SUCH_NAME\"".to_owned(),
        2 => format!("\"{at}\""),
        3 => format!("\"{}\"", names[at].to_lowercase()),
        4..25 => at.to_string(),
        _ => format!("\"{}\"", names[at]),
    }
}

/// Base64 in the gateway's output format.
pub(super) fn base64(bytes: &[u8]) -> String {
    STANDARD.encode(bytes)
}

/// Base64 in any form that the gateway accepts.
pub(super) fn bytes(rng: &mut Rng, bytes: &[u8]) -> String {
    let engine = match rng.below(10) {
        0 => STANDARD_NO_PAD,
        1 => URL_SAFE,
        2 => URL_SAFE_NO_PAD,
        _ => STANDARD,
    };
    format!("\"{}\"", engine.encode(bytes))
}

/// A string, sometimes with an escaped character.
pub(super) fn text(rng: &mut Rng, text: &str) -> String {
    match text.chars().next() {
        Some(first) if rng.chance(10) => {
            format!("\"\\u{:04x}{}\"", u32::from(first), &text[first.len_utf8()..])
        }
        _ => format!("\"{text}\""),
    }
}

pub(super) fn invalid_value(rng: &mut Rng) -> &'static str {
    rng.pick(INVALID_VALUES)
}

/// Damages a request, so that it is probably no longer valid JSON.
pub(super) fn damage(rng: &mut Rng, body: &mut Vec<u8>) {
    let at = rng.below(body.len() + 1);
    let byte = rng.pick(DAMAGE);
    match rng.below(5) {
        0 => body.truncate(at),
        1 => body.insert(at, byte),
        2 if at < body.len() => {
            body.remove(at);
        }
        3 if at < body.len() => body[at] = byte,
        _ => *body = rng.pick(&INVALID_BODIES).as_bytes().to_vec(),
    }
}
