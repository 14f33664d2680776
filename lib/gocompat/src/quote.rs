//! Quotes byte strings like Go's `%q` and its protobuf text format, and parses Go's string literals.

use std::fmt::Write;

use unicode_properties::{GeneralCategoryGroup, UnicodeGeneralCategory};

/// Quotes a string like Go's `%q`: printable characters are kept, and bytes that are not UTF-8 become `\xNN`.
pub fn quote(bytes: &[u8]) -> String {
    format!("\"{}\"", escape(bytes))
}

/// Like [`quote`], without the surrounding quotes.
pub fn escape(bytes: &[u8]) -> String {
    escape_with(bytes, |out, c| {
        // Writing to a string never fails.
        let _ = match c {
            '\x07' => out.write_str("\\a"),
            '\x08' => out.write_str("\\b"),
            '\x0b' => out.write_str("\\v"),
            '\x0c' => out.write_str("\\f"),
            _ if c.is_ascii_control() => write!(out, "\\x{:02x}", u32::from(c)),
            _ if c.is_ascii() || is_printable(c) => out.write_char(c),
            ..='\u{ffff}' => write!(out, "\\u{:04x}", u32::from(c)),
            _ => write!(out, "\\U{:08x}", u32::from(c)),
        };
    })
}

/// Quotes a string for protobuf's text format, in which etcd logs requests. Unlike [`quote`], it keeps all characters
/// but the control characters, whose bytes become `\xNN`.
pub fn quote_protobuf(bytes: &[u8]) -> String {
    let escaped = escape_with(bytes, |out, c| match c.is_control() {
        true => push_hex(out, c.encode_utf8(&mut [0; 4]).as_bytes()),
        false => out.push(c),
    });
    format!("\"{escaped}\"")
}

/// Applies the escapes that both formats have, and calls `push_other` for all other characters.
fn escape_with(bytes: &[u8], push_other: impl Fn(&mut String, char)) -> String {
    let mut out = String::with_capacity(bytes.len());
    for chunk in bytes.utf8_chunks() {
        for c in chunk.valid().chars() {
            match c {
                '"' | '\\' => out.extend(['\\', c]),
                '\n' => out += "\\n",
                '\r' => out += "\\r",
                '\t' => out += "\\t",
                _ => push_other(&mut out, c),
            }
        }
        push_hex(&mut out, chunk.invalid());
    }
    out
}

fn push_hex(out: &mut String, bytes: &[u8]) {
    for byte in bytes {
        let _ = write!(out, "\\x{byte:02x}");
    }
}

/// Whether Go prints a character outside ASCII: a letter, mark, number, punctuation or symbol.
fn is_printable(c: char) -> bool {
    !matches!(c.general_category_group(), GeneralCategoryGroup::Separator | GeneralCategoryGroup::Other)
}

/// Parses the Go string literal, in double quotes or backquotes, at the start of `input`. Returns its value and the
/// number of bytes that it takes in `input`. None if it is invalid.
pub fn unquote_prefix(input: &[u8]) -> Option<(Vec<u8>, usize)> {
    match input.first()? {
        b'`' => {
            let end = input[1..].iter().position(|byte| *byte == b'`')?;
            Some((input[1..end + 1].to_vec(), end + 2))
        }
        b'"' => {
            let mut out = Vec::new();
            let mut at = 1;
            loop {
                match *input.get(at)? {
                    b'"' => return Some((out, at + 1)),
                    b'\n' => return None,
                    b'\\' => at += unescape(&input[at + 1..], &mut out)?,
                    byte => out.push(byte),
                }
                at += 1;
            }
        }
        _ => None,
    }
}

/// Appends the value of an escape sequence to `out`. `input` begins after the backslash. Returns the number of bytes
/// that the sequence takes in `input`.
fn unescape(input: &[u8], out: &mut Vec<u8>) -> Option<usize> {
    let number = |digits: &[u8], radix: u32| {
        digits.iter().try_fold(0, |number, digit| Some(number * radix + char::from(*digit).to_digit(radix)?))
    };
    let (byte, length) = match *input.first()? {
        b'a' => (0x07, 1),
        b'b' => (0x08, 1),
        b'f' => (0x0c, 1),
        b'n' => (b'\n', 1),
        b'r' => (b'\r', 1),
        b't' => (b'\t', 1),
        b'v' => (0x0b, 1),
        byte @ (b'\\' | b'"') => (byte, 1),
        b'x' => (u8::try_from(number(input.get(1..3)?, 16)?).ok()?, 3),
        b'0'..=b'7' => (u8::try_from(number(input.get(..3)?, 8)?).ok()?, 3),
        letter @ (b'u' | b'U') => {
            let length = if letter == b'u' { 5 } else { 9 };
            let c = char::from_u32(number(input.get(1..length)?, 16)?)?;
            out.extend_from_slice(c.encode_utf8(&mut [0; 4]).as_bytes());
            return Some(length);
        }
        _ => return None,
    };
    out.push(byte);
    Some(length)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn strings_are_quoted_as_go_quotes_them() {
        for (given, wanted) in [
            (&b"foo"[..], r#""foo""#),
            (b"a\"b\\c'd", r#""a\"b\\c'd""#),
            (b"\n\t\x00\x7f\x1b\x07", r#""\n\t\x00\x7f\x1b\a""#),
            (b"\r\x08\x0b\x0c", r#""\r\b\v\f""#),
            (b"\xff\xfe", r#""\xff\xfe""#),
            ("ä€😀\u{301}".as_bytes(), "\"ä€😀\u{301}\""),
            ("\u{301}\u{80}\u{200b}\u{3000}\u{fffd}".as_bytes(), "\"\u{301}\\u0080\\u200b\\u3000\u{fffd}\""),
            ("\u{a0}\u{ad}\u{2028}\u{e000}".as_bytes(), r#""\u00a0\u00ad\u2028\ue000""#),
            ("\u{10ffff}".as_bytes(), r#""\U0010ffff""#),
        ] {
            assert_eq!(quote(given), wanted);
            assert_eq!(unquote_prefix(wanted.as_bytes()), Some((given.to_vec(), wanted.len())));
        }
    }

    #[test]
    fn protobuf_escapes_only_control_characters_and_invalid_bytes() {
        assert_eq!(quote_protobuf(b"\"\n\x07\xff\xc2\xa0"), "\"\\\"\\n\\x07\\xff\u{a0}\"");
    }

    #[test]
    fn literals_are_read_up_to_their_end() {
        assert_eq!(unquote_prefix(b"`a\\n`) x"), Some((b"a\\n".to_vec(), 5)));
        assert_eq!(unquote_prefix(b"``"), Some((Vec::new(), 2)));
        assert_eq!(unquote_prefix(br#""\101\x42\u00e4" rest"#), Some(("ABä".as_bytes().to_vec(), 16)));
        for bad in [&b"foo"[..], b"\"foo", b"`foo", b"\"a\nb\"", b"\"\\", b""] {
            assert_eq!(unquote_prefix(bad), None, "{bad:?}");
        }
        for bad in [r#""\q""#, r#""\x4""#, r#""\400""#, r#""\ud800""#, r#""\Uffffffff""#] {
            assert_eq!(unquote_prefix(bad.as_bytes()), None, "{bad}");
        }
    }
}
