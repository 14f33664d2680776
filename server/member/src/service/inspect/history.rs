//! History: the revisions of one key, newest first.
//!
//! It lists what a read or a watch could still see. Revisions that a compaction has yet to remove are left out, so all
//! members give the same answer.

use prost::Message;
use trilith_engine::{KeyRange, Revision, View};
use trilith_proto::mvccpb::KeyValue;
use trilith_proto::trilithpb::{Change, HistoryRequest, HistoryResponse};
use trilith_rpc::response::Response;
use trilith_rpc::status::{self, Status};
use trilith_values::Decoded;

use super::{RESPONSE_BYTES, State, limit_or, serve};
use crate::core::Handle;

const DEFAULT_CHANGES: usize = 100;
/// A response has at most this many changes, whatever its limit.
const CHANGES_MAX: usize = 10_000;
/// The changes that are looked up beyond the limit: those that share the last one's revision, and the one before.
const EXTRA_CHANGES: usize = 4;
/// The text of a value is cut off at this size.
const TEXT_BYTES_MAX: usize = 1 << 20;
/// Where Kubernetes keeps its secrets by default.
const SECRETS_PREFIX: &[u8] = b"/registry/secrets/";

/// Lists the changes of a key up to a revision.
pub async fn history(handle: &Handle, request: HistoryRequest) -> Result<Response, Status> {
    if request.key.is_empty() {
        return Err(status::EMPTY_KEY);
    }
    serve(handle, request, answer).await
}

fn answer(state: &State<'_>, request: &HistoryRequest) -> Result<HistoryResponse, Status> {
    let (view, key) = (state.view, &request.key[..]);
    state.guard.read(KeyRange { start: key, end: None })?;
    let limit = limit_or(request.limit, DEFAULT_CHANGES).min(CHANGES_MAX);
    // Refuses a revision that is compacted or in the future.
    view.keys(KeyRange { start: key, end: None }, request.revision)?;
    let revisions = view.revisions(key, request.revision, limit + EXTRA_CHANGES)?;

    let mut response = HistoryResponse {
        header: state.header,
        local: state.local,
        compact_revision: view.compact_revision().max(0),
        ..HistoryResponse::default()
    };
    let mut changes = revisions.into_iter().map(|(at, deleted)| read(view, at, deleted, request.decode));
    let (mut next, mut bytes) = (changes.next().transpose()?, 0);
    while let Some((mut change, decoded)) = next {
        next = changes.next().transpose()?;
        if request.decode {
            let previous = next.as_ref().and_then(|(_, decoded)| decoded.as_ref());
            add_text(&mut change, decoded, previous);
            change.secret |= key.starts_with(SECRETS_PREFIX);
        }
        // The value counts even if only its text is sent, since reading it is work too.
        bytes += change.encoded_len().max(change.value_bytes as usize);
        let revision = change.revision;
        response.changes.push(change);

        // A page is addressed by a revision, so it cannot end within one.
        let is_full = response.changes.len() >= limit || bytes >= RESPONSE_BYTES;
        if is_full && next.as_ref().is_some_and(|(older, _)| older.revision < revision) {
            response.next = if revision > response.compact_revision { revision - 1 } else { 0 };
            break;
        }
    }
    Ok(response)
}

/// Reads a change. With `decode`, its value is returned as text instead.
fn read(
    view: View<'_>,
    at: Revision,
    deleted: bool,
    decode: bool,
) -> Result<(Change, Option<Decoded>), Status> {
    let change = Change { revision: at.main, deleted, ..Change::default() };
    if deleted {
        return Ok((change, None));
    }

    let KeyValue { create_revision, version, lease, value, .. } =
        KeyValue::decode(&*view.kv(at)?).map_err(Status::internal)?;
    let change = Change { create_revision, version, lease, value_bytes: value.len() as u64, ..change };
    if decode {
        return Ok((change, Some(trilith_values::decode(&value, TEXT_BYTES_MAX))));
    }
    Ok((Change { value, ..change }, None))
}

/// Adds the text of a value, and its difference from the previous one. A deleted or unknown value counts as empty.
fn add_text(change: &mut Change, decoded: Option<Decoded>, previous: Option<&Decoded>) {
    if let Some(Decoded { format, text, is_secret }) = decoded {
        (change.format, change.text, change.secret) = (format.name().to_owned(), text, is_secret);
    }
    change.diff = trilith_values::diff(previous.map_or("", |previous| &previous.text), &change.text);
    change.secret |= previous.is_some_and(|previous| previous.is_secret);
}
