//! `history`: the revisions of a key, newest first.
//!
//! A server without the History call replays them to a watcher. Either way the tool gets the raw values, and decodes
//! them itself.

use std::collections::VecDeque;
use std::time::Duration;

use bytes::Bytes;
use tokio::time::{Instant, timeout};
use trilith_gocompat::pflag::Kind::{Bool, Int};
use trilith_gocompat::pflag::{Flag, flag};
use trilith_proto::etcdserverpb::{RangeRequest, RangeResponse, WatchCreateRequest};
use trilith_proto::mvccpb::KeyValue;
use trilith_proto::mvccpb::event::EventType;
use trilith_proto::trilithpb::{Change, HistoryRequest, HistoryResponse};
use trilith_values::{Decoded, Format};

use super::decode::decode;
use super::output::{Output, shorten, size};
use super::{count_flag, try_ask, warn_if_local};
use crate::client::{Client, DEADLINE_EXCEEDED, Watcher, cancel_text, status_failure};
use crate::ctl::Session;
use crate::exit::Failure;
use crate::terminal::{print_err, print_out};

/// The time between two requests for a watch's progress. etcd ignores them until the watcher has caught up, which it
/// lets watchers do every 100 ms.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(250);
/// The table shows this many characters of a value.
const PREVIEW_CHARS: usize = 60;

pub(crate) static HISTORY_FLAGS: &[Flag] = &[
    flag("diff", Bool, "false", "Show what each revision changed in the decoded value"),
    flag("limit", Int, "100", "Maximum number of revisions; 0 for no limit"),
    flag("rev", Int, "0", "The newest revision to show"),
];

pub(in crate::ctl) async fn history(session: &Session) -> Result<(), Failure> {
    let [key] = session.args() else {
        return Err(Failure::bad_args("history command needs 1 argument: the key"));
    };
    let (key, revision) = (Bytes::copy_from_slice(key), session.flags.int("rev").max(0));
    let output = Output::of(&session.printer)?;
    let limit = match count_flag(session, "limit")? {
        0 => usize::MAX,
        limit => limit as usize,
    };

    // One more change shows whether there are older ones, and is the base of the last diff.
    let query = Query { session, client: session.connect().await?, key, count: limit.saturating_add(1) };
    let mut answer = match query.ask_trilith(revision).await? {
        Some(answer) => answer,
        None => query.replay(revision).await?,
    };
    let with_diff = session.flags.bool("diff");
    if with_diff {
        add_diffs(&mut answer.changes);
    }
    answer.next = answer.changes.get(limit).map_or(0, |older| older.revision.max(answer.compact_revision));
    answer.changes.truncate(limit);

    warn_if_local(answer.local);
    match output {
        Output::Json => return Output::print_json(&Output::json("trilithpb.HistoryResponse", &answer)),
        _ if answer.changes.is_empty() => {}
        _ if with_diff => answer.changes.iter().try_for_each(print_diff)?,
        _ => {
            let titles = ["REVISION", "CHANGE", "VERSION", "SIZE", "LEASE", "VALUE"];
            print_out(output.table(&titles, &Vec::from_iter(answer.changes.iter().map(row))).as_bytes())?;
        }
    }
    print_omissions(&answer);
    Ok(())
}

/// The search for the newest `count` changes of a key.
struct Query<'s> {
    session: &'s Session,
    client: Client,
    key: Bytes,
    count: usize,
}

impl Query<'_> {
    /// Joins the pages of the History call. None if the server lacks it.
    async fn ask_trilith(&self, mut revision: i64) -> Result<Option<HistoryResponse>, Failure> {
        let mut whole = HistoryResponse::default();
        loop {
            let limit = u32::try_from(self.count - whole.changes.len()).unwrap_or(u32::MAX);
            let request = HistoryRequest { key: self.key.clone(), revision, limit, decode: false };
            let mut service = self.client.inspect();
            let Ok(page) = try_ask(self.session, &self.client, service.history(request)).await? else {
                return Ok(None);
            };

            (whole.header, whole.compact_revision) = (whole.header.or(page.header), page.compact_revision);
            whole.local |= page.local;
            whole.changes.extend(page.changes);
            revision = page.next;
            if revision == 0 || whole.changes.len() >= self.count {
                return Ok(Some(whole));
            }
        }
    }

    /// Collects the changes with etcd's own calls.
    async fn replay(&self, revision: i64) -> Result<HistoryResponse, Failure> {
        let newest = self.get(revision).await?;
        let end = match newest.kvs.first() {
            Some(kv) => kv.mod_revision,
            None if revision > 0 => revision,
            None => newest.header.unwrap_or_default().revision,
        };

        let mut compact_revision = 0;
        loop {
            // A watch starts at the compaction, so the pair that was current then needs a read.
            let mut changes = VecDeque::new();
            if compact_revision > 0 {
                let pairs = self.get(compact_revision).await?.kvs.into_iter();
                changes.extend(pairs.filter(|kv| kv.mod_revision < compact_revision).map(put));
            }
            match self.watch(compact_revision.max(1), end, &mut changes).await? {
                Some(compacted) => compact_revision = compacted,
                None => {
                    let (header, changes) = (newest.header, changes.into());
                    return Ok(HistoryResponse { header, changes, compact_revision, ..Default::default() });
                }
            }
        }
    }

    async fn get(&self, revision: i64) -> Result<RangeResponse, Failure> {
        let request = RangeRequest { key: self.key.clone(), revision, ..RangeRequest::default() };
        let client = self.client.with_deadline(self.session.config.deadline());
        client.call(client.kv().range(request)).await.map_err(Failure::error)
    }

    /// Adds the changes from `start` to `end` to the front of `changes`. If `start` is compacted, returns the revision
    /// of that compaction instead.
    async fn watch(
        &self,
        start: i64,
        end: i64,
        changes: &mut VecDeque<Change>,
    ) -> Result<Option<i64>, Failure> {
        if start > end {
            return Ok(None);
        }
        let mut watcher = Watcher::new(self.client.clone());
        watcher.add(WatchCreateRequest {
            key: self.key.clone(),
            start_revision: start,
            ..Default::default()
        });

        let mut deadline = self.session.config.deadline();
        while Instant::now() < deadline {
            let Ok(answer) = timeout(PROGRESS_INTERVAL, watcher.next()).await else {
                // A key that does not exist at `end` has no event there.
                watcher.request_progress();
                continue;
            };
            let (answer, _) = answer.map_err(status_failure)?;
            if answer.compact_revision > start {
                return Ok(Some(answer.compact_revision));
            }
            if answer.canceled {
                return Err(Failure::error(cancel_text(&answer)));
            }

            let mut reached = answer.header.unwrap_or_default().revision;
            for event in answer.events {
                let (is_delete, kv) = (event.r#type() == EventType::Delete, event.kv.unwrap_or_default());
                (reached, deadline) = (kv.mod_revision, self.session.config.deadline());
                if reached <= end {
                    changes.push_front(Change { deleted: is_delete, ..put(kv) });
                    changes.truncate(self.count);
                }
            }
            if reached >= end {
                return Ok(None);
            }
        }
        Err(Failure::error(DEADLINE_EXCEEDED))
    }
}

fn put(kv: KeyValue) -> Change {
    let KeyValue { mod_revision: revision, create_revision, version, lease, value, .. } = kv;
    let value_bytes = value.len() as u64;
    Change { revision, create_revision, version, lease, value_bytes, value, ..Change::default() }
}

/// Replaces each value by its text, and by the difference from the change after it in the list.
fn add_diffs(changes: &mut [Change]) {
    let (mut previous, mut was_secret) = (String::new(), false);
    for change in changes.iter_mut().rev() {
        let Decoded { format, text, is_secret } = decode(&std::mem::take(&mut change.value));
        if !change.deleted {
            change.format = format.name().to_owned();
        }
        (change.diff, change.secret) = (trilith_values::diff(&previous, &text), is_secret || was_secret);
        change.text.clone_from(&text);
        (previous, was_secret) = (text, is_secret);
    }
}

fn action(change: &Change) -> &'static str {
    match change.version {
        _ if change.deleted => "deleted",
        1 => "created",
        _ => "updated",
    }
}

fn print_diff(change: &Change) -> Result<(), Failure> {
    let mut title = format!("revision {}: {}", change.revision, action(change));
    if !change.deleted {
        title += &format!(", version {}, {}", change.version, size(change.value_bytes));
    }
    let diff = if change.diff.is_empty() { "(no difference)\n" } else { &change.diff };
    print_out(format!("{title}\n{diff}\n").as_bytes())
}

fn row(change: &Change) -> Vec<String> {
    let mut row = vec![change.revision.to_string(), action(change).to_owned()];
    if !change.deleted {
        let lease = if change.lease == 0 { String::new() } else { format!("{:016x}", change.lease) };
        row.extend([change.version.to_string(), size(change.value_bytes), lease, preview(&change.value)]);
    }
    row.resize(6, String::new());
    row
}

/// The start of a value on one line.
fn preview(value: &[u8]) -> String {
    // Indentation takes most of a text's bytes.
    let Decoded { format, text, .. } = trilith_values::decode(value, 64 * PREVIEW_CHARS);
    if format == Format::Binary {
        return "(binary)".to_owned();
    }
    shorten(&Vec::from_iter(text.split_ascii_whitespace()).join(" "), PREVIEW_CHARS)
}

/// Says on standard error why a list is not the key's whole history.
fn print_omissions(answer: &HistoryResponse) {
    let (next, compacted) = (answer.next, answer.compact_revision);
    if next > 0 {
        print_err(format_args!("There are older revisions: raise --limit, or continue with --rev={next}."));
    } else if compacted > 0 {
        print_err(format_args!("The history before revision {compacted} is compacted."));
    } else if answer.changes.is_empty() {
        print_err(format_args!("The key has no revisions."));
    }
}
