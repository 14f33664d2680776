//! Power failures at every disk operation: acknowledged records survive, and no others than the appended ones appear.
#![allow(clippy::unwrap_used)]

mod common;

use std::collections::HashMap;
use std::time::Duration;

use common::*;
use trilith_disk::Disk;
use trilith_disk::sim::{SimDisk, Survivors};
use trilith_proto::{raftpb, walpb};
use trilith_testkit::{Rng, seeds};
use trilith_wal::{Options, Replay, Ticket, Wal, WalError};

const SEGMENT_BYTES: u64 = 32 << 10;

/// The progress of a run after one call.
#[derive(Debug, Clone, Copy, Default)]
struct Step {
    ops: usize,
    /// Records appended, and how many of them were acknowledged.
    entries: usize,
    entries_acked: usize,
    commit: u64,
    commit_acked: u64,
    markers: usize,
    markers_acked: usize,
    released: u64,
}

/// The history of a run: everything it appended, and its progress after each call.
#[derive(Debug, Default)]
struct Run {
    entries: Vec<(u64, u64)>,
    data: HashMap<(u64, u64), Vec<u8>>,
    steps: Vec<Step>,
    /// What each ticket acknowledges.
    tickets: Vec<(Ticket, Step)>,
    /// How often the log was still full after a retry.
    full: usize,
    /// Most batches are small enough to share a block.
    small: bool,
}

impl Run {
    fn append(&mut self, wal: &mut Wal, rng: &mut Rng, term: u64, first: u64, now: &mut Step) -> u64 {
        let count = match rng.below(8) {
            0 => 0,
            _ if self.small => 1,
            1..=5 => 1 + rng.below(3),
            _ => 5 + rng.below(20),
        } as u64;
        let mut batch = Vec::new();
        for index in first..first + count {
            let len = if rng.one_in(40) { 9000 } else { rng.below(if self.small { 700 } else { 1600 }) };
            // Some entries have long runs of zeros, as a lost sector has.
            let mut data = nonzero_bytes(rng, len);
            if rng.one_in(6) {
                data.iter_mut().skip(20).for_each(|b| *b = 0);
            }
            self.data.insert((term, index), data);
            batch.push((term, index));
        }
        now.commit += 1;
        let state = hard_state(1, 1, now.commit);
        let refs = batch.iter().map(|&(term, index)| entry(term, index, &self.data[&(term, index)]));
        let must_sync = rng.one_in(3);
        let ticket = wal.append(refs, Some(&state), must_sync);
        self.entries.extend(&batch);
        now.entries = self.entries.len();
        self.tickets.push((ticket, *now));
        first + count
    }

    fn acknowledge(&mut self, durable: Ticket, now: &mut Step) {
        for (ticket, then) in &self.tickets {
            if *ticket <= durable {
                now.entries_acked = then.entries;
                now.commit_acked = then.commit;
                now.markers_acked = then.markers;
            }
        }
    }

    /// The expected replay after index `after`, if the first `count` entries reached the log.
    fn replayed(&self, count: usize, after: u64) -> Vec<(u64, u64)> {
        let mut log: Vec<(u64, u64)> = Vec::new();
        for &(term, index) in self.entries[..count].iter().filter(|(_, index)| *index > after) {
            log.retain(|(_, i)| *i < index);
            log.push((term, index));
        }
        log
    }

    /// Checks the replay after a crash that followed the first `ops` operations.
    fn check(&self, replay: &Replay, ops: usize, after: u64, context: &str) {
        let before = self.steps.iter().rfind(|s| s.ops <= ops).copied().unwrap_or_default();
        let beyond =
            self.steps.iter().find(|s| s.ops >= ops).or(self.steps.last()).copied().unwrap_or_default();
        let found: Vec<_> = replay.entries.iter().map(|e| (e.term.unwrap(), e.index.unwrap())).collect();
        let possible = before.entries_acked..=beyond.entries;
        let matched = possible.clone().any(|count| self.replayed(count, after) == found);
        assert!(matched, "{context}: {found:?} is not a replay of {possible:?} entries after {after}");
        for e in &replay.entries {
            let data = e.data.as_deref().unwrap_or(&[]);
            assert!(
                data == self.data[&(e.term.unwrap(), e.index.unwrap())],
                "{context}: entry {:?}",
                e.index
            );
        }
        let commit = replay.hard_state.commit.unwrap_or(0);
        assert!((before.commit_acked..=beyond.commit).contains(&commit), "{context}: commit {commit}");
        let markers = replay.snapshots.iter().filter(|s| s.index != Some(0)).count();
        assert!(markers <= beyond.markers, "{context}: {markers} markers");
        if after == 0 {
            assert!(markers >= before.markers_acked, "{context}: {markers} markers");
        }
        assert_eq!(replay.metadata, OWNER);
    }

    /// The index of the caller's durable state after the first `ops` operations.
    fn released(&self, ops: usize) -> u64 {
        self.steps.iter().filter(|s| s.ops <= ops).map(|s| s.released).max().unwrap_or(0)
    }
}

fn options(disk: &SimDisk) -> Options {
    Options { max_segments: 3, ..sim_options(disk, SEGMENT_BYTES) }
}

/// Runs a random workload of appends, polls, snapshot markers and releases. With `fill_disk`, the disk is sometimes
/// full. With `small`, batches share blocks, some syncs outlast the next append, and overwrites need space.
fn run_workload(disk: &SimDisk, seed: u64, fill_disk: bool, small: bool) -> Run {
    let mut rng = Rng::new(seed);
    let mut wal = Wal::create(options(disk), OWNER).unwrap();
    let mut run = Run { small, ..Run::default() };
    disk.set_copy_on_write(small);
    let mut now = Step::default();
    let (mut term, mut next, mut marked) = (1, 1, 0);
    for step in 0..if small { 200 } else { 90 } {
        if small {
            disk.set_now(Duration::from_secs(step));
            disk.set_sync_time(Duration::from_secs(if step % 25 < 20 { 0 } else { 2 }));
        }
        match rng.below(12) {
            0 if next > now.released + 5 => {
                // A new term overwrites the tail, but never entries that the store or a snapshot covers.
                term += 1;
                next = (next - rng.below(4) as u64).max(marked + 1);
                next = run.append(&mut wal, &mut rng, term, next, &mut now);
            }
            1 if next > 1 => {
                now.markers += 1;
                marked = next - 1;
                // A checkpoint's marker has its entry's term. The current term may have no entries yet.
                let (term, _) = *run.entries.iter().rfind(|(_, index)| *index == marked).unwrap();
                let marker = walpb::Snapshot { index: Some(marked), term: Some(term), conf_state: None };
                let ticket = wal.append_snapshot(&marker);
                run.tickets.push((ticket, now));
            }
            2 if now.entries_acked > 10 => {
                // Act like a store that has checkpointed an acknowledged prefix without conflicts.
                let acked = run.entries[now.entries_acked - 1].1.min(next - 1);
                now.released = now.released.max(acked.saturating_sub(5));
                now.ops = disk.op_count();
                run.steps.push(now);
                wal.release_to(now.released).unwrap();
            }
            _ => next = run.append(&mut wal, &mut rng, term, next, &mut now),
        }
        now.ops = disk.op_count();
        run.steps.push(now);
        if fill_disk && rng.one_in(6) {
            let room = [None, Some(0), Some(SEGMENT_BYTES - 1), Some(SEGMENT_BYTES)][rng.below(4)];
            disk.set_limit(room.map(|room| disk.used() + room));
        }
        if fill_disk && rng.one_in(4) {
            wal.retry().unwrap();
            run.full += usize::from(wal.is_full());
        }
        if rng.below(3) > 0 {
            let durable = wal.poll().unwrap();
            run.acknowledge(durable, &mut now);
            now.ops = disk.op_count();
            run.steps.push(now);
        }
    }
    disk.set_limit(None);
    wal.retry().unwrap();
    let durable = wal.flush().unwrap();
    run.acknowledge(durable, &mut now);
    now.ops = disk.op_count();
    run.steps.push(now);
    run
}

/// Opens, checks, appends, and opens once more.
fn reopen(run: &Run, disk: &SimDisk, ops: usize, context: &str) {
    let after = run.released(ops);
    if !Wal::exists(disk, "member/wal".as_ref()) {
        assert!(run.steps[0].ops > ops, "{context}: the log is gone");
        Wal::create(options(disk), OWNER).unwrap();
        return;
    }
    let (mut wal, replay) = Wal::open(options(disk), after).unwrap_or_else(|e| panic!("{context}: {e}"));
    run.check(&replay, ops, after, context);
    let last = replay.entries.last().map_or(after, |e| e.index.unwrap());
    let mut expected = replay.entries.clone();
    for index in last + 1..last + 4 {
        let data = data_of(index, 700);
        wal.append([entry(99, index, &data)], Some(&hard_state(99, 1, 1)), true);
        let data = Some(data.into());
        expected.push(raftpb::Entry { r#type: Some(0), term: Some(99), index: Some(index), data });
        wal.poll().unwrap();
    }
    wal.flush().unwrap();
    drop(wal);
    let (_, again) = Wal::open(options(disk), after).unwrap_or_else(|e| panic!("{context}, again: {e}"));
    assert!(again.entries == expected, "{context}: the second replay differs");
    assert_eq!(again.hard_state.term, Some(99));
}

#[test]
fn every_acknowledged_record_survives_every_crash() {
    const ROTATING_RUNS: usize = 12;
    let (mut torn, mut full) = (0, 0);
    let mut rotating = 0;
    // A few seeds leave too few segments. Their runs are checked too, but do not count.
    for seed in seeds(1..25) {
        if rotating == ROTATING_RUNS {
            break;
        }
        let disk = SimDisk::new();
        let run = run_workload(&disk, seed, seed % 2 == 0, seed > 8);
        full += run.full;
        let ops = disk.op_count();
        rotating += usize::from(disk.list("member/wal".as_ref()).unwrap().len() >= 3 && ops > 200);
        for crash_at in 0..=ops {
            let random = |n: u64| Survivors::Random(seed * 1_000_000 + crash_at as u64 * 10 + n);
            for survivors in [Survivors::All, Survivors::None, random(0), random(1), random(2)] {
                let context = format!("seed {seed}, crash at {crash_at}, survivors {survivors:?}");
                let crashed = disk.crash(crash_at, survivors);
                reopen(&run, &crashed, crash_at, &context);
                let files = crashed.list("member/wal".as_ref()).unwrap();
                torn += usize::from(files.iter().any(|p| p.extension().is_some_and(|e| e == "broken")));
            }
        }
    }
    assert_eq!(rotating, ROTATING_RUNS);
    assert!(torn > 100, "{torn} crashes tore a write");
    assert!(full > 20, "the disk was full {full} times");
}

#[test]
fn a_crash_during_recovery_loses_nothing() {
    crash_during_recovery(11, false);
}

#[test]
fn a_crash_during_recovery_of_shared_blocks_loses_nothing() {
    crash_during_recovery(13, true);
}

fn crash_during_recovery(seed: u64, small: bool) {
    let disk = SimDisk::new();
    let run = run_workload(&disk, seed, true, small);
    for crash_at in (0..=disk.op_count()).step_by(3) {
        let torn = disk.crash(crash_at, Survivors::Random(crash_at as u64));
        if !Wal::exists(&torn, "member/wal".as_ref()) {
            continue;
        }
        drop(Wal::open(options(&torn), run.released(crash_at)).unwrap());
        for second in 0..=torn.op_count() {
            for survivors in [Survivors::All, Survivors::None, Survivors::Random(second as u64)] {
                let context =
                    format!("seed {seed}, crash at {crash_at}, then at {second} of recovery, {survivors:?}");
                reopen(&run, &torn.crash(second, survivors), crash_at, &context);
            }
        }
    }
}

#[test]
fn replayed_entries_are_durable() {
    for fail_at in 0..12 {
        let disk = SimDisk::new();
        let mut wal = Wal::create(options(&disk), OWNER).unwrap();
        // The process dies between a write and its sync, but the machine stays up.
        disk.fail_after(disk.op_count() + fail_at);
        for index in 1..=20 {
            wal.append([entry(1, index, &data_of(index, 900))], None, true);
            if let Err(e) = wal.poll() {
                assert!(matches!(e, WalError::Io { .. } | WalError::Stopped(_)), "{e}");
            }
        }
        drop(wal);
        disk.heal();
        let (_, first) = Wal::open(options(&disk), 0).unwrap();
        // Now the power fails.
        let crashed = disk.crash(disk.op_count(), Survivors::None);
        let (_, second) = Wal::open(options(&crashed), 0).unwrap();
        assert_eq!(first.entries, second.entries, "failure at {fail_at}");
    }
}

#[test]
fn without_sync_nothing_is_synced_and_everything_is_written() {
    let disk = SimDisk::new();
    let unsafe_options = Options { fsync: false, ..options(&disk) };
    let mut wal = Wal::create(unsafe_options.clone(), OWNER).unwrap();
    for index in 1..=100 {
        wal.append([entry(1, index, &data_of(index, 900))], None, true);
        wal.poll().unwrap();
    }
    drop(wal);
    assert_eq!(Wal::open(unsafe_options, 0).unwrap().1.entries.len(), 100);
}
