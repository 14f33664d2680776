//! Escapes JSON strings with the same bytes as the Go libraries that etcd uses. The bytes matter, because members hash
//! some of them and scripts compare others.

/// Which characters an encoder escapes, and how.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Dialect {
    /// `protojson`: only what JSON requires.
    Minimal,
    /// `json.HTMLEscape`, for input that is JSON already: only characters that have a meaning in HTML or JavaScript.
    Markup,
    /// `encoding/json`: both of the above.
    Standard,
    /// `encoding/json` before Go 1.22, which has no `\b` and `\f`.
    Legacy,
    /// Log lines, without `\b` and `\f`. Also escapes characters that control a terminal or reorder a line.
    Log,
}

impl Dialect {
    fn escapes(self, c: char) -> bool {
        match c {
            '\0'..' ' | '"' | '\\' => self != Dialect::Markup,
            '<' | '>' | '&' => !matches!(self, Dialect::Minimal | Dialect::Log),
            '\u{2028}' | '\u{2029}' => self != Dialect::Minimal,
            '\u{80}'..='\u{9f}' | '\u{202a}'..='\u{202e}' | '\u{2066}'..='\u{2069}' => self == Dialect::Log,
            _ => false,
        }
    }

    /// Passes the escaped form of `text` to `push`, in parts and without quotes.
    pub fn escape(self, text: &str, mut push: impl FnMut(&str)) {
        let has_all_short_forms = matches!(self, Dialect::Minimal | Dialect::Standard);
        let mut copied = 0;
        for (at, c) in text.char_indices().filter(|(_, c)| self.escapes(*c)) {
            push(&text[copied..at]);
            copied = at + c.len_utf8();
            match c {
                '"' => push("\\\""),
                '\\' => push("\\\\"),
                '\n' => push("\\n"),
                '\r' => push("\\r"),
                '\t' => push("\\t"),
                '\x08' if has_all_short_forms => push("\\b"),
                '\x0c' if has_all_short_forms => push("\\f"),
                _ => push(&format!("\\u{:04x}", u32::from(c))),
            }
        }
        push(&text[copied..]);
    }

    /// Appends a string with its quotes. Each byte that is not UTF-8 becomes `\ufffd`.
    pub fn push_string(self, out: &mut String, bytes: &[u8]) {
        out.reserve(bytes.len() + 2);
        out.push('"');
        for chunk in bytes.utf8_chunks() {
            self.escape(chunk.valid(), |part| out.push_str(part));
            chunk.invalid().iter().for_each(|_| out.push_str("\\ufffd"));
        }
        out.push('"');
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_dialect_escapes_its_own_characters() {
        for (dialect, expected) in [
            (Dialect::Minimal, "\\\"\\b\\f<\u{2028}\u{9b}ä"),
            (Dialect::Markup, "\"\x08\x0c\\u003c\\u2028\u{9b}ä"),
            (Dialect::Standard, "\\\"\\b\\f\\u003c\\u2028\u{9b}ä"),
            (Dialect::Legacy, "\\\"\\u0008\\u000c\\u003c\\u2028\u{9b}ä"),
            (Dialect::Log, "\\\"\\u0008\\u000c<\\u2028\\u009bä"),
        ] {
            let mut out = String::new();
            dialect.escape("\"\x08\x0c<\u{2028}\u{9b}ä", |part| out.push_str(part));
            assert_eq!(out, expected, "{dialect:?}");
        }
    }
}
