//! A mixed load on a cluster in which each client owns its keys, and therefore knows the right answer to every read.
//!
//! A write is a transaction that also advances the client's counter key, and only runs if the counter has not moved.
//! So a client can repeat it after any failure, and it takes effect exactly once.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::rc::Rc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use trilith_load::{Schedule, drive};
use trilith_proto::etcdserverpb::compare::TargetUnion;
use trilith_proto::etcdserverpb::request_op::Request;
use trilith_proto::etcdserverpb::response_op::Response;
use trilith_proto::etcdserverpb::*;
use trilith_proto::mvccpb::KeyValue;
use trilith_system::Result;
use trilith_system::agreement::{self, RECOVERY_TIMEOUT};
use trilith_system::client::{Answer, Client, path};
use trilith_system::cluster::Cluster;
use trilith_system::cluster_load::History;
use trilith_testkit::Rng;

const OWNERS: usize = 8;
const PAUSE: Duration = Duration::from_millis(10);
const COMPACTION_INTERVAL: Duration = Duration::from_secs(2);
const CALL_TIMEOUT: Duration = Duration::from_secs(5);
/// The number of keys per request while all keys are written or read.
const KEYS_PER_BATCH: usize = 100;
/// The gRPC codes of a member that stops or has no leader: Canceled, Unknown, DeadlineExceeded and Unavailable.
const TRANSIENT_CODES: [u32; 4] = [1, 2, 4, 14];
const COMPACTED: &str = "etcdserver: mvcc: required revision has been compacted";
const LEASE_EXISTS: &str = "etcdserver: lease already exists";
const LEASE_NOT_FOUND: &str = "etcdserver: requested lease not found";

/// The running clients.
pub(crate) struct Owners {
    shared: Rc<Shared>,
    tasks: JoinSet<Result<Owner>>,
}

#[derive(Default)]
struct Shared {
    stop: Cell<bool>,
    answers: Cell<u64>,
    /// How often a server answered with each transient error.
    refusals: RefCell<BTreeMap<String, u64>>,
}

impl Owners {
    /// Writes `keys` keys, then starts the load. If `compacting`, it includes a compaction every few seconds.
    pub(crate) async fn start(
        cluster: &Cluster,
        keys: usize,
        compacting: bool,
        rng: &mut Rng,
    ) -> Result<Owners> {
        let shared = Rc::new(Shared::default());
        let mut tasks = JoinSet::new();
        for number in 0..OWNERS {
            let mut owner = Owner {
                number,
                key_count: keys.div_ceil(OWNERS),
                members: cluster.addresses().into_iter().map(|address| (address, None)).collect(),
                rng: Rng::new(rng.next()),
                shared: shared.clone(),
                keys: BTreeMap::new(),
                writes: 0,
                revision: 1,
                lease: 0,
                earlier_read: None,
            };
            owner.fill().await?;
            tasks.spawn_local(owner.run(compacting && number == 0));
        }
        Ok(Owners { shared, tasks })
    }

    /// Stops the load, and checks all keys and the hash on every member. Returns a summary.
    pub(crate) async fn finish(self, cluster: &mut Cluster) -> Result<String> {
        self.shared.stop.set(true);
        for owner in self.tasks.join_all().await {
            let mut owner = owner?;
            for address in cluster.addresses() {
                owner.members = vec![(address, None)];
                for first in (0..owner.key_count).step_by(KEYS_PER_BATCH) {
                    owner.read(first, KEYS_PER_BATCH).await?;
                }
            }
        }
        agreement::check(cluster, &History::default(), &mut 0).await?;
        let (answers, refusals) = (self.shared.answers.get(), self.shared.refusals.take());
        Ok(format!("{answers} answers, none wrong; equal hashes; retried errors: {refusals:?}"))
    }
}

struct Owner {
    number: usize,
    key_count: usize,
    members: Vec<(SocketAddr, Option<Client>)>,
    rng: Rng,
    shared: Rc<Shared>,
    /// The keys that must exist.
    keys: BTreeMap<Bytes, KeyValue>,
    /// The version of the counter key.
    writes: i64,
    /// The revision of the last write.
    revision: i64,
    /// The lease that some puts use; 0 before the first grant.
    lease: i64,
    /// A read at a past revision, and its answer.
    earlier_read: Option<(RangeRequest, Vec<KeyValue>)>,
}

impl Owner {
    async fn fill(&mut self) -> Result<()> {
        for first in (0..self.key_count).step_by(KEYS_PER_BATCH) {
            let numbers = first..self.key_count.min(first + KEYS_PER_BATCH);
            let puts = numbers.map(|number| self.put(number)).collect();
            self.write(puts).await?;
        }
        Ok(())
    }

    async fn run(mut self, compacting: bool) -> Result<Owner> {
        let compacted_at = Cell::new(Instant::now());
        let step = async |owner: &mut Owner, _| {
            if compacting && compacted_at.get().elapsed() > COMPACTION_INTERVAL {
                compacted_at.set(Instant::now());
                return owner.compact().await;
            }
            owner.step().await
        };
        let this = std::slice::from_mut(&mut self);
        let outcome = drive(this, Schedule::Paused(PAUSE), |owner, _| !owner.shared.stop.get(), step).await;
        // A later step of the test may time out before it collects this error.
        outcome.inspect_err(|error| eprintln!("client {}: {error}", self.number))?;
        Ok(self)
    }

    async fn compact(&mut self) -> Result<()> {
        let revision = (self.revision - self.rng.between(1, 100)).max(1);
        self.call_allowing(path::COMPACT, &CompactionRequest { revision, physical: false }, COMPACTED).await
    }

    async fn step(&mut self) -> Result<()> {
        let (first, count) = (self.rng.below(self.key_count), 1 + self.rng.below(4));
        match self.rng.below(100) {
            0 => self.replace_lease().await,
            1 => self.put_expiring_key().await,
            2..10 => self.repeat_earlier_read().await,
            10..20 => {
                let (key, range_end) = (self.key(first + 1), self.key(first + 1 + count));
                let delete =
                    Request::RequestDeleteRange(DeleteRangeRequest { key, range_end, prev_kv: true });
                let put = self.put(first);
                self.write(vec![put, delete]).await
            }
            20..55 => {
                let puts = (first..first + count).map(|number| self.put(number)).collect();
                self.write(puts).await
            }
            _ => self.read(first, count * count).await,
        }
    }

    fn key(&self, number: usize) -> Bytes {
        format!("/{}/{number:08}", self.number).into()
    }

    /// Some values are large enough for an overflow extent, and half of each value is compressible.
    fn put(&mut self, number: usize) -> Request {
        let len = if self.rng.chance(3) { self.rng.below(20_000) } else { self.rng.below(600) };
        let mut value = self.rng.bytes(len / 2);
        value.resize(len, b'.');
        Request::RequestPut(PutRequest {
            key: self.key(number),
            value: value.into(),
            lease: if self.rng.chance(10) { self.lease } else { 0 },
            prev_kv: self.rng.chance(50),
            ..Default::default()
        })
    }

    async fn write(&mut self, changes: Vec<Request>) -> Result<()> {
        let key = Bytes::from(format!("/{}/counter", self.number));
        let advance = Request::RequestPut(PutRequest { key: key.clone(), ..Default::default() });
        let read = Request::RequestRange(RangeRequest { key: key.clone(), ..Default::default() });
        let op = |request| RequestOp { request: Some(request) };
        let request = TxnRequest {
            compare: vec![Compare {
                key,
                target_union: Some(TargetUnion::Version(self.writes)),
                ..Default::default()
            }],
            success: changes.iter().cloned().chain([advance, read.clone()]).map(op).collect(),
            failure: vec![op(read)],
        };
        let mut responses = self.call(path::TXN, &request).await?.decode::<TxnResponse>()?.responses;
        self.writes += 1;
        self.revision = match responses.pop().and_then(|op| op.response) {
            Some(Response::ResponseRange(read)) if read.kvs.iter().map(|kv| kv.version).eq([self.writes]) => {
                read.kvs[0].mod_revision
            }
            other => return Err(format!("after {} writes, the counter is {other:?}", self.writes).into()),
        };
        let previous: Vec<_> = changes.into_iter().map(|change| self.apply(change)).collect();
        // If an earlier attempt took effect, there are no responses to check.
        for (op, expected) in responses.into_iter().zip(previous) {
            match op.response {
                Some(Response::ResponsePut(put)) => compare(put.prev_kv.as_slice(), &expected)?,
                Some(Response::ResponseDeleteRange(delete)) => compare(&delete.prev_kvs, &expected)?,
                other => return Err(format!("a change was answered with {other:?}").into()),
            }
        }
        Ok(())
    }

    /// Applies a change to the model. Returns the previous pairs that its response must have.
    fn apply(&mut self, change: Request) -> Vec<KeyValue> {
        match change {
            Request::RequestPut(PutRequest { key, value, lease, prev_kv, .. }) => {
                let mod_revision = self.revision;
                let (create_revision, version) = self
                    .keys
                    .get(&key)
                    .map_or((mod_revision, 1), |old| (old.create_revision, old.version + 1));
                let new = KeyValue { key: key.clone(), create_revision, mod_revision, version, value, lease };
                self.keys.insert(key, new).filter(|_| prev_kv).into_iter().collect()
            }
            Request::RequestDeleteRange(delete) => {
                let deleted = self.expected(&delete.key, &delete.range_end);
                deleted.iter().filter_map(|kv| self.keys.remove(&kv.key)).collect()
            }
            other => unreachable!("{other:?} is no change"),
        }
    }

    fn expected(&self, key: &Bytes, end: &Bytes) -> Vec<KeyValue> {
        self.keys.range::<Bytes, _>(key..end).map(|(_, kv)| kv.clone()).collect()
    }

    async fn read(&mut self, first: usize, count: usize) -> Result<()> {
        let request =
            RangeRequest { key: self.key(first), range_end: self.key(first + count), ..Default::default() };
        let response: RangeResponse = self.call(path::RANGE, &request).await?.decode()?;
        compare(&response.kvs, &self.expected(&request.key, &request.range_end))?;
        let revision = response.header.unwrap_or_default().revision;
        self.earlier_read.get_or_insert((RangeRequest { revision, ..request }, response.kvs));
        Ok(())
    }

    async fn repeat_earlier_read(&mut self) -> Result<()> {
        let Some((request, expected)) = self.earlier_read.take() else { return Ok(()) };
        let answer = self.call(path::RANGE, &request).await?;
        if answer.message == COMPACTED {
            return Ok(());
        }
        compare(&answer.decode::<RangeResponse>()?.kvs, &expected)
    }

    async fn grant(&mut self, ttl: i64) -> Result<i64> {
        let id = self.rng.between(1, 1 << 60);
        self.call_allowing(path::LEASE_GRANT, &LeaseGrantRequest { ttl, id }, LEASE_EXISTS).await?;
        Ok(id)
    }

    async fn replace_lease(&mut self) -> Result<()> {
        let id = self.lease;
        if id != 0 {
            self.call_allowing(path::LEASE_REVOKE, &LeaseRevokeRequest { id }, LEASE_NOT_FOUND).await?;
            self.keys.retain(|_, kv| kv.lease != id);
        }
        self.lease = self.grant(100_000).await?;
        Ok(())
    }

    /// The time of the expiry is unknown, so only hashes cover this key.
    async fn put_expiring_key(&mut self) -> Result<()> {
        let lease = self.grant(1).await?;
        let request = PutRequest { key: format!("/expiring/{lease}").into(), lease, ..Default::default() };
        self.call_allowing(path::PUT, &request, LEASE_NOT_FOUND).await
    }

    /// Makes a call that must succeed or fail with `allowed`.
    async fn call_allowing(
        &mut self,
        path: &str,
        request: &impl prost::Message,
        allowed: &str,
    ) -> Result<()> {
        let answer = self.call(path, request).await?;
        if answer.message == allowed { Ok(()) } else { answer.decode() }
    }

    /// Sends a request to random members until one gives a definite answer.
    async fn call(&mut self, path: &str, request: &impl prost::Message) -> Result<Answer> {
        let started = Instant::now();
        while started.elapsed() < RECOVERY_TIMEOUT {
            let index = self.rng.below(self.members.len());
            let (address, connection) = &mut self.members[index];
            let attempt = async {
                let client = match connection {
                    Some(client) => client,
                    None => connection.insert(Client::connect(*address).await?),
                };
                client.unary(path, request).await
            };
            match timeout(CALL_TIMEOUT, attempt).await {
                Ok(Ok(answer)) if TRANSIENT_CODES.contains(&answer.code) => {
                    *self.shared.refusals.borrow_mut().entry(answer.message).or_default() += 1;
                }
                Ok(Ok(answer)) => {
                    self.shared.answers.set(self.shared.answers.get() + 1);
                    return Ok(answer);
                }
                _ => *connection = None,
            }
            sleep(PAUSE).await;
        }
        Err(format!(
            "{path} failed for {RECOVERY_TIMEOUT:?}; errors so far: {:?}",
            self.shared.refusals.borrow()
        )
        .into())
    }
}

fn compare(found: &[KeyValue], expected: &[KeyValue]) -> Result<()> {
    match (0..found.len().max(expected.len())).find(|at| found.get(*at) != expected.get(*at)) {
        Some(at) => {
            Err(format!("wrong answer: {:?} instead of {:?}", found.get(at), expected.get(at)).into())
        }
        None => Ok(()),
    }
}
