//! `du`: the space below a prefix, by child, and its largest keys.

use std::io::IsTerminal;

use bytes::Bytes;
use trilith_gocompat::pflag::Kind::Int;
use trilith_gocompat::pflag::{Flag, flag};
use trilith_proto::trilithpb::{Usage, UsageRequest};

use super::output::{Output, printable, size};
use super::{ask, count_flag, warn_if_local};
use crate::client::Client;
use crate::ctl::Session;
use crate::exit::Failure;
use crate::terminal::{print_err, print_out};

pub(crate) static DU_FLAGS: &[Flag] = &[
    flag(
        "depth",
        Int,
        "1",
        "Levels of children to show, up to 16; if not given, a child with most of the space is opened",
    ),
    flag("largest", Int, "10", "Number of largest keys to show"),
    flag(
        "limit",
        Int,
        "100",
        "Maximum number of children of each prefix; 0 for as many as fit in a response",
    ),
];

/// The first view opens a prefix that has at least this part of all bytes. The console's treemap does the same.
const OPENED_SHARE_MIN: f64 = 0.75;
const OPENED_LEVELS_MAX: usize = 16;

pub(in crate::ctl) async fn du(session: &Session) -> Result<(), Failure> {
    let prefix = match session.args() {
        [] => Bytes::new(),
        [prefix] => Bytes::copy_from_slice(prefix),
        _ => return Err(Failure::bad_args("du command takes at most 1 argument: the prefix")),
    };
    let output = Output::of(&session.printer)?;
    let request = UsageRequest {
        prefix,
        depth: count_flag(session, "depth")?,
        limit: Some(count_flag(session, "limit")?).filter(|limit| *limit > 0).unwrap_or(u32::MAX),
        largest: count_flag(session, "largest")?,
        ..UsageRequest::default()
    };
    if request.depth == 0 {
        return Err(Failure::bad_args("--depth must be at least 1"));
    }

    let client = session.connect().await?;
    let answer = ask(session, &client, "du", client.inspect().usage(request.clone())).await?;
    warn_if_local(answer.local);
    if output == Output::Json {
        return Output::print_json(&Output::json("trilithpb.UsageResponse", &answer));
    }

    // A script that names a prefix gets exactly its children.
    let (mut total, mut rows) = (answer.total.unwrap_or_default(), Vec::new());
    let is_whole = matches!(&*request.prefix, b"" | b"/");
    if !session.flags.changed("depth") && (is_whole || std::io::stdout().is_terminal()) {
        open_largest(session, &client, request.limit, &mut total).await?;
    }

    add_rows(&total, 0, &mut rows);
    let mut text = output.table(&["KEYS", "LIVE", "HISTORY", "NAME"], &rows);
    if !answer.largest.is_empty() {
        let row = |key: &Usage| vec![size(key.live_bytes), size(key.history_bytes), printable(&key.name)];
        let rows: Vec<_> = answer.largest.iter().map(row).collect();
        text += &format!("\n{}", output.table(&["LIVE", "HISTORY", "LARGEST KEYS"], &rows));
    }
    print_out(text.as_bytes())?;

    if answer.largest_approximate {
        print_err(format_args!(
            "There are too many keys to compare them all, so larger ones may exist. Name a longer prefix."
        ));
    }
    Ok(())
}

/// Adds the children of the largest child, and so on, down to where the space divides.
async fn open_largest(
    session: &Session,
    client: &Client,
    limit: u32,
    mut parent: &mut Usage,
) -> Result<(), Failure> {
    let bytes = |usage: &Usage| usage.live_bytes as f64 + usage.history_bytes as f64;
    let bytes_min = bytes(parent) * OPENED_SHARE_MIN;
    for _ in 0..OPENED_LEVELS_MAX {
        let largest = parent.children.first_mut().filter(|child| !child.is_key && bytes(child) >= bytes_min);
        let Some(child) = largest else { break };
        let request = UsageRequest { prefix: child.name.clone(), limit, ..UsageRequest::default() };
        *child = ask(session, client, "du", client.inspect().usage(request)).await?.total.unwrap_or_default();
        parent = child;
    }
    Ok(())
}

/// Adds the rows of a prefix or key and of its descendants. The children that are not listed share one row.
fn add_rows(usage: &Usage, depth: usize, rows: &mut Vec<Vec<String>>) {
    let row = |[keys, live, history]: [u64; 3], depth: usize, name: &str| {
        vec![keys.to_string(), size(live), size(history), "  ".repeat(depth) + name]
    };
    let sums = |usage: &Usage| [usage.keys, usage.live_bytes, usage.history_bytes];
    let name = if usage.name.is_empty() { "(all keys)".to_owned() } else { printable(&usage.name) };
    rows.push(row(sums(usage), depth, &name));

    let mut others = sums(usage);
    for child in &usage.children {
        add_rows(child, depth + 1, rows);
        others = std::array::from_fn(|at| others[at].saturating_sub(sums(child)[at]));
    }
    if usage.more {
        let name = if usage.approximate {
            "(others; too many to compare, so some may be larger)"
        } else {
            "(others)"
        };
        rows.push(row(others, depth + 1, name));
    }
}
