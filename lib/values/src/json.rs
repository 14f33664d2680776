//! Indents JSON. Only white space changes, so numbers keep their digits, and objects their order and duplicate names.

use serde::de::IgnoredAny;

use crate::text::{Text, is_printable};

/// Deeper values get no further indentation, which would grow with the square of the depth.
const INDENT_DEPTH_MAX: usize = 64;

/// Whether the text is one JSON object or array.
pub(crate) fn is_document(text: &str) -> bool {
    text.trim_ascii_start().starts_with(['{', '[']) && serde_json::from_str::<IgnoredAny>(text).is_ok()
}

/// Writes a document with one member on each line. Returns the string in its member `kind`, if it has one.
pub(crate) fn indent<'j>(document: &'j str, out: &mut Text) -> Option<&'j str> {
    let (mut depth, mut kind) = (0, None);
    // The two previous tokens, the latest last.
    let mut before = ["", ""];
    for token in tokens(document) {
        if depth == 1 && before == ["\"kind\"", ":"] {
            kind = Some(token.trim_matches('"'));
        }

        let (closes, follows_opening) = (matches!(token, "}" | "]"), matches!(before[1], "{" | "["));
        depth -= usize::from(closes);
        // An empty object or array stays on its line.
        if closes != follows_opening || before[1] == "," {
            out.begin_line(depth.min(INDENT_DEPTH_MAX));
        }
        out.push(&if token == ":" { ": ".to_owned() } else { printable_json(token) });
        depth += usize::from(matches!(token, "{" | "["));
        before = [before[1], token];
    }
    kind
}

/// Splits valid JSON into strings, other scalars and punctuation.
fn tokens(mut rest: &str) -> impl Iterator<Item = &str> {
    std::iter::from_fn(move || {
        rest = rest.trim_ascii_start();
        let len = match rest.as_bytes().first()? {
            b'{' | b'}' | b'[' | b']' | b',' | b':' => 1,
            b'"' => string_len(rest.as_bytes())?,
            _ => rest.find([',', '}', ']', ' ', '\t', '\r', '\n'])?,
        };
        let token;
        (token, rest) = rest.split_at(len);
        Some(token)
    })
}

/// The length of the string at the start of `json`, with its quotes.
fn string_len(json: &[u8]) -> Option<usize> {
    let mut at = 1;
    loop {
        match json.get(at)? {
            b'"' => return Some(at + 1),
            b'\\' => at += 2,
            _ => at += 1,
        }
    }
}

/// Replaces the characters in JSON strings that a terminal could act on by `\u` escapes. The meaning stays the same.
pub fn printable_json(json: &str) -> String {
    let mut out = String::with_capacity(json.len());
    for c in json.chars() {
        if is_printable(c) {
            out.push(c);
        } else {
            out.extend(c.encode_utf16(&mut [0; 2]).iter().map(|unit| format!("\\u{unit:04x}")));
        }
    }
    out
}
