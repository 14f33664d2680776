//! Finds the next event of a waiting v2 client through the index, so that it skips the history of other nodes.
//!
//! The result is only where the client's watch begins. The events still come from that watch, with its credentials.

use std::ops::ControlFlow::{Break, Continue};

use bytes::Bytes;
use prost::Message;
use trilith_engine::{ChangeRef, KeyRange, Revision, StoreError, View};
use trilith_member::core::Handle;
use trilith_process::runtime::Tokio;
use trilith_proto::mvccpb::KeyValue;
use trilith_rpc::blocking;
use trilith_rpc::response::Response;
use trilith_rpc::status::Status;
use trilith_v2::stored::{Interest, NextEventRequest};

/// The two searches take turns of about the same cost: this many changes of the history, and seeks in the index.
const TURN_CHANGES: usize = 64;
const TURN_SEEKS: usize = 16;

/// Serves the v2 layer of this member or of a proxy. Like the caller's watch, it sees only keys that it may read.
pub(super) async fn respond(core: &Handle, request: NextEventRequest) -> Result<Response, Status> {
    let (core, interest) = (core.clone(), Interest::try_from(request)?);
    let search = move || {
        let (root, mut ranges) = (core.root(), interest.ranges());
        let guard = core.guard(&root)?;
        let check = |(start, end): &(Bytes, Bytes)| guard.read(KeyRange { start, end: Some(end) });
        ranges.last().map_or(Ok(()), check)?;
        ranges.retain(|range| check(range).is_ok());
        Ok(Response::of(&next_event(root.view().scanning(), &interest, &ranges)?))
    };
    blocking::read(&Tokio, search).await
}

/// A revision before which the history has no event for a client.
///
/// Reading the history in order is slow if the event is far, and searching the index is slow if the client waits for
/// many keys. So both run, and the first to end decides.
fn next_event(view: View<'_>, interest: &Interest, ranges: &[(Bytes, Bytes)]) -> Result<i64, StoreError> {
    let since = Revision { main: interest.since, sub: 0 };
    // The client's watch reports a compaction, and waits for a future revision.
    if since.main <= view.compact_revision().max(0) || since.main > view.revision() {
        return Ok(since.main);
    }

    let is_wanted = |change: ChangeRef<'_>| {
        ranges.iter().any(|(start, end)| (&start[..]..&end[..]).contains(&change.key))
            && KeyValue::decode(change.kv).ok().is_none_or(|kv| interest.may_want(&kv, change.deleted))
    };
    let mut next = view.revision() + 1;
    let end = Revision { main: next, sub: 0 };
    // Breaks with the first wanted revision, or the end of the history. Otherwise tells where to continue.
    let read = |first: Revision, mut changes: usize| {
        let mut outcome = Break(end.main);
        view.scan_changes(first, end, &mut |change| {
            let revision = change.revision;
            changes -= 1;
            outcome = match is_wanted(change) {
                true => Break(revision.main),
                false if changes == 0 => Continue(Revision { sub: revision.sub + 1, ..revision }),
                false => return Ok(true),
            };
            Ok(false)
        })?;
        Ok::<_, StoreError>(outcome)
    };

    let (mut unread, mut seeks) = (since, 0);
    for (start, end) in ranges {
        let mut position = (start.to_vec(), since);
        while let Some((key, revision)) = seek(view, &position)?.filter(|(key, _)| key[..] < end[..]) {
            if seeks == 0 {
                match read(unread, TURN_CHANGES)? {
                    Break(found) => return Ok(found),
                    Continue(rest) => unread = rest,
                }
            }
            seeks = (seeks + 1) % TURN_SEEKS;

            position = if revision < since {
                (key, since)
            } else if revision.main >= next {
                ([&key[..], b"\0"].concat(), since)
            } else {
                next = read(revision, 1)?.break_value().map_or(next, |found| found.min(next));
                (key, Revision { sub: revision.sub + 1, ..revision })
            };
        }
    }
    Ok(next)
}

/// The first entry of the index from a position on.
fn seek(view: View<'_>, from: &(Vec<u8>, Revision)) -> Result<Option<(Vec<u8>, Revision)>, StoreError> {
    let mut entry = None;
    view.scan_index(&from.0, from.1, &mut |key, revision| {
        entry = Some((key.to_vec(), revision));
        false
    })?;
    Ok(entry)
}
