//! A single member: first start, restarts, checkpoints, membership, status, hashes and shutdown.

use std::path::Path;
use std::pin::pin;
use std::task::Poll;
use std::time::Duration;

use trilith_disk::Disk;
use trilith_disk::sim::SimDisk;
use trilith_member::config::{Config, Join, Peer};
use trilith_member::core::{Core, PeerEvent};
use trilith_member::error::Fatal;
use trilith_member::maintenance::{Job, JobKind};
use trilith_member::service;
use trilith_proto::etcdserverpb as pb;
use trilith_proto::etcdserverpb::request_op::Request as Op;
use trilith_proto::raftpb::{Message, MessageType};
use trilith_rpc::status;

use crate::harness::{TestNode, config};
use crate::messages::{decode, delete, get, get_range, op, op_delete, op_put, put, revision_of, txn};

fn members(node: &mut TestNode) -> pb::MemberListResponse {
    let handle = node.handle.clone();
    let request = pb::MemberListRequest { linearizable: true };
    decode(node.run(async move { service::cluster::member_list(&handle, request).await }).unwrap())
}

fn status_of(node: &mut TestNode) -> pb::StatusResponse {
    let handle = node.handle.clone();
    decode(
        node.run(async move { service::maintenance::status(&handle, pb::StatusRequest {}).await }).unwrap(),
    )
}

fn hash_kv(node: &mut TestNode, revision: i64) -> Result<pb::HashKvResponse, status::Status> {
    let handle = node.handle.clone();
    let request = pb::HashKvRequest { revision };
    node.run(async move { service::maintenance::hash_kv(&handle, request).await }).map(decode)
}

fn hash(node: &mut TestNode) -> u32 {
    let handle = node.handle.clone();
    let call = async move { service::maintenance::hash(&handle, pb::HashRequest {}).await };
    decode::<pb::HashResponse>(node.run(call).unwrap()).hash
}

#[test]
fn m13_x6_list_and_status_of_a_new_member() {
    let mut node = TestNode::new();
    for kill in [false, true] {
        let list = members(&mut node);
        let header = list.header.unwrap();
        assert_eq!((header.revision, header.member_id), (0, 0x8e9e_05c5_2164_694d), "H4");
        let [member] = list.members.as_slice() else { panic!("one member") };
        assert_eq!(
            (member.id, member.name.as_str(), member.is_learner),
            (header.member_id, "default", false)
        );
        assert_eq!(member.peer_ur_ls, ["http://localhost:2380"]);
        assert_eq!(member.client_ur_ls, ["http://localhost:2379"]);

        let status = status_of(&mut node);
        assert_eq!((status.version.as_str(), status.storage_version.as_str()), ("3.7.4", "3.7.0"));
        assert_eq!((status.leader, status.errors.len(), status.is_learner), (member.id, 0, false));
        assert_eq!(status.raft_index, status.raft_applied_index);
        assert!(status.raft_index >= 4 && status.raft_term >= 2);
        assert!(status.downgrade_info.is_some() && status.db_size_quota == 2 << 30);
        assert!(status.db_size_in_use <= status.db_size);
        node = if kill { node.kill() } else { node.restart() };
    }
}

#[test]
fn large_reads_in_transactions_are_applied_one_per_step() {
    let mut node = TestNode::new();
    for key in ["a", "b"] {
        node.put(key, &"x".repeat(600_000));
    }
    let reads = || txn(vec![op_put("count", ""), op(Op::RequestRange(get_range("a", "c")))], vec![]);
    let handle = node.handle.clone();
    let mut calls: Vec<_> = (0..4).map(|_| Box::pin(service::kv::txn(&handle, reads()))).collect();
    assert!(calls.iter_mut().all(|call| node.poll(call.as_mut()).is_none()));
    while node.revision() < 7 {
        let before = node.revision();
        node.step().unwrap();
        assert!(node.revision() <= before + 1, "at most one response per step");
        if node.revision() == 4 && calls.len() == 4 {
            assert_eq!(node.core.deadline(), node.now, "the next step follows at once");
            // The caller disconnects, but the entry is applied all the same.
            calls.pop();
        }
    }
    assert_eq!(calls.into_iter().filter_map(|call| node.run(call).ok()).count(), 3);
    assert_eq!(node.range(get("count")).unwrap().kvs[0].version, 4);
}

#[test]
fn a_key_deleted_and_recreated_in_one_revision_survives_its_compaction() {
    let mut node = TestNode::new();
    node.put("b", "old");
    // As in etcd, a transaction may put a key and delete all keys from an earlier one on.
    let both = vec![op_delete("a", "\0"), op_put("b", "new")];
    let revision = revision_of(&node.txn(txn(both, vec![])).unwrap().header);
    node.compact(revision, true).unwrap();
    assert_eq!(node.get("b").as_deref(), Some("new"));
    node = node.restart();
    assert_eq!(node.get("b").as_deref(), Some("new"));
}

#[test]
fn a_restart_keeps_everything() {
    let mut node = TestNode::new();
    node.grant(5, 600).unwrap();
    for i in 0..300 {
        node.put(&format!("k{}", i % 50), &format!("{i}"));
    }
    node.try_put(pb::PutRequest { lease: 5, ..put("leased", "x") }).unwrap();
    node.delete(delete("k1", "k2")).unwrap();
    node.compact(200, true).unwrap();
    let all = node.range(get_range("\0", "\0")).unwrap();
    let (kv_hash, store_hash) = (hash_kv(&mut node, 0).unwrap().hash, hash(&mut node));
    for round in 0..4 {
        node = if round % 2 == 0 { node.restart() } else { node.kill() };
        node.advance(Duration::from_secs(1));
        let now = node.range(get_range("\0", "\0")).unwrap();
        assert_eq!((&now.kvs, now.count), (&all.kvs, all.count), "round {round}");
        assert_eq!(node.revision(), 303);
        assert_eq!(hash_kv(&mut node, 0).unwrap().hash, kv_hash, "X8, round {round}");
        assert_eq!(hash(&mut node), store_hash, "X7, round {round}");
        assert_eq!(node.time_to_live(5).keys, ["leased"]);
        assert_eq!(
            node.range(pb::RangeRequest { revision: 150, ..get_range("k", "l") }),
            Err(status::COMPACTED)
        );
    }
    assert_eq!(node.put("next", "x").header.unwrap().revision, 304);
}

#[test]
fn x8_x9_hash_kv_bounds() {
    let mut node = TestNode::new();
    for i in 0..10 {
        node.put("a", &i.to_string());
    }
    node.compact(5, true).unwrap();
    assert_eq!(hash_kv(&mut node, 4), Err(status::COMPACTED));
    assert_eq!(hash_kv(&mut node, 12), Err(status::FUTURE_REV));
    let response = hash_kv(&mut node, 8).unwrap();
    assert_eq!(
        (response.header.unwrap().revision, response.compact_revision, response.hash_revision),
        (11, 5, 8)
    );
}

#[test]
fn checkpoints_bound_the_replay() {
    let mut node = TestNode::new();
    let value = "v".repeat(500);
    for i in 0..400 {
        node.put(&format!("k{i}"), &value);
    }
    // Each entry takes 1 KiB of log, and a start may have to replay at most 256 KiB.
    let disk = node.disk.fork();
    let applied = node.handle.status().applied;
    drop(node);
    let (core, handle) = Core::open(config(&disk)).unwrap();
    let (at_start, _) = handle.root().applied();
    assert!(applied - at_start <= 256, "{applied} were applied, the store holds {at_start}");
    drop(core);
    let mut node = TestNode::on(disk);
    assert_eq!(node.range(get_range("k", "l")).unwrap().count, 400);
}

#[test]
fn max_wals_bounds_the_number_of_segments() {
    for (max_wals, expected) in [(0, 100..=400), (20, 20..=20), (1, 1..=12)] {
        let disk = SimDisk::new();
        // Each batch takes one block, so segments hold few batches, and few segments are needed after a
        // checkpoint.
        let small = Config { checkpoint_log_bytes: 2 << 10, wal_segment_bytes: 16 << 10, ..config(&disk) };
        let mut node = TestNode::with(Config { max_wals, ..small }, disk.clone()).unwrap();
        let value = "v".repeat(3000);
        for i in 0..400 {
            node.put(&format!("k{i}"), &value);
        }
        let files = disk.list(Path::new("data/member/wal")).unwrap();
        let segments = files.iter().filter(|path| path.extension().is_some_and(|end| end == "wal")).count();
        assert!(expected.contains(&segments), "--max-wals={max_wals}: {segments}");
    }
}

#[test]
fn an_idle_member_checkpoints_its_last_changes() {
    let mut node = TestNode::new();
    node.put("a", "1");
    node.advance(Duration::from_secs(6));
    let ops = node.disk.op_count();
    node.advance(Duration::from_secs(60));
    assert_eq!(node.disk.op_count(), ops, "an idle member writes nothing");
    let disk = node.disk.fork();
    let applied = node.handle.status().applied;
    drop(node);
    let (core, handle) = Core::open(config(&disk)).unwrap();
    assert_eq!(handle.root().applied().0, applied);
    drop(core);
}

/// R13: a linearizable read waits for a read index.
#[test]
fn linearizable_reads_before_the_first_leader_wait() {
    let mut node = TestNode::new();
    node.put("a", "1");
    let disk = node.disk.fork();
    drop(node);
    let (core, handle) = Core::open(config(&disk)).unwrap();
    drop((core, handle));
    // `TestNode::on` returns only when the member is ready. A read that starts earlier must still see all acknowledged
    // writes.
    let (mut core, handle) = Core::open(config(&disk)).unwrap();
    let mut read =
        std::pin::pin!(async { handle.read_point().await.map(|()| handle.root().view().revision()) });
    let waker = std::task::Waker::noop();
    let mut context = std::task::Context::from_waker(waker);
    assert!(read.as_mut().poll(&mut context).is_pending());
    for _ in 0..100 {
        core.step(Duration::ZERO).unwrap();
        if let Poll::Ready(revision) = read.as_mut().poll(&mut context) {
            assert_eq!(revision, Ok(2));
            return;
        }
    }
    panic!("the read does not end");
}

#[test]
fn pending_requests_fail_at_shutdown() {
    let mut node = TestNode::new();
    let handle = node.handle.clone();
    let mut call = Box::pin(service::kv::put(&handle, put("a", "1")));
    assert!(node.poll(call.as_mut()).is_none());
    drop(node);
    let outcome = call.as_mut().poll(&mut std::task::Context::from_waker(std::task::Waker::noop()));
    assert!(matches!(outcome, Poll::Ready(Err(e)) if e == status::STOPPED));
    let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
    assert_eq!(runtime.block_on(service::kv::put(&handle, put("a", "1"))).unwrap_err(), status::STOPPED);
    assert_eq!(runtime.block_on(handle.read_point()), Err(status::STOPPED));
}

#[test]
fn a_disk_failure_stops_the_member_and_nothing_is_acknowledged() {
    let mut node = TestNode::new();
    node.put("a", "1");
    node.disk.fail_after(node.disk.op_count());
    let mut call = Box::pin(service::kv::put(&node.handle.clone(), put("a", "2")));
    assert!(node.poll(call.as_mut()).is_none());
    let failed = (0..10).find_map(|_| node.core.step(node.now).err());
    assert!(matches!(failed, Some(Fatal::Raft(_))), "{failed:?}");
    assert!(node.poll(call.as_mut()).is_none(), "not acknowledged");
}

#[test]
fn z3_requests_time_out() {
    // There is no leader before the first step, which comes when the request has waited for eight seconds.
    let disk = SimDisk::new();
    let (mut core, handle) = Core::open(config(&disk)).unwrap();
    let mut call = Box::pin(service::kv::put(&handle, put("a", "1")));
    let mut read = Box::pin(handle.read_point());
    let mut context = std::task::Context::from_waker(std::task::Waker::noop());
    assert!(call.as_mut().poll(&mut context).is_pending());
    assert!(read.as_mut().poll(&mut context).is_pending());
    core.step(Duration::from_secs(8)).unwrap();
    assert!(
        matches!(call.as_mut().poll(&mut context), Poll::Ready(Err(e)) if e == status::DEADLINE_EXCEEDED)
    );
    assert_eq!(read.as_mut().poll(&mut context), Poll::Ready(Err(status::TIMEOUT)));
    drop(read);
    core.step(Duration::from_secs(9)).unwrap();
    assert_eq!(handle.root().view().revision(), 1, "a request that timed out in the queue is never proposed");
}

#[test]
fn mismatched_directories_are_rejected() {
    let node = TestNode::new().restart();
    let disk = node.disk.fork();
    drop(node);
    let missing_wal = trilith_member::config::Config { wal_dir: Some("elsewhere".into()), ..config(&disk) };
    let error = Core::open(missing_wal).unwrap_err().to_string();
    assert!(error.contains("data/member/snap/db") && error.contains("elsewhere"), "{error}");

    let mut unknown = config(&SimDisk::new());
    unknown.name = "other".into();
    let error = Core::open(unknown).unwrap_err().to_string();
    assert!(error.contains("couldn't find local name \"other\""), "{error}");

    let mut duplicated = config(&SimDisk::new());
    duplicated.initial_cluster = vec![duplicated.initial_cluster[0].clone(); 3];
    let error = Core::open(duplicated).unwrap_err().to_string();
    assert!(error.contains("is listed twice"), "{error}");
}

/// Puts a value without running background jobs.
fn put_without_jobs(node: &mut TestNode) {
    let handle = node.handle.clone();
    let mut call = pin!(async move { service::kv::put(&handle, put("key", "value")).await });
    while node.poll(call.as_mut()).is_none() {
        node.core.step(node.now).unwrap();
    }
}

/// Returns the number of puts until a checkpoint is due, and the checkpoint.
fn puts_until_due(node: &mut TestNode) -> (u64, Job) {
    for puts in 0.. {
        if let Some(job) = node.core.begin_job(JobKind::Checkpoint).unwrap() {
            return (puts, job);
        }
        put_without_jobs(node);
    }
    unreachable!("the loop ends only by returning")
}

#[test]
fn a_checkpoint_is_durable_before_a_start_has_too_much_to_replay() {
    let disk = SimDisk::new();
    let limits = Config { checkpoint_log_bytes: 32 << 10, ..config(&disk) };
    let mut node = TestNode::with(limits, disk).unwrap();
    // This checkpoint also covers the entries of the start.
    let (_, job) = puts_until_due(&mut node);
    node.core.finish_job(job.run()).unwrap();
    // A single put takes one sector of 512 bytes in the log.
    let (puts, job) = puts_until_due(&mut node);
    assert!((62..=64).contains(&puts), "{puts} puts");
    // The member expects as many entries during the next checkpoint as during this one.
    (0..16).for_each(|_| put_without_jobs(&mut node));
    node.core.finish_job(job.run()).unwrap();
    let (puts, _) = puts_until_due(&mut node);
    assert!((30..=32).contains(&puts), "{puts} puts");
}

/// The log has more entries than a start publishes at a time.
#[test]
fn replaying_a_long_log_restores_the_state() {
    let disk = SimDisk::new();
    let limits = Config { checkpoint_log_bytes: 1 << 30, wal_segment_bytes: 32 << 20, ..config(&disk) };
    let mut node = TestNode::with(limits.clone(), disk).unwrap();
    node.put("unwritten", "value");
    // No other checkpoint begins while this one is unfinished, so everything has to be replayed.
    let _checkpoint = node.core.begin_last_checkpoint().unwrap();
    for n in 0..60 {
        let value = format!("{n:03}").repeat(70_000);
        node.put(&format!("key/{}", n % 40), &value);
        node.delete(delete(&format!("key/{}", n % 7), "")).unwrap();
    }
    let (revision, hashes) = (node.revision(), (hash(&mut node), hash_kv(&mut node, 50).unwrap()));
    let disk = node.disk.fork();
    drop(node);
    let mut node = TestNode::with(limits, disk).unwrap();
    assert_eq!(node.revision(), revision);
    let replayed = (hash(&mut node), hash_kv(&mut node, 50).unwrap());
    assert_eq!((replayed.0, replayed.1.hash), (hashes.0, hashes.1.hash));
    assert_eq!(node.get("key/20").unwrap(), "020".repeat(70_000));
}

/// The leaders to which a new member sends proposals while it hears from 2 and then from 3.
fn recipients_of_proposals(config: Config, gets_entry: bool) -> Vec<u64> {
    let (mut core, handle) = Core::open(config).unwrap();
    let mut recipients = Vec::new();
    core.step(Duration::ZERO).unwrap();
    if gets_entry {
        let status = handle.status();
        let entry = trilith_proto::raftpb::Entry {
            term: Some(2),
            index: Some(status.last_index + 1),
            ..Default::default()
        };
        let append = Message {
            r#type: Some(MessageType::MsgApp.into()),
            from: Some(2),
            to: Some(status.member_id),
            term: Some(2),
            index: Some(status.last_index),
            log_term: Some(u64::from(status.last_index > 0)),
            entries: vec![entry],
            commit: Some(status.last_index + 1),
            ..Message::default()
        };
        handle.peer_event(PeerEvent::Message(append)).unwrap();
    }

    for (leader, term) in [(2, 2), (2, 2), (3, 3), (3, 3)] {
        let to = Some(handle.status().member_id);
        let mut heartbeat = Message { from: Some(leader), to, term: Some(term), ..Message::default() };
        heartbeat.set_type(MessageType::MsgHeartbeat);
        handle.peer_event(PeerEvent::Message(heartbeat)).unwrap();
        core.step(Duration::ZERO).unwrap();
        core.flush().unwrap();
        core.step(Duration::ZERO).unwrap();
        let messages = core.take_outgoing().unwrap().messages;
        let proposals = messages.iter().filter(|message| message.r#type() == MessageType::MsgProp);
        recipients.extend(proposals.map(Message::to));
    }
    recipients
}

/// A member may first hear from a leader that has already stepped down, and that drops its proposal.
#[test]
fn a_starting_member_publishes_its_attributes_to_each_new_leader() {
    let mut config = config(&SimDisk::new());
    let peer = |name: &str| Peer { name: name.into(), peer_urls: vec![format!("http://{name}:2380")] };
    config.initial_cluster.extend(["second", "third"].map(peer));
    assert_eq!(recipients_of_proposals(config.clone(), true), [2, 3]);

    // Its peers would list it as started, while its own log said that it had never run.
    config.disk = std::sync::Arc::new(SimDisk::new());
    assert_eq!(recipients_of_proposals(config, false), [0; 0]);
}

/// Until then it does not know the cluster version, and etcd 3.4 panics at the attributes of a later one.
#[test]
fn a_joining_member_proposes_nothing_before_it_has_applied_its_addition() {
    let join = Some(Join { cluster_id: 9, member_id: 1 });
    assert_eq!(
        recipients_of_proposals(Config { existing: true, join, ..config(&SimDisk::new()) }, true),
        [0; 0]
    );
}
