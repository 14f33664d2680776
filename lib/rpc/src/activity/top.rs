//! Finds the busiest callers, prefixes and keys of the last one to two seconds, in constant memory.
//!
//! Each thread counts into its own tables, and begins new ones every second. A table is a set-associative variant of
//! the Misra-Gries summary: a name that is not in its full bucket takes a point from the weakest name there, and
//! replaces it at zero. So a frequent name stays. Its counts are exact from its arrival on, and never too high.

use std::collections::HashMap;
use std::ops::AddAssign;
use std::sync::Mutex;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use prost::Message;
use trilith_proto::trilithpb::{ActivityResponse, Caller, Rate};
use trilith_telemetry::metrics::Stopwatch;

use super::caller::CallerName;
use super::methods::Method;
use super::samples::Load;
use super::{clipped, lock};

/// If more threads serve calls, they share shards.
const SHARDS: usize = 32;
/// A bucket gets 3 % of a uniform load, so a name with 5 % outnumbers all others in its bucket together.
const BUCKETS: usize = 32;
const WAYS: usize = 8;
/// Longer keys count together if they begin alike.
const KEY_BYTES_MAX: usize = 256;
/// The levels of a key that form its prefix. Kubernetes has its resource types at the second.
const PREFIX_LEVELS: usize = 2;
/// The length of each list in a response.
const RATES_MAX: usize = 100;

static NEXT_SHARD: AtomicUsize = AtomicUsize::new(0);
thread_local!(static SHARD: usize = NEXT_SHARD.fetch_add(1, Ordering::Relaxed) % SHARDS);

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Counts {
    pub(super) reads: u64,
    pub(super) writes: u64,
    pub(super) received_bytes: u64,
    pub(super) sent_bytes: u64,
}

impl AddAssign for Counts {
    fn add_assign(&mut self, other: Counts) {
        self.reads += other.reads;
        self.writes += other.writes;
        self.received_bytes += other.received_bytes;
        self.sent_bytes += other.sent_bytes;
    }
}

#[derive(Debug, Default)]
struct Bucket {
    hashes: [u32; WAYS],
    /// 0 marks a free slot.
    points: [u32; WAYS],
    /// The buffers of the names are reused.
    slots: [(Vec<u8>, Counts); WAYS],
}

#[derive(Debug)]
struct Table(Vec<Bucket>);

impl Default for Table {
    fn default() -> Table {
        Table((0..BUCKETS).map(|_| Bucket::default()).collect())
    }
}

impl Table {
    fn add(&mut self, name: &[u8], hash: u32, counts: Counts) {
        let Bucket { hashes, points, slots } = &mut self.0[hash as usize % BUCKETS];
        if let Some(way) =
            (0..WAYS).find(|&way| hashes[way] == hash && points[way] > 0 && slots[way].0 == name)
        {
            points[way] += 1;
            slots[way].1 += counts;
            return;
        }

        let weakest = (0..WAYS).min_by_key(|&way| points[way]).unwrap_or_default();
        if points[weakest] > 1 {
            points[weakest] -= 1;
            return;
        }
        (hashes[weakest], points[weakest], slots[weakest].1) = (hash, 1, counts);
        name.clone_into(&mut slots[weakest].0);
    }

    fn clear(&mut self) {
        self.0.iter_mut().for_each(|bucket| bucket.points = [0; WAYS]);
    }

    fn entries(&self) -> impl Iterator<Item = (Vec<u8>, Counts)> {
        let slots = self.0.iter().flat_map(|bucket| bucket.slots.iter().zip(bucket.points));
        slots.filter(|(_, points)| *points > 0).map(|(slot, _)| slot.clone())
    }
}

/// The counts of one second.
#[derive(Debug, Default)]
struct Window {
    second: u64,
    total: Counts,
    /// Callers, prefixes and keys.
    tables: [Table; 3],
}

/// The counts of one thread.
#[derive(Debug, Default)]
struct Shard {
    /// An even and an odd second.
    windows: [Window; 2],
    load: Load,
}

/// Only its own thread and a reader take a shard's lock. The alignment keeps other threads off its cache line.
#[derive(Debug, Default)]
#[repr(align(128))]
struct LockedShard(Mutex<Option<Box<Shard>>>);

#[derive(Debug)]
pub struct Top {
    started: Stopwatch,
    shards: Vec<LockedShard>,
}

/// A call, or a part of a stream.
#[derive(Debug)]
pub(super) struct Traffic<'c> {
    pub(super) caller: &'c CallerName,
    pub(super) method: &'c Method,
    pub(super) request: &'c [u8],
    pub(super) counts: Counts,
    /// None if the duration of the call says nothing about the member.
    pub(super) took: Option<Duration>,
}

/// A copy of the tables of all threads.
#[derive(Debug, Default)]
pub struct Recent {
    seconds: f64,
    total: Counts,
    tables: [Vec<(Vec<u8>, Counts)>; 3],
}

impl Top {
    pub(super) fn new() -> Top {
        Top { started: Stopwatch::start(), shards: (0..SHARDS).map(|_| LockedShard::default()).collect() }
    }

    pub(super) fn add(&self, now: Stopwatch, traffic: &Traffic<'_>) {
        let &Traffic { caller, method, request, mut counts, took } = traffic;
        let mut shard = lock(&self.shards[SHARD.with(|shard| *shard)].0);
        let Shard { windows, load } = &mut **shard.get_or_insert_default();
        load.reads += counts.reads;
        load.writes += counts.writes;
        took.into_iter().for_each(|took| load.add_latency(took));

        let window = self.window(windows, now);
        let [callers, prefixes, keys] = &mut window.tables;
        window.total += counts;
        callers.add(&caller.top_name, caller.top_hash, counts);

        // The messages of a stream get their keys from `add_to_keys`.
        if request.is_empty() {
            return;
        }

        // A transaction counts as a request for each of its keys. Its bytes go to the first.
        let mut last_prefix = None;
        method.keys(request, |key, _| {
            let key = clipped(key, KEY_BYTES_MAX);
            keys.add(key, crc32c::crc32c(key), counts);
            let prefix = prefix_of(key);
            if last_prefix.replace(prefix) != Some(prefix) {
                prefixes.add(prefix, crc32c::crc32c(prefix), counts);
            }
            (counts.received_bytes, counts.sent_bytes) = (0, 0);
        });
    }

    /// Gives keys and their prefixes a part of the traffic that [`Top::add`] counts for a stream's caller.
    pub(super) fn add_to_keys<'k>(&self, now: Stopwatch, parts: impl Iterator<Item = (&'k [u8], Counts)>) {
        let mut shard = lock(&self.shards[SHARD.with(|shard| *shard)].0);
        let [_, prefixes, keys] = &mut self.window(&mut shard.get_or_insert_default().windows, now).tables;
        for (key, counts) in parts {
            let key = clipped(key, KEY_BYTES_MAX);
            keys.add(key, crc32c::crc32c(key), counts);
            let prefix = prefix_of(key);
            prefixes.add(prefix, crc32c::crc32c(prefix), counts);
        }
    }

    /// The window of this second. It is emptied first if it holds an earlier one.
    fn window<'w>(&self, windows: &'w mut [Window; 2], now: Stopwatch) -> &'w mut Window {
        let second = now.since(self.started).as_secs();
        let window = &mut windows[second as usize % 2];
        if window.second < second {
            (window.second, window.total) = (second, Counts::default());
            window.tables.iter_mut().for_each(Table::clear);
        }
        window
    }

    /// Copies the counts of this second and of the one before.
    pub fn recent(&self, now: Stopwatch) -> Recent {
        let elapsed = now.since(self.started);
        let first = elapsed.as_secs().saturating_sub(1);
        let mut recent =
            Recent { seconds: (elapsed.as_secs_f64() - first as f64).max(1.0), ..Recent::default() };

        for shard in &self.shards {
            let shard = lock(&shard.0);
            for window in
                shard.iter().flat_map(|shard| &shard.windows).filter(|window| window.second >= first)
            {
                recent.total += window.total;
                recent
                    .tables
                    .iter_mut()
                    .zip(&window.tables)
                    .for_each(|(all, table)| all.extend(table.entries()));
            }
        }
        recent
    }

    /// The requests of all threads since the last call.
    pub fn take_load(&self) -> Load {
        let mut sum = Load::default();
        for shard in &self.shards {
            if let Some(shard) = &mut *lock(&shard.0) {
                sum.merge(&std::mem::take(&mut shard.load));
            }
        }
        sum
    }
}

/// The first levels of a key, with the last slash. Empty if the key has no level.
fn prefix_of(key: &[u8]) -> &[u8] {
    let slashes = key.iter().enumerate().skip(1).filter(|(_, byte)| **byte == b'/');
    let leading = usize::from(key.starts_with(b"/"));
    &key[..slashes.take(PREFIX_LEVELS).last().map_or(leading, |(at, _)| at + 1)]
}

impl Recent {
    /// Merges the tables of all threads.
    pub fn into_response(self) -> ActivityResponse {
        let rate = |name: Vec<u8>, counts: Counts| Rate {
            caller: None,
            name: name.into(),
            reads_per_second: counts.reads as f64 / self.seconds,
            writes_per_second: counts.writes as f64 / self.seconds,
            received_bytes_per_second: counts.received_bytes as f64 / self.seconds,
            sent_bytes_per_second: counts.sent_bytes as f64 / self.seconds,
        };

        let [mut callers, prefixes, keys] = self.tables.map(|entries| {
            let mut merged: HashMap<Vec<u8>, Counts> = HashMap::new();
            entries.into_iter().for_each(|(name, counts)| *merged.entry(name).or_default() += counts);
            let mut rates = merged.into_iter().map(|(name, counts)| rate(name, counts)).collect();
            keep_busiest(&mut rates, RATES_MAX);
            rates
        });
        for rate in &mut callers {
            rate.caller = Caller::decode(std::mem::take(&mut rate.name)).ok();
        }
        ActivityResponse { header: None, total: Some(rate(Vec::new(), self.total)), callers, prefixes, keys }
    }
}

/// Keeps `count` rates, those with the most requests first. A quarter of the places goes to the most bytes, so that a
/// few large lists do not vanish behind many small requests.
pub fn keep_busiest(rates: &mut Vec<Rate>, count: usize) {
    let requests = |rate: &Rate| rate.reads_per_second + rate.writes_per_second;
    let bytes = |rate: &Rate| rate.received_bytes_per_second + rate.sent_bytes_per_second;
    let by_bytes = |a: &Rate, b: &Rate| bytes(b).total_cmp(&bytes(a)).then_with(|| a.name.cmp(&b.name));
    let by_requests = |a: &Rate, b: &Rate| requests(b).total_cmp(&requests(a)).then_with(|| by_bytes(a, b));

    rates.sort_by(by_requests);
    if rates.len() > count {
        rates[count - count / 4..].sort_by(by_bytes);
        rates.truncate(count);
        rates.sort_by(by_requests);
    }
}

#[cfg(test)]
mod tests {
    use trilith_proto::etcdserverpb::PutRequest;

    use super::*;
    use crate::activity::Origin;

    fn put(top: &Top, at: Duration, agent: &str, key: &str) {
        let caller = CallerName::new(String::new(), Origin { agent: agent.as_bytes(), ..Origin::default() });
        let request = PutRequest { key: key.to_owned().into(), ..PutRequest::default() }.encode_to_vec();
        let method = Method::find("/etcdserverpb.KV/Put").unwrap();
        let counts = Counts { writes: 1, received_bytes: 10, ..Counts::default() };
        top.add(
            top.started.later(at),
            &Traffic { caller: &caller, method, request: &request, counts, took: None },
        );
    }

    #[test]
    fn a_twentieth_of_the_load_is_on_top_within_two_seconds() {
        const RATE: u32 = 4000;
        let top = Top::new();
        // For 1.5 seconds one name has all the load. Then each request has new names, except for every twentieth.
        for n in 0..RATE * 7 / 2 {
            let name = match n {
                _ if n < RATE * 3 / 2 => "old".to_owned(),
                _ if n % 20 == 0 => "hot".to_owned(),
                _ => n.to_string(),
            };
            put(&top, Duration::from_secs(1) * n / RATE, &name, &format!("/registry/{name}/a/b"));
        }

        let response = top.recent(top.started.later(Duration::from_millis(3500))).into_response();
        assert_eq!(response.total.unwrap().writes_per_second, f64::from(RATE));
        assert_eq!(response.callers[0].caller.as_ref().unwrap().agent, "hot");
        assert_eq!(response.prefixes[0].name, "/registry/hot/");
        assert_eq!(response.keys[0].name, "/registry/hot/a/b");
        for rates in [response.callers, response.prefixes, response.keys] {
            assert!((190.0..=200.0).contains(&rates[0].writes_per_second), "{:?}", rates[0]);
            assert_eq!(rates.len(), RATES_MAX);
        }
        assert_eq!(top.recent(top.started.later(Duration::from_secs(5))).into_response().keys, []);
    }

    #[test]
    fn a_million_names_add_no_memory() {
        let mut table = Table::default();
        let mut add = |names: std::ops::Range<u32>| {
            for name in names.map(u32::to_be_bytes) {
                table.add(&name, crc32c::crc32c(&name), Counts::default());
            }
            table.0.iter().flat_map(|bucket| &bucket.slots).map(|slot| slot.0.capacity()).sum::<usize>()
        };
        assert_eq!(add(0..10_000), add(10_000..1_010_000));
    }

    #[test]
    fn a_prefix_has_up_to_two_levels() {
        for (key, prefix) in
            [("/r/pods/ns/a", "/r/pods/"), ("/r/a", "/r/"), ("/a", "/"), ("a/b/c/d", "a/b/"), ("a", "")]
        {
            assert_eq!(prefix_of(key.as_bytes()), prefix.as_bytes());
        }
    }

    #[test]
    fn few_large_requests_keep_a_place() {
        let rate =
            |reads, bytes| Rate { reads_per_second: reads, sent_bytes_per_second: bytes, ..Rate::default() };
        let mut rates =
            Vec::from_iter((2..10).map(|reads| rate(f64::from(reads), 1.0)).chain([rate(1.0, 1e9)]));
        keep_busiest(&mut rates, 4);
        assert_eq!(Vec::from_iter(rates.iter().map(|rate| rate.reads_per_second)), [9.0, 8.0, 7.0, 1.0]);
    }
}
