//! Decodes the configuration file, which editors save as UTF-8 or as UTF-16 with a byte-order mark.

use super::yaml::Diagnostic;

const UTF8_BOM: &[u8] = b"\xef\xbb\xbf";

/// Decodes UTF-8, or UTF-16 with a byte-order mark. Other encodings and control characters are errors, as in etcd.
pub(super) fn decode(bytes: &[u8]) -> Result<String, Diagnostic> {
    let text = match bytes {
        [0xff, 0xfe, rest @ ..] => from_utf16(rest, u16::from_le_bytes)?,
        [0xfe, 0xff, rest @ ..] => from_utf16(rest, u16::from_be_bytes)?,
        _ => from_utf8(bytes.strip_prefix(UTF8_BOM).unwrap_or(bytes))?,
    };
    match text.char_indices().find(|(_, c)| !is_allowed(*c)) {
        None => Ok(text),
        Some((at, c)) => {
            let hint = if c == '\0' { ": save the file as UTF-8" } else { "" };
            Err(Diagnostic { line: line_at(&text, at), text: format!("control character {c:?}{hint}") })
        }
    }
}

fn from_utf8(bytes: &[u8]) -> Result<String, Diagnostic> {
    std::str::from_utf8(bytes).map(str::to_owned).map_err(|error| {
        let at = error.valid_up_to();
        let valid = String::from_utf8_lossy(&bytes[..at]);
        let text = format!("byte {:#04x} is not valid in UTF-8: save the file as UTF-8", bytes[at]);
        Diagnostic { line: line_at(&valid, at), text }
    })
}

fn from_utf16(bytes: &[u8], unit: fn([u8; 2]) -> u16) -> Result<String, Diagnostic> {
    let (pairs, rest) = bytes.as_chunks::<2>();
    let mut text = String::new();
    for c in char::decode_utf16(pairs.iter().map(|pair| unit(*pair))) {
        let Ok(c) = c else { return Err(invalid_utf16(&text)) };
        text.push(c);
    }
    if rest.is_empty() { Ok(text) } else { Err(invalid_utf16(&text)) }
}

fn invalid_utf16(text: &str) -> Diagnostic {
    Diagnostic {
        line: line_at(text, text.len()),
        text: "not valid UTF-16: save the file as UTF-8".to_owned(),
    }
}

fn line_at(text: &str, at: usize) -> usize {
    1 + text[..at].matches('\n').count()
}

/// Whether YAML allows the character.
fn is_allowed(c: char) -> bool {
    matches!(c, '\t' | '\n' | '\r' | '\u{85}') || !(c.is_control() || ['\u{fffe}', '\u{ffff}'].contains(&c))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn utf8_and_utf16_are_decoded() {
        let text = "name: é\r\n";
        let utf16: Vec<u16> = text.encode_utf16().collect();
        let little: Vec<u8> = utf16.iter().flat_map(|unit| unit.to_le_bytes()).collect();
        let big: Vec<u8> = utf16.iter().flat_map(|unit| unit.to_be_bytes()).collect();
        for bytes in [
            text.as_bytes(),
            &[UTF8_BOM, text.as_bytes()].concat(),
            &[b"\xff\xfe", &little[..]].concat(),
            &[b"\xfe\xff", &big[..]].concat(),
        ] {
            assert_eq!(decode(bytes).as_deref(), Ok(text));
        }
        for (bytes, line, error) in [
            (&b"a: 1\n# caf\xe9\n"[..], 2, "byte 0xe9 is not valid in UTF-8: save the file as UTF-8"),
            (b"a\0\n\0", 1, "control character '\\0': save the file as UTF-8"),
            (b"a\n\n\x1b", 3, "control character '\\u{1b}'"),
            (b"\xff\xfea\0\n\0b", 2, "not valid UTF-16: save the file as UTF-8"),
            (b"\xfe\xff\xd8\x00", 1, "not valid UTF-16: save the file as UTF-8"),
        ] {
            assert_eq!(decode(bytes), Err(Diagnostic { line, text: error.to_owned() }));
        }
    }
}
