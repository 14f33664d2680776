//! Compares a random program on one watch stream. Watchers of all kinds are created and canceled while keys change.
//! After each step, all responses with their headers must be equal.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use trilith_proto::etcdserverpb::request_op::Request;
use trilith_proto::etcdserverpb::watch_create_request::FilterType;
use trilith_proto::etcdserverpb::watch_request::RequestUnion;
use trilith_proto::etcdserverpb::*;
use trilith_proto::mvccpb::Event;
use trilith_proto::mvccpb::event::EventType;
use trilith_system::Result;
use trilith_system::client::{Client, Stream, path};
use trilith_testkit::Rng;

use crate::compare::explain;
use crate::run::{Pair, Setup, Side};
use crate::watch::{everything_from, next_answer};

/// The greatest watch id that the client chooses.
const CHOSEN_ID_MAX: i64 = 6;
/// The maximum number of watchers.
const WATCHERS_MAX: usize = 12;
/// How far in the future a watcher may begin, in revisions.
const FUTURE_MAX: i64 = 3;
/// The size of a large value. Three of them exceed the limit of a response, so it is sent in fragments.
const LARGE_VALUE_BYTES: usize = 900_000;
/// The timeout of a progress request, and how many times it is repeated.
const PROGRESS_TIMEOUT: Duration = Duration::from_millis(20);
const PROGRESS_REQUESTS_MAX: usize = 1000;

/// Runs a program on new servers. Returns the number of equal responses.
pub(crate) async fn compare(setup: &Setup, rng: Rng, steps: usize) -> Result<usize> {
    let pair = Pair::start(setup, "watchers").await?;
    let etcd = Program::run(&pair.etcd, rng.clone(), steps).await?;
    let ours = Program::run(&pair.ours, rng, steps).await?;
    if let Some((etcd, ours)) = etcd.iter().zip(&ours).find(|(etcd, ours)| etcd != ours) {
        return Err(format!("a watch stream differs at {}: {}", etcd.0, explain(etcd, ours)).into());
    }
    Ok(etcd.iter().map(|(_, responses)| responses.len()).sum())
}

/// A step and its responses.
type TraceEntry = (String, Vec<WatchResponse>);

struct Watcher {
    key: Bytes,
    range_end: Bytes,
    filters: Vec<i32>,
    /// The first revision of interest; 0 for all events after the creation.
    start: i64,
    /// A compaction has ended the watcher, but the client has not canceled it yet.
    ended: bool,
}

impl Watcher {
    fn wants(&self, event: &Event) -> bool {
        let Some(kv) = &event.kv else { return false };
        let within = match &*self.range_end {
            [] => kv.key == self.key,
            [0] => kv.key >= self.key,
            end => kv.key >= self.key && *kv.key < *end,
        };
        let deleted = event.r#type == EventType::Delete as i32;
        let filter = if deleted { FilterType::Nodelete } else { FilterType::Noput };
        let passes = !self.filters.contains(&(filter as i32));
        !self.ended && within && passes && kv.mod_revision >= self.start
    }
}

struct Program {
    rng: Rng,
    client: Client,
    stream: Stream,
    /// A watch on all keys, which shows the changes of each step.
    observer: Stream,
    /// All events that no compaction has removed.
    events: Vec<Event>,
    revision: i64,
    compacted: i64,
    watchers: BTreeMap<i64, Watcher>,
    trace: Vec<TraceEntry>,
}

impl Program {
    async fn run(side: &Side, rng: Rng, steps: usize) -> Result<Vec<TraceEntry>> {
        let mut client = side.client.clone();
        let mut observer = side.connect().await?.stream(path::WATCH).await?;
        observer.send(&request(RequestUnion::CreateRequest(everything_from(2, true))))?;
        next_answer(&mut observer).await?;
        let mut program = Program {
            rng,
            stream: client.stream(path::WATCH).await?,
            client,
            observer,
            events: Vec::new(),
            revision: 1,
            compacted: 0,
            watchers: BTreeMap::new(),
            trace: Vec::new(),
        };
        match program.steps(steps).await {
            Ok(()) => Ok(program.trace),
            Err(error) => {
                let last = &program.trace[program.trace.len().saturating_sub(3)..];
                Err(format!("{error}, at revision {} after {last:#?}", program.revision).into())
            }
        }
    }

    async fn steps(&mut self, count: usize) -> Result<()> {
        for _ in 0..count {
            self.step().await?;
        }
        self.large_events().await
    }

    async fn step(&mut self) -> Result<()> {
        match self.rng.below(100) {
            0..25 if self.watchers.len() < WATCHERS_MAX => {
                let request = self.watcher();
                self.create(request).await
            }
            0..35 => self.cancel().await,
            35..50 => self.ask_progress().await,
            50..53 => self.compact().await,
            _ => {
                let ops = self.ops();
                self.write(ops).await
            }
        }
    }

    fn key(&mut self) -> Bytes {
        let len = 1 + self.rng.below(2);
        (0..len).map(|_| self.rng.pick(b"abc")).collect()
    }

    fn range_end(&mut self) -> Bytes {
        match self.rng.below(10) {
            0..4 => Bytes::new(),
            4..6 => Bytes::from_static(&[0]),
            _ => self.key(),
        }
    }

    fn watcher(&mut self) -> WatchCreateRequest {
        WatchCreateRequest {
            key: if self.rng.chance(95) { self.key() } else { Bytes::new() },
            range_end: self.range_end(),
            start_revision: match self.rng.below(10) {
                0..4 => 0,
                4..8 => self.rng.between(self.compacted - 1, self.revision),
                _ => self.revision + self.rng.between(1, FUTURE_MAX),
            },
            progress_notify: self.rng.chance(20),
            filters: (0..3).filter(|_| self.rng.chance(15)).collect(),
            prev_kv: self.rng.chance(50),
            watch_id: self.rng.between(0, CHOSEN_ID_MAX),
            fragment: self.rng.chance(50),
        }
    }

    async fn create(&mut self, create: WatchCreateRequest) -> Result<()> {
        let step = format!("{create:?}");
        self.stream.send(&request(RequestUnion::CreateRequest(create.clone())))?;
        let created = next_answer(&mut self.stream).await?;
        let (id, refused) = (created.watch_id, created.canceled);
        let mut responses = vec![created];
        if !refused {
            let start = create.start_revision;
            let watcher = Watcher {
                key: if create.key.is_empty() { Bytes::from_static(&[0]) } else { create.key },
                range_end: create.range_end,
                filters: create.filters,
                start,
                ended: start > 0 && start < self.compacted,
            };
            let catches_up = start > 0 && self.events.iter().any(|event| watcher.wants(event));
            if watcher.ended || catches_up {
                responses.push(next_answer(&mut self.stream).await?);
            }
            self.watchers.insert(id, watcher);
            if start > 0 && responses.len() == 1 {
                self.wait_for_sync().await?;
            }
        }
        self.trace.push((step, responses));
        Ok(())
    }

    /// Waits until etcd considers a new watcher as synced, which takes up to 100 ms if it began in the past. The
    /// watcher that this function creates is synced last.
    async fn wait_for_sync(&mut self) -> Result<()> {
        let mut stream = self.client.stream(path::WATCH).await?;
        let (key, start_revision) = ("no-such-key".into(), self.revision);
        let last = WatchCreateRequest { key, start_revision, ..Default::default() };
        stream.send(&request(RequestUnion::CreateRequest(last)))?;
        next_answer(&mut stream).await?;
        for _ in 0..PROGRESS_REQUESTS_MAX {
            stream.send(&progress())?;
            if tokio::time::timeout(PROGRESS_TIMEOUT, next_answer(&mut stream)).await.is_ok() {
                return Ok(());
            }
        }
        Err("a new watcher did not become synced".into())
    }

    /// Cancels a watcher, which may not exist.
    async fn cancel(&mut self) -> Result<()> {
        let known: Vec<i64> = self.watchers.keys().copied().collect();
        let unknown = known.is_empty() || self.rng.chance(20);
        let watch_id = if unknown { self.rng.between(0, CHOSEN_ID_MAX) } else { self.rng.pick(&known) };
        self.stream.send(&request(RequestUnion::CancelRequest(WatchCancelRequest { watch_id })))?;
        let mut responses = Vec::new();
        if self.watchers.remove(&watch_id).is_some() {
            responses.push(next_answer(&mut self.stream).await?);
        }
        self.trace.push((format!("cancel of {watch_id}"), responses));
        Ok(())
    }

    /// Requests progress. The server answers once every watcher has received all events. An unexpected answer shows up
    /// at a later step.
    async fn ask_progress(&mut self) -> Result<()> {
        let is_synced = |watcher: &Watcher| !watcher.ended && watcher.start <= self.revision;
        let answered = !self.watchers.is_empty() && self.watchers.values().all(is_synced);
        self.stream.send(&progress())?;
        if !answered {
            // This invalid request is refused at once. Its answer shows that the server has handled the progress
            // request, before the next step changes the conditions for it.
            let empty = WatchCreateRequest { key: "b".into(), range_end: "a".into(), ..Default::default() };
            self.stream.send(&request(RequestUnion::CreateRequest(empty)))?;
        }
        let responses = vec![next_answer(&mut self.stream).await?];
        self.trace.push(("a progress request".into(), responses));
        Ok(())
    }

    async fn compact(&mut self) -> Result<()> {
        if self.compacted < self.revision {
            let revision = self.rng.between(self.compacted + 1, self.revision);
            let request = CompactionRequest { revision, physical: true };
            let _: CompactionResponse = self.client.call(path::COMPACT, &request).await?;
            self.compacted = revision;
            self.events.retain(|event| event.kv.as_ref().is_some_and(|kv| kv.mod_revision >= revision));
        }
        Ok(())
    }

    /// Either several puts, or a deletion.
    fn ops(&mut self) -> Vec<Request> {
        let mut keys: Vec<Bytes> = (0..self.rng.between(0, 3)).map(|_| self.key()).collect();
        keys.sort();
        keys.dedup();
        if keys.is_empty() {
            let (key, range_end) = (self.key(), self.range_end());
            return vec![delete(key, range_end)];
        }
        let value = Bytes::from(self.revision.to_string());
        keys.into_iter().map(|key| put(key, value.clone())).collect()
    }

    /// Writes, and collects the responses: one for each watcher that matches an event, possibly in fragments.
    async fn write(&mut self, ops: Vec<Request>) -> Result<()> {
        let success = ops.into_iter().map(|op| RequestOp { request: Some(op) }).collect();
        let request = TxnRequest { success, ..Default::default() };
        let done: TxnResponse = self.client.call(path::TXN, &request).await?;
        let revision = done.header.map_or(0, |header| header.revision);
        if revision == self.revision {
            return Ok(());
        }
        self.revision = revision;
        let seen = next_answer(&mut self.observer).await?;
        let wants = |watcher: &&Watcher| seen.events.iter().any(|event| watcher.wants(event));
        let mut missing = self.watchers.values().filter(wants).count();
        let mut responses = Vec::new();
        while missing > 0 {
            let response = next_answer(&mut self.stream).await?;
            missing -= usize::from(!response.fragment);
            responses.push(response);
        }
        // etcd serves the watchers of a revision in any order.
        responses.sort_by_key(|response| response.watch_id);
        self.events.extend(seen.events.iter().cloned());
        responses.push(seen);
        self.trace.push((format!("revision {revision}"), responses));
        Ok(())
    }

    /// Deletes values that together exceed the limit of a response.
    async fn large_events(&mut self) -> Result<()> {
        for fragment in [false, true] {
            self.create(WatchCreateRequest { fragment, ..everything_from(0, true) }).await?;
        }
        for key in ["a", "b", "c"] {
            self.write(vec![put(key.into(), vec![b'v'; LARGE_VALUE_BYTES].into())]).await?;
        }
        self.write(vec![delete("a".into(), vec![0].into())]).await
    }
}

fn progress() -> WatchRequest {
    request(RequestUnion::ProgressRequest(WatchProgressRequest {}))
}

fn request(union: RequestUnion) -> WatchRequest {
    WatchRequest { request_union: Some(union) }
}

fn put(key: Bytes, value: Bytes) -> Request {
    Request::RequestPut(PutRequest { key, value, ..Default::default() })
}

fn delete(key: Bytes, range_end: Bytes) -> Request {
    Request::RequestDeleteRange(DeleteRangeRequest { key, range_end, prev_kv: false })
}
