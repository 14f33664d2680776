//! Watchers: each must see every change in its key range once and in order, even if its connection breaks.

use std::task::{Context, Poll, Waker};
use std::time::Duration;

use bytes::Bytes;
use prost::Message;
use trilith_proto::etcdserverpb as pb;
use trilith_proto::mvccpb::event::EventType;
use trilith_proto::mvccpb::{Event as WatchEvent, KeyValue};
use trilith_watch::Stream;

use super::PlayEvent;
use super::requests::interval;
use crate::checker::{History, range_contains};
use crate::world::{Event, World};

/// The greatest number of watchers. More would test nothing new.
const MAX_WATCHERS: usize = 12;

#[derive(Debug)]
struct Watcher {
    key: Bytes,
    end: Bytes,
    /// The first revision that the watcher has not seen; 0 until it is created.
    next: i64,
    /// The number of the member it is connected to, and the stream.
    stream: Option<(u64, Stream)>,
}

/// All watchers of a run.
#[derive(Debug, Default)]
pub(super) struct Watchers(Vec<Watcher>);

/// The event that a watcher must get for a change.
fn event(history: &History, change: &trilith_engine::Change) -> WatchEvent {
    let main = change.revision.main;
    let kv = match change.deleted {
        true => KeyValue { key: change.key.clone(), mod_revision: main, ..Default::default() },
        false => KeyValue::decode(change.kv.clone()).unwrap_or_default(),
    };
    let kind = if change.deleted { EventType::Delete } else { EventType::Put };
    WatchEvent { r#type: kind as i32, kv: Some(kv), prev_kv: history.get(&change.key, main - 1).cloned() }
}

impl Watcher {
    /// Compares a response with the history. Panics if an event is missing, repeated or wrong.
    fn check_response(&mut self, number: usize, history: &History, response: &pb::WatchResponse) {
        let revision = response.header.map_or(0, |header| header.revision);
        assert!(
            revision <= history.revision(),
            "watcher {number} received revision {revision} before any member applied it"
        );
        if response.compact_revision > 0 {
            let (next, compacted) = (self.next, response.compact_revision);
            assert!(
                next < compacted,
                "watcher {number} at revision {next} was wrongly canceled by compaction {compacted}"
            );
            (self.next, self.stream) = (compacted, None);
            return;
        }
        let (key, end) = (&self.key, &self.end);
        let mut expected =
            history.since(self.next).iter().filter(|change| range_contains(key, end, &change.key));
        for seen in &response.events {
            let change = expected.next();
            let mut known = change.map(|change| event(history, change));
            // A compaction may have removed the previous pair.
            if let Some(known) = known.as_mut().filter(|_| seen.prev_kv.is_none()) {
                known.prev_kv = None;
            }
            assert_eq!(known.as_ref(), Some(seen), "watcher {number} after revision {}", self.next - 1);
            self.next = change.map_or(self.next, |change| change.revision.main).max(self.next);
        }
        let confirmed = if response.events.is_empty() { revision } else { self.next };
        // A response may neither split a revision nor confirm a revision whose events are missing.
        let rest = expected.next().map(|change| change.revision.main);
        assert!(
            rest.is_none_or(|rest| rest > confirmed),
            "watcher {number} has missed revision {rest:?}, but {confirmed} was confirmed"
        );
        self.next = self.next.max(confirmed + 1);
    }
}

impl World {
    pub(super) fn new_watcher(&mut self, from: u64, to: Option<u64>, back: i64) {
        if self.play.watchers.0.len() >= MAX_WATCHERS {
            return;
        }
        let (key, end) = interval(from, to);
        let next = if back == 0 { 0 } else { (self.checker.requests.seen_revision() - back).max(1) };
        self.play.watchers.0.push(Watcher { key, end, next, stream: None });
        self.watch(self.play.watchers.0.len() - 1);
    }

    /// Connects a watcher to a random member, where it resumes.
    pub(super) fn watch(&mut self, number: usize) {
        let any = self.play.random.draw();
        let member = self.nth(any);
        let watcher = &mut self.play.watchers.0[number];
        if watcher.stream.is_some() {
            return;
        }
        let Some(process) = self.members.get(&member).and_then(|member| member.process.as_ref()) else {
            return self.schedule_reconnect(number);
        };
        let mut stream = process.handle.hub().open();
        let request = pb::WatchCreateRequest {
            key: watcher.key.clone(),
            range_end: watcher.end.clone(),
            start_revision: watcher.next,
            prev_kv: true,
            progress_notify: number.is_multiple_of(2),
            ..Default::default()
        };
        let created = stream.create(&request).expect("the request is well formed");
        if watcher.next == 0 {
            watcher.next = created.revision + 1;
        } else {
            self.play.counts.watchers_resumed += 1;
        }
        watcher.stream = Some((member, stream));
        self.wake(member);
    }

    fn schedule_reconnect(&mut self, number: usize) {
        let pause = self.play.random.time(Duration::from_millis(1), Duration::from_secs(2));
        self.schedule(self.now + pause, Event::Play(PlayEvent::Watch(number)));
    }

    pub(super) fn break_watcher(&mut self, nth: u64) {
        let count = self.play.watchers.0.len();
        if count > 0 {
            let number = nth as usize % count;
            self.play.watchers.0[number].stream = None;
            self.schedule_reconnect(number);
        }
    }

    pub(super) fn break_watchers(&mut self, member: u64) {
        for number in 0..self.play.watchers.0.len() {
            if self.play.watchers.0[number].stream.as_ref().is_some_and(|(at, _)| *at == member) {
                self.play.watchers.0[number].stream = None;
                self.schedule_reconnect(number);
            }
        }
    }

    /// Reads the responses that a member has for its watchers.
    pub(crate) fn poll_watchers(&mut self, member: u64) {
        let mut disconnected = Vec::new();
        for (number, watcher) in self.play.watchers.0.iter_mut().enumerate() {
            let Some((at, stream)) = &mut watcher.stream else { continue };
            if *at != member {
                continue;
            }
            if number.is_multiple_of(2) && self.play.random.one_in(500) {
                stream.tick_progress();
            }
            let Some(responses) = drain_responses(stream) else {
                assert!(self.members[&member].damaged, "member {member} cannot read events for its watchers");
                watcher.stream = None;
                disconnected.push(number);
                continue;
            };
            for response in responses {
                self.play.counts.watch_events += response.events.len() as u64;
                self.trace.number(&[31, number as u64, response.events.len() as u64, watcher.next as u64]);
                watcher.check_response(number, &self.checker.history, &response);
            }
            if watcher.stream.is_none() {
                disconnected.push(number);
            }
        }
        disconnected.into_iter().for_each(|number| self.schedule_reconnect(number));
    }

    /// Checks at the end of a run that no watcher has missed anything.
    pub(crate) fn check_watchers(&self) {
        let history = &self.checker.history;
        for (number, watcher) in self.play.watchers.0.iter().enumerate() {
            assert!(watcher.stream.is_some(), "watcher {number} did not reconnect");
            let mut rest = history.since(watcher.next.max(1)).iter();
            let missed = rest.find(|change| range_contains(&watcher.key, &watcher.end, &change.key));
            assert_eq!(missed, None, "watcher {number} has missed a change");
        }
    }
}

/// Reads all pending responses of a stream, in their wire format. Returns None if the member cannot read its store.
fn drain_responses(stream: &mut Stream) -> Option<Vec<pb::WatchResponse>> {
    let encoder = stream.encoder(pb::ResponseHeader::default(), 1 << 20);
    let mut context = Context::from_waker(Waker::noop());
    let mut responses = Vec::new();
    while let Poll::Ready(deliveries) = stream.poll_deliveries(&mut context) {
        for delivery in deliveries.ok()? {
            for reply in encoder.delivery(&delivery, &stream.root()).ok()? {
                responses.push(pb::WatchResponse::decode(reply.message()).ok()?);
            }
        }
    }
    Some(responses)
}
