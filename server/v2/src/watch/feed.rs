//! The task of a feed: follows a v3 watch, and opens it again where it broke off.
//!
//! The watch begins one revision before the first event. The cluster then refuses it unless it still has the previous
//! nodes too.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use prost::Message;
use tokio::task::AbortHandle;
use tokio::time::sleep;
use trilith_net::feed::{Feed, Limits};
use trilith_net::grpc::client::{Sender, unavailable};
use trilith_proto::etcdserverpb as pb;
use trilith_rpc::status::{self, Status};

use super::revision::Revision;
use super::topic::{Notice, SHORT_REPLAY_REVISIONS, Topic};
use crate::error::is_unauthorized;
use crate::event::Event;
use crate::lookup::has_expired_ancestor;
use crate::path::Path;
use crate::record::Action;
use crate::session::{Responses, Session};
use crate::txn::{self, Keys};

/// A feed without clients stays open for one or two of these, so that the next request of a long poll finds it.
const LINGER_TIME: Duration = Duration::from_secs(2);
const REOPEN_PAUSE: Duration = Duration::from_millis(200);
/// The memory of a feed's recent events.
const RECENT_BYTES_MAX: usize = 512 << 10;

/// Makes a transaction need the permission to read a subtree. Its failure branch is checked, but never runs.
pub(super) fn with_permission(scope: &Path, txn: pb::TxnRequest) -> pb::TxnRequest {
    pb::TxnRequest { failure: vec![txn::read(Keys::subtree(scope).read(0))], ..txn }
}

/// Starts the task of a feed. It replays the history no faster than its clients take the events.
pub(super) fn start(session: Session, feed: Arc<Feed<Topic>>) -> AbortHandle {
    assert!(session.fingerprint() == feed.topic.fingerprint, "a feed has the credentials of its clients");
    let task = tokio::task::spawn_local(async move {
        let stopped = session.client.stop.wait_owned();
        let linger = async {
            loop {
                sleep(LINGER_TIME).await;
                feed.close_if_unused();
            }
        };
        tokio::select! {
            () = Box::pin(Follower { session, feed: &feed, unneeded: 0 }.run()) => {}
            () = linger => {}
            () = stopped => feed.close(None),
        }
    });
    task.abort_handle()
}

struct Follower<'a> {
    session: Session,
    feed: &'a Feed<Topic>,
    /// The revisions in a row that the feed has replayed on its way to the first one that is needed.
    unneeded: i64,
}

impl Follower<'_> {
    /// Returns when it has closed the feed.
    async fn run(mut self) {
        loop {
            match self.follow().await {
                Ok(next) => return self.feed.close(Some(next)),
                Err(status) if is_unauthorized(&status) => return self.feed.close(None),
                Err(status) => {
                    log::debug!(error:% = status; "the watch of v2 clients has ended; opening another")
                }
            }
            self.session.holding.clear();
            sleep(REOPEN_PAUSE).await;
        }
    }

    async fn open(&mut self) -> Result<(Sender, Responses), Status> {
        let (scope, start_revision) = (&self.feed.topic.scope, self.feed.position() - 1);
        let opening = self.session.in_time(async |session| {
            // Renews a stale token, and tells a revoked permission from other failures.
            session.txn(&with_permission(scope, pb::TxnRequest::default())).await?;
            let Keys(key, range_end) = Keys::subtree(scope);
            let (prev_kv, fragment, progress_notify) = (true, true, true);
            let create = pb::WatchCreateRequest { key, range_end, start_revision, ..Default::default() };
            session.watch(pb::WatchCreateRequest { prev_kv, fragment, progress_notify, ..create }).await
        });
        opening.await
    }

    /// Follows one watch. Returns the index from which another feed can continue, if this one must close.
    async fn follow(&mut self) -> Result<i64, Status> {
        let (_sender, mut responses) = self.open().await?;
        let mut current: Option<Revision> = None;
        loop {
            self.session.holding.clear();
            self.feed.demand().await;
            let response = match responses.next(&mut self.session.holding).await {
                // No watch can pass a response that exceeds the limit.
                Err(status) if status.code == status::Code::OutOfRange => return Ok(i64::MAX),
                response => response?.ok_or(status::WATCH_CANCELED)?,
            };
            let response = pb::WatchResponse::decode(response).map_err(Status::internal)?;
            if response.compact_revision > 0 {
                return Ok(response.compact_revision + 1);
            }
            if response.canceled {
                return Err(unavailable(response.cancel_reason));
            }

            for change in &response.events {
                let number = change.kv.as_ref().map_or(0, |kv| kv.mod_revision);
                if let Some(next) = self.publish(current.take_if(|current| current.number != number)).await? {
                    return Ok(next);
                }
                if number >= self.feed.position() {
                    current.get_or_insert_with(|| Revision::new(number)).add(change);
                }
            }
            // A fragment may end within a revision.
            if let Some(next) = self.publish(current.take_if(|_| !response.fragment)).await? {
                return Ok(next);
            }

            if response.events.is_empty() && !response.created {
                let next = response.header.map_or(0, |header| header.revision) + 1;
                self.advance(next.max(self.feed.position()), None);
            }
        }
    }

    /// Passes a complete revision to the feed. Returns an index if the feed must close, as [`Follower::follow`] does.
    async fn publish(&mut self, revision: Option<Revision>) -> Result<Option<i64>, Status> {
        let Some(revision) = revision else { return Ok(None) };
        // Other requests must not wait for the memory of a feed that rests.
        if self.session.holding.is_overflowing() && self.feed.is_idle() {
            return Ok(Some(self.feed.position()));
        }
        self.feed.demand().await;

        let after = revision.number + 1;
        if revision.is_compacted {
            return Ok(Some(after));
        }
        let mut event = revision.into_event();
        if let Some(Event { action: Action::Expire, node, index, .. }) = &event {
            // A node that has gone with its directory does not expire again.
            let scope = &self.feed.topic.scope;
            let check = self
                .session
                .in_time(async |session| has_expired_ancestor(session, scope, &node.path, *index).await);
            match check.await {
                Err(status) if status == status::COMPACTED => return Ok(Some(after)),
                Err(status) => return Err(status),
                Ok(true) => event = None,
                Ok(false) => {}
            }
        }

        self.advance(after, event);
        Ok(None)
    }

    fn advance(&mut self, next: i64, event: Option<Event>) {
        self.feed.publish(next, event.map(|event| self.notice(event)));
        self.feed.close_if_caught_up(Some(next));

        // A new feed skips a long backlog. The position alone does not show one, since v3 writes take revisions too.
        self.unneeded = if next < self.feed.state.load(Ordering::Relaxed) { self.unneeded + 1 } else { 0 };
        if self.unneeded > SHORT_REPLAY_REVISIONS {
            self.feed.close(Some(next));
        }
    }

    fn notice(&self, event: Event) -> (Notice, usize, Limits) {
        let removes_directory = event.action.removes() && event.node.is_directory();
        let (mut json, index) = (event.to_json(true), event.index);
        json.shrink_to_fit();
        let path = event.node.path;
        let bytes = size_of::<Notice>() + path.as_bytes().len() + json.capacity();

        let memory = &self.session.client.memory;
        let budget = memory.holder().budget();
        let read_bytes = if budget.used() + bytes <= memory.lasting_limit() { RECENT_BYTES_MAX } else { 0 };
        let limits = Limits { read_bytes, unread_bytes: None };
        (Notice { index, path, removes_directory, json, _memory: budget.charge(bytes) }, bytes, limits)
    }
}
