//! The writer with a target that blocks its jobs. The jobs have real threads, and the writer has a manual clock.

use std::io::{self, BufRead, Read};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, Sender, channel};
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::Duration;

use trilith_backup::writer::{Clock, JobResult, Policy, Writer};
use trilith_disk::RealDisk;
use trilith_disk::sim::SimDisk;
use trilith_member::config::Config;
use trilith_member::core::{Core, WallClock};
use trilith_objects::{BackupTarget, Folder, Listing};
use trilith_rpc::runtime::Inline;
use trilith_telemetry::metrics::BackupMetrics;
use trilith_testkit::TempDir;

#[derive(Debug, Default)]
struct ManualClock(AtomicU64);

impl WallClock for ManualClock {
    fn micros(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }
}

impl Clock for ManualClock {
    fn pause(&self, _: Duration) {}
}

enum Event {
    /// A call waits for a message, or for the end of this sender.
    Blocked(Sender<()>),
    Finished(JobResult),
}

#[derive(Debug)]
struct BlockingTarget {
    folder: Folder,
    /// A base blocks before each byte, until a sender is dropped.
    blocks_bases: AtomicBool,
    blocks_listings: AtomicBool,
    events: Mutex<Sender<Event>>,
}

impl BlockingTarget {
    /// Returns whether the next step should block too.
    fn block(&self) -> bool {
        let (resume, resumed) = channel();
        self.events.lock().unwrap().send(Event::Blocked(resume)).is_ok() && resumed.recv().is_ok()
    }
}

impl BackupTarget for BlockingTarget {
    fn put(&self, name: &str, content: &mut dyn BufRead) -> io::Result<()> {
        let mut start = Vec::new();
        while name.ends_with(".base") && self.blocks_bases.load(Ordering::Relaxed) && self.block() {
            content.take(1).read_to_end(&mut start)?;
        }
        self.folder.put(name, &mut start.chain(content))
    }

    fn get(&self, name: &str) -> io::Result<Box<dyn Read + Send>> {
        self.folder.get(name)
    }

    fn list(&self, folder: &str) -> io::Result<Listing> {
        if self.blocks_listings.load(Ordering::Relaxed) {
            self.block();
        }
        self.folder.list(folder)
    }

    fn delete(&self, names: &[String]) -> io::Result<()> {
        self.folder.delete(names)
    }
}

/// An idle sole member on a real disk, where its store has a lock.
struct Member {
    writer: Writer,
    core: Core,
    config: Config,
    target: Arc<BlockingTarget>,
    clock: Arc<ManualClock>,
    events: Receiver<Event>,
    blocked: Vec<Sender<()>>,
    dir: TempDir,
}

impl Member {
    fn start(blocks_bases: bool) -> Member {
        let dir = TempDir::new("stalls");
        let config = Config::new(dir.join("data"), Arc::new(RealDisk), &Inline);
        let config = Config { wal_segment_bytes: 256 << 10, ..config };
        let (mut core, handle) = Core::open(config.clone()).unwrap();
        let (sender, events) = channel();
        let target = Arc::new(BlockingTarget {
            folder: Folder::new(Arc::new(SimDisk::new()), "backup"),
            blocks_bases: blocks_bases.into(),
            blocks_listings: false.into(),
            events: sender.into(),
        });
        let clock = Arc::new(ManualClock::default());
        let policy = Policy { base_interval: Duration::MAX, max_age: Duration::ZERO, max_bases: 0 };
        let writer = Writer::new(&mut core, &config, target.clone(), policy, None, clock.clone());
        while !handle.is_ready() {
            core.step(Duration::ZERO).unwrap();
            thread::yield_now();
        }
        Member { writer, core, config, target, clock, events, blocked: Vec::new(), dir }
    }

    fn metrics(&self) -> &BackupMetrics {
        self.config.metrics.backup()
    }

    /// Waits until a running job ends or blocks.
    fn settle(&mut self) {
        match self.events.recv().unwrap() {
            Event::Blocked(resume) => self.blocked.push(resume),
            Event::Finished(result) => self.writer.finish(Duration::from_micros(self.clock.micros()), result),
        }
    }

    fn run_for(&mut self, seconds: u64) {
        for _ in 0..seconds {
            self.clock.0.fetch_add(1_000_000, Ordering::Relaxed);
            for job in self.writer.step(Duration::from_micros(self.clock.micros())) {
                let events = self.target.events.lock().unwrap().clone();
                thread::spawn(move || drop(events.send(Event::Finished(job()))));
                self.settle();
            }
        }
    }
}

#[test]
fn a_hung_base_counts_as_failures_and_is_replaced() {
    let mut member = Member::start(true);
    member.run_for(20);
    assert_eq!((member.metrics().failures.get(), member.metrics().age_seconds.get()), (1, 20));

    member.target.blocks_bases.store(false, Ordering::Relaxed);
    member.run_for(50);
    let figures =
        |metrics: &BackupMetrics| (metrics.failures.get(), metrics.bases.get(), metrics.age_seconds.get());
    assert_eq!(figures(member.metrics()), (4, 1, 0));

    // The abandoned job has no effect when it wakes up.
    member.blocked.clear();
    member.settle();
    member.run_for(10);
    assert_eq!(figures(member.metrics()), (4, 1, 0));
}

#[test]
fn an_idle_member_notices_a_hung_target_and_leaves_few_threads_to_it() {
    let mut member = Member::start(false);
    member.run_for(10);
    assert_eq!((member.metrics().bases.get(), member.metrics().failures.get()), (1, 0));

    member.target.blocks_listings.store(true, Ordering::Relaxed);
    member.run_for(21);
    assert_eq!(member.metrics().failures.get(), 1);
    member.run_for(86_400);
    assert_eq!(member.blocked.len(), 2 * 11, "two lanes, each with waits that double from a minute on");
}

#[test]
fn a_base_may_take_any_time_while_it_moves() {
    let mut member = Member::start(true);
    for _ in 0..30 {
        member.run_for(10);
        member.blocked.pop().unwrap().send(()).unwrap();
        member.settle();
    }
    member.blocked.clear();
    member.settle();
    assert_eq!((member.metrics().bases.get(), member.metrics().failures.get()), (1, 0));
}

#[test]
fn a_hung_base_does_not_keep_the_store_locked() {
    let mut member = Member::start(true);
    member.run_for(10);
    assert_eq!(member.blocked.len(), 1);

    let Member { writer, core, config, blocked: _blocked, dir: _dir, .. } = member;
    let store = std::fs::File::open(config.snap_dir().join("db")).unwrap();
    assert!(store.try_lock().is_err());
    drop((writer, core));
    store.try_lock().unwrap();
}

#[test]
fn an_evicted_base_is_given_up_and_tried_again() {
    let mut member = Member::start(true);
    member.run_for(10);
    member.core.handle().pools().budget().evict_readers();
    member.run_for(1);

    member.target.blocks_bases.store(false, Ordering::Relaxed);
    member.blocked.clear();
    member.settle();
    assert_eq!((member.metrics().bases.get(), member.metrics().failures.get()), (0, 1));
    member.run_for(10);
    assert_eq!((member.metrics().bases.get(), member.metrics().failures.get()), (1, 1));
}
