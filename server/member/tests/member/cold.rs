//! Requests that need pages from the disk, on real files and with a runtime that holds the reads back.

use std::future::poll_fn;
use std::io;
use std::ops::Range;
use std::path::Path;
use std::pin::{Pin, pin};
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use trilith_disk::{AlignedBuf, File, Layer, Layered, ReadRequest, RealDisk};
use trilith_member::config::{Config, MemorySizes};
use trilith_member::core::{Core, Handle};
use trilith_member::maintenance::JobKind;
use trilith_member::service::{election, kv, maintenance};
use trilith_proto::etcdserverpb as pb;
use trilith_proto::v3electionpb::LeaderRequest;
use trilith_rpc::response::Response;
use trilith_rpc::runtime::{Inline, PageLoad, Runtime, Task};
use trilith_rpc::scope::Scope;
use trilith_rpc::status;
use trilith_testkit::{Rng, TempDir};

use crate::messages::{decode, get, get_range, inner_range, op_get, op_put, put, text, txn, whole};

const KEYS: usize = 5000;
const LARGE_VALUE_BYTES: usize = 1 << 20;
const EIO: i32 = 5;

#[derive(Debug, Default)]
struct HeldLoads(Mutex<Vec<PageLoad>>);

impl Runtime for HeldLoads {
    fn spawn_blocking(&self, work: Box<dyn FnOnce() + Send>) {
        work();
    }

    fn spawn(&self, _: Task) {}

    fn timer(&self, after: Duration) -> Task {
        Inline.timer(after)
    }

    fn load(&self, load: PageLoad) {
        self.0.lock().unwrap().push(load);
    }
}

/// Fails the blocking reads that begin in a range of offsets.
#[derive(Debug, Clone, Default)]
struct BadSectors(Arc<Mutex<Range<u64>>>);

impl BadSectors {
    fn set(&self, range: Range<u64>) {
        *self.0.lock().unwrap() = range;
    }

    fn check(&self, offset: u64) -> io::Result<()> {
        if self.0.lock().unwrap().contains(&offset) { Err(io::Error::from_raw_os_error(EIO)) } else { Ok(()) }
    }
}

impl Layer for BadSectors {
    type FileState = BadSectors;

    fn opened(&self, _: &Path) -> BadSectors {
        self.clone()
    }

    fn read_exact_at(bad: &BadSectors, file: &dyn File, buf: &mut [u8], offset: u64) -> io::Result<()> {
        bad.check(offset)?;
        file.read_exact_at(buf, offset)
    }

    fn read_direct_at(bad: &BadSectors, file: &dyn File, offset: u64, len: usize) -> io::Result<AlignedBuf> {
        bad.check(offset)?;
        file.read_direct_at(offset, len)
    }
}

struct Member {
    core: Core,
    bad_sectors: BadSectors,
    runtime: &'static HeldLoads,
    dir: TempDir,
}

fn key(n: usize) -> String {
    format!("{n:05}{}", "k".repeat(60))
}

fn value(n: usize) -> String {
    format!("{n:0300}")
}

fn poll<F: Future>(call: Pin<&mut F>) -> Poll<F::Output> {
    call.poll(&mut Context::from_waker(Waker::noop()))
}

async fn read(handle: &Handle, n: usize) -> Result<String, status::Status> {
    let response: pb::RangeResponse = decode(whole(kv::range(handle, get(&key(n))).await?));
    Ok(text(&response.kvs[0].value))
}

impl Member {
    fn open(dir: TempDir) -> Member {
        let runtime: &HeldLoads = Box::leak(Box::default());
        let bad_sectors = BadSectors::default();
        let disk = Layered(Arc::new(RealDisk), bad_sectors.clone());
        let base = Config::new(dir.join("data"), Arc::new(disk), runtime);
        let config = Config { os_cache_bytes: 0, fsync: false, wal_segment_bytes: 4 << 20, ..base };
        Member { core: Core::open(config).unwrap().0, bad_sectors, runtime, dir }
    }

    /// A ready member whose keys are only on the disk.
    fn cold() -> (Member, Handle) {
        let mut member = Member::open(TempDir::new("cold"));
        let handle = member.ready();
        let puts: Vec<_> = (0..KEYS).map(|n| kv::put(&handle, put(&key(n), &value(n)))).collect();
        for call in puts {
            member.run(call).unwrap();
        }
        drop(handle);
        let checkpoint = member.core.begin_last_checkpoint().unwrap();
        member.core.finish_job(checkpoint.run()).unwrap();
        let mut member = member.reopen();
        let handle = member.ready();
        (member, handle)
    }

    /// A member that has begun to replay puts to cold keys, and the revision of the last put.
    fn replaying() -> (Member, i64) {
        let (mut member, handle) = Member::cold();
        for n in (0..KEYS).step_by(10) {
            member.run(kv::put(&handle, put(&key(n), "new"))).unwrap();
        }
        drop(handle);
        let revision = member.revision();
        let mut member = member.reopen();
        member.step();
        assert!(member.revision() < revision && !member.core.has_more_to_apply());
        (member, revision)
    }

    fn reopen(mut self) -> Member {
        self.core.close(Duration::ZERO).unwrap();
        drop(self.core);
        Member::open(self.dir)
    }

    fn ready(&mut self) -> Handle {
        let handle = self.core.handle();
        assert!(self.run(handle.ready()));
        handle
    }

    fn revision(&self) -> i64 {
        self.core.handle().root().view().revision()
    }

    fn step(&mut self) {
        self.core.step(Duration::ZERO).unwrap();
        self.core.flush().unwrap();
        self.core.step(Duration::ZERO).unwrap();
    }

    fn take_loads(&self) -> Vec<PageLoad> {
        std::mem::take(&mut self.runtime.0.lock().unwrap())
    }

    /// Starts a call that must wait for the disk, and returns its reads.
    fn hold<F: Future>(&mut self, mut call: Pin<&mut F>) -> Vec<PageLoad> {
        for _ in 0..2 {
            assert!(poll(call.as_mut()).is_pending());
            self.step();
        }
        let loads = self.take_loads();
        assert!(!loads.is_empty());
        loads
    }

    /// Runs a call and the reads that it starts.
    fn run<F: Future>(&mut self, call: F) -> F::Output {
        let mut call = pin!(call);
        for _ in 0..1000 {
            if let Poll::Ready(output) = poll(call.as_mut()) {
                return output;
            }
            self.take_loads().into_iter().for_each(PageLoad::run);
            self.step();
        }
        panic!("the call does not end");
    }

    /// Runs a call that must wait for the disk, and checks that other requests complete meanwhile.
    fn overtake<F: Future>(&mut self, call: F) -> F::Output {
        let (mut call, handle, revision) = (pin!(call), self.core.handle(), self.revision());
        let held = self.hold(call.as_mut());
        self.run(kv::put(&handle, put(&key(0), "other"))).unwrap();
        assert_eq!(self.run(read(&handle, 0)).unwrap(), "other");
        assert!(poll(call.as_mut()).is_pending());
        assert_eq!(self.revision(), revision + 1);
        held.into_iter().for_each(PageLoad::run);
        self.run(call)
    }

    /// Writes a checkpoint. Returns the memory that then stays only until `reader` is dropped.
    fn bytes_pinned_by<T>(&mut self, reader: T) -> usize {
        let handle = self.core.handle();
        let checkpoint = self.core.begin_last_checkpoint().unwrap();
        self.core.finish_job(checkpoint.run()).unwrap();
        self.run(kv::put(&handle, put("small", ""))).unwrap();

        let with_reader = handle.reader().memory_bytes();
        drop(reader);
        with_reader - handle.reader().memory_bytes()
    }

    /// Lets the repair read the reported page again, and returns the alarms after that.
    fn alarms_after_second_read(&mut self) -> Vec<pb::AlarmType> {
        assert_eq!(self.alarms(), [pb::AlarmType::Corrupt], "no entry may meet the page meanwhile");
        let job = self.core.begin_job(JobKind::Repair).unwrap().expect("the damage was reported");
        self.core.finish_job(job.run()).unwrap();
        self.alarms()
    }

    fn alarms(&mut self) -> Vec<pb::AlarmType> {
        self.step();
        let response =
            self.run(maintenance::alarm(&self.core.handle(), pb::AlarmRequest::default())).unwrap();
        decode::<pb::AlarmResponse>(response).alarms.iter().map(pb::AlarmMember::alarm).collect()
    }

    /// Fails a read, and all later ones of its pages.
    fn lose_pages(&self, load: PageLoad) {
        let (offset, len) = load.range();
        self.bad_sectors.set(offset..offset + len as u64);
        load.complete(Err(io::Error::from_raw_os_error(EIO)));
    }
}

#[test]
fn a_read_that_waits_for_the_disk_delays_no_other_request() {
    let (mut member, handle) = Member::cold();
    assert_eq!(member.overtake(read(&handle, 1000)).unwrap(), value(1000));
    assert_eq!(poll(pin!(read(&handle, 1000))), Poll::Ready(Ok(value(1000))), "the pages are cached now");

    // This transaction misses too many pages, and ends on a thread that may block.
    let gets = (0..40).map(|n| op_get(&key(3000 + n * 50))).collect();
    let response = decode(member.overtake(kv::txn(&handle, txn(gets, vec![]))).unwrap());
    for n in 0..40 {
        assert_eq!(inner_range(&response, n).kvs[0].value, value(3000 + n * 50));
    }

    let mut request = get_range(&key(2000), &key(2050));
    request.set_sort_target(pb::range_request::SortTarget::Value);
    request.set_sort_order(pb::range_request::SortOrder::Descend);
    let sorted: pb::RangeResponse = decode(whole(member.overtake(kv::range(&handle, request)).unwrap()));
    assert!(sorted.kvs.iter().map(|kv| text(&kv.value)).eq((2000..2050).rev().map(value)));
}

#[test]
fn a_write_that_waits_for_the_disk_delays_no_other_request() {
    let (mut member, handle) = Member::cold();
    let request = pb::PutRequest { prev_kv: true, ..put(&key(1000), "new") };
    let response: pb::PutResponse = decode(member.overtake(kv::put(&handle, request)).unwrap());
    assert_eq!(response.prev_kv.unwrap().value, value(1000));

    let request = crate::messages::delete(&key(2000), &key(2200));
    let response: pb::DeleteRangeResponse =
        decode(member.overtake(kv::delete_range(&handle, request)).unwrap());
    assert_eq!(response.deleted, 200);

    member.overtake(kv::txn(&handle, txn(vec![op_put(&key(3000), "new")], vec![]))).unwrap();
    assert_eq!(member.run(read(&handle, 3000)).unwrap(), "new");
}

#[test]
fn a_cancelled_write_is_not_proposed() {
    let (mut member, handle) = Member::cold();
    let held = member.hold(pin!(kv::put(&handle, put(&key(1000), "new"))));
    held.into_iter().for_each(PageLoad::run);
    member.step();
    assert_eq!(member.run(read(&handle, 1000)).unwrap(), value(1000));
}

#[test]
fn a_watcher_that_waits_for_the_disk_delays_no_other_request() {
    let (mut member, handle) = Member::cold();
    member.run(kv::put(&handle, put(&key(1000), "new"))).unwrap();
    let (hub, start_revision) = (handle.hub(), member.revision() - 100);
    let request =
        pb::WatchCreateRequest { key: key(1000).into(), start_revision, prev_kv: true, ..Default::default() };
    let mut stream = hub.open();
    stream.create(&request).unwrap();
    let deliveries = member.overtake(poll_fn(|cx| stream.poll_deliveries(cx))).unwrap();

    let (encoder, root) = (stream.encoder(Default::default(), 0), handle.root());
    member.hold(pin!(hub.encode(&encoder, &deliveries[0], &root)));
    member.overtake(hub.prefetch_previous(&deliveries)).unwrap();
    let Poll::Ready(responses) = poll(pin!(hub.encode(&encoder, &deliveries[0], &root))) else {
        panic!("the previous pair is not cached");
    };
    let response: pb::WatchResponse = decode(Response::from(responses.unwrap().unwrap().remove(0)));
    assert_eq!(response.events[0].prev_kv.as_ref().unwrap().value, value(1000));
}

#[test]
fn a_paused_stream_keeps_no_old_root_for_its_round() {
    let (mut member, handle) = Member::cold();
    member.run(kv::put(&handle, put("large", &"v".repeat(LARGE_VALUE_BYTES)))).unwrap();
    let start_revision = member.revision() - 100;
    let mut stream = handle.hub().open();
    stream
        .create(&pb::WatchCreateRequest { key: key(1000).into(), start_revision, ..Default::default() })
        .unwrap();
    member.hold(pin!(poll_fn(|cx| stream.poll_deliveries(cx)))).into_iter().for_each(PageLoad::run);

    // A pin would stop following the writer here.
    let compaction = pb::CompactionRequest { revision: start_revision, physical: false };
    member.run(kv::compact(&handle, compaction)).unwrap();
    let kept_bytes = member.bytes_pinned_by(stream);
    assert!(kept_bytes < LARGE_VALUE_BYTES, "the stream has kept {kept_bytes} bytes");
}

#[test]
fn streams_take_turns_to_load_many_previous_pairs_and_keep_no_old_root() {
    const DELETED_KEYS: usize = 400;
    let (mut member, handle) = Member::cold();
    let hub = handle.hub();
    let mut stream = hub.open();
    let request = pb::WatchCreateRequest {
        key: key(0).into(),
        range_end: key(KEYS).into(),
        prev_kv: true,
        ..Default::default()
    };
    stream.create(&request).unwrap();
    member.run(kv::delete_range(&handle, crate::messages::delete(&key(0), &key(DELETED_KEYS)))).unwrap();
    let deliveries = member.run(poll_fn(|cx| stream.poll_deliveries(cx))).unwrap();
    member.run(kv::put(&handle, put("large", &"v".repeat(LARGE_VALUE_BYTES)))).unwrap();

    let mut prefetches = Vec::from_iter((0..20).map(|_| Box::pin(hub.prefetch_previous(&deliveries))));
    let has_begun = prefetches.iter_mut().map(|prefetch| {
        assert!(poll(prefetch.as_mut()).is_pending());
        let loads = member.take_loads();
        (!loads.is_empty()).then_some(loads)
    });
    let loads = Vec::from_iter(has_begun.flatten());
    assert_eq!(loads.len(), 4096 / DELETED_KEYS);

    let encoder = stream.encoder(Default::default(), 0);
    let mut encoding = Box::pin(hub.encode_latest(&encoder, &deliveries[0]));
    let _loads = member.hold(encoding.as_mut());
    let kept_bytes = member.bytes_pinned_by((prefetches, encoding));
    assert!(kept_bytes < LARGE_VALUE_BYTES, "the streams have kept {kept_bytes} bytes");
}

#[test]
fn reads_that_wait_for_the_disk_keep_no_old_root() {
    let (mut member, handle) = Member::cold();
    member.run(kv::put(&handle, put("large", &"v".repeat(LARGE_VALUE_BYTES)))).unwrap();
    let mut get = Box::pin(read(&handle, 1000));
    let mut transaction = Box::pin(kv::txn(&handle, txn(vec![op_get(&key(3000))], vec![])));
    member.hold(get.as_mut());
    member.hold(transaction.as_mut());

    let kept_bytes = member.bytes_pinned_by((get, transaction));
    assert!(kept_bytes < LARGE_VALUE_BYTES, "the reads have kept {kept_bytes} bytes");
}

#[test]
fn a_call_for_a_large_leader_keeps_no_old_root_while_it_waits_for_its_turn() {
    let (mut member, handle) = Member::cold();
    member.run(kv::put(&handle, put("election/1", &"v".repeat(LARGE_VALUE_BYTES + 1)))).unwrap();
    let request = LeaderRequest { name: "election".into() };
    member.run(election::leader(&handle, request.clone())).unwrap();

    let claims = handle.pools().budget().claims();
    let _others = claims.charge(claims.limit());
    let mut call = Box::pin(election::leader(&handle, request));
    for _ in 0..5 {
        assert!(poll(call.as_mut()).is_pending());
        member.step();
    }

    let kept_bytes = member.bytes_pinned_by(call);
    assert!(kept_bytes < LARGE_VALUE_BYTES, "the call has kept {kept_bytes} bytes");
}

#[test]
fn the_cache_shrinks_without_a_step_of_the_core() {
    let (mut member, handle) = Member::cold();
    for n in 0..KEYS {
        member.run(kv::range(&handle, get(&key(n)))).unwrap();
    }
    let bytes_before = handle.reader().memory_bytes();

    handle.resize(MemorySizes {
        memory_budget: 64 << 10,
        os_cache_bytes: u64::MAX,
        raft_tail_bytes: 1 << 20,
        checkpoint_log_bytes: 1 << 20,
    });
    let bytes = handle.reader().memory_bytes();
    assert!(bytes < bytes_before, "the store still holds {bytes} bytes");
    member.step();
    assert_eq!(handle.reader().memory_bytes(), bytes, "nothing was left for the core to evict");
}

#[test]
fn an_evicted_read_is_not_taken_for_damage() {
    let (mut member, handle) = Member::cold();
    let read = handle.with_repair(|| async { Err::<(), _>(trilith_rpc::slow_readers::EVICTED) });
    assert_eq!(member.run(read).unwrap_err().code, trilith_rpc::status::Code::Unavailable);
}

#[test]
fn a_read_error_raises_corrupt_and_names_the_place() {
    let (mut member, handle) = Member::cold();
    let mut call = pin!(read(&handle, 1000));
    let load = member.hold(call.as_mut()).remove(0);
    let (offset, page_bytes) = load.range();
    member.lose_pages(load);
    let message = member.run(call).unwrap_err().message;
    for part in ["member/snap/db", &format!("page {}", offset / page_bytes as u64), "os error 5"] {
        assert!(message.contains(part), "{message}");
    }
    assert_eq!(member.alarms_after_second_read(), [pb::AlarmType::Corrupt]);
}

#[test]
fn the_alarm_for_a_read_error_ends_with_the_second_read() {
    let (mut member, handle) = Member::cold();
    let mut call = pin!(read(&handle, 1000));
    let load = member.hold(call.as_mut()).remove(0);
    member.lose_pages(load);
    member.run(call).unwrap_err();

    member.bad_sectors.set(0..0);
    assert_eq!(member.alarms_after_second_read(), []);
    assert_eq!(member.run(read(&handle, 1000)).unwrap(), value(1000));
}

#[test]
fn a_bad_sector_beside_a_page_does_not_fail_its_read() {
    let (mut member, handle) = Member::cold();
    let mut call = pin!(read(&handle, 1000));
    member.hold(call.as_mut()).remove(0).complete(Err(io::Error::from_raw_os_error(EIO)));
    assert_eq!(member.run(call).unwrap(), value(1000));
}

#[test]
fn a_write_to_an_unreadable_page_is_refused() {
    let (mut member, handle) = Member::cold();
    let mut call = pin!(kv::put(&handle, put(&key(1000), "new")));
    let load = member.hold(call.as_mut()).remove(0);
    member.lose_pages(load);
    assert_eq!(member.run(call).unwrap_err(), status::CORRUPT);
    assert_eq!(member.alarms_after_second_read(), [pb::AlarmType::Corrupt]);
}

#[test]
fn a_write_survives_a_transient_read_error() {
    let (mut member, handle) = Member::cold();
    let mut call = pin!(kv::put(&handle, put(&key(1000), "new")));
    member.hold(call.as_mut()).remove(0).complete(Err(io::ErrorKind::OutOfMemory.into()));
    member.run(call).unwrap();
    assert_eq!(member.run(read(&handle, 1000)).unwrap(), "new");
}

#[test]
fn a_load_names_its_connection_and_ends_with_its_caller() {
    let (member, handle) = Member::cold();
    let request = pb::RangeRequest { serializable: true, ..get(&key(1000)) };
    let mut call = Box::pin(kv::range(&handle, request));
    assert!(Scope::new(7).enter(|| poll(call.as_mut())).is_pending());

    let [load] = <[PageLoad; 1]>::try_from(member.take_loads()).unwrap();
    assert_eq!((load.connection(), load.is_awaited()), (7, true));
    drop(call);
    assert!(!load.is_awaited());
}

#[test]
fn writes_take_turns_to_load_their_pages() {
    let (mut member, handle) = Member::cold();
    let delete = |n: usize| crate::messages::delete(&key(n * 100), &key(n * 100 + 50));
    let mut calls = Vec::from_iter((0..40).map(|n| Box::pin(kv::delete_range(&handle, delete(n)))));
    assert!(calls.iter_mut().all(|call| poll(call.as_mut()).is_pending()));

    // Each may miss 512 pages, but has only missed one of a branch so far.
    let loads = member.take_loads();
    assert_eq!(loads.len(), 8);
    member.run(kv::put(&handle, put(&key(KEYS - 1), "needs no turn"))).unwrap();

    loads.into_iter().for_each(PageLoad::run);
    for call in calls {
        assert_eq!(decode::<pb::DeleteRangeResponse>(member.run(call).unwrap()).deleted, 50);
    }
}

#[test]
fn a_write_loads_no_range_of_a_branch_that_it_does_not_take() {
    let (mut member, handle) = Member::cold();
    member.run(kv::put(&handle, put(&key(0), "first"))).unwrap();

    let request = txn(vec![op_put(&key(0), "second")], vec![op_get(&key(3000))]);
    let mut call = pin!(kv::txn(&handle, request));
    while poll(call.as_mut()).map(Result::unwrap).is_pending() {
        assert_eq!(member.take_loads().len(), 0);
        member.step();
    }
}

#[test]
fn a_large_value_is_left_to_the_long_reads() {
    let mut member = Member::open(TempDir::new("cold"));
    let handle = member.ready();
    let value = Rng::new(1).bytes(1 << 20);
    member.run(kv::put(&handle, pb::PutRequest { value: value.into(), ..put(&key(0), "") })).unwrap();
    let checkpoint = member.core.begin_last_checkpoint().unwrap();
    member.core.finish_job(checkpoint.run()).unwrap();

    let mut call = pin!(kv::range(&handle, pb::RangeRequest { serializable: true, ..get(&key(0)) }));
    while poll(call.as_mut()).map(Result::unwrap).is_pending() {
        for load in member.take_loads() {
            assert!(load.range().1 < 1 << 20, "the value was queued with the pages of small reads");
            load.run();
        }
    }
}

#[test]
fn a_write_loads_at_most_16_mib_in_advance() {
    let mut member = Member::open(TempDir::new("cold"));
    let (handle, value) = (member.ready(), Rng::new(1).bytes(1 << 20));
    for n in 0..24 {
        member
            .run(kv::put(&handle, pb::PutRequest { value: value.clone().into(), ..put(&key(n), "") }))
            .unwrap();
    }
    let checkpoint = member.core.begin_last_checkpoint().unwrap();
    member.core.finish_job(checkpoint.run()).unwrap();

    let request = pb::DeleteRangeRequest { prev_kv: true, ..crate::messages::delete(&key(0), &key(24)) };
    let (mut call, mut bytes) = (pin!(kv::delete_range(&handle, request)), 0);
    while poll(call.as_mut()).is_pending() {
        for load in member.take_loads() {
            bytes += load.range().1;
            load.run();
        }
        member.step();
    }
    assert_eq!((bytes >> 20, member.revision()), (15, 26));
}

#[test]
fn committed_entries_load_their_pages_concurrently() {
    let (mut member, revision) = Member::replaying();
    let (handle, mut most_loads) = (member.core.handle(), 0);
    while member.revision() < revision {
        let loads = member.take_loads();
        most_loads = most_loads.max(loads.len());
        assert!(poll(pin!(handle.woken())).is_pending());
        loads.into_iter().for_each(PageLoad::run);
        assert!(poll(pin!(handle.woken())).is_ready());
        member.step();
    }
    assert!(most_loads >= 9, "{most_loads}");
    assert_eq!(member.run(read(&handle, KEYS - 10)).unwrap(), "new");
}

#[test]
fn committed_entries_stop_waiting_after_a_timeout_and_at_shutdown() {
    let (mut member, revision) = Member::replaying();
    let (before, later) = (member.revision(), member.core.handle().request_timeout());
    member.core.step(later).unwrap();
    assert!((before + 1..revision).contains(&member.revision()), "one window is applied");
    member.core.close(later).unwrap();
    assert_eq!(member.revision(), revision);
}
