//! Batches of events. Each event is encoded once, and copied into the responses of all watchers.

use std::ops::Range;

use prost::Message;
use trilith_member::reply::Reply;
use trilith_member::status::Status;
use trilith_proto::etcdserverpb::watch_create_request::FilterType;
use trilith_proto::etcdserverpb::{ResponseHeader, WatchCreateRequest, WatchResponse};
use trilith_proto::mvccpb::{self, event::EventType};

use crate::proxy::namespace::Namespace;

/// The number of the field `WatchResponse.events`.
const EVENTS_FIELD: u32 = 11;

/// Which events a watcher wants, and in which form.
#[derive(Debug, Clone, Copy)]
pub(super) struct Format {
    no_put: bool,
    no_delete: bool,
    prev_kv: bool,
    fragment: bool,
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
    plain: Vec<u8>,
    with_prev_kv: Option<Vec<u8>>,
}

impl Event {
    pub(super) fn new(mut event: mvccpb::Event, fragment: usize, namespace: &Namespace) -> Event {
        let encode = |event: &mvccpb::Event| {
            let mut field = Vec::with_capacity(prost::encoding::message::encoded_len(EVENTS_FIELD, event));
            prost::encoding::message::encode(EVENTS_FIELD, event, &mut field);
            field
        };
        for kv in event.kv.iter_mut().chain(&mut event.prev_kv) {
            namespace.strip(&mut kv.key);
        }
        let with_prev_kv = event.prev_kv.is_some().then(|| encode(&event));
        event.prev_kv = None;
        Event {
            revision: event.kv.as_ref().map_or(0, |kv| kv.mod_revision),
            deleted: event.r#type == EventType::Delete as i32,
            fragment,
            plain: encode(&event),
            with_prev_kv,
        }
    }

    fn field(&self, format: Format) -> &[u8] {
        self.with_prev_kv.as_ref().filter(|_| format.prev_kv).unwrap_or(&self.plain)
    }
}

/// All events of a key range in an interval of revisions.
#[derive(Debug)]
pub(super) struct Batch {
    pub(super) header: ResponseHeader,
    pub(super) revisions: Range<i64>,
    pub(super) events: Vec<Event>,
    /// The cluster sent this batch as a periodic progress notification.
    pub(super) notification: bool,
    /// The memory that the batch takes.
    pub(super) bytes: usize,
}

impl Batch {
    pub(super) fn new(header: ResponseHeader, revisions: Range<i64>, events: Vec<Event>) -> Batch {
        let size = |event: &Event| {
            size_of::<Event>() + event.plain.len() + event.with_prev_kv.as_ref().map_or(0, Vec::len)
        };
        let bytes = size_of::<Batch>() + events.iter().map(size).sum::<usize>();
        Batch { header, revisions, events, notification: false, bytes }
    }

    /// The events of some revisions that pass a watcher's filters.
    pub(super) fn select(&self, revisions: Range<i64>, format: Format) -> impl Iterator<Item = &Event> {
        self.events.iter().filter(move |event| {
            revisions.contains(&event.revision)
                && !if event.deleted { format.no_delete } else { format.no_put }
        })
    }
}

/// Encodes events as one response, or as several fragments. Yields nothing without events.
pub(super) fn responses(
    mut head: WatchResponse,
    events: &[&Event],
    format: Format,
) -> impl Iterator<Item = Result<Reply, Status>> {
    let mut remaining = events.len();
    events.chunk_by(move |a, b| !format.fragment || a.fragment == b.fragment).map(move |part| {
        remaining -= part.len();
        head.fragment = remaining > 0;
        let fields = part.iter().map(|event| event.field(format));
        Reply::try_build(head.encoded_len() + fields.clone().map(<[u8]>::len).sum::<usize>(), |buf| {
            head.encode_raw(buf);
            fields.for_each(|field| buf.extend_from_slice(field));
            Ok(())
        })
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
