//! Writes JSON with the same bytes as Go's `encoding/json`: fields keep their order, bytes are in base64, and `<`, `>`
//! and `&` are escaped in strings.

use base64::prelude::{BASE64_STANDARD, Engine};
use serde::Serialize;
use serde_json::Value;
use trilith_gocompat::json::Dialect;

/// Encodes a value on one line, without a line feed.
pub(crate) fn encode(value: &impl Serialize) -> String {
    let json = serde_json::to_string(value).expect("all names are strings");
    // A large response is mostly base64, and seldom needs the second pass.
    if json.is_ascii() && !"<>&".chars().any(|special| json.contains(special)) {
        return json;
    }
    let mut escaped = String::with_capacity(json.len());
    Dialect::Markup.escape(&json, |part| escaped.push_str(part));
    escaped
}

/// Bytes as a base64 string.
pub(crate) fn bytes(value: impl AsRef<[u8]>) -> Value {
    BASE64_STANDARD.encode(value).into()
}

/// An object with the fields of both, like a Go struct that embeds another. Null has no fields.
pub(crate) fn merge(first: Value, second: Value) -> Value {
    fields(first).chain(fields(second)).collect()
}

/// Removes the fields of an object that have Go's zero value (`omitempty` in Go).
pub(crate) fn omit_empty(object: Value) -> Value {
    let zeros = [Value::Null, false.into(), 0.into(), "".into(), Value::Array(Vec::new())];
    fields(object).filter(|(_, value)| !zeros.contains(value)).collect()
}

fn fields(mut object: Value) -> impl Iterator<Item = (String, Value)> {
    object.as_object_mut().map(std::mem::take).unwrap_or_default().into_iter()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn strings_are_escaped_as_go_escapes_them() {
        let out = encode(&"a\"\\\n\r\t\u{8}\u{c}\u{1}<b>&\u{2028}ä😀\u{7f}");
        assert_eq!(out, "\"a\\\"\\\\\\n\\r\\t\\b\\f\\u0001\\u003cb\\u003e\\u0026\\u2028ä😀\u{7f}\"");
    }

    #[test]
    fn zero_values_are_left_out_where_go_leaves_them_out() {
        let empty = json!({"a": 0u64, "b": false, "c": "", "d": bytes(b""), "e": []});
        let set = json!({"h": -1, "i": bytes(b"foo"), "j": ["x", "y"]});
        let out = encode(&merge(json!({"f": 0, "g": ""}), omit_empty(merge(empty, set))));
        assert_eq!(out, r#"{"f":0,"g":"","h":-1,"i":"Zm9v","j":["x","y"]}"#);
    }
}
