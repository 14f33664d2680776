//! Values of log lines in etcd's format: lists, times and durations.

mod time;
pub mod zone;

use std::cell::Cell;
use std::fmt::{self, Write as _};

pub use time::{Timestamp, duration, time_before};

/// The separator of JSON values. The console format is `spaced`.
pub fn separator(spaced: bool) -> &'static str {
    if spaced { ", " } else { "," }
}

/// Appends a value as JSON: a [`List`] as an array, any other value as a string.
pub fn push_displayed(out: &mut String, value: &dyn fmt::Display, spaced: bool) {
    RAW_JSON.set(RawJson::Requested { spaced });
    let text = value.to_string();
    match RAW_JSON.replace(RawJson::Off) {
        RawJson::Written => *out += &text,
        RawJson::Requested { .. } | RawJson::Off => push_json_string(out, &text),
    }
}

/// Appends a text as a JSON string.
pub fn push_json_string(out: &mut String, text: &str) {
    out.push('"');
    for c in text.chars() {
        match c {
            '"' => out.push_str("\\\""),
            '\\' => out.push_str("\\\\"),
            '\n' => out.push_str("\\n"),
            '\r' => out.push_str("\\r"),
            '\t' => out.push_str("\\t"),
            c if (c as u32) < 0x20 => {
                let _ = write!(out, "\\u{:04x}", c as u32);
            }
            c => out.push(c),
        }
    }
    out.push('"');
}

/// How the logger and a [`List`] agree that the value's text is JSON: a value of the `log` crate can only be
/// displayed.
#[derive(Debug, Clone, Copy)]
enum RawJson {
    Off,
    Requested { spaced: bool },
    Written,
}

thread_local! {
    static RAW_JSON: Cell<RawJson> = const { Cell::new(RawJson::Off) };
}

/// Logs strings as a JSON array. Usage: `key:% = List(&strings)`.
pub struct List<'a>(pub &'a [String]);

impl fmt::Display for List<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let RawJson::Requested { spaced } = RAW_JSON.get() else { return f.write_str(&self.0.join(",")) };
        let mut text = "[".to_owned();
        for (at, item) in self.0.iter().enumerate() {
            if at > 0 {
                text += separator(spaced);
            }
            push_json_string(&mut text, item);
        }
        text.push(']');
        RAW_JSON.set(RawJson::Written);
        f.write_str(&text)
    }
}
