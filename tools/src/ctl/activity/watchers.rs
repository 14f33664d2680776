//! `watchers`: the watchers of all endpoints, the furthest behind first.

use std::cmp::Reverse;

use trilith_gocompat::pflag::Kind::Int;
use trilith_gocompat::pflag::{Flag, flag};
use trilith_proto::trilithpb::WatchersRequest;

use super::{CLUSTER_FLAG, Members, caller_text, range_text, text};
use crate::ctl::Session;
use crate::ctl::inspect::output::Output;
use crate::exit::Failure;
use crate::terminal::{print_err, print_out};

pub(crate) static WATCHERS_FLAGS: &[Flag] =
    &[CLUSTER_FLAG, flag("limit", Int, "1000", "The most watchers of each member, up to 10000")];

/// A member lists no more than this.
const LIMIT_MAX: u32 = 10_000;

pub(in crate::ctl) async fn watchers(session: &Session) -> Result<(), Failure> {
    let limit =
        u32::try_from(session.flags.int("limit")).ok().filter(|limit| (1..=LIMIT_MAX).contains(limit));
    let limit =
        limit.ok_or_else(|| Failure::bad_args(format_args!("--limit must be between 1 and {LIMIT_MAX}")))?;
    let (output, mut members) = (Output::of(&session.printer)?, Members::of(session, "watchers").await?);
    let answers = members
        .ask_all(
            async |client| client.inspect().watchers(WatchersRequest { limit }).await,
            |answer| answer.header,
        )
        .await?;
    if output == Output::Json {
        answers.print_json("trilithpb.WatchersResponse")?;
        return answers.finish();
    }

    let all = answers
        .found
        .iter()
        .flat_map(|(endpoint, answer)| answer.watchers.iter().map(move |one| (endpoint, one)));
    let mut all = Vec::from_iter(all);
    all.sort_by_key(|(_, watcher)| (Reverse(watcher.revisions_behind), &watcher.key));
    let rows = Vec::from_iter(all.into_iter().map(|(endpoint, watcher)| {
        vec![
            text(endpoint),
            watcher.watch_id.to_string(),
            watcher.revisions_behind.to_string(),
            watcher.prev_kv.to_string(),
            range_text(&watcher.key, &watcher.range_end),
            caller_text(watcher.caller.as_ref()),
        ]
    }));
    print_out(output.table(&["ENDPOINT", "ID", "BEHIND", "PREV KV", "KEY", "CALLER"], &rows).as_bytes())?;

    let count: u64 = answers.found.iter().map(|(_, answer)| answer.count).sum();
    if count > rows.len() as u64 {
        print_err(format_args!("These are {} of {count} watchers; see --limit.", rows.len()));
    }
    answers.finish()
}
