//! Writes JSON with the same bytes as Go's `encoding/json`: fields keep their order, bytes are in base64, and `<`, `>`
//! and `&` are escaped in strings.

use std::fmt::{Display, Write};

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use trilith_gocompat::json::Dialect;

/// A JSON object under construction. The `*_set` methods omit fields with Go's zero value (`omitempty` in Go); the
/// other methods always write the field.
pub(crate) struct Object<'a> {
    out: &'a mut String,
    first: bool,
}

/// Writes an object. `fill` adds its fields.
pub(crate) fn object(out: &mut String, fill: impl FnOnce(&mut Object<'_>)) {
    out.push('{');
    fill(&mut Object { out, first: true });
    out.push('}');
}

/// Writes an array. `each` writes a single item.
pub(crate) fn array<T>(
    out: &mut String,
    items: impl IntoIterator<Item = T>,
    mut each: impl FnMut(&mut String, T),
) {
    out.push('[');
    for (at, item) in items.into_iter().enumerate() {
        if at > 0 {
            out.push(',');
        }
        each(out, item);
    }
    out.push(']');
}

impl Object<'_> {
    /// Writes the name of a field. The caller must write the value next.
    pub(crate) fn name(&mut self, name: &str) -> &mut String {
        if !self.first {
            self.out.push(',');
        }
        self.first = false;
        string(self.out, name);
        self.out.push(':');
        self.out
    }

    /// A number or a boolean.
    pub(crate) fn plain(&mut self, name: &str, value: impl Display) {
        let _ = write!(self.name(name), "{value}");
    }

    /// A number or a boolean, unless it is 0 or false.
    pub(crate) fn plain_set<T: Display + Default + PartialEq>(&mut self, name: &str, value: T) {
        if value != T::default() {
            self.plain(name, value);
        }
    }

    /// A string.
    pub(crate) fn text(&mut self, name: &str, value: &str) {
        string(self.name(name), value);
    }

    /// A string, unless it is empty.
    pub(crate) fn text_set(&mut self, name: &str, value: &str) {
        if !value.is_empty() {
            self.text(name, value);
        }
    }

    /// Bytes in base64, unless they are empty.
    pub(crate) fn bytes_set(&mut self, name: &str, value: &[u8]) {
        if !value.is_empty() {
            bytes(self.name(name), value);
        }
    }

    /// An array of strings, unless it is empty.
    pub(crate) fn texts_set(&mut self, name: &str, values: &[String]) {
        if !values.is_empty() {
            array(self.name(name), values, |out, value| string(out, value));
        }
    }
}

/// Bytes as a base64 string.
pub(crate) fn bytes(out: &mut String, value: &[u8]) {
    out.push('"');
    STANDARD.encode_string(value, out);
    out.push('"');
}

pub(crate) fn string(out: &mut String, value: &str) {
    Dialect::Standard.push_string(out, value.as_bytes());
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn strings_are_escaped_as_go_escapes_them() {
        let mut out = String::new();
        string(&mut out, "a\"\\\n\r\t\u{8}\u{c}\u{1}<b>&\u{2028}ä😀\u{7f}");
        assert_eq!(out, "\"a\\\"\\\\\\n\\r\\t\\b\\f\\u0001\\u003cb\\u003e\\u0026\\u2028ä😀\u{7f}\"");
    }

    #[test]
    fn zero_values_are_left_out_where_go_leaves_them_out() {
        let mut out = String::new();
        object(&mut out, |o| {
            o.plain_set("a", 0u64);
            o.plain_set("b", false);
            o.text_set("c", "");
            o.bytes_set("d", b"");
            o.texts_set("e", &[]);
            o.plain("f", 0);
            o.text("g", "");
            o.plain_set("h", -1i64);
            o.bytes_set("i", b"foo");
            o.texts_set("j", &["x".into(), "y".into()]);
        });
        assert_eq!(out, r#"{"f":0,"g":"","h":-1,"i":"Zm9v","j":["x","y"]}"#);
    }
}
