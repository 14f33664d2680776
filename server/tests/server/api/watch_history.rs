//! Watchers across kills and reconnects: each must receive exactly its part of the history. `TRILITH_WATCH_ROUNDS`
//! sets the length of the run, and `TRILITH_SEED` repeats one.

use bytes::Bytes;
use trilith_proto::etcdserverpb as pb;
use trilith_proto::etcdserverpb::watch_request::RequestUnion;
use trilith_proto::mvccpb::event::EventType;
use trilith_proto::mvccpb::{Event, KeyValue};
use trilith_testkit::{Rng, seed};

use crate::support::{Client, block_on, new_data_dir, start};

const WATCHERS: usize = 24;
/// The number of writes per round that are awaited, and of those in progress when the member is killed.
const WRITES: u64 = 400;
const WRITES_IN_FLIGHT: u64 = 50;

fn random_key(rng: &mut Rng) -> Bytes {
    Bytes::from(format!("k{}", rng.below(8)))
}

#[derive(Default)]
struct Watcher {
    request: pb::WatchCreateRequest,
    /// The first revision that the watcher needs.
    from: i64,
    received: Vec<Event>,
}

fn revision(event: &Event) -> i64 {
    event.kv.as_ref().unwrap().mod_revision
}

impl Watcher {
    fn new(rng: &mut Rng, from: i64) -> Watcher {
        let (key, range_end) = match rng.below(4) {
            0 => (random_key(rng), Bytes::new()),
            1 => (Bytes::from_static(b"k"), Bytes::from_static(b"l")),
            2 => (random_key(rng), random_key(rng)),
            _ => (random_key(rng), Bytes::from_static(b"\0")),
        };
        let range_end = if !range_end.is_empty() && range_end[..] != [0] && key >= range_end {
            Bytes::new()
        } else {
            range_end
        };
        let filters = if rng.below(4) == 0 { vec![rng.below(2) as i32] } else { vec![] };
        let prev_kv = rng.below(2) == 0;
        Watcher {
            request: pb::WatchCreateRequest { key, range_end, filters, prev_kv, ..Default::default() },
            from,
            received: vec![],
        }
    }

    /// Continues after the last event received, until the stream breaks or all events up to a revision have arrived.
    async fn follow(mut self, client: Client, until: Option<i64>) -> Watcher {
        let start_revision = self.received.last().map_or(self.from, |last| revision(last) + 1);
        let create = RequestUnion::CreateRequest(pb::WatchCreateRequest {
            start_revision,
            progress_notify: true,
            ..self.request.clone()
        });
        let request = pb::WatchRequest { request_union: Some(create) };
        let mut stream = client.open("/etcdserverpb.Watch/Watch", &request, false).await;
        while let Ok(response) = stream.next::<pb::WatchResponse>().await {
            assert!(!response.canceled, "{response:?}");
            let before = self.received.len();
            self.received.extend(response.events);
            let Some(until) = until else { continue };
            let is_progress = !response.created && self.received.len() == before;
            if is_progress && response.header.unwrap().revision >= until {
                return self;
            }
        }
        assert_eq!(until, None, "the last stream breaks");
        self
    }

    fn wants(&self, event: &Event) -> bool {
        let key = &event.kv.as_ref().unwrap().key;
        let pb::WatchCreateRequest { key: start, range_end, filters, .. } = &self.request;
        let inside = match &range_end[..] {
            [] => key == start,
            [0] => key >= start,
            _ => key >= start && key < range_end,
        };
        inside && revision(event) >= self.from && !filters.contains(&event.r#type)
    }
}

/// Makes random writes. Returns the latest acknowledged revision.
async fn write(client: &Client, rng: &mut Rng) -> i64 {
    let mut last = 0;
    for n in 0..WRITES {
        let key = random_key(rng);
        let put = |key: Bytes| {
            pb::request_op::Request::RequestPut(pb::PutRequest {
                key,
                value: format!("{n}").into(),
                ..Default::default()
            })
        };
        let delete = pb::request_op::Request::RequestDeleteRange(pb::DeleteRangeRequest {
            key: random_key(rng),
            range_end: if rng.below(3) == 0 { "l".into() } else { Bytes::new() },
            ..Default::default()
        });
        let ops = match rng.below(10) {
            0 => vec![delete],
            // No deletion of this transaction covers the key.
            1 => vec![delete, put("j".into())],
            _ => vec![put(key)],
        };
        let success = ops.into_iter().map(|op| pb::RequestOp { request: Some(op) }).collect();
        let txn = pb::TxnRequest { success, ..Default::default() };
        let response: pb::TxnResponse = client.call("/etcdserverpb.KV/Txn", &txn).await;
        last = response.header.unwrap().revision;
    }
    last
}

/// Pairs each event with the previous value of its key, computed from the history.
fn with_previous(history: &[Event]) -> Vec<(Event, Option<KeyValue>)> {
    let mut pairs = std::collections::HashMap::new();
    let event = |event: &Event| {
        let kv = event.kv.clone().unwrap();
        let before = match event.r#type == EventType::Delete as i32 {
            true => pairs.remove(&kv.key),
            false => pairs.insert(kv.key.clone(), kv),
        };
        (event.clone(), before)
    };
    history.iter().map(event).collect()
}

#[test]
fn every_watcher_gets_its_part_of_the_history_through_kills() {
    let number = |name: &str| std::env::var(name).ok().map(|text| text.parse::<u64>().unwrap());
    let rounds = number("TRILITH_WATCH_ROUNDS").unwrap_or(5);
    let mut rng = Rng::new(seed(1));
    let dir = new_data_dir("history");
    let mut watchers: Vec<Watcher> = (0..WATCHERS).map(|_| Watcher::new(&mut rng, 2)).collect();
    let mut acknowledged = 1;
    for _ in 0..rounds {
        let member = start(&dir, &["--trilith-io-threads=2"]);
        watchers = block_on(async {
            let mut following = Vec::new();
            for watcher in watchers.drain(..) {
                let client = Client::connect(member.address).await;
                following.push(tokio::task::spawn_local(watcher.follow(client, None)));
            }
            let writer = Client::connect(member.address).await;
            acknowledged = write(&writer, &mut rng).await;
            for n in 0..WRITES_IN_FLIGHT {
                let (writer, key) = (writer.clone(), format!("k{}", n % 8));
                tokio::task::spawn_local(async move { writer.try_put(&key).await });
            }
            for _ in 0..rng.below(30) {
                tokio::task::yield_now().await;
            }
            drop(member);
            let mut watchers = Vec::new();
            for one in following {
                watchers.push(one.await.unwrap());
            }
            // Adds a watcher that starts in the middle of the history.
            watchers.push(Watcher::new(&mut rng, 2 + acknowledged / 2));
            watchers
        });
    }
    let member = start(&dir, &["--watch-progress-notify-interval=100ms"]);
    block_on(async {
        let client = Client::connect(member.address).await;
        let last = client.put("k0", "the end").await;
        assert!(last > acknowledged, "{last}, {acknowledged}");
        let all = pb::WatchCreateRequest { key: "\0".into(), range_end: "\0".into(), ..Default::default() };
        let all = Watcher { request: all, from: 2, received: vec![] };
        let history = with_previous(&all.follow(client.clone(), Some(last)).await.received);
        let revisions: Vec<i64> = history.iter().map(|(event, _)| revision(event)).collect();
        assert!(revisions.is_sorted() && revisions.last() == Some(&last));
        let mut events = 0;
        for watcher in watchers {
            let watcher = watcher.follow(client.clone(), Some(last)).await;
            let prev_kv = watcher.request.prev_kv;
            let wanted = history.iter().filter(|(event, _)| watcher.wants(event));
            let expected: Vec<Event> = wanted
                .map(|(event, before)| Event { prev_kv: before.clone().filter(|_| prev_kv), ..event.clone() })
                .collect();
            for (received, expected) in watcher.received.iter().zip(&expected) {
                assert_eq!(received, expected, "{:?}", watcher.request);
            }
            assert_eq!(watcher.received.len(), expected.len(), "{:?}", watcher.request);
            events += expected.len();
        }
        println!("{events} events to {} watchers, {} in the history", WATCHERS, history.len());
    });
    member.stop();
}

/// W18: a progress response applies to the watchers at the time of the request. A watcher that the client adds right
/// after it must not suppress the response.
#[test]
fn a_progress_request_is_answered_before_a_watcher_from_the_past() {
    let dir = new_data_dir("progress");
    let member = start(&dir, &[]);
    block_on(async {
        let client = Client::connect(member.address).await;
        let revision = client.put("k", "v").await;
        let request = |union| pb::WatchRequest { request_union: Some(union) };
        let watch = |start_revision| {
            let key = Bytes::from_static(b"k");
            let create = pb::WatchCreateRequest { key, start_revision, ..Default::default() };
            request(RequestUnion::CreateRequest(create))
        };
        for _ in 0..50 {
            let mut stream = client.open("/etcdserverpb.Watch/Watch", &watch(0), false).await;
            stream.send(&request(RequestUnion::ProgressRequest(pb::WatchProgressRequest {})));
            stream.send(&watch(revision));
            let mut responses = Vec::new();
            for _ in 0..4 {
                let response: pb::WatchResponse = stream.next().await.unwrap();
                responses.push((response.watch_id, response.created, response.events.len()));
            }
            assert_eq!(responses, [(0, true, 0), (-1, false, 0), (1, true, 0), (1, false, 1)]);
        }
    });
    member.stop();
}
