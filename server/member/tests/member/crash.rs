//! Power cuts at every disk operation of a member, whose log and store share a simulated disk.
//!
//! After each cut the member must start with exactly the state of some revision, which must not be older than the last
//! one acknowledged before the cut. Then it continues, loses power again, and must still have that state.

use std::collections::BTreeMap;
use std::pin::Pin;
use std::time::Duration;

use trilith_disk::sim::{SimDisk, Survivors};
use trilith_member::config::Config;
use trilith_member::core::Core;
use trilith_member::maintenance::JobKind;
use trilith_member::service;
use trilith_proto::etcdserverpb as pb;
use trilith_rpc::response::Response;
use trilith_rpc::status::Status;
use trilith_testkit::{Rng, seed};

use crate::harness::{TestNode, config};
use crate::messages::{delete, get_range, put, revision_of, text};

type State = BTreeMap<String, String>;
type Call = Pin<Box<dyn Future<Output = Result<Response, Status>>>>;

/// The acknowledged revisions of a run, and the state at each revision.
struct Run {
    disk: SimDisk,
    /// The number of disk operations when a response arrived, and its revision.
    acknowledged: Vec<(usize, i64)>,
    /// By revision.
    history: BTreeMap<i64, State>,
}

fn small_config(disk: &SimDisk) -> Config {
    Config { checkpoint_log_bytes: 12 << 10, wal_segment_bytes: 16 << 10, max_wals: 1, ..config(disk) }
}

fn open(disk: &SimDisk) -> TestNode {
    TestNode::with(small_config(disk), disk.clone())
        .unwrap_or_else(|error| panic!("cannot start the member: {error}"))
}

/// Runs batches of puts and deletes. Each operation is one revision, and some are proposed together.
fn run(seed: u64, batches: usize) -> Run {
    let mut rng = Rng::new(seed);
    let disk = SimDisk::new();
    let mut node = open(&disk);
    let mut state = State::new();
    let mut history = BTreeMap::from([(1, state.clone())]);
    let mut acknowledged = Vec::new();
    for batch in 0..batches {
        let mut calls: Vec<Call> = Vec::new();
        for _ in 0..=rng.below(4) {
            let key = format!("k{}", rng.below(12));
            if rng.below(5) == 0 && state.contains_key(&key) {
                state.remove(&key);
                let deleted = service::kv::delete_range(&node.handle, delete(&key, ""));
                calls.push(Box::pin(async { deleted.await?.into_whole() }));
            } else {
                let value = format!("{batch}-{}", "v".repeat(rng.below(300)));
                calls.push(Box::pin(service::kv::put(&node.handle, put(&key, &value))));
                state.insert(key, value);
            }
            history.insert(1 + history.len() as i64, state.clone());
        }
        for mut call in calls {
            let response = node.run(call.as_mut()).unwrap();
            acknowledged.push((disk.op_count(), revision_of(&header_of(&response))));
        }
        node.now += Duration::from_millis(20);
        if batch % 25 == 24 {
            let revision = node.revision() - 5;
            node.compact(revision, false).unwrap();
        }
    }
    Run { disk, acknowledged, history }
}

/// The header of a response. Also decodes a PutResponse, which has the header in the same field.
fn header_of(reply: &Response) -> Option<pb::ResponseHeader> {
    let response: pb::DeleteRangeResponse = prost::Message::decode(reply.message()).unwrap();
    response.header
}

fn state_of(node: &mut TestNode) -> (i64, State) {
    let response = node.range(get_range("\0", "\0")).unwrap();
    let pairs = response.kvs.iter().map(|kv| (text(&kv.key), text(&kv.value)));
    (revision_of(&response.header), pairs.collect())
}

fn check(run: &Run, cut: usize, survivors: Survivors) {
    let context = format!("cut at {cut} of {}, {survivors:?}", run.disk.op_count());
    let disk = run.disk.crash(cut, survivors);
    let mut node = open(&disk);
    let (revision, state) = state_of(&mut node);
    let acknowledged =
        run.acknowledged.iter().filter(|(ops, _)| *ops <= cut).map(|(_, revision)| *revision).max();
    assert!(
        revision >= acknowledged.unwrap_or(1),
        "{context}: at revision {revision}, {acknowledged:?} was acknowledged"
    );
    assert_eq!(Some(&state), run.history.get(&revision), "{context}: state of revision {revision}");
    if !cut.is_multiple_of(7) {
        return;
    }
    node.put("after", "the cut");
    let disk = disk.crash(disk.op_count(), Survivors::None);
    drop(node);
    let mut node = open(&disk);
    let (next_revision, mut after) = state_of(&mut node);
    assert_eq!(
        (next_revision, after.remove("after")),
        (revision + 1, Some("the cut".into())),
        "{context}: second power cut"
    );
    assert_eq!(after, state, "{context}: second power cut");
}

/// I5: the store records the last applied entry together with its effects, so a restart neither loses nor repeats one.
#[test]
fn acknowledged_writes_survive_every_power_cut() {
    let seed = seed(0x5eed_0001);
    let run = run(seed, 60);
    let ops = run.disk.op_count();
    assert!(run.history.len() > 100 && ops > 150, "{} revisions, {ops} operations", run.history.len());
    let (core, handle) = Core::open(small_config(&run.disk.crash(ops, Survivors::None))).unwrap();
    assert!(handle.root().applied().0 > 50, "the run wrote checkpoints");
    drop(core);
    println!("{} revisions, {ops} operations", run.history.len());
    for cut in 0..=ops {
        check(&run, cut, Survivors::None);
        check(&run, cut, Survivors::Random(seed + cut as u64));
        if cut.is_multiple_of(5) {
            check(&run, cut, Survivors::All);
        }
    }
}

#[test]
fn a_power_cut_during_shutdown_loses_nothing() {
    let disk = SimDisk::new();
    let mut node = open(&disk);
    for i in 0..20 {
        node.put(&format!("k{i}"), "v");
    }
    let begin = disk.op_count();
    node.core.close(node.now).unwrap();
    if let Some(job) = node.core.begin_last_checkpoint() {
        node.core.finish_job(job.run()).unwrap();
    }
    node.core.flush().unwrap();
    for cut in begin..=disk.op_count() {
        for survivors in [Survivors::None, Survivors::All, Survivors::Random(cut as u64)] {
            let mut node = open(&disk.crash(cut, survivors));
            assert_eq!(state_of(&mut node).1.len(), 20, "cut at {cut}, {survivors:?}");
        }
    }
}

#[test]
fn a_member_starts_after_a_power_cut_before_its_first_step() {
    let disk = SimDisk::new();
    drop(Core::open(small_config(&disk)).unwrap());
    for cut in 0..=disk.op_count() {
        let mut node = open(&disk.crash(cut, Survivors::None));
        assert_eq!(node.put("a", "1").header.unwrap().revision, 2, "cut at {cut}");
    }
}

/// A checkpoint fails on its own thread, and the core has not seen its result yet. A delete that finds no key stands
/// for a write whose changes were made just before the failure.
#[test]
fn an_entry_that_a_stopped_store_cannot_publish_is_not_acknowledged() {
    let mut node = TestNode::new();
    let handle = node.handle.clone();
    node.run(service::kv::put(&handle, put("a", "1"))).unwrap();
    node.now += Duration::from_secs(60);
    node.core.step(node.now).unwrap();
    let checkpoint = node.core.begin_job(JobKind::Checkpoint).unwrap().unwrap();
    node.disk.fail_after(node.disk.op_count());
    drop(checkpoint.run());
    node.disk.heal();

    let mut deleting = Box::pin(service::kv::delete_range(&handle, delete("x", "y")));
    let stepped = node.core.step(node.now);
    assert!(node.poll(deleting.as_mut()).is_none(), "the entry was acknowledged");
    assert!(format!("{stepped:?}").contains("Stopped"), "{stepped:?}");
}
