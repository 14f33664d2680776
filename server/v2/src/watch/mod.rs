//! Serves `wait=true`.
//!
//! A waiting client reads one event at a time from a `feed`, which is a v3 watch on its `topic`. So a stream needs no
//! queue, and a slow one misses nothing. `revision` turns the changes of a watch into events.

mod feed;
pub(crate) mod revision;
mod topic;

use std::future::poll_fn;
use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use http::{Response, StatusCode};
use prost::Message;
use tokio::sync::mpsc;
use trilith_net::feed::Registry;
use trilith_net::http::client::Payload;
use trilith_proto::etcdserverpb as pb;
use trilith_rpc::pool::Reservation;
use trilith_rpc::status::{self, Status};

use crate::error::{self, Error};
use crate::lookup::Lookup;
use crate::path::Path;
use crate::request::Request;
use crate::response::{self, Chunks};
use crate::session::Session;
use crate::stored::{Interest, NEXT_EVENT_METHOD, NextEventRequest};
use crate::txn::{self, Keys};
use topic::{Notice, SHORT_REPLAY_REVISIONS, Topic};

/// The feeds of a process.
pub(crate) type Feeds = Registry<Topic>;

/// The revision of the first write to any cluster.
const FIRST_INDEX: i64 = 2;

/// Checks the request, and returns the headers at once. The events follow in the body. `memory` lasts as long.
pub(crate) async fn wait(
    feeds: &Arc<Feeds>,
    session: &mut Session,
    request: &Request,
    memory: Option<Reservation>,
) -> Result<Response<Payload>, Error> {
    let (scope, header) = check(session, request).await?;
    assert!(scope.contains(&request.path), "the feed of a scope has all events of the path");
    let since = since(request).unwrap_or(header.revision + 1);
    let mut waiter = Waiter {
        feeds: Arc::clone(feeds),
        topic: Arc::new(Topic { fingerprint: session.fingerprint(), scope }),
        interest: Interest { path: request.path.clone(), recursive: request.recursive, since },
        reached: header.revision,
        session: session.fork(),
    };

    let ((chunks, parts), stream) = (mpsc::channel(1), request.stream);
    let stopped = session.client.stop.wait_owned();
    tokio::task::spawn_local(async move {
        let _memory = memory;
        let sent = tokio::select! {
            sent = waiter.send_events(&chunks, stream) => sent,
            () = stopped => None,
            () = chunks.closed() => return,
        };
        // Clients would take a body that just ends for an event. They repeat an aborted request, and get its error.
        if sent.is_none() {
            let _ = chunks.send(Err(io::ErrorKind::ConnectionAborted.into())).await;
        }
    });
    Ok(response::of_keys(StatusCode::OK, &header, Payload::Parts { parts, left: None }))
}

fn since(request: &Request) -> Option<i64> {
    (request.wait_index > 0).then(|| i64::try_from(request.wait_index).unwrap_or(i64::MAX).max(FIRST_INDEX))
}

/// Finds the widest directory around the path that the user may watch, and checks that the history reaches back far
/// enough. An event needs the revision before its own for its `prevNode`.
async fn check(session: &mut Session, request: &Request) -> Result<(Path, pb::ResponseHeader), Error> {
    let path = &request.path;
    let mut revision = since(request).map_or(0, |since| since - 1);
    loop {
        let build = |depth| {
            let history = pb::RangeRequest { count_only: true, ..Keys::record(path).read(revision) };
            feed::with_permission(&path.ancestor(depth), txn::of([txn::read(history)]))
        };
        match session.read_in_scope(path, 0, build).await {
            Ok((depth, response)) => return Ok((path.ancestor(depth), response.header.unwrap_or_default())),
            Err(status) if status == status::FUTURE_REV && revision > 0 => revision = 0,
            Err(status) if status == status::COMPACTED => {
                return Err(cleared(session, request, revision).await?);
            }
            Err(status) => return Err(status.into()),
        }
    }
}

/// The error for a compacted revision. Only a watch tells where the history begins.
async fn cleared(session: &mut Session, request: &Request, start_revision: i64) -> Result<Error, Status> {
    let create =
        pb::WatchCreateRequest { key: request.path.record_key(), start_revision, ..Default::default() };
    let (_sender, mut responses) = session.watch(create).await?;
    let mut current = 0;
    loop {
        let response = responses.next(&mut session.holding).await?.ok_or(status::WATCH_CANCELED)?;
        let response = pb::WatchResponse::decode(response).map_err(Status::internal)?;
        current = response.header.map_or(0, |header| header.revision).max(current);
        if response.compact_revision > 0 {
            let (first, wanted) = (response.compact_revision + 1, request.wait_index);
            let cause = format!("the requested history has been cleared [{first}/{wanted}]");
            return Ok(error::INDEX_CLEARED.because(cause).at(current.max(response.compact_revision)));
        }
        if response.canceled {
            return Err(status::WATCH_CANCELED);
        }
    }
}

/// Keeps an event, and its charge, until the connection has written it.
struct SharedJson(Arc<Notice>);

impl AsRef<[u8]> for SharedJson {
    fn as_ref(&self) -> &[u8] {
        self.0.json.as_bytes()
    }
}

/// A waiting client.
struct Waiter {
    feeds: Arc<Feeds>,
    topic: Arc<Topic>,
    interest: Interest,
    /// A revision that the cluster is known to have reached.
    reached: i64,
    session: Session,
}

impl Waiter {
    /// A revision before which the history has no event for this client, if that is known without a replay.
    async fn next_event(&self) -> Option<i64> {
        if let Some(next) = self.session.cluster().next_event(&self.interest).await {
            return Some(next);
        }

        let (Interest { path, recursive, since }, mut session) = (&self.interest, self.session.fork());
        let request =
            NextEventRequest { path: path.as_bytes().to_vec(), recursive: *recursive, since: *since };
        if let Ok(next) =
            session.in_time(async |session| session.call(NEXT_EVENT_METHOD, &request).await).await
        {
            return Some(next);
        }

        // etcd lacks that method. But a node with an older record has not been written, nor removed with an ancestor.
        let lookup = session.in_time(async |session| Lookup::read(session, path, false).await).await.ok()?;
        let node = lookup.target.node.as_ref().filter(|node| !(*recursive && node.is_directory()))?;
        (node.has_record() && node.mod_revision < *since).then(|| lookup.revision() + 1)
    }

    fn advance(&mut self, next: i64) {
        self.interest.since = self.interest.since.max(next);
        self.reached = self.reached.max(next - 1);
    }

    /// Sends the next event, or all of them. Returns None if it has to give up.
    async fn send_events(&mut self, chunks: &Chunks, stream: bool) -> Option<()> {
        loop {
            if self.reached - self.interest.since > SHORT_REPLAY_REVISIONS
                && let Some(next) = Box::pin(self.next_event()).await
            {
                self.advance(next);
            }

            // A new feed never begins in the future, so that later clients can join it.
            let (since, first) = (self.interest.since, self.interest.since.min(self.reached + 1));
            let start = |feed| feed::start(self.session.fork(), feed);
            let mut reader = self.feeds.subscribe(&self.topic, self.interest.clone(), since, first, start);
            if reader.feed().is_idle() {
                reader.feed().state.store(first, Ordering::Relaxed);
            }

            let next = match poll_fn(|context| reader.peek(context.waker())).await {
                Err(next) => next.filter(|next| since.max(reader.feed().position()) >= *next)?,
                Ok(notice) => {
                    // The feed must not wait for this client's connection.
                    drop(reader);
                    assert!(notice.index >= since, "a client gets no event twice");
                    let holder = self.session.client.memory.holder();
                    // One event can wake thousands of clients, so none gets a copy.
                    let json = Bytes::from_owner(SharedJson(Arc::clone(&notice)));
                    response::send(chunks, &json, |part| json.slice_ref(part), holder).await?;
                    if !stream {
                        return Some(());
                    }
                    notice.index + 1
                }
            };
            self.advance(next);
        }
    }
}
