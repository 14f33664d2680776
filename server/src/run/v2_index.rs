//! Finds the next event of a waiting v2 client through the index, so that it skips the history of other nodes.
//!
//! The result is only where the client's watch begins. The events still come from that watch, with its credentials.

use std::ops::ControlFlow::{Break, Continue};

use http::HeaderMap;
use prost::Message;
use trilith_engine::{ChangeRef, Revision, StoreError, View};
use trilith_member::core::Handle;
use trilith_net::grpc::client::{Receiver, Sender};
use trilith_net::http::v2::{ClientInfo, LocalFuture};
use trilith_proto::mvccpb::KeyValue;
use trilith_rpc::blocking;
use trilith_rpc::runtime::Runtime;
use trilith_rpc::status::Status;
use trilith_v2::Cluster;
use trilith_v2::stored::Interest;

/// The two searches take turns of about the same cost: this many changes of the history, and seeks in the index.
const TURN_CHANGES: usize = 64;
const TURN_SEEKS: usize = 16;

/// A member's own services, with access to its index.
#[derive(Debug)]
pub(super) struct Indexed<C> {
    pub(super) services: C,
    pub(super) core: Handle,
    pub(super) runtime: &'static dyn Runtime,
}

impl<C: Cluster> Cluster for Indexed<C> {
    fn open<'a>(
        &'a self,
        client: &'a ClientInfo,
        method: &'a str,
        metadata: HeaderMap,
    ) -> LocalFuture<'a, Result<(Sender, Receiver), Status>> {
        self.services.open(client, method, metadata)
    }

    fn next_event<'a>(&'a self, interest: &'a Interest) -> LocalFuture<'a, Option<i64>> {
        let (core, interest) = (self.core.clone(), interest.clone());
        let search = move || Ok(next_event(core.root().view().scanning(), &interest)?);
        Box::pin(async move { blocking::read(self.runtime, search).await.ok() })
    }
}

/// A revision before which the history has no event for a client.
///
/// Reading the history in order is slow if the event is far, and searching the index is slow if the client waits for
/// many keys. So both run, and the first to end decides.
fn next_event(view: View<'_>, interest: &Interest) -> Result<i64, StoreError> {
    let (since, ranges) = (Revision { main: interest.since, sub: 0 }, interest.ranges());
    // The client's watch reports the compaction.
    if since.main <= view.compact_revision() {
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
    for (start, end) in &ranges {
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
