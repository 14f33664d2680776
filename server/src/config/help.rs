//! Formats the text of `etcd --help` from the table of flags.

use std::fmt::Write;

use trilith_gocompat::help::{LINE_COLUMNS_MAX, paragraph};

use super::table::{Kind, Row, described};

const USAGE: &str = "\
Trilith is a server for etcd clusters: clients, tools and other members see etcd 3.7.

Usage:
  etcd [flags]
      Starts a member of a cluster.
  etcd gateway start [flags]
      Forwards TCP connections to the members of a cluster. See 'etcd gateway --help'.
  etcd grpc-proxy start [flags]
      Serves many clients over few connections to a cluster. See 'etcd grpc-proxy --help'.

Each flag is shown with its default, and in brackets the environment variable that sets it as well.
Setting both is an error. Durations are written as 100ms, 5s, 10m or 1h30m.
Sizes are written as a number of bytes, or as 64KiB, 10MiB or 8GiB.
";

/// The text of `etcd --help`.
pub(crate) fn text() -> String {
    let mut text = USAGE.to_owned();
    let mut group = "";
    for row in described() {
        if row.kind == Kind::Flag && row.group != group {
            group = row.group;
            // Writing to a string never fails.
            let _ = writeln!(text, "\n{group}:");
        }
        describe(&mut text, row);
    }
    text
}

/// Appends a flag, or a feature gate, which is indented below `--feature-gates`.
fn describe(text: &mut String, row: &Row) {
    let (indent, heading) = match (row.kind, row.env) {
        (Kind::Flag, "") => (2, format!("--{} '{}'", row.name, row.default)),
        (Kind::Flag, variable) => (2, format!("--{} '{}' [{variable}]", row.name, row.default)),
        _ => (6, format!("{}={}", row.name, row.default)),
    };
    // If the line is too long, the default and the variable move to lines of their own.
    let heading = match indent + heading.len() <= LINE_COLUMNS_MAX {
        true => heading,
        false => heading.replace(" '", "\n      '").replace(" [", "\n      ["),
    };
    let _ = writeln!(text, "{:indent$}{heading}", "");

    let mut purpose = row.purpose.to_owned();
    if !row.no_effect.is_empty() {
        let _ = write!(purpose, " Has no effect here: {}.", row.no_effect);
    }
    paragraph(text, indent + 4, &purpose);
}
