//! Values of log lines in etcd's format: lists, sizes and times.

mod time;
pub mod zone;

use std::cell::Cell;
use std::fmt;

use trilith_gocompat::json::Dialect;

pub use time::unix_time;
pub use time::{Timestamp, time_before};
#[doc(hidden)]
pub use trilith_gocompat::format_duration as duration;

/// The separator of JSON values. The console format is `spaced`.
pub fn separator(spaced: bool) -> &'static str {
    if spaced { ", " } else { "," }
}

/// Formats a size in powers of 1000, like the Go library `humanize`: `20 kB`, `1.7 MB`.
pub fn human_bytes(size: u64) -> String {
    const UNITS: [&str; 7] = ["B", "kB", "MB", "GB", "TB", "PB", "EB"];
    if size < 10 {
        return format!("{size} B");
    }
    let power = (size as f64).log(1000.0).floor();
    let value = (size as f64 / 1000f64.powf(power) * 10.0 + 0.5).floor() / 10.0;
    let unit = UNITS[(power as usize).min(UNITS.len() - 1)];
    if value < 10.0 { format!("{value:.1} {unit}") } else { format!("{value:.0} {unit}") }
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

/// Appends a JSON string. It also escapes the characters that control a terminal or reorder a line.
pub fn push_json_string(out: &mut String, text: &str) {
    Dialect::Log.push_string(out, text.as_bytes());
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_are_human_readable() {
        for (size, text) in [
            (0, "0 B"),
            (9, "9 B"),
            (82, "82 B"),
            (999, "999 B"),
            (1000, "1.0 kB"),
            (20_480, "20 kB"),
            (1_700_000, "1.7 MB"),
            (2_147_483_648, "2.1 GB"),
            (8_589_934_592, "8.6 GB"),
        ] {
            assert_eq!(human_bytes(size), text);
        }
    }
}
