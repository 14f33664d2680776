//! `lock` and `elect`: distributed locks and leader elections, with the same keys as etcd's client library.
//!
//! Each contender writes a key below the name of the lock or election. The oldest key holds the lock or leads. The key
//! has a lease, which is renewed while the command runs, so a crashed process loses its key.
//!
//! A contender waits without a time limit, even while the cluster is unavailable. The wait ends early only if the
//! lease expires, the server refuses a request, or a signal arrives. After a signal, the contender deletes its key.

use bytes::Bytes;
use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::process::Stdio;

use trilith_proto::etcdserverpb as pb;
use trilith_proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use trilith_proto::etcdserverpb::range_request::{SortOrder, SortTarget};
use trilith_proto::etcdserverpb::request_op::Request as Op;
use trilith_proto::etcdserverpb::watch_create_request::FilterType;
use trilith_proto::mvccpb::KeyValue;
use trilith_proto::mvccpb::event::EventType;

use super::{Session, exec, lease};
use crate::client::{Client, Watcher, status_failure};
use crate::exit::Failure;
use crate::key_range::prefix_range;
use crate::print::Answer;
use crate::signals::Signals;

/// The lease's TTL in seconds, unless `--ttl` is set: how long the key outlives a killed process.
const SESSION_TTL_SECONDS: i64 = 60;

pub(super) async fn lock(session: &Session) -> Result<(), Failure> {
    let Some((name, command)) = session.args().split_first() else {
        let usage = "lock takes a lock name argument and an optional command to execute";
        return Err(Failure::bad_args(usage));
    };
    let ttl = Some(session.flags.int("ttl")).filter(|ttl| *ttl > 0).unwrap_or(SESSION_TTL_SECONDS);
    let mut contender = Contender::new(session, name, ttl, Bytes::new()).await?;
    let own = contender.acquire("mutex: session is expired").await?;
    if command.is_empty() {
        session.print(&Answer::Get(&own))?;
        return contender.hold("session expired").await;
    }
    let revision = own.header.map_or(0, |header| header.revision);
    let done = {
        // Keeps the command running even if the lease expires: killing it halfway could do more harm.
        let renewed = async {
            let _ = lease::keep_renewing(session, contender.lease, &|_| Ok(())).await;
            std::future::pending::<()>().await;
        };
        tokio::select! {
            done = execute(command, &contender.key, revision) => done,
            () = renewed => Ok(()),
        }
    };
    let released = contender.release().await;
    done.and(released)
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

/// This process's key below the name of a lock or an election.
struct Contender<'a> {
    session: &'a Session,
    client: Client,
    signals: Signals,
    name: Bytes,
    lease: i64,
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
        let signals = Signals::new()?;
        let client = session.connect().await?;
        let granted = client.call(client.lease().lease_grant(pb::LeaseGrantRequest { ttl, id: 0 })).await;
        let lease = granted.map_err(Failure::error)?.id;
        let key = Bytes::from([name, format!("/{lease:x}").as_bytes()].concat());
        let put = pb::PutRequest { key: key.clone(), value, lease, ..Default::default() };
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
        let session = self.session;
        let waiting = wait_for_older_keys(&self.client, &self.name, self.revision);
        let outcome = tokio::select! {
            outcome = waiting => outcome,
            _ = lease::keep_renewing(session, self.lease, &|_| Ok(())) => Err(Failure::error(expired)),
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
            _ = lease::keep_renewing(self.session, self.lease, &|_| Ok(())) => return Err(Failure::error(expired)),
        }
        self.release().await
    }

    async fn release(&self) -> Result<(), Failure> {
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
        client.call(client.kv().txn(txn)).await.map(drop).map_err(Failure::error)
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
    let mut signals = Signals::new()?;
    // Fails after the usual timeout if there is no cluster. Later requests are repeated without a limit.
    let client = session.connect().await?.retry_forever();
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

/// Runs the command that the lock protects. Environment variables tell it the key and revision of the lock. Returns
/// its exit code as an error.
async fn execute(command: &[Vec<u8>], key: &[u8], revision: i64) -> Result<(), Failure> {
    let words: Vec<_> = command.iter().cloned().map(OsString::from_vec).collect();
    let Some((program, args)) = words.split_first() else { return Ok(()) };
    let mut command = std::process::Command::new(program);
    command
        .args(args)
        .stdin(Stdio::null())
        .env("ETCD_LOCK_KEY", OsStr::from_bytes(key))
        .env("ETCD_LOCK_REV", revision.to_string());
    exec::run(command).await
}
