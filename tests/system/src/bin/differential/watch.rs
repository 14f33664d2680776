//! Compares watches: the events of a whole run, and the history from random revisions.

use std::collections::BTreeSet;
use std::time::Duration;

use trilith_proto::etcdserverpb::watch_request::RequestUnion;
use trilith_proto::etcdserverpb::*;
use trilith_proto::mvccpb::event::EventType;
use trilith_proto::mvccpb::{Event, KeyValue};
use trilith_system::Result;
use trilith_system::client::{Client, Stream, path};
use trilith_testkit::Rng;

use crate::compare::explain;
use crate::run::Pair;

/// What a watcher received: its events, and the reason if it was canceled.
#[derive(Debug, Clone, PartialEq, Default)]
pub(crate) struct Received {
    events: Vec<Event>,
    canceled: Option<(i64, String)>,
}

/// The number of random requests in `random_answers`.
const RANDOM_REQUESTS: usize = 200;
/// The timeout of an answer.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(20);
/// Every comparison ends with a put and a deletion of this key.
const MARKER: &[u8] = b"a-marker";

/// A watcher on one server.
#[derive(Debug)]
pub(crate) struct Watcher {
    stream: Stream,
    /// Whether a revision may be split into several responses.
    fragment: bool,
    /// The type of the last event: the marker's deletion, or its put if deletions are filtered out.
    last: EventType,
    /// The least revision of the last event. Older markers do not count.
    end: i64,
}

impl Watcher {
    /// Creates a watcher, and waits for the confirmation.
    pub(crate) async fn create(client: &Client, request: &WatchCreateRequest, end: i64) -> Result<Watcher> {
        let mut stream = client.clone().stream(path::WATCH).await?;
        stream.send(&WatchRequest { request_union: Some(RequestUnion::CreateRequest(request.clone())) })?;
        let created: WatchResponse = match stream.next().await? {
            Ok(Some(response)) => response,
            other => return Err(format!("a watch stream ended at its start: {other:?}").into()),
        };
        if !created.created {
            return Err(format!("the first watch response does not confirm the creation: {created:?}").into());
        }
        let no_deletes = request.filters.contains(&(watch_create_request::FilterType::Nodelete as i32));
        let last = if no_deletes { EventType::Put } else { EventType::Delete };
        Ok(Watcher { stream, fragment: request.fragment, last, end })
    }

    /// Collects events up to the marker, or until the watcher is canceled.
    pub(crate) async fn collect(mut self) -> Result<Received> {
        let mut received = Received::default();
        loop {
            let response: WatchResponse = match self.stream.next().await? {
                Ok(Some(response)) => response,
                other => return Err(format!("a watch stream ended: {other:?}").into()),
            };
            if response.canceled {
                received.canceled = Some((response.compact_revision, response.cancel_reason));
                return Ok(received);
            }
            if !self.fragment {
                check_whole_revisions(&received, &response)?;
            }
            received.events.extend(response.events);
            let ends = |event: &Event| {
                let marks = |kv: &KeyValue| kv.key == MARKER && kv.mod_revision >= self.end;
                event.r#type == self.last as i32 && event.kv.as_ref().is_some_and(marks)
            };
            if received.events.last().is_some_and(ends) {
                return Ok(received);
            }
        }
    }
}

/// Checks that all events of a revision come in one response.
fn check_whole_revisions(received: &Received, response: &WatchResponse) -> Result<()> {
    let revision = |event: &Event| event.kv.as_ref().map_or(0, |kv| kv.mod_revision);
    match (received.events.last(), response.events.first()) {
        (Some(before), Some(next)) if revision(next) <= revision(before) => {
            Err(format!("revision {} after {} in a later response", revision(next), revision(before)).into())
        }
        _ => Ok(()),
    }
}

/// Creates a request for all keys from a revision on.
pub(crate) fn everything_from(revision: i64, prev_kv: bool) -> WatchCreateRequest {
    WatchCreateRequest {
        key: vec![0].into(),
        range_end: vec![0].into(),
        start_revision: revision,
        prev_kv,
        ..Default::default()
    }
}

/// Writes and deletes the marker on both servers. Returns the revision of the deletion.
pub(crate) async fn mark_end(pair: &mut Pair) -> Result<i64> {
    let mut revisions = Vec::new();
    for side in [&mut pair.etcd, &mut pair.ours] {
        let put = PutRequest { key: MARKER.into(), value: "end".into(), ..Default::default() };
        let _: PutResponse = side.client.call(path::PUT, &put).await?;
        let delete = DeleteRangeRequest { key: MARKER.into(), ..Default::default() };
        let deleted: DeleteRangeResponse = side.client.call(path::DELETE_RANGE, &delete).await?;
        revisions.push(deleted.header.map_or(0, |header| header.revision));
    }
    if revisions[0] != revisions[1] {
        return Err(format!("the runs end at revisions {} and {}", revisions[0], revisions[1]).into());
    }
    Ok(revisions[0])
}

/// Compares what two watchers received.
fn compare(name: &str, etcd: &Received, ours: &Received) -> Result<()> {
    if etcd == ours {
        return Ok(());
    }
    let differing = etcd.events.iter().zip(&ours.events).find(|(l, r)| l != r);
    let text = match differing {
        Some((l, r)) => explain(l, r),
        None => format!(
            "{} events and {:?} from etcd, {} and {:?} from Trilith",
            etcd.events.len(),
            etcd.canceled,
            ours.events.len(),
            ours.canceled
        ),
    };
    Err(format!("the events of {name} differ: {text}").into())
}

/// Watches all keys during the run. Both stores are at revision 1, so a watcher from revision 2 on is synced at once.
/// From revision 1 on, it would wait for etcd's next round, and could lose events to an early compaction.
pub(crate) async fn collect_live(client: &Client) -> Result<Live> {
    let watcher = Watcher::create(client, &everything_from(2, true), 0).await?;
    Ok(tokio::spawn(watcher.collect()))
}

/// The future result of a watcher that runs during the whole run.
pub(crate) type Live = tokio::task::JoinHandle<Result<Received>>;

/// Compares the watchers of the whole run. `compacted` is the revision of the last compaction.
pub(crate) async fn compare_live(etcd: Live, ours: Live, compacted: i64) -> Result<usize> {
    let (etcd, mut ours) = (etcd.await??, ours.await??);
    ignore_compacted_prev_kvs(&etcd, &mut ours, compacted);
    compare("the watch over the whole run", &etcd, &ours)?;
    Ok(etcd.events.len())
}

/// Allows previous pairs that etcd left out. It looks them up when it sends an event, so a compaction may have removed
/// them if the watcher is slow. Trilith must not leave out pairs that etcd has sent.
fn ignore_compacted_prev_kvs(etcd: &Received, ours: &mut Received, compacted: i64) {
    let mut lost = 0;
    for (theirs, event) in etcd.events.iter().zip(&mut ours.events) {
        let compacted = theirs.kv.as_ref().is_some_and(|kv| kv.mod_revision <= compacted);
        if compacted && theirs.prev_kv.is_none() && event.prev_kv.take().is_some() {
            lost += 1;
        }
    }
    if lost > 0 {
        println!("  the watch over the whole run: etcd omitted {lost} compacted prev_kv values");
    }
}

/// Compares watchers that begin at random revisions, also before the compaction. Returns the number of events.
pub(crate) async fn compare_catch_up(
    pair: &Pair,
    rng: &mut Rng,
    count: usize,
    compacted: i64,
    last: i64,
) -> Result<usize> {
    let mut events = 0;
    for i in 0..count {
        let from = match i {
            0 => 1,
            1 => compacted.max(1),
            2 => compacted + 1,
            // 0 would mean only new events, and from the marker's deletion on, a watcher without deletions would never
            // end.
            _ => rng.between(compacted.max(1), last - 1),
        };
        let mut request = everything_from(from, rng.chance(50));
        request.fragment = rng.chance(30);
        match rng.below(5) {
            0 => request.filters = vec![watch_create_request::FilterType::Noput as i32],
            2 => request.filters = vec![watch_create_request::FilterType::Nodelete as i32, 77],
            // This range contains the marker, which ends with a deletion.
            1 => (request.key, request.range_end) = ("a".into(), "b".into()),
            _ => {}
        }
        let etcd = Watcher::create(&pair.etcd.client, &request, last - 1).await?.collect();
        let ours = Watcher::create(&pair.ours.client, &request, last - 1).await?.collect();
        let (etcd, ours) = tokio::join!(etcd, ours);
        let (etcd, ours) = (etcd?, ours?);
        compare(&format!("{request:?}"), &etcd, &ours)?;
        events += etcd.events.len();
    }
    Ok(events)
}

/// Compares the answers of a watch stream to valid and invalid requests. Returns the number of equal answers.
pub(crate) async fn compare_answers(pair: &Pair, rng: &mut Rng, compacted: i64) -> Result<usize> {
    let seed = rng.next();
    let mut etcd = answers(&pair.etcd.client, compacted).await?;
    let mut ours = answers(&pair.ours.client, compacted).await?;
    etcd.extend(random_answers(&pair.etcd.client, Rng::new(seed), compacted).await?);
    ours.extend(random_answers(&pair.ours.client, Rng::new(seed), compacted).await?);
    if etcd != ours {
        return Err(format!("a watch stream's answers differ: {}", explain(&etcd, &ours)).into());
    }
    Ok(etcd.len())
}

async fn answers(client: &Client, compacted: i64) -> Result<Vec<WatchResponse>> {
    use RequestUnion::{CancelRequest, CreateRequest, ProgressRequest};
    let create = |watch_id, key: &'static str, range_end: &'static str| {
        let (key, range_end) = (key.into(), range_end.into());
        CreateRequest(WatchCreateRequest { watch_id, key, range_end, ..Default::default() })
    };
    let cancel = |watch_id| CancelRequest(WatchCancelRequest { watch_id });
    // A compaction has removed the start revision.
    let late = WatchCreateRequest {
        watch_id: 9,
        start_revision: 1,
        key: "no-such-key".into(),
        ..Default::default()
    };
    let is_late = compacted > 1;
    let mut stream = client.clone().stream(path::WATCH).await?;
    let mut received = Vec::new();
    // Each request with its number of answers.
    for (request, count) in [
        (create(0, "no-such-key", ""), 1),
        (create(5, "no-such-key", "\0"), 1),
        (create(5, "no-such-key", ""), 1),
        (create(0, "", ""), 1),
        (create(2, "b", "a"), 1),
        (create(2, "b", "b"), 1),
        (ProgressRequest(WatchProgressRequest {}), 1),
        (cancel(99), 0),
        (cancel(5), 1),
        (cancel(5), 0),
        (create(0, "no-such-key", ""), 1),
        (create(0, "no-such-key", ""), 1),
        (CreateRequest(late), if is_late { 2 } else { 1 }),
        (create(9, "no-such-key", ""), 1),
        (cancel(9), 1),
        (cancel(9), 0),
        (create(9, "no-such-key", ""), 1),
    ] {
        stream.send(&WatchRequest { request_union: Some(request) })?;
        for _ in 0..count {
            received.push(next_answer(&mut stream).await?);
        }
    }
    Ok(received)
}

/// Creates and cancels watchers at random, with start revisions around the compaction, and with free, used and
/// canceled ids. Earlier answers determine how many answers the next request has.
async fn random_answers(client: &Client, mut rng: Rng, compacted: i64) -> Result<Vec<WatchResponse>> {
    let mut stream = client.clone().stream(path::WATCH).await?;
    let (mut received, mut known) = (Vec::new(), BTreeSet::new());
    for _ in 0..RANDOM_REQUESTS {
        let watch_id = rng.between(0, 9);
        if rng.chance(45) {
            let cancel = RequestUnion::CancelRequest(WatchCancelRequest { watch_id });
            stream.send(&WatchRequest { request_union: Some(cancel) })?;
            if known.remove(&watch_id) {
                received.push(next_answer(&mut stream).await?);
            }
            continue;
        }
        let start_revision = match rng.below(4) {
            0 => 0,
            1 => rng.between(-1, compacted),
            2 => compacted,
            _ => compacted + rng.between(1, 50),
        };
        // No event matches this key.
        let create = WatchCreateRequest {
            watch_id,
            start_revision,
            key: "no-such-key".into(),
            fragment: rng.chance(50),
            ..Default::default()
        };
        stream.send(&WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) })?;
        let created = next_answer(&mut stream).await?;
        let is_new = !created.canceled;
        if is_new {
            known.insert(created.watch_id);
        }
        received.push(created);
        if is_new && (1..compacted).contains(&start_revision) {
            received.push(next_answer(&mut stream).await?);
        }
    }
    Ok(received)
}

/// The next answer of a stream, without the server's own ids.
pub(crate) async fn next_answer(stream: &mut Stream) -> Result<WatchResponse> {
    match tokio::time::timeout(ANSWER_TIMEOUT, stream.next::<WatchResponse>()).await {
        Ok(Ok(Ok(Some(mut answer)))) => {
            let revision = answer.header.map_or(0, |header| header.revision);
            answer.header = Some(ResponseHeader { revision, ..Default::default() });
            Ok(answer)
        }
        Ok(other) => Err(format!("a watch stream ended: {other:?}").into()),
        Err(_) => Err(format!("no answer on a watch stream in {ANSWER_TIMEOUT:?}").into()),
    }
}
