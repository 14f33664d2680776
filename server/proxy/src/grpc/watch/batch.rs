//! Batches of events. Each event is encoded once, and copied into the responses of all watchers.

use std::ops::Range;
use std::sync::{Arc, OnceLock};

use prost::Message;
use trilith_net::grpc::frame::HEADER_BYTES;
use trilith_net::grpc::server::{CHUNK_BYTES_MAX, ResponseSender};
use trilith_proto::etcdserverpb::watch_create_request::FilterType;
use trilith_proto::etcdserverpb::{ResponseHeader, WatchCreateRequest, WatchResponse};
use trilith_proto::mvccpb::{self, event::EventType};
use trilith_rpc::allowance;
use trilith_rpc::pool::Reservation;
use trilith_rpc::status::Status;

use crate::grpc::namespace::Namespace;

/// The number of the field `WatchResponse.events`.
pub(super) const EVENTS_FIELD: u32 = 11;
/// A response exceeds this size only if a single revision does. etcd merges revisions beyond most clients' limit.
const RESPONSE_BYTES_MAX: usize = 1 << 20;

/// Which events a watcher wants, and in which form.
#[derive(Debug, Clone, Copy)]
pub(super) struct Format {
    no_put: bool,
    no_delete: bool,
    pub(super) prev_kv: bool,
    pub(super) fragment: bool,
}

impl Format {
    pub(super) fn of(request: &WatchCreateRequest) -> Format {
        Format {
            no_put: request.filters.contains(&(FilterType::Noput as i32)),
            no_delete: request.filters.contains(&(FilterType::Nodelete as i32)),
            prev_kv: request.prev_kv,
            fragment: request.fragment,
        }
    }

    /// The filters, in a canonical order.
    pub(super) fn filters(self) -> Vec<i32> {
        let no_put = self.no_put.then_some(FilterType::Noput as i32);
        no_put.into_iter().chain(self.no_delete.then_some(FilterType::Nodelete as i32)).collect()
    }
}

/// An event, encoded as a field of a response.
#[derive(Debug)]
pub(super) struct Event {
    pub(super) revision: i64,
    deleted: bool,
    /// Equal for events that the cluster sent in one fragment. Splitting at the same places respects its size limit.
    fragment: usize,
    field: Vec<u8>,
}

impl Event {
    pub(super) fn new(mut event: mvccpb::Event, fragment: usize, namespace: &Namespace) -> Event {
        for kv in event.kv.iter_mut().chain(&mut event.prev_kv) {
            namespace.strip(&mut kv.key);
        }

        let mut field = Vec::with_capacity(prost::encoding::message::encoded_len(EVENTS_FIELD, &event));
        prost::encoding::message::encode(EVENTS_FIELD, &event, &mut field);
        Event {
            revision: event.kv.as_ref().map_or(0, |kv| kv.mod_revision),
            deleted: event.r#type == EventType::Delete as i32,
            fragment,
            field,
        }
    }

    /// The memory that the event takes.
    pub(super) fn bytes(&self) -> usize {
        size_of::<Event>() + self.field.len()
    }
}

/// Revisions without events. A stalled group keeps them, since the log may drop the empty batches that prove it. Its
/// watchers would then seem to need those revisions, and a compaction would cancel them.
#[derive(Debug)]
pub(super) struct QuietRevisions {
    pub(super) start: i64,
    /// Set by the next event.
    pub(super) end: OnceLock<i64>,
}

/// All events of a key range in an interval of revisions.
#[derive(Debug)]
pub(super) struct Batch {
    pub(super) header: ResponseHeader,
    pub(super) revisions: Range<i64>,
    pub(super) events: Vec<Event>,
    /// No event precedes this revision, not even a dropped one. No watcher needs the revisions before it.
    pub(super) events_from: i64,
    /// The cluster sent this batch as a periodic progress notification.
    pub(super) notification: bool,
    /// The events did not fit in memory, so `events` is empty.
    pub(super) is_dropped: bool,
    /// The revisions from this batch to the next event. Set when the batch is published.
    pub(super) quiet_after: Option<Arc<QuietRevisions>>,
    memory: Reservation,
}

impl Batch {
    /// `memory` covers the events.
    pub(super) fn new(
        header: ResponseHeader,
        revisions: Range<i64>,
        mut events: Vec<Event>,
        mut memory: Reservation,
    ) -> Batch {
        events.shrink_to_fit();
        memory.resize(memory.bytes() + size_of::<Batch>());
        let events_from = events.first().map_or(revisions.end, |event| event.revision);
        Batch {
            header,
            revisions,
            events,
            events_from,
            notification: false,
            is_dropped: false,
            quiet_after: None,
            memory,
        }
    }

    /// The memory that the batch takes.
    pub(super) fn bytes(&self) -> usize {
        self.memory.bytes()
    }

    /// The events of some revisions that pass a watcher's filters.
    pub(super) fn select(
        &self,
        revisions: Range<i64>,
        format: Format,
    ) -> impl Iterator<Item = &Event> + Clone {
        self.events.iter().filter(move |event| {
            revisions.contains(&event.revision)
                && !if event.deleted { format.no_delete } else { format.no_put }
        })
    }
}

/// Sends events in responses of whole revisions. Sends nothing without events.
pub(super) async fn send_events<'e>(
    head: WatchResponse,
    mut events: impl Iterator<Item = &'e Event> + Clone,
    format: Format,
    sender: &mut ResponseSender<'_>,
) -> Result<(), Status> {
    while let Some(last) = events_in_response(events.clone()).checked_sub(1) {
        send_response(head.clone(), events.clone().take(last + 1), format, sender).await?;
        events.nth(last);
    }
    Ok(())
}

/// The number of events that the next response takes.
fn events_in_response<'e>(events: impl Iterator<Item = &'e Event>) -> usize {
    let mut count = 0;
    let mut count_before_revision = 0;
    let mut revision = None;
    let mut bytes = 0;
    for event in events {
        if revision.replace(event.revision) != Some(event.revision) {
            count_before_revision = count;
        }
        bytes += event.field.len();
        if bytes > RESPONSE_BYTES_MAX && count_before_revision > 0 {
            return count_before_revision;
        }
        count += 1;
    }
    count
}

/// Sends events as one response, or as several fragments. Copies one chunk at a time.
async fn send_response<'e>(
    mut head: WatchResponse,
    mut events: impl Iterator<Item = &'e Event> + Clone,
    format: Format,
    sender: &mut ResponseSender<'_>,
) -> Result<(), Status> {
    while let Some(first) = events.clone().next() {
        // Measure first: the frame's length precedes its events.
        let part = events.clone().take_while(|event| !format.fragment || event.fragment == first.fragment);
        let (count, len) = part.fold((0, 0), |(count, len), event| (count + 1, len + event.field.len()));
        head.fragment = events.clone().nth(count).is_some();
        let len = head.encoded_len() + len;
        sender.replies.count(len);

        let mut unsent = HEADER_BYTES + len;
        let mut chunk = new_chunk(unsent, sender);
        chunk.push(0);
        chunk.extend_from_slice(&(len as u32).to_be_bytes());
        head.encode_raw(&mut chunk);

        for event in events.by_ref().take(count) {
            let mut field = event.field.as_slice();
            while let Some((fitting, rest)) =
                field.split_at_checked(chunk.capacity() - chunk.len()).filter(|(_, rest)| !rest.is_empty())
            {
                chunk.extend_from_slice(fitting);
                unsent -= chunk.len();
                sender.send_chunk(chunk.into()).await?;
                (chunk, field) = (new_chunk(unsent, sender), rest);
            }
            chunk.extend_from_slice(field);
        }
        sender.send_chunk(chunk.into()).await?;
    }
    Ok(())
}

fn new_chunk(unsent: usize, sender: &ResponseSender<'_>) -> Vec<u8> {
    Vec::with_capacity(match unsent <= allowance::STALLED_BYTES_MIN {
        true => unsent,
        false => unsent.min(allowance::stalled(&sender.pool)).min(CHUNK_BYTES_MAX),
    })
}

/// A response without events.
pub(super) fn head(header: ResponseHeader, revision: i64, watch_id: i64) -> WatchResponse {
    WatchResponse {
        header: Some(ResponseHeader { revision, ..header }),
        watch_id,
        ..WatchResponse::default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_response_ends_before_the_revision_that_would_make_it_too_long() {
        let count = |events: &[(i64, usize)]| {
            let event = |&(revision, kib): &(i64, usize)| Event {
                revision,
                deleted: false,
                fragment: 0,
                field: vec![0; kib << 10],
            };
            events_in_response(Vec::from_iter(events.iter().map(event)).iter())
        };
        assert_eq!(count(&[]), 0);
        assert_eq!(count(&[(1, 500), (2, 500)]), 2);
        assert_eq!(count(&[(1, 500), (2, 500), (2, 500)]), 1);
        assert_eq!(count(&[(1, 900), (1, 900), (1, 900), (2, 1)]), 3);
    }
}
