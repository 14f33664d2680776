//! The page cache: how much is read, what stays cached, misses, and failed reads.

use std::io;
use std::path::Path;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicUsize};
use std::sync::{Arc, Mutex};

use rustix::io::Errno;
use trilith_disk::{AlignedBuf, File, Layer, Layered, RealDisk};
use trilith_testkit::{Rng, TempDir};

use super::durable::checkpoint;
use super::model::seed;
use crate::page::PAGE;
use crate::{Image, KeyRange, Miss, Options, Scrub, Store, StoreError, TreeId, View};

const MIB: usize = 1 << 20;

#[derive(Debug, Default)]
struct Reads {
    count: AtomicUsize,
    bytes: AtomicUsize,
    /// A page whose reads fail.
    failing: Mutex<Option<(u64, Errno)>>,
}

impl Reads {
    fn record(&self, offset: u64, len: usize) -> io::Result<()> {
        self.count.fetch_add(1, Relaxed);
        self.bytes.fetch_add(len, Relaxed);
        let pages = offset / PAGE as u64..(offset + len as u64).div_ceil(PAGE as u64);
        match *self.failing.lock().unwrap() {
            Some((page, errno)) if pages.contains(&page) => Err(errno.into()),
            _ => Ok(()),
        }
    }
}

/// Counts reads and makes them fail. Skips syncs, which these tests do not need.
#[derive(Debug)]
struct Observer(Arc<Reads>);

impl Layer for Observer {
    type FileState = Arc<Reads>;

    fn opened(&self, _: &Path) -> Arc<Reads> {
        self.0.clone()
    }

    fn read_exact_at(reads: &Arc<Reads>, file: &dyn File, buf: &mut [u8], offset: u64) -> io::Result<()> {
        reads.record(offset, buf.len())?;
        file.read_exact_at(buf, offset)
    }

    fn read_direct_at(
        reads: &Arc<Reads>,
        file: &dyn File,
        offset: u64,
        len: usize,
    ) -> io::Result<AlignedBuf> {
        reads.record(offset, len)?;
        file.read_direct_at(offset, len)
    }

    fn sync_data(_: &Arc<Reads>, _: &dyn File) -> io::Result<()> {
        Ok(())
    }
}

/// A real file that is too long for the operating system's cache.
struct Fixture {
    _dir: TempDir,
    options: Options,
    reads: Arc<Reads>,
}

impl Fixture {
    fn new(cache_bytes: usize) -> Fixture {
        let (dir, reads) = (TempDir::new("cache"), Arc::<Reads>::default());
        let disk = Arc::new(Layered(Arc::new(RealDisk), Observer(reads.clone())));
        let options = Options {
            path: dir.join("db"),
            disk,
            cache_bytes,
            os_cache_bytes: 0,
            dirty_bytes_max: 16 * MIB,
            compress: false,
        };
        Fixture { _dir: dir, options, reads }
    }

    fn open(&self) -> Store {
        Store::open(self.options.clone()).unwrap()
    }

    /// Writes keys with values of 1 KiB, and opens the store again with an empty cache.
    fn cold_store(&self, keys: usize) -> Store {
        fill(&mut self.open(), 0..keys, 0);
        self.open()
    }

    fn reads_of(&self, work: impl FnOnce()) -> usize {
        let before = self.reads.count.load(Relaxed);
        work();
        self.reads.count.load(Relaxed) - before
    }

    fn fail(&self, page: u64, errno: Errno) {
        *self.reads.failing.lock().unwrap() = Some((page, errno));
    }
}

fn key(n: usize) -> Vec<u8> {
    format!("/registry/{n:010}").into_bytes()
}

fn value(n: usize, round: usize) -> Vec<u8> {
    format!("{n:08}{round:08}").repeat(64).into_bytes()
}

fn fill(store: &mut Store, keys: impl Iterator<Item = usize>, round: usize) {
    keys.for_each(|n| store.txn().put(&key(n), &value(n, round), 0).unwrap());
    checkpoint(store);
}

/// Asserts that a key has the value of a round.
fn get(view: View<'_>, n: usize, round: usize) -> Result<(), StoreError> {
    let meta = view.keys(KeyRange { start: &key(n), end: None }, 0)?.next().unwrap()?;
    assert!(view.pair(&meta)?.ends_with(&value(n, round)), "key {n}");
    Ok(())
}

#[test]
fn a_smaller_budget_evicts_at_once() {
    let fixture = Fixture::new(8 * MIB);
    let mut store = fixture.cold_store(3000);
    (0..3000).for_each(|n| get(store.view(), n, 0).unwrap());
    assert!(store.cached_bytes() > 2 * MIB);
    store.resize(&Options { cache_bytes: MIB, ..fixture.options.clone() });
    assert!(store.cached_bytes() <= MIB + MIB / 64);
}

#[test]
fn the_readers_of_a_retired_store_keep_only_a_small_cache() {
    let fixture = Fixture::new(64 * MIB);
    let store = fixture.cold_store(12_000);
    let reader = store.reader();
    let read_all = || (0..12_000).for_each(|n| get(reader.root().view(), n, 0).unwrap());
    read_all();
    assert!(reader.memory_bytes() > 8 * MIB);

    store.retire();
    read_all();
    assert!(reader.memory_bytes() < 5 * MIB);
}

/// Repeats a non-blocking read until it succeeds. Returns the number of misses.
fn retry(read: impl Fn() -> Result<(), StoreError>) -> usize {
    for misses in 0..20 {
        match read() {
            Ok(()) => return misses,
            failed => miss_of(failed).read().unwrap(),
        }
    }
    panic!("the retries do not end");
}

fn miss_of(read: Result<(), StoreError>) -> Miss {
    match read {
        Err(StoreError::NotCached(miss)) => *miss,
        other => panic!("not a miss: {other:?}"),
    }
}

/// Reads the blocks of a miss through its descriptor.
fn blocks(miss: &Miss) -> AlignedBuf {
    let mut buffer = AlignedBuf::with_capacity(miss.len());
    buffer.pad_to(miss.len());
    assert_eq!(rustix::io::pread(miss.fd(), &mut buffer[..], miss.offset()), Ok(miss.len()));
    buffer
}

/// The miss for the value of a key, after its tree pages have been loaded.
fn value_miss(view: View<'_>, n: usize) -> Miss {
    let meta = view.keys(KeyRange { start: &key(n), end: None }, 0).unwrap().next().unwrap().unwrap();
    view.pairs().len_of(&meta).unwrap();
    miss_of(view.nonblocking().pair(&meta).map(drop))
}

fn list(view: View<'_>, keys: usize) {
    let (mut pairs, mut listed) = (view.pairs(), 0);
    for meta in view.keys(KeyRange { start: b"", end: Some(b"") }, 0).unwrap() {
        assert!(pairs.get(&meta.unwrap()).unwrap().ends_with(&value(listed, 0)));
        listed += 1;
    }
    assert_eq!(listed, keys);
}

/// The read calls of this thread so far.
fn read_calls() -> usize {
    let counters = std::fs::read_to_string("/proc/thread-self/io").unwrap();
    counters.lines().find_map(|line| line.strip_prefix("syscr: ")).unwrap().parse().unwrap()
}

#[test]
fn a_list_reads_neighbouring_values_together_and_verifies_each() {
    let (mut fixture, keys) = (Fixture::new(4 * MIB), 5000);
    fixture.options.os_cache_bytes = u64::MAX;
    let store = fixture.cold_store(keys);
    let mut file = std::fs::read(&fixture.options.path).unwrap();
    let before = read_calls();
    list(store.view().scanning(), keys);
    let (calls, pages) = (read_calls() - before, store.state.source.pages_read.load(Relaxed));
    assert!(pages < keys as u64 / 4, "{pages} pages");
    // Some file systems cannot tell what they have cached. Their reads go through the observer.
    assert!(calls < keys / 4 || fixture.reads.count.load(Relaxed) >= keys, "{calls} calls");

    let damaged = value(1234, 0);
    let at = file.windows(damaged.len()).position(|bytes| bytes == damaged).unwrap();
    file[at] ^= 1;
    drop(store);
    std::fs::write(&fixture.options.path, file).unwrap();
    let store = fixture.open();
    let view = store.view().scanning();
    let (mut pairs, listed) = (view.pairs(), view.keys(KeyRange { start: b"", end: Some(b"") }, 0).unwrap());
    let unreadable = listed.map(Result::unwrap).filter(|meta| pairs.get(meta).is_err());
    assert_eq!(unreadable.map(|meta| meta.key.to_vec()).collect::<Vec<_>>(), [key(1234)]);
}

#[test]
fn an_image_reads_neighbouring_values_together_even_if_the_file_is_too_long_for_the_os_cache() {
    let keys = 5000;
    let mut fixture = Fixture::new(4 * MIB);
    fill(&mut fixture.open(), 0..keys, 0);

    let [fitting_calls, long_calls] = [u64::MAX, 0].map(|os_cache_bytes| {
        fixture.options.os_cache_bytes = os_cache_bytes;
        let store = fixture.open();
        // With the file cached, the count does not depend on the disk's speed.
        std::fs::read(&fixture.options.path).unwrap();

        let before = read_calls();
        let mut image = Image::new(store.reader().root());
        while image.next_chunk().unwrap().is_some() {}
        read_calls() - before
    });
    assert!(long_calls < 2 * fitting_calls, "{long_calls} calls instead of {fitting_calls}");
}

/// A hundredth of 3 million keys with 400 MB of cache.
#[test]
fn a_random_get_needs_about_one_read_and_hot_keys_need_none() {
    let (mut rng, fixture, keys, gets) = (Rng::new(seed(70)), Fixture::new(4_000_000), 30_000, 4000);
    let store = fixture.cold_store(keys);
    let view = store.view().nonblocking();
    let mut run = || {
        let (mut cold, mut hot) = (0, 0);
        for i in 0..gets {
            let n = rng.below(keys);
            cold += retry(|| get(view, n, 0));
            if i % 10 == 0 {
                hot += retry(|| get(view, i % 500 * 59, 0));
            }
            assert!(store.cached_bytes() <= 4_070_000, "{}", store.cached_bytes());
        }
        (cold, hot)
    };
    run();
    fixture.reads.bytes.store(0, Relaxed);
    let (cold, hot) = run();
    let bytes = fixture.reads.bytes.load(Relaxed);
    println!("{gets} gets: {cold} reads of {bytes} bytes; {hot} reads for hot keys");
    assert!(cold < gets * 11 / 10 && bytes < gets * PAGE * 3 / 2 && hot == 0);
}

#[test]
fn hot_keys_survive_scans() {
    let fixture = Fixture::new(MIB);
    let store = fixture.cold_store(10_000);
    let hot = || (0..40).for_each(|n| get(store.view(), n * 250, 0).unwrap());
    assert!(fixture.reads_of(hot) > 100);
    hot();
    for _ in 0..2 {
        list(store.view().scanning(), 10_000);
        store.check().unwrap();
    }
    assert!(store.cached_bytes() <= MIB);
    assert_eq!(fixture.reads_of(hot), 0);
}

#[test]
fn lists_fill_free_memory_and_the_cache_yields_to_dirty_nodes() {
    let fixture = Fixture::new(4 * MIB);
    let mut store = fixture.cold_store(2000);
    store.check().unwrap();
    assert!(store.cached_bytes() < 8 * PAGE, "a single pass caches only branches");
    list(store.view().scanning(), 2000);
    list(store.view().nonblocking(), 2000);
    for n in 0..2000 {
        store.txn().put(&key(n), &value(n, 1), 0).unwrap();
        store.publish();
        assert!(store.cached_bytes() + store.memory_bytes() <= 4 * MIB + MIB / 16);
    }
    assert!(store.memory_bytes() > 2 * MIB);
}

#[test]
fn checkpoints_cache_what_the_writer_needs_and_no_history() {
    let fixture = Fixture::new(64 * MIB);
    let mut store = fixture.open();
    let reads = fixture.reads_of(|| {
        (0..10).for_each(|round| fill(&mut store, 0..500, round));
        (0..10).for_each(|n| fill(&mut store, n..n + 1, 0));
    });
    assert_eq!(reads, 0);
    assert!(store.cached_bytes() < store.size_in_use_bytes() as usize / 10, "{}", store.cached_bytes());
}

#[test]
fn a_prepared_write_reads_nothing() {
    let fixture = Fixture::new(8 * MIB);
    let mut store = fixture.open();
    (0..5000).for_each(|n| store.txn().put(&key(n), b"old", 1 + n as i64 % 2).unwrap());
    checkpoint(&mut store);
    drop(store);
    let mut store = fixture.open();
    for n in (0..5000).step_by(1000) {
        assert!(retry(|| store.view().nonblocking().prepare_write(&key(n), 2, true)) > 0);
        assert_eq!(fixture.reads_of(|| store.txn().put(&key(n), b"new", 2).unwrap()), 0);
    }
}

#[test]
fn a_store_is_cold_only_while_reads_go_to_the_disk() {
    let mut fixture = Fixture::new(MIB);
    assert!(fixture.cold_store(100).view().may_be_cold());
    fixture.options.os_cache_bytes = u64::MAX;
    let mut store = fixture.open();
    for n in 0..2000 {
        store.txn().put(&key(n), b"", 0).unwrap();
        store.publish();
    }
    assert!(!store.view().may_be_cold());
}

#[test]
fn checkpoints_and_scans_do_not_copy_what_the_operating_system_caches() {
    let mut fixture = Fixture::new(64 * MIB);
    fixture.options.os_cache_bytes = u64::MAX;
    let mut store = fixture.open();
    fill(&mut store, 0..10_000, 0);
    assert!(store.cached_bytes() < MIB / 4, "{} bytes after a checkpoint", store.cached_bytes());
    (0..10_000).for_each(|n| get(store.view().scanning(), n, 0).unwrap());
    assert!(store.cached_bytes() < 2 * MIB, "{} bytes after a scan", store.cached_bytes());
}

#[test]
fn completed_misses_survive_until_their_retry_in_a_cache_without_room() {
    let fixture = Fixture::new(0);
    let mut store = fixture.cold_store(10_000);
    // A count does not know the outer bounds of the pages that it reads.
    let view = store.view().nonblocking();
    assert!(retry(|| view.sums(TreeId::Key, Some(&[0]), Some(&[1])).map(drop)) >= 4);
    (0..8).for_each(|n| store.insert(TreeId::Meta, &[n], &vec![n; MIB]).unwrap());
    checkpoint(&mut store);
    store.view().value_len(TreeId::Meta, &[0]).unwrap();
    let read =
        |n| store.view().nonblocking().get(TreeId::Meta, &[n]).map(|value| assert_eq!(value.unwrap()[7], n));
    (0..8).for_each(|n| miss_of(read(n)).read().unwrap());
    list(store.view().scanning(), 10_000);
    (0..8).for_each(|n| read(n).unwrap());
    store.set_applied(1, 1);
    store.publish();
    assert_eq!(store.cached_bytes(), 0);
}

fn overwrite_and_compact(store: &mut Store, keys: usize, round: usize) {
    store.set_applied(round as u64, 1);
    fill(store, 0..keys, round);
    store.compact(store.view().revision()).unwrap();
    while !store.compact_step(1000).unwrap() {}
}

#[test]
fn a_late_completion_is_harmless() {
    let fixture = Fixture::new(8 * MIB);
    let mut store = fixture.cold_store(300);
    let mut misses = vec![miss_of(get(store.view().nonblocking(), 0, 0)), value_miss(store.view(), 200)];
    for round in 1..16 {
        overwrite_and_compact(&mut store, 300, round);
        if round == 8 {
            for miss in misses.drain(..) {
                let blocks = blocks(&miss);
                miss.complete(Ok(&blocks)).unwrap();
            }
        }
        (0..300).for_each(|n| get(store.view(), n, round).unwrap());
    }
    store.check().unwrap();
    assert_eq!((store.take_damage(), store.pinned_bytes()), (vec![], 0));
}

#[test]
fn readers_miss_and_evict_while_checkpoints_reuse_pages() {
    let fixture = Fixture::new(MIB / 4);
    let mut store = fixture.cold_store(400);
    let (reader, stop) = (&store.reader(), &AtomicBool::new(false));
    std::thread::scope(|scope| {
        for thread in 0..2 {
            let mut rng = Rng::new(seed(71) + thread);
            scope.spawn(move || {
                while !stop.load(Relaxed) {
                    let (root, n) = (reader.root(), rng.below(400));
                    let view = [root.view(), root.view().scanning(), root.view().nonblocking()][rng.below(3)];
                    retry(|| get(view, n, root.applied().0 as usize));
                }
            });
        }
        let written =
            scope.spawn(|| (1..40).for_each(|round| overwrite_and_compact(&mut store, 400, round))).join();
        stop.store(true, Relaxed);
        written.unwrap();
    });
    assert_eq!(store.take_damage(), []);
}

#[test]
fn jobs_load_the_pages_for_compaction_and_shrinking() {
    let fixture = Fixture::new(6 * MIB);
    let mut store = fixture.cold_store(20_000);
    fill(&mut store, (0..20_000).filter(|n| n % 3 != 0), 0);
    store.compact(store.view().revision()).unwrap();
    checkpoint(&mut store);
    drop(store);
    let mut store = fixture.open();
    let (mut jobs, mut entries, mut reads) = (0, 0, 0);
    while let Some(job) = store.begin_compaction().unwrap() {
        let mut obsolete = job.run().unwrap();
        (jobs, entries) = (jobs + 1, entries + obsolete.entries());
        while !obsolete.is_done() {
            reads += fixture.reads_of(|| _ = store.remove_obsolete(&mut obsolete, 500).unwrap());
            store.publish();
        }
        checkpoint(&mut store);
    }
    assert!(
        jobs > 2 && entries == 13_333 && reads <= 2 * jobs,
        "{jobs} jobs, {entries} entries, {reads} reads"
    );
    let (before, mut by_jobs, mut reads) = (store.file_bytes(), 0, 0);
    store.shrink_now();
    while !store.shrink_is_idle() {
        if let Some(scan) = store.begin_shrink_scan() {
            by_jobs += fixture.reads_of(|| store.finish_shrink_scan(scan.run()));
        }
        reads += fixture.reads_of(|| _ = store.shrink_step(16).unwrap());
        store.publish();
        if store.shrink_wants_checkpoint() {
            checkpoint(&mut store);
        }
    }
    println!("shrinking: {by_jobs} reads by jobs, {reads} by the writer");
    assert!(reads * 20 < by_jobs);
    assert!(store.file_bytes() < before * 3 / 4, "{} of {before} bytes", store.file_bytes());
    list(store.view().scanning(), 20_000);
}

#[test]
fn a_failed_read_is_damage_unless_its_cause_is_transient() {
    let fixture = Fixture::new(MIB);
    let store = fixture.cold_store(1000);
    let scrub = || while !Scrub::default().run(&store.reader().root(), u64::MAX).ended_pass {};
    let leaf = miss_of(get(store.view().nonblocking(), 900, 0));
    for (n, tree, miss) in [(900, TreeId::Index, leaf), (0, TreeId::Key, value_miss(store.view(), 0))] {
        let page = miss.offset() / PAGE as u64;
        for errno in [Errno::NOMEM, Errno::INTR, Errno::AGAIN, Errno::INVAL] {
            fixture.fail(page, errno);
            assert!(matches!(get(store.view(), n, 0), Err(StoreError::Io { .. })));
            scrub();
            assert_eq!(store.take_damage(), []);
        }
        fixture.fail(page, Errno::IO);
        let message = get(store.view(), n, 0).unwrap_err().to_string();
        assert!(
            message.contains(&format!("db: page {page}: cannot be read")) && message.contains("os error 5")
        );
        let damage = [(tree, page, message)];
        let found = || Vec::from_iter(store.take_damage().into_iter().map(|d| (d.tree, d.page, d.message)));
        assert_eq!(found(), damage);
        scrub();
        // A leaf that begins in the page before may end in this one.
        let scrubbed = found();
        assert!(scrubbed.ends_with(&damage) && scrubbed[0].1 + 1 >= page, "{scrubbed:?}");
    }
}

#[test]
fn an_unreadable_sector_that_a_miss_meets_is_repaired() {
    let (fixture, other) = (Fixture::new(MIB), Fixture::new(MIB));
    let (mut store, peer) = (fixture.cold_store(1000), other.cold_store(1000));
    let leaf = miss_of(get(store.view().nonblocking(), 900, 0));
    for (n, miss) in [(900, leaf), (0, value_miss(store.view(), 0))] {
        fixture.fail(miss.offset() / PAGE as u64, Errno::IO);
        miss.read().unwrap_err();
        let damage = store.take_damage();
        assert!(matches!(damage[0].hint, crate::error::PageHint::Key(_)));
        let mut repair = super::repair::fetch(&store, damage, &peer);
        super::repair::install(&mut store, &mut repair);
        get(store.view(), n, 0).unwrap();
        // The repair has reported the other leaves of the sector when it read them.
        store.take_damage();
        assert_eq!(super::repair::scrub(&store), []);
    }
}

#[test]
fn a_completion_is_verified() {
    let fixture = Fixture::new(MIB);
    let store = fixture.cold_store(1000);
    for (n, read) in [(0, Err(Errno::IO.into())), (200, Ok(&[0; 100][..])), (400, Ok(&[0; 2 * PAGE][..]))] {
        let error = value_miss(store.view(), n).complete(read).unwrap_err();
        assert_eq!(Some(store.take_damage()[0].page), error.damaged_page());
        store.state.source.damage_log().forget();
        get(store.view(), n, 0).unwrap();
    }
    value_miss(store.view(), 600).complete(Err(Errno::INVAL.into())).unwrap();
    retry(|| get(store.view().nonblocking(), 600, 0));
    assert_eq!(store.take_damage(), []);
    std::fs::File::options().write(true).open(&fixture.options.path).unwrap().set_len(0).unwrap();
    assert!(matches!(get(store.view(), 800, 0), Err(StoreError::Unreadable { .. })));
}

#[test]
fn opening_falls_back_from_an_unreadable_root_but_not_after_a_transient_error() {
    let fixture = Fixture::new(MIB);
    let mut store = fixture.cold_store(10);
    fill(&mut store, 0..10, 1);
    let page = store.root_page(TreeId::Index).unwrap();
    drop(store);
    fixture.fail(page, Errno::NOMEM);
    assert!(matches!(Store::open(fixture.options.clone()), Err(StoreError::Io { .. })));
    fixture.fail(page, Errno::IO);
    get(fixture.open().view(), 5, 0).unwrap();
}

#[test]
fn an_unreadable_meta_page_is_replaced_before_any_page_of_its_checkpoint() {
    for slot in [0, 1] {
        let fixture = Fixture::new(MIB);
        drop(fixture.cold_store(10));
        fixture.fail(slot, Errno::IO);
        let kind = crate::bolt::kind_of(&*fixture.options.disk, &fixture.options.path);
        assert_eq!(kind.unwrap(), crate::bolt::Kind::Store);

        let store = fixture.open();
        let source = &store.state.source;
        source.write(&[0; PAGE], source.file_pages()).unwrap();
        let file = std::fs::read(&fixture.options.path).unwrap();
        assert!(file[..PAGE] == file[PAGE..2 * PAGE], "slot {slot}");
    }
}

#[test]
fn a_locked_file_stays_in_memory_as_it_grows() {
    let fixture = Fixture::new(0);
    let mut store = fixture.open();
    store.lock_in_memory().unwrap();
    fill(&mut store, 0..300, 0);
    let maps = std::fs::read_to_string("/proc/self/smaps").unwrap();
    let (_, mapping) = maps.split_once(fixture.options.path.to_str().unwrap()).unwrap();
    let locked = mapping.lines().find_map(|line| line.strip_prefix("Locked:")).unwrap();
    assert_eq!(locked.trim(), format!("{} kB", store.file_bytes() / 1024));
}
