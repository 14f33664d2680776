//! Flips single bits in the store's file or in the log, starts the member and reads everything; then compacts and
//! reads the rest again. Each response must be correct, or an error that names the file and the position. Wrong
//! responses, panics and hangs are failures.
//!
//! The long form runs more rounds. A failure prints the seed and the bit:
//!
//! ```text
//! TRILITH_FLIPS=10000 cargo test -p trilith-member --test member flips -- --nocapture
//! TRILITH_SEED=12345 TRILITH_FLIPS=10000 cargo test -p trilith-member --test member flips -- --nocapture
//! ```

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::pin::pin;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use bytes::Bytes;
use trilith_disk::sim::SimDisk;
use trilith_disk::{Disk, Open};
use trilith_engine::bolt::Export;
use trilith_member::config::Config;
use trilith_member::error::Fatal;
use trilith_member::service;
use trilith_proto::etcdserverpb as pb;
use trilith_rpc::response::{Body, Response};
use trilith_rpc::status::{self, Status};
use trilith_testkit::{Rng, seed};
use trilith_watch::Payload;

use crate::harness::{TestNode, config};
use crate::messages::{delete, get_range, op_delete, op_put, txn};

const STORE_PATH: &str = "data/member/snap/db";
const LOG_DIR: &str = "data/member/wal";
const PAGE_BYTES: usize = 4096;
const SECTOR_BYTES: usize = 512;

/// Keys in `Responses`: the compaction, and the suffix of reads after it.
const COMPACTION: &str = "compaction";
const AFTER_COMPACTION: &str = " after the compaction";

fn small_config(disk: &SimDisk) -> Config {
    Config { checkpoint_log_bytes: 48 << 10, wal_segment_bytes: 64 << 10, max_wals: 2, ..config(disk) }
}

fn put(key: Vec<u8>, value: Vec<u8>, lease: i64) -> pb::PutRequest {
    pb::PutRequest { key: key.into(), value: value.into(), lease, ..Default::default() }
}

/// Random bytes without zeros. A sector of zeros in a record looks like one that was never written, so no reader could
/// distinguish damage from a torn write.
fn nonzero_bytes(rng: &mut Rng, len: usize) -> Vec<u8> {
    (0..len).map(|_| rng.next() as u8 | 1).collect()
}

/// Creates a member whose store has every kind of page, and kills it while part of its log is not in a checkpoint yet.
fn populated_disk(rng: &mut Rng) -> SimDisk {
    let disk = SimDisk::new();
    let mut node = TestNode::with(small_config(&disk), disk.clone()).unwrap();
    for lease in [5, 6, 7] {
        node.grant(lease, 600).unwrap();
    }
    for n in 0..260 {
        let mut key = format!("key/{:03}", rng.below(200)).into_bytes();
        match n % 13 {
            // Some keys are stored in the page and make inner nodes split early, others are overflow values.
            0 | 1 => key.resize(850, b'p'),
            2 => key.resize(1300, b'q'),
            _ => {}
        }
        let value = match rng.below(20) {
            0 => {
                let len = 600 + rng.below(9000);
                nonzero_bytes(rng, len)
            }
            1 | 2 => vec![b'a' + n as u8 % 20; 1024 + rng.below(9000)],
            3 => Vec::new(),
            _ => {
                let len = rng.below(120);
                nonzero_bytes(rng, len)
            }
        };
        node.try_put(put(key, value, [0, 0, 0, 5, 6][rng.below(5)])).unwrap();
        if n % 17 == 0 {
            node.delete(delete(&format!("key/{:02}", rng.below(20)), &format!("key/{:02}x", rng.below(20))))
                .unwrap();
        }
        if n % 29 == 0 {
            node.txn(txn(
                vec![op_put("key/000", "one"), op_delete("key/001", ""), op_put("t", "two")],
                vec![],
            ))
            .unwrap();
        }
        if n == 120 || n == 200 {
            node.compact(node.revision() - 60, true).unwrap();
        }
        node.now += Duration::from_millis(10);
    }
    node.revoke(7).unwrap();
    disk.fork()
}

/// The outcome of each read, by name. Reads after the member's failure are missing.
type Responses = BTreeMap<String, Result<Vec<u8>, String>>;

struct Reader {
    node: TestNode,
    responses: Responses,
}

fn message_bytes(response: Response) -> Vec<u8> {
    response.message().to_vec()
}

/// The whole message of a response, or the error that ended it.
fn body_bytes(body: Body) -> Result<Vec<u8>, Status> {
    let mut parts = match body {
        Body::Whole(response) => return Ok(message_bytes(response)),
        Body::Parts(parts) => parts,
    };
    let mut frame = Vec::new();
    while let Some(part) = parts.next() {
        frame.extend_from_slice(&part?);
    }
    Ok(frame.split_off(5))
}

impl Reader {
    fn record(
        &mut self,
        name: String,
        call: impl Future<Output = Result<Vec<u8>, Status>>,
    ) -> Result<(), Fatal> {
        let response = self.node.try_run(call)?;
        self.responses.insert(name, response.map_err(|status| status.message.into_owned()));
        Ok(())
    }

    fn range(&mut self, name: String, request: pb::RangeRequest) -> Result<(), Fatal> {
        let handle = self.node.handle.clone();
        self.record(name, async move { body_bytes(service::kv::range(&handle, request).await?) })
    }

    /// Reads all keys and hashes at some revisions. They come from a root, so they work even after damage has stopped
    /// the member's other services.
    fn kv(&mut self, revisions: &[i64]) -> Result<(), Fatal> {
        for &revision in revisions {
            let all = pb::RangeRequest { revision, ..get_range("\0", "\0") };
            self.range(format!("range {revision}"), pb::RangeRequest { serializable: true, ..all.clone() })?;
            self.range(format!("count {revision}"), pb::RangeRequest { count_only: true, ..all.clone() })?;
            self.range(
                format!("one {revision}"),
                pb::RangeRequest { revision, ..crate::messages::get("key/000") },
            )?;
            let handle = self.node.handle.clone();
            // At the revision of a compaction, the hash depends on whether this process ran the compaction.
            let revision = revision + i64::from(revision == revisions[0]);
            let call = async move {
                service::maintenance::hash_kv(&handle, pb::HashKvRequest { revision })
                    .await
                    .map(message_bytes)
            };
            self.record(format!("hash {revision}"), call)?;
        }
        Ok(())
    }

    /// Compacts up to the second-newest revision, waits for the end, and reads what is left. The compaction itself may
    /// encounter the damage.
    fn compact_and_read(&mut self, revisions: &[i64]) -> Result<(), Fatal> {
        let rest = &revisions[revisions.len() - 2..];
        let request = pb::CompactionRequest { revision: rest[0], physical: true };
        let handle = self.node.handle.clone();
        let mut call = pin!(async move { service::kv::compact(&handle, request).await.map(message_bytes) });
        let outcome = loop {
            if let Some(outcome) = self.node.poll(call.as_mut()) {
                break outcome;
            }
            self.node.now += Duration::from_millis(1);
            assert!(self.node.now < Duration::from_secs(600), "the compaction does not end");
            self.node.step()?;
        };
        self.responses.insert(COMPACTION.into(), outcome.map_err(|status| status.message.into_owned()));
        self.read_after_compaction(rest)
    }

    fn read_after_compaction(&mut self, revisions: &[i64]) -> Result<(), Fatal> {
        for &revision in revisions {
            let all = pb::RangeRequest { revision, ..get_range("\0", "\0") };
            self.range(format!("range {revision}{AFTER_COMPACTION}"), all.clone())?;
            let count = pb::RangeRequest { count_only: true, ..all };
            self.range(format!("count {revision}{AFTER_COMPACTION}"), count)?;
            let one = pb::RangeRequest { revision, ..crate::messages::get("key/000") };
            self.range(format!("one {revision}{AFTER_COMPACTION}"), one)?;
        }
        Ok(())
    }

    fn leases(&mut self) -> Result<(), Fatal> {
        let handle = self.node.handle.clone();
        self.record("leases".into(), async move {
            service::lease::leases(&handle, pb::LeaseLeasesRequest {}).await.map(message_bytes)
        })?;
        for id in [5, 6, 7] {
            let handle = self.node.handle.clone();
            let request = pb::LeaseTimeToLiveRequest { id, keys: true };
            let call = async move {
                service::lease::time_to_live(&handle, request).await?.into_whole().map(message_bytes)
            };
            self.record(format!("lease {id}"), call)?;
        }
        Ok(())
    }

    /// Reads the whole history through a watcher.
    fn watch(&mut self, from: i64) {
        let mut stream = self.node.handle.hub().open();
        let request = pb::WatchCreateRequest {
            key: Bytes::from_static(b"\0"),
            range_end: Bytes::from_static(b"\0"),
            start_revision: from,
            ..Default::default()
        };
        stream.create(&request).unwrap();
        let mut seen = Vec::new();
        let outcome = loop {
            match stream.poll_deliveries(&mut Context::from_waker(Waker::noop())) {
                Poll::Pending => break Ok(seen.join("\n").into_bytes()),
                Poll::Ready(Err(error)) => break Err(error.to_string()),
                Poll::Ready(Ok(deliveries)) => seen.extend(deliveries.iter().map(|d| match &d.payload {
                    Payload::Changes { changes, .. } => format!("{changes:?}"),
                    other => format!("{other:?}"),
                })),
            }
        };
        self.responses.insert("watch".into(), outcome);
    }

    fn snapshot(&mut self) {
        let export = Export::new(self.node.handle.root()).and_then(|mut export| {
            let mut all = Vec::new();
            while let Some(chunk) = export.next_chunk()? {
                all.extend_from_slice(&chunk);
            }
            Ok(all)
        });
        self.responses.insert("snapshot".into(), export.map_err(|error| error.to_string()));
    }
}

/// Starts the member and reads everything. Also returns the error that ended the member, if any.
fn read_all(disk: &SimDisk, revisions: &[i64]) -> (Responses, Option<Fatal>) {
    let node = match TestNode::with(small_config(disk), disk.clone()) {
        Ok(node) => node,
        Err(fatal) => return (Responses::new(), Some(fatal)),
    };
    let mut reader = Reader { node, responses: Responses::new() };
    // These come first, because the first damage found raises an alarm, which changes the store.
    reader.snapshot();
    reader.watch(revisions[0]);
    let fatal = reader
        .leases()
        .and_then(|()| reader.kv(revisions))
        .and_then(|()| reader.compact_and_read(revisions))
        .err();
    (reader.responses, fatal)
}

fn read_file(disk: &SimDisk, path: &Path) -> Vec<u8> {
    let file = disk.open(path, Open::Existing).unwrap();
    let mut bytes = vec![0; file.len().unwrap() as usize];
    file.read_exact_at(&mut bytes, 0).unwrap();
    bytes
}

/// The files in which bits are flipped, and the number of each outcome.
struct Campaign {
    disk: SimDisk,
    store: Vec<u8>,
    segments: Vec<(PathBuf, Vec<u8>)>,
    revisions: Vec<i64>,
    expected: Responses,
    outcomes: BTreeMap<String, usize>,
}

impl Campaign {
    fn new(disk: SimDisk) -> Campaign {
        let node = TestNode::with(small_config(&disk.fork()), disk.fork()).unwrap();
        let (last, root) = (node.revision(), node.handle.root());
        let first = root.view().compact_revision();
        let revisions = vec![first, first + 20, (first + last) / 2, last - 1, last];
        drop(node);
        let (expected, fatal) = read_all(&disk.fork(), &revisions);
        assert!(fatal.is_none() && expected.values().all(Result::is_ok), "all reads succeed without damage");
        let mut paths = disk.list(Path::new(LOG_DIR)).unwrap();
        // The log's label has no bits to flip.
        paths.retain(|path| path.extension().is_some());
        let segments: Vec<_> =
            paths.into_iter().map(|path| (path.clone(), read_file(&disk, &path))).collect();
        let store = read_file(&disk, Path::new(STORE_PATH));
        Campaign { disk, store, segments, revisions, expected, outcomes: BTreeMap::new() }
    }

    /// Selects a bit: half of them in the store, half in the log, and more often in areas that are in use.
    fn pick_bit(&self, rng: &mut Rng) -> (PathBuf, usize, u8) {
        let (path, bytes) = match rng.below(2) {
            0 => (PathBuf::from(STORE_PATH), &self.store),
            _ => {
                // The member keeps old segments for other members, and does not read them itself.
                let newest = self.segments.len() - 2;
                let from = if rng.one_in(4) { 0 } else { newest };
                let (path, bytes) = &self.segments[from + rng.below(self.segments.len() - from)];
                (path.clone(), bytes)
            }
        };
        let first_pages = path == Path::new(STORE_PATH) && rng.one_in(8);
        let within = if first_pages { 6 * PAGE_BYTES } else { bytes.len() };
        let mut at = rng.below(within);
        for _ in 0..20 {
            let sector = at / SECTOR_BYTES * SECTOR_BYTES;
            if rng.one_in(10) || bytes[sector..].iter().take(SECTOR_BYTES).any(|b| *b != 0) {
                break;
            }
            at = rng.below(within);
        }
        (path, at, 1 << rng.below(8))
    }

    fn flip_and_check(&mut self, rng: &mut Rng) {
        let (path, at, mask) = self.pick_bit(rng);
        let flip = format!("{}: byte {at}, mask {mask:#04x}", path.display());
        let disk = self.disk.fork();
        disk.corrupt(&path, at as u64, mask).unwrap();
        let print_on_panic = PrintOnPanic(&flip);
        let (responses, fatal) = read_all(&disk, &self.revisions);
        let errors = responses.values().filter_map(|response| response.as_ref().err().cloned());
        let errors: Vec<String> = errors.chain(fatal.map(|fatal| fatal.to_string())).collect();
        let named = errors.iter().filter(|error| **error != status::CORRUPT.message);
        let fields: Vec<String> = named.map(|error| damaged_field(error, &path, &flip)).collect();
        // The scrub runs during the compaction. If it finds the damage first, clients see only the alarm.
        let by_scrub = path == Path::new(STORE_PATH)
            && responses.iter().all(|(name, response)| {
                response.is_ok() || name.ends_with(AFTER_COMPACTION) || name == COMPACTION
            });
        assert!(errors.is_empty() || !fields.is_empty() || by_scrub, "{flip}: CORRUPT, without a cause");
        for (name, response) in &responses {
            // None of these responses depends on alarms, which damage may have raised by now: the snapshot was read
            // before, and the hashes cover only the history.
            if let Ok(response) = response {
                assert!(
                    Some(response) == self.expected[name].as_ref().ok(),
                    "{flip}: a wrong response to {name}"
                );
            }
        }
        assert!(
            !errors.is_empty() || responses.len() == self.expected.len(),
            "{flip}: not everything was read"
        );
        drop(print_on_panic);
        let file = if path == Path::new(STORE_PATH) { "store" } else { "log" };
        let unnamed = if errors.is_empty() { "correct" } else { "error: scrub alarm" };
        let outcome = fields.first().map_or(unnamed.to_owned(), |field| format!("error: {field}"));
        *self.outcomes.entry(format!("{file}: {outcome}")).or_default() += 1;
    }

    fn count(&self, start: &str) -> usize {
        self.outcomes.iter().filter(|(name, _)| name.starts_with(start)).map(|(_, count)| count).sum()
    }
}

/// Prints the flipped bit if the test panics.
struct PrintOnPanic<'w>(&'w str);

impl Drop for PrintOnPanic<'_> {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("flipped bit: {}", self.0);
        }
    }
}

/// Extracts the damaged field, or the case of log damage, from an error. The error must name the file that was damaged
/// and a position in it.
fn damaged_field(error: &str, path: &Path, flip: &str) -> String {
    let detail = error.split_once(&path.display().to_string()).map(|(_, detail)| detail);
    let detail = detail.unwrap_or_else(|| panic!("{flip}: the error does not name the file: {error}"));
    let words: Vec<&str> = detail.split(' ').collect();
    let is_position = |pair: &[&str]| {
        ["page", "offset"].contains(&pair[0]) && pair[1].starts_with(|c: char| c.is_ascii_digit())
    };
    assert!(words.windows(2).any(is_position), "{flip}: the error names no position: {error}");
    let case = detail.split_once("(case ").map(|(_, rest)| format!("case {}", &rest[..1]));
    let field =
        detail.split_once(": ").and_then(|(_, rest)| Some(rest.split_once(": ")?.1.split_once(" is ")?.0));
    case.or(field.map(str::to_owned)).unwrap_or_else(|| "other".into())
}

#[test]
fn a_flipped_bit_gives_correct_responses_or_an_error_with_its_position() {
    let flips = std::env::var("TRILITH_FLIPS").map_or(200, |flips| flips.parse::<usize>().unwrap());
    let seed = seed(3);
    println!("TRILITH_SEED={seed} TRILITH_FLIPS={flips}");
    let mut rng = Rng::new(seed);
    let mut campaign = Campaign::new(populated_disk(&mut rng));
    println!(
        "the store has {} bytes, the log {} in {} segments, {} reads",
        campaign.store.len(),
        campaign.segments.iter().map(|(_, bytes)| bytes.len()).sum::<usize>(),
        campaign.segments.len(),
        campaign.expected.len()
    );
    for n in 0..flips {
        campaign.flip_and_check(&mut Rng::new(seed ^ (n as u64) << 32));
    }
    for (outcome, count) in &campaign.outcomes {
        println!("{count:6} {outcome}");
    }
    let (store, log) = (campaign.count("store: error"), campaign.count("log: error"));
    // How much of the log is read depends on the time of the last checkpoint. With the default seed, a tenth of all
    // flips hit that part.
    assert!(store > flips / 20 && log > flips / 200, "too few flips hit live data: {store}, {log}");
}
