//! Quotes text in error messages as Go does.

use std::fmt::Write;

/// Formats like Go's `%q`, without the surrounding quotes.
pub(super) fn quote(text: &[u8]) -> String {
    let mut quoted = String::new();
    for chunk in text.utf8_chunks() {
        chunk.valid().chars().for_each(|c| push(c, &mut quoted));
        for byte in chunk.invalid() {
            let _ = write!(quoted, "\\x{byte:02x}");
        }
    }
    quoted
}

fn push(c: char, quoted: &mut String) {
    let code = u32::from(c);
    let escape = match c {
        '"' | '\\' => return quoted.extend(['\\', c]),
        '\x07' => "\\a",
        '\x08' => "\\b",
        '\t' => "\\t",
        '\n' => "\\n",
        '\x0b' => "\\v",
        '\x0c' => "\\f",
        '\r' => "\\r",
        '\0'..' ' | '\x7f' => &format!("\\x{code:02x}"),
        // Rust escapes what cannot be printed, as Go does.
        _ if c.is_ascii() || c.escape_debug().next() == Some(c) => return quoted.push(c),
        '\u{80}'..='\u{ffff}' => &format!("\\u{code:04x}"),
        _ => &format!("\\U{code:08x}"),
    };
    quoted.push_str(escape);
}
