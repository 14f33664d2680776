//! Carries out a write: reads the path, plans a transaction, and starts over if its comparisons fail.
//!
//! A transaction whose outcome is unknown is never repeated. Each lease holds one key. It is revoked once that key
//! has been replaced or deleted, or is known not to have been written.

use std::hash::{BuildHasher, RandomState};
use std::time::Duration;

use tokio::sync::Mutex;
use tokio::time::Instant;
use trilith_proto::etcdserverpb as pb;
use trilith_rpc::status::{self, Status};

use crate::error::{self, Error, had_no_effect};
use crate::event::Event;
use crate::list;
use crate::lookup::Lookup;
use crate::plan::{self, Attempt, Plan};
use crate::record::{Action, Node, now};
use crate::request::Request;
use crate::session::Session;
use crate::timers::Timers;
use crate::txn;

/// The number of queues, among which the paths are divided.
const QUEUES: usize = 1024;
/// A deletion key lasts this long if its lease cannot be revoked.
const DELETION_TTL_SECONDS: u64 = 10;

/// Lets the writes to a path that would conflict take turns within this process.
#[derive(Debug)]
pub(crate) struct Queues {
    hasher: RandomState,
    locks: Vec<Mutex<()>>,
}

impl Default for Queues {
    fn default() -> Queues {
        Queues { hasher: RandomState::new(), locks: (0..QUEUES).map(|_| Mutex::new(())).collect() }
    }
}

impl Queues {
    fn of(&self, request: &Request) -> Option<&Mutex<()>> {
        let conflicts = request.is_post
            || request.refresh
            || matches!(request.action, Action::Update | Action::CompareAndSwap);
        conflicts.then(|| &self.locks[self.hasher.hash_one(&request.path) as usize % QUEUES])
    }
}

/// A lease that a write has been granted.
#[derive(Debug, Clone, Copy)]
struct Lease {
    id: i64,
    /// The time before the grant, so that the lease ends no earlier than the client is told.
    time: u64,
    /// When the TTL ends.
    deadline: Instant,
    /// Whether the cluster has raised the TTL to its minimum.
    is_raised: bool,
}

/// The state of a write between its attempts.
pub(crate) struct Write<'a> {
    request: &'a Request,
    timers: &'a Timers,
    /// A lease that surely holds no key.
    spare: Option<Lease>,
    conflicts: u32,
    depth_min: usize,
}

impl<'a> Write<'a> {
    pub(crate) fn new(request: &'a Request, timers: &'a Timers) -> Write<'a> {
        Write { request, timers, spare: None, conflicts: 0, depth_min: 0 }
    }

    /// With `times_all`, any TTL gets a timer, because the members may not carry it through an election.
    pub(crate) async fn run(
        mut self,
        session: &mut Session,
        queues: &Queues,
        times_all: bool,
    ) -> Result<(pb::ResponseHeader, Event), Error> {
        let attempts = session.in_time(async |session| {
            let _turn = match queues.of(self.request) {
                Some(queue) => Some(queue.lock().await),
                None => None,
            };
            loop {
                session.holding.clear();
                if let Some(done) = self.attempt(session).await? {
                    return Ok::<_, Error>(done);
                }
            }
        });
        let outcome = attempts.await;
        if let Some(spare) = self.spare {
            revoke_later(session, spare.id);
        }

        let (header, event, lease) = outcome?;
        self.timers.cancel(&event.node.path);
        match lease {
            // The watchers get the deletion key from the history. If this fails, the key expires.
            Some(lease) if event.action.removes() => {
                let _ = session.fork().in_time(async |session| session.revoke(lease.id).await).await;
            }
            Some(lease) if times_all || lease.is_raised || event.node.is_directory() => {
                self.timers.expire(session, &event.node, lease.deadline);
            }
            _ => {}
        }
        Ok((header, event))
    }

    /// Returns None if nothing has been written, and the write must start over.
    async fn attempt(
        &mut self,
        session: &mut Session,
    ) -> Result<Option<(pb::ResponseHeader, Event, Option<Lease>)>, Error> {
        let request = self.request;
        let lookup = Lookup::read(session, &request.path, true).await?;
        let existing = plan::check(request, &lookup)?;
        if let Some(expired) = &lookup.expired {
            session.txn(&txn::purge(expired)).await?;
            return Ok(None);
        }

        let needs_empty = request.action == Action::Delete
            && !request.recursive
            && existing.is_some_and(Node::is_directory);
        if needs_empty && lookup.has_children {
            match list::is_empty(session, &request.path, lookup.revision()).await {
                Ok(true) => {}
                Ok(false) => return Err(lookup.error(error::DIRECTORY_NOT_EMPTY, &request.path)),
                Err(status) if status == status::COMPACTED => return Ok(None),
                Err(status) => return Err(status.into()),
            }
        }

        let lease = self.lease(session, existing).await?;
        assert!(request.action.removes() || lease.is_some() == request.ttl.is_some(), "a TTL is a lease");
        let (id, time) = lease.map_or_else(|| (0, now()), |lease| (lease.id, lease.time));
        let (conflicts, depth_min) = (self.conflicts, self.depth_min);
        let plan =
            Attempt { request, lookup: &lookup, lease: id, time, conflicts, depth_min }.plan(existing)?;
        let Some(response) = self.commit(session, &plan, lease).await? else { return Ok(None) };
        assert!(lease.is_none() || self.spare.is_none(), "a lease that holds a key is not revoked as unused");

        let header = response.header.unwrap_or_default();
        let record = txn::results(response).next().and_then(|kvs| kvs.into_iter().next());
        let previous = record.map(|kv| Node::decode(plan.node.path.clone(), &kv));
        if let Some(lease) = previous.as_ref().and_then(Node::own_lease) {
            revoke_later(session, lease);
        }

        let event = match request.action {
            action if action.removes() => {
                Event::of_removal(action, previous.unwrap_or(plan.node), header.revision, Some(time))
            }
            action => Event::of_write(action, Node { mod_revision: header.revision, ..plan.node }, previous),
        };
        Ok(Some((header, event, lease)))
    }

    /// Sends the transaction. Returns None if it has had no effect, and another attempt may succeed.
    async fn commit(
        &mut self,
        session: &mut Session,
        plan: &Plan,
        lease: Option<Lease>,
    ) -> Result<Option<pb::TxnResponse>, Status> {
        // From here on the lease may hold the key, even if the call fails or is canceled.
        let unused = self.spare.take().filter(|_| lease.is_none());
        self.spare = unused;

        match session.txn(&plan.txn).await {
            Ok(response) if response.succeeded => return Ok(Some(response)),
            Ok(_) => self.conflicts = self.conflicts.saturating_add(1),
            Err(status) if status == status::LEASE_NOT_FOUND => return Ok(None),
            Err(status) => match plan.created_depth {
                Some(depth) if status == status::PERMISSION_DENIED => self.depth_min = depth + 1,
                _ => {
                    self.spare = lease.filter(|_| had_no_effect(&status)).or(unused);
                    return Err(status);
                }
            },
        }
        self.spare = lease.or(unused);
        Ok(None)
    }

    /// The lease for the record or the deletion key, if the write needs one. It is also the spare one.
    async fn lease(
        &mut self,
        session: &mut Session,
        existing: Option<&Node>,
    ) -> Result<Option<Lease>, Status> {
        let removed = existing.filter(|_| self.request.action.removes());
        let ttl = match removed {
            Some(node) => plan::needs_deletion_key(self.request, node).then_some(DELETION_TTL_SECONDS),
            None => self.request.ttl,
        };
        let Some(ttl) = ttl else { return Ok(None) };
        if self.spare.is_some() {
            return Ok(self.spare);
        }

        let (time, deadline) = (now(), Instant::now() + Duration::from_secs(ttl));
        let request = pb::LeaseGrantRequest { id: 0, ttl: ttl.cast_signed() };
        let granted: pb::LeaseGrantResponse =
            match session.call("/etcdserverpb.Lease/LeaseGrant", &request).await {
                // Freeing space matters more than the action that watchers see.
                Err(status) if status == status::NO_SPACE && removed.is_some() => return Ok(None),
                granted => granted?,
            };
        self.spare = Some(Lease { id: granted.id, time, deadline, is_raised: granted.ttl > request.ttl });
        Ok(self.spare)
    }
}

/// Revokes a lease without keys in the background. If that fails, the lease expires.
fn revoke_later(session: &Session, lease: i64) {
    let mut session = session.fork();
    tokio::task::spawn_local(
        async move { session.in_time(async |session| session.revoke(lease).await).await },
    );
}
