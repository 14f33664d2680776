//! Formats log lines like etcd's logger: one JSON object per line, or tab-separated text.
//!
//! Tools parse these lines, so keys, their order, escapes, times and durations are etcd's.

use std::fmt::Write as _;

use log::kv::{Key, Value, VisitSource};
use log::{Level, Record};
use trilith_telemetry::log_value::{Timestamp, push_displayed, push_json_string, separator};

/// The key that names the component that logged a line. It precedes the caller.
const LOGGER_KEY: &str = "logger";

/// The target of an error that ends the process. Its line has the level `fatal`, which scripts wait for.
pub const FATAL: &str = "trilith_fatal";

/// A formatted log line.
#[derive(Debug)]
pub(super) struct Line {
    pub(super) level: Level,
    /// The directory of the source file that logged the line.
    pub(super) package: String,
    pub(super) text: String,
}

/// The name of a level in a line.
fn level_name(level: Level) -> &'static str {
    match level {
        Level::Error => "error",
        Level::Warn => "warn",
        Level::Info => "info",
        Level::Debug | Level::Trace => "debug",
    }
}

/// Formats one line, including its line feed.
pub(super) fn line(json: bool, record: &Record<'_>, time: Timestamp) -> String {
    let level = if record.target() == FATAL { "fatal" } else { level_name(record.level()) };
    let file = caller(record.file().unwrap_or("?"));
    let number = record.line().unwrap_or(0);

    let mut fields = Fields { spaced: !json, out: String::new(), logger: None };
    // A visitor that only appends to a string never fails.
    let _ = record.key_values().visit(&mut fields);

    let mut line = String::with_capacity(256);
    // Writing to a string never fails either.
    if json {
        let _ = write!(line, r#"{{"level":"{level}","ts":"{time}""#);
        if let Some(logger) = &fields.logger {
            line += r#","logger":"#;
            push_json_string(&mut line, logger);
        }
        let _ = write!(line, r#","caller":"{file}:{number}","msg":"#);
        push_json_string(&mut line, &record.args().to_string());
        if !fields.out.is_empty() {
            line.push(',');
            line += &fields.out;
        }
        line += "}\n";
    } else {
        let _ = write!(line, "{time}\t{level}\t");
        if let Some(logger) = &fields.logger {
            let _ = write!(line, "{logger}\t");
        }
        let _ = write!(line, "{file}:{number}\t{}", record.args());
        if !fields.out.is_empty() {
            let _ = write!(line, "\t{{{}}}", fields.out);
        }
        line.push('\n');
    }
    line
}

/// The last two components of a source path.
pub(super) fn caller(file: &str) -> &str {
    match file.rmatch_indices('/').nth(1) {
        Some((at, _)) => &file[at + 1..],
        None => file,
    }
}

/// Key-values as `"key":value,"key":value`, with spaces after colons and commas for the console.
struct Fields {
    spaced: bool,
    out: String,
    logger: Option<String>,
}

impl<'kvs> VisitSource<'kvs> for Fields {
    fn visit_pair(&mut self, key: Key<'kvs>, value: Value<'kvs>) -> Result<(), log::kv::Error> {
        if key.as_str() == LOGGER_KEY {
            self.logger = Some(value.to_string());
            return Ok(());
        }

        if !self.out.is_empty() {
            self.out.push_str(separator(self.spaced));
        }
        push_json_string(&mut self.out, key.as_str());
        self.out.push_str(if self.spaced { ": " } else { ":" });

        if let Some(flag) = value.to_bool() {
            let _ = write!(self.out, "{flag}");
        } else if let Some(number) = value.to_u64() {
            let _ = write!(self.out, "{number}");
        } else if let Some(number) = value.to_i64() {
            let _ = write!(self.out, "{number}");
        } else if let Some(number) = value.to_f64() {
            push_float(&mut self.out, number);
        } else if let Some(text) = value.to_borrowed_str() {
            push_json_string(&mut self.out, text);
        } else {
            push_displayed(&mut self.out, &value, self.spaced);
        }
        Ok(())
    }
}

/// Appends a float. JSON cannot represent NaN or infinity, so etcd writes them as strings.
fn push_float(out: &mut String, number: f64) {
    let _ = match number {
        _ if number.is_nan() => write!(out, r#""NaN""#),
        f64::INFINITY => write!(out, r#""+Inf""#),
        f64::NEG_INFINITY => write!(out, r#""-Inf""#),
        _ => write!(out, "{number}"),
    };
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use trilith_telemetry::log_value::List;

    use super::*;

    /// Written by etcd 3.7.4's logger for the same values.
    #[test]
    fn lines_match_etcd() {
        let (list, none) = (["a\"".to_owned(), "b".to_owned()], []);
        let (list, none, text) = (List(&list), List(&none), format!("x{}", '\u{7f}'));
        let kvs: [(&str, Value<'_>); 11] = [
            ("logger", "raft".into()),
            ("n", 5.into()),
            ("i", (-5).into()),
            ("b", true.into()),
            ("s", "a\"b\n\u{1}".into()),
            ("d", Value::from_display(&text)),
            ("f", 1.50.into()),
            ("big", 1e21.into()),
            ("inf", f64::INFINITY.into()),
            ("list", Value::from_display(&list)),
            ("none", Value::from_display(&none)),
        ];
        let args = format_args!("hello \\ there");
        let mut record = Record::builder();
        record.args(args).level(Level::Info).target("trilith_server");
        record.file(Some("server/src/rpc/conn.rs")).line(Some(12));
        let time = Timestamp::utc(Duration::ZERO);
        let plain = record.build();
        assert_eq!(
            line(true, &plain, time),
            "{\"level\":\"info\",\"ts\":\"1970-01-01T00:00:00.000000Z\",\"caller\":\"rpc/conn.rs:12\",\
             \"msg\":\"hello \\\\ there\"}\n"
        );
        assert_eq!(
            line(false, &plain, time),
            "1970-01-01T00:00:00.000000Z\tinfo\trpc/conn.rs:12\thello \\ there\n"
        );
        let record = record.key_values(&kvs).build();
        assert_eq!(
            line(true, &record, time),
            "{\"level\":\"info\",\"ts\":\"1970-01-01T00:00:00.000000Z\",\"logger\":\"raft\",\
             \"caller\":\"rpc/conn.rs:12\",\"msg\":\"hello \\\\ there\",\"n\":5,\"i\":-5,\"b\":true,\
             \"s\":\"a\\\"b\\n\\u0001\",\"d\":\"x\u{7f}\",\"f\":1.5,\"big\":1000000000000000000000,\
             \"inf\":\"+Inf\",\"list\":[\"a\\\"\",\"b\"],\"none\":[]}\n"
        );
        assert_eq!(
            line(false, &record, time),
            "1970-01-01T00:00:00.000000Z\tinfo\traft\trpc/conn.rs:12\thello \\ there\t\
             {\"n\": 5, \"i\": -5, \"b\": true, \"s\": \"a\\\"b\\n\\u0001\", \"d\": \"x\u{7f}\", \"f\": 1.5, \
             \"big\": 1000000000000000000000, \"inf\": \"+Inf\", \"list\": [\"a\\\"\", \"b\"], \"none\": []}\n"
        );
    }
}
