//! Compares locks and elections with several contenders: the order of the waiters and all answers must be equal.
//!
//! The same random program runs on both servers, and the traces are compared. After a request that waits, the program
//! continues only when that request's key exists. So the order of the keys follows the program.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use bytes::Bytes;
use prost::Message;
use tokio::task::JoinHandle;
use trilith_proto::etcdserverpb::*;
use trilith_proto::v3electionpb::*;
use trilith_proto::v3lockpb::*;
use trilith_system::Result;
use trilith_system::client::{Answer, Client, Stream, path};
use trilith_testkit::Rng;

use crate::compare::explain;
use crate::run::Pair;

/// The number of leases. Their ids are greater than all others.
const LEASES: i64 = 6;
const FIRST_LEASE: i64 = 5_000_000;
const NAME: &str = "Contest";
/// How often the program checks for the effect of another request.
const POLL_INTERVAL: Duration = Duration::from_millis(1);
/// How long the expected keys may take to appear.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(30);

/// Runs programs on both servers. Returns the number of equal steps.
pub(crate) async fn compare(pair: &mut Pair, rng: &mut Rng, programs: usize, steps: usize) -> Result<usize> {
    for program in 0..programs {
        let seed = rng.next();
        let etcd = Program::run(&pair.etcd.client, seed, steps).await?;
        let ours = Program::run(&pair.ours.client, seed, steps).await?;
        if etcd != ours {
            return Err(
                format!("lock or election program {program} differs: {}", explain(&etcd, &ours)).into()
            );
        }
    }
    Ok(programs * steps)
}

/// A client that holds the lock or leads, or waits to do so.
struct Contender {
    lease: i64,
    key: Bytes,
    pending: Option<JoinHandle<Result<Answer>>>,
    /// Its key was deleted while it waited. It is refused when its turn comes.
    lost: bool,
}

struct Program {
    client: Client,
    rng: Rng,
    /// In the order of their keys.
    contenders: VecDeque<Contender>,
    /// The revision at the start. The trace contains revisions relative to it.
    begin: i64,
    is_election: bool,
    trace: Vec<String>,
}

impl Program {
    async fn run(client: &Client, seed: u64, steps: usize) -> Result<Vec<String>> {
        let mut client = client.clone();
        for id in FIRST_LEASE..FIRST_LEASE + LEASES {
            let grant = LeaseGrantRequest { id, ttl: 3600 };
            let _: LeaseGrantResponse = client.call(path::LEASE_GRANT, &grant).await?;
        }
        let mut rng = Rng::new(seed);
        let is_election = rng.chance(50);
        let (contenders, trace) = (VecDeque::new(), Vec::new());
        let mut program = Program { client, rng, contenders, begin: 0, is_election, trace };
        program.begin = program.keys().await?.header.map_or(0, |header| header.revision);
        let mut observer = program.client.stream(path::OBSERVE).await?;
        observer.send(&LeaderRequest { name: NAME.into() })?;
        observer.finish()?;
        for _ in 0..steps {
            program.step().await?;
        }
        while let Some(first) = program.contenders.front() {
            let lease = first.lease;
            program.leave(lease).await?;
        }
        program.check_observer(&mut observer).await?;
        for id in FIRST_LEASE..FIRST_LEASE + LEASES {
            let _: LeaseRevokeResponse =
                program.client.call(path::LEASE_REVOKE, &LeaseRevokeRequest { id }).await?;
        }
        Ok(program.trace)
    }

    async fn keys(&mut self) -> Result<RangeResponse> {
        let (key, range_end) = (format!("{NAME}/").into(), format!("{NAME}0").into());
        self.client.call(path::RANGE, &RangeRequest { key, range_end, ..Default::default() }).await
    }

    /// Waits until exactly the keys of all contenders exist.
    async fn settled(&mut self) -> Result<RangeResponse> {
        let count = self.contenders.iter().filter(|contender| !contender.lost).count();
        let begin = Instant::now();
        loop {
            let found = self.keys().await?;
            if found.kvs.len() == count {
                return Ok(found);
            }
            if begin.elapsed() > SETTLE_TIMEOUT {
                let keys: Vec<_> = found.kvs.iter().map(|kv| &kv.key).collect();
                return Err(format!("expected {count} keys, found {keys:?}; {:?}", self.trace).into());
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    async fn step(&mut self) -> Result<()> {
        let lease = FIRST_LEASE + self.rng.between(0, LEASES - 1);
        let is_contending = self.contenders.iter().any(|contender| contender.lease == lease);
        match self.rng.below(10) {
            _ if !is_contending => self.claim(lease).await,
            0..4 if self.is_election => self.proclaim(lease).await,
            _ => self.leave(lease).await,
        }
    }

    /// Requests the lock, or campaigns. The answer comes at once or after the others have left.
    async fn claim(&mut self, lease: i64) -> Result<()> {
        let mut client = self.client.clone();
        let is_election = self.is_election;
        let call = tokio::spawn(async move {
            let name = Bytes::from(NAME);
            if is_election {
                let value = format!("of {lease}").into();
                client.unary(path::CAMPAIGN, &CampaignRequest { name, lease, value }).await
            } else {
                client.unary(path::LOCK, &LockRequest { name, lease }).await
            }
        });
        let key = Bytes::from(format!("{NAME}/{lease:x}"));
        self.contenders.push_back(Contender { lease, key, pending: Some(call), lost: false });
        self.settled().await?;
        if self.contenders.len() == 1 {
            self.await_first().await?;
        }
        Ok(())
    }

    /// Waits for the answer of the next contender, which is now first.
    async fn await_first(&mut self) -> Result<()> {
        let (lease, answer) = loop {
            let Some(first) = self.contenders.front_mut() else { return Ok(()) };
            let (lease, lost, Some(pending)) = (first.lease, first.lost, first.pending.take()) else {
                return Ok(());
            };
            let answer = pending.await??;
            if !lost {
                break (lease, answer);
            }
            self.trace.push(format!("{lease} has lost its key: {} {}", answer.code, answer.message));
            self.contenders.pop_front();
        };
        let summary = if self.is_election {
            let response = answer.decode::<CampaignResponse>()?;
            let leader = response.leader.unwrap_or_default();
            let relative_revision = leader.rev - self.begin;
            format!(
                "{:?} {:?} {relative_revision}, {}",
                leader.name,
                leader.key,
                self.relative_revision(&response.header)
            )
        } else {
            let response = answer.decode::<LockResponse>()?;
            format!("{:?}, {}", response.key, self.relative_revision(&response.header))
        };
        self.trace.push(format!("{lease} is first: {summary}"));
        Ok(())
    }

    fn relative_revision(&self, header: &Option<ResponseHeader>) -> i64 {
        header.as_ref().map_or(0, |header| header.revision - self.begin)
    }

    /// Removes a contender: the holder unlocks or resigns, another one cancels its request.
    async fn leave(&mut self, lease: i64) -> Result<()> {
        let Some(at) = self.contenders.iter().position(|contender| contender.lease == lease) else {
            return Ok(());
        };
        let loses = !self.is_election && self.rng.chance(30);
        let leaving = &mut self.contenders[at];
        if leaving.lost {
            return Ok(());
        }
        let request = UnlockRequest { key: leaving.key.clone() };
        match leaving.pending.take_if(|_| !loses) {
            Some(pending) => {
                pending.abort();
                drop(pending.await);
                self.contenders.remove(at);
            }
            None => {
                leaving.lost = leaving.pending.is_some();
                if !leaving.lost {
                    self.contenders.remove(at);
                }
                let _: UnlockResponse = self.client.call(path::UNLOCK, &request).await?;
            }
        }
        let left = self.settled().await?;
        self.trace.push(format!("{lease} leaves at {}", self.relative_revision(&left.header)));
        self.await_first().await
    }

    async fn proclaim(&mut self, lease: i64) -> Result<()> {
        let found = self.keys().await?;
        let Some(contender) = self.contenders.iter().find(|contender| contender.lease == lease) else {
            return Ok(());
        };
        let pair = found.kvs.iter().find(|kv| kv.key == contender.key).cloned().unwrap_or_default();
        let rev = pair.create_revision + i64::from(self.rng.chance(20));
        let leader = Some(LeaderKey { name: NAME.into(), key: pair.key, rev, lease });
        let value = Bytes::from(format!("{} by {lease}", pair.version));
        let answer = self.client.unary(path::PROCLAIM, &ProclaimRequest { leader, value }).await?;
        let at = ProclaimResponse::decode(answer.body)?.header;
        self.trace.push(format!(
            "{lease} proclaims: {} {} {}",
            answer.code,
            answer.message,
            self.relative_revision(&at)
        ));
        Ok(())
    }

    /// Checks what an observer saw. An observer may skip short-lived leaders, so only the last one is certain.
    async fn check_observer(&mut self, observer: &mut Stream) -> Result<()> {
        let last = CampaignRequest { name: NAME.into(), lease: FIRST_LEASE, value: "the last".into() };
        let leader = self.client.call::<_, CampaignResponse>(path::CAMPAIGN, &last).await?.leader;
        loop {
            match observer.next::<LeaderResponse>().await? {
                Ok(Some(response)) => {
                    let kv = response.kv.unwrap_or_default();
                    if kv.value == "the last" {
                        self.trace.push(format!(
                            "observed: {:?} {}",
                            kv.key,
                            self.relative_revision(&response.header)
                        ));
                        break;
                    }
                }
                other => return Err(format!("an observer's stream ended: {other:?}").into()),
            }
        }
        let _: ResignResponse = self.client.call(path::RESIGN, &ResignRequest { leader }).await?;
        Ok(())
    }
}
