//! `lock` and `elect`: distributed locks and leader elections, with the same keys as etcd's client library.
//!
//! Each contender writes a key below the name of the lock or election. The oldest key holds the lock or leads. The key
//! has a lease, which is renewed while the command runs, so a crashed process loses its key.
//!
//! A contender waits without a time limit, even while the cluster is unavailable. The wait ends early only if the
//! lease expires, the server refuses a request, or a signal arrives. After a signal, the contender deletes its key.

use std::cell::Cell;
use std::ffi::OsStr;
use std::future::pending;
use std::os::unix::ffi::OsStrExt;
use std::process::{Command, Stdio};
use std::time::Duration;

use bytes::Bytes;
use tokio::signal::unix::SignalKind;
use tokio::time::{Instant, timeout};
use trilith_proto::etcdserverpb as pb;
use trilith_proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use trilith_proto::etcdserverpb::range_request::{SortOrder, SortTarget};
use trilith_proto::etcdserverpb::request_op::Request as Op;
use trilith_proto::etcdserverpb::watch_create_request::FilterType;
use trilith_proto::mvccpb::KeyValue;
use trilith_proto::mvccpb::event::EventType;

use super::exec::Child;
use super::{Session, lease};
use crate::client::{Client, Watcher, status_failure};
use crate::exit::Failure;
use crate::key_range::prefix_range;
use crate::print::Answer;
use crate::signals::Signals;
use crate::terminal::print_err;

/// The lease's TTL in seconds, unless `--ttl` is set: how long the key outlives a killed process.
const SESSION_TTL_SECONDS: i64 = 60;
const LOCK_LOST: &str =
    "session expired: the lock's lease ended while the command ran, so another holder may have run";

pub(super) async fn lock(session: &Session) -> Result<(), Failure> {
    let Some((name, command)) = session.args().split_first() else {
        let usage = "lock takes a lock name argument and an optional command to execute";
        return Err(Failure::bad_args(usage));
    };
    let ttl = Some(session.flags.int("ttl")).filter(|ttl| *ttl > 0).unwrap_or(SESSION_TTL_SECONDS);
    let mut contender = Contender::new(session, name, ttl, Bytes::new()).await?;
    let own = contender.acquire("mutex: session is expired").await?;
    let Some((program, args)) = command.split_first() else {
        session.print(&Answer::Get(&own))?;
        return contender.hold("session expired").await;
    };

    let mut command = Command::new(OsStr::from_bytes(program));
    command
        .args(args.iter().map(|arg| OsStr::from_bytes(arg)))
        .stdin(Stdio::null())
        .env("ETCD_LOCK_KEY", OsStr::from_bytes(&contender.key))
        .env("ETCD_LOCK_REV", own.header.map_or(0, |header| header.revision).to_string());
    Box::pin(contender.protect(command, watch_after(&own.header))).await
}

pub(super) async fn elect(session: &Session) -> Result<(), Failure> {
    match (session.args(), session.flags.bool("listen")) {
        ([name], true) => observe(session, name).await,
        ([name, value], false) => {
            let value = Bytes::copy_from_slice(value);
            let mut contender = Contender::new(session, name, SESSION_TTL_SECONDS, value).await?;
            let own = contender.acquire("elect: session expired").await?;
            session.print(&Answer::Get(&own))?;
            contender.hold("elect: session expired").await
        }
        ([_], false) => Err(Failure::bad_args("no proposal argument but -l not set")),
        ([_, _], true) => Err(Failure::bad_args("proposal given but -l is set")),
        _ => {
            let usage = "elect takes one election name argument and an optional proposal argument";
            Err(Failure::bad_args(usage))
        }
    }
}

/// The lease of a contender's key.
struct Lease<'a> {
    session: &'a Session,
    id: i64,
    /// When the lease ends without a further renewal.
    expiry: Cell<Instant>,
}

impl Lease<'_> {
    fn extend(&self, ttl: i64) {
        self.expiry.set(Instant::now() + Duration::from_secs(ttl.clamp(0, u32::MAX.into()).unsigned_abs()));
    }

    /// Returns when the lease has ended, or can no longer be renewed.
    async fn keep_renewing(&self) {
        let on_renewal = |answer: &pb::LeaseKeepAliveResponse| {
            self.extend(answer.ttl);
            Ok(())
        };
        // The lease is lost after an error too.
        let _ = lease::keep_renewing(self.session, self.id, self.expiry.get(), &on_renewal).await;
    }

    /// Whether the cluster confirms that the lease has ended.
    async fn has_ended(&self, client: &Client) -> bool {
        let (mut service, request) =
            (client.lease(), pb::LeaseTimeToLiveRequest { id: self.id, keys: false });
        let answer = timeout(self.session.config.command_timeout, service.lease_time_to_live(request)).await;
        matches!(answer, Ok(Ok(answer)) if answer.get_ref().ttl < 0)
    }
}

/// This process's key below the name of a lock or an election.
struct Contender<'a> {
    session: &'a Session,
    client: Client,
    signals: Signals,
    name: Bytes,
    lease: Lease<'a>,
    key: Bytes,
    /// The create revision of the key.
    revision: i64,
}

impl<'a> Contender<'a> {
    async fn new(
        session: &'a Session,
        name: &[u8],
        ttl: i64,
        value: Bytes,
    ) -> Result<Contender<'a>, Failure> {
        let client = session.connect().await?;

        let granted = client.call(client.lease().lease_grant(pb::LeaseGrantRequest { ttl, id: 0 })).await;
        let granted = granted.map_err(Failure::error)?;
        let lease = Lease { session, id: granted.id, expiry: Cell::new(Instant::now()) };
        lease.extend(granted.ttl);

        // Until the key exists there is nothing to clean up, so a signal does not have to wait for the cluster.
        let signals = Signals::new()?;
        let key = Bytes::from([name, format!("/{:x}", lease.id).as_bytes()].concat());
        let put = pb::PutRequest { key: key.clone(), value, lease: lease.id, ..Default::default() };
        let put = client.call(client.kv().put(put)).await.map_err(Failure::error)?;
        let revision = put.header.map_or(0, |header| header.revision);

        Ok(Contender {
            session,
            client: client.retry_forever(),
            signals,
            name: Bytes::copy_from_slice(name),
            lease,
            key,
            revision,
        })
    }

    /// Waits until this key is the oldest one. Returns the key.
    async fn acquire(&mut self, expired: &str) -> Result<pb::RangeResponse, Failure> {
        let waiting = wait_for_older_keys(&self.client, &self.name, self.revision);
        let outcome = tokio::select! {
            outcome = waiting => outcome,
            () = self.lease.keep_renewing() => Err(Failure::error(expired)),
            _ = self.signals.recv() => Err(Failure::error("context canceled")),
        };
        if let Err(failure) = outcome {
            // Can be ignored if it fails: the key also disappears when the lease expires.
            let _ = self.release().await;
            return Err(failure);
        }
        let own = pb::RangeRequest { key: self.key.clone(), ..Default::default() };
        let own = read(&self.client, &own).await?;
        if own.kvs.is_empty() { Err(Failure::error(expired)) } else { Ok(own) }
    }

    /// Keeps the key until a signal arrives, then deletes it.
    async fn hold(mut self, expired: &str) -> Result<(), Failure> {
        tokio::select! {
            _ = self.signals.recv() => {}
            () = self.lease.keep_renewing() => return Err(Failure::error(expired)),
        }
        self.release().await.map(drop)
    }

    /// Keeps the key until a command ends, then deletes it. Fails if the lease ends first, and stops the command.
    /// `since_acquired` is a watch request from the revision at which the lock was acquired.
    async fn protect(
        mut self,
        command: Command,
        since_acquired: pb::WatchCreateRequest,
    ) -> Result<(), Failure> {
        let mut child = match Child::spawn(command) {
            Ok(child) => child,
            Err(failure) => {
                // Can be ignored if it fails: the key also disappears when the lease expires.
                let _ = self.release().await;
                return Err(failure);
            }
        };

        // The next holder starts as soon as the key is deleted, which may be long before the next renewal. A deleted
        // key alone is no loss, because the command itself may delete a prefix.
        let deletion = pb::WatchCreateRequest {
            key: self.key.clone(),
            filters: vec![FilterType::Noput.into()],
            ..since_acquired
        };
        let revoked = async {
            // If the watch fails, the renewals still notice the end of the lease.
            let _ = watch(&self.client, deletion).next().await;
            if !self.lease.has_ended(&self.client).await {
                pending::<()>().await;
            }
        };
        let done = tokio::select! {
            done = wait_for_command(&mut child, &mut self.signals) => Some(done),
            () = self.lease.keep_renewing() => None,
            () = revoked => None,
        };

        let Some(done) = done else {
            print_err(format_args!(
                "the lock's lease has expired or was revoked; sending SIGTERM to the command"
            ));
            child.terminate();
            // The loss matters more than the command's exit code.
            let _ = wait_for_command(&mut child, &mut self.signals).await;
            return Err(Failure::error(LOCK_LOST));
        };
        let released = self.release().await;
        if released == Ok(false) && self.lease.has_ended(&self.client).await {
            return Err(Failure::error(LOCK_LOST));
        }
        done.and(released.map(drop))
    }

    /// Deletes the key. Returns whether it still existed.
    async fn release(&self) -> Result<bool, Failure> {
        let compare = pb::Compare {
            key: self.key.clone(),
            target: CompareTarget::Create.into(),
            result: CompareResult::Equal.into(),
            target_union: Some(TargetUnion::CreateRevision(self.revision)),
            ..Default::default()
        };
        let delete = pb::DeleteRangeRequest { key: self.key.clone(), ..Default::default() };
        let delete = pb::RequestOp { request: Some(Op::RequestDeleteRange(delete)) };
        let txn = pb::TxnRequest { compare: vec![compare], success: vec![delete], failure: vec![] };
        let client = self.session.config.connect(self.session.config.deadline()).await?;
        client.call(client.kv().txn(txn)).await.map(|answer| answer.succeeded).map_err(Failure::error)
    }
}

/// A request for the keys below a name, limited to the first one by create revision.
fn first_key_request(name: &[u8]) -> pb::RangeRequest {
    let (key, range_end) = prefix_range(Bytes::from([name, b"/"].concat()));
    pb::RangeRequest {
        key,
        range_end,
        limit: 1,
        sort_target: SortTarget::Create.into(),
        ..Default::default()
    }
}

/// Waits until no key below a name is older than a create revision.
async fn wait_for_older_keys(client: &Client, name: &[u8], revision: i64) -> Result<(), Failure> {
    let older = pb::RangeRequest {
        sort_order: SortOrder::Descend.into(),
        max_create_revision: revision - 1,
        keys_only: true,
        ..first_key_request(name)
    };
    loop {
        let found = read(client, &older).await?;
        let Some(next) = found.kvs.first() else { return Ok(()) };
        let deletion = pb::WatchCreateRequest {
            key: next.key.clone(),
            filters: vec![FilterType::Noput.into()],
            ..watch_after(&found.header)
        };
        // Reads the keys again after a deletion, and also if a compaction has cancelled the watch.
        watch(client, deletion).next().await.map_err(status_failure)?;
    }
}

/// Prints the current leader's key and each new value of it, until a signal arrives.
async fn observe(session: &Session, name: &[u8]) -> Result<(), Failure> {
    // Fails after the usual timeout if there is no cluster. Later requests are repeated without a limit.
    let client = session.connect().await?.retry_forever();
    let mut signals = Signals::new()?;
    tokio::select! {
        outcome = follow(session, &client, name) => outcome,
        _ = signals.recv() => Ok(()),
    }
}

async fn follow(session: &Session, client: &Client, name: &[u8]) -> Result<(), Failure> {
    let mut printed_revision = 0;
    let mut show = |header: Option<pb::ResponseHeader>, kv: KeyValue| {
        if kv.mod_revision <= printed_revision {
            return Ok(());
        }
        printed_revision = kv.mod_revision;
        session.print(&Answer::Get(&pb::RangeResponse { header, kvs: vec![kv], ..Default::default() }))
    };

    let oldest = pb::RangeRequest { sort_order: SortOrder::Ascend.into(), ..first_key_request(name) };
    loop {
        let found = read(client, &oldest).await?;
        let Some(leader) = found.kvs.into_iter().next() else {
            let first = pb::WatchCreateRequest {
                key: oldest.key.clone(),
                range_end: oldest.range_end.clone(),
                filters: vec![FilterType::Nodelete.into()],
                ..watch_after(&found.header)
            };
            watch(client, first).next().await.map_err(status_failure)?;
            continue;
        };

        // Prints each new value of the leader, until its key is deleted or the watch is cancelled.
        let leader_changes = pb::WatchCreateRequest { key: leader.key.clone(), ..watch_after(&found.header) };
        show(found.header, leader)?;
        let mut events = watch(client, leader_changes);
        'leader: while let (answer, _) = events.next().await.map_err(status_failure)?
            && !answer.canceled
        {
            for event in answer.events {
                match event.kv {
                    Some(kv) if event.r#type == i32::from(EventType::Put) => show(answer.header, kv)?,
                    _ => break 'leader,
                }
            }
        }
    }
}

/// Creates a request for a watch that continues after the revision of a read.
fn watch_after(header: &Option<pb::ResponseHeader>) -> pb::WatchCreateRequest {
    let start_revision = header.as_ref().map_or(0, |header| header.revision + 1);
    pb::WatchCreateRequest { start_revision, ..Default::default() }
}

fn watch(client: &Client, request: pb::WatchCreateRequest) -> Watcher {
    let mut watcher = Watcher::new(client.clone());
    watcher.add(request);
    watcher
}

async fn read(client: &Client, request: &pb::RangeRequest) -> Result<pb::RangeResponse, Failure> {
    Ok(client.kv().range(request.clone()).await.map_err(status_failure)?.into_inner())
}

/// Waits for a command, and passes SIGTERM on to it. A terminal sends its SIGINT to the command by itself.
async fn wait_for_command(child: &mut Child, signals: &mut Signals) -> Result<(), Failure> {
    loop {
        tokio::select! {
            done = child.wait() => return done,
            signal = signals.recv() => {
                if signal == SignalKind::terminate() {
                    child.terminate();
                }
            }
        }
    }
}
