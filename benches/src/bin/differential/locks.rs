//! Compares locks and elections with several contenders: who waits, who is next, and all answers must be equal.
//!
//! The same random program runs on both servers, and its notes are compared. After a request that waits, the program
//! continues only when that request's key exists. So the order of the keys follows the program.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use bytes::Bytes;
use prost::Message;
use tokio::task::JoinHandle;
use trilith_benches::Result;
use trilith_benches::client::{Answer, Client, Stream, path};
use trilith_proto::etcdserverpb::*;
use trilith_proto::v3electionpb::*;
use trilith_proto::v3lockpb::*;
use trilith_testkit::Rng;

use crate::compare::explain;
use crate::run::Pair;

/// The number of leases. Their ids are greater than all others.
const LEASES: i64 = 6;
const FIRST_LEASE: i64 = 5_000_000;
const NAME: &str = "Contest";
/// How often the program checks for the effect of another request.
const LOOK: Duration = Duration::from_millis(1);
/// How long the expected keys may take to appear.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(30);

/// Runs programs on both servers. Returns the number of equal steps.
pub(crate) async fn compare(pair: &mut Pair, rng: &mut Rng, programs: usize, steps: usize) -> Result<usize> {
    for program in 0..programs {
        let seed = rng.next();
        let etcd = Program::run(&pair.etcd.client, seed, steps).await?;
        let ours = Program::run(&pair.ours.client, seed, steps).await?;
        if etcd != ours {
            return Err(format!("contest {program} differs: {}", explain(&etcd, &ours)).into());
        }
    }
    Ok(programs * steps)
}

/// A client that holds the lock or leads, or waits to do so.
struct Claimant {
    lease: i64,
    key: Bytes,
    waits: Option<JoinHandle<Result<Answer>>>,
    /// Its key was deleted while it waited. It is refused when its turn comes.
    lost: bool,
}

struct Program {
    client: Client,
    rng: Rng,
    /// In the order of their keys.
    claimants: VecDeque<Claimant>,
    /// The revision at the start. Notes contain revisions relative to it.
    begin: i64,
    elects: bool,
    notes: Vec<String>,
}

impl Program {
    async fn run(client: &Client, seed: u64, steps: usize) -> Result<Vec<String>> {
        let mut client = client.clone();
        for id in FIRST_LEASE..FIRST_LEASE + LEASES {
            let grant = LeaseGrantRequest { id, ttl: 3600 };
            let _: LeaseGrantResponse = client.call(path::LEASE_GRANT, &grant).await?;
        }
        let mut rng = Rng::new(seed);
        let elects = rng.chance(50);
        let (claimants, notes) = (VecDeque::new(), Vec::new());
        let mut program = Program { client, rng, claimants, begin: 0, elects, notes };
        program.begin = program.keys().await?.header.map_or(0, |header| header.revision);
        let mut observer = program.client.stream(path::OBSERVE).await?;
        observer.send(&LeaderRequest { name: NAME.into() })?;
        observer.finish()?;
        for _ in 0..steps {
            program.step().await?;
        }
        while let Some(first) = program.claimants.front() {
            let lease = first.lease;
            program.leave(lease).await?;
        }
        program.observed(&mut observer).await?;
        for id in FIRST_LEASE..FIRST_LEASE + LEASES {
            let _: LeaseRevokeResponse =
                program.client.call(path::LEASE_REVOKE, &LeaseRevokeRequest { id }).await?;
        }
        Ok(program.notes)
    }

    async fn keys(&mut self) -> Result<RangeResponse> {
        let (key, range_end) = (format!("{NAME}/").into(), format!("{NAME}0").into());
        self.client.call(path::RANGE, &RangeRequest { key, range_end, ..Default::default() }).await
    }

    /// Waits until exactly the keys of all claimants exist.
    async fn settled(&mut self) -> Result<RangeResponse> {
        let count = self.claimants.iter().filter(|claimant| !claimant.lost).count();
        let begin = Instant::now();
        loop {
            let found = self.keys().await?;
            if found.kvs.len() == count {
                return Ok(found);
            }
            if begin.elapsed() > SETTLE_TIMEOUT {
                let keys: Vec<_> = found.kvs.iter().map(|kv| &kv.key).collect();
                return Err(format!("{count} keys are expected, not {keys:?}; {:?}", self.notes).into());
            }
            tokio::time::sleep(LOOK).await;
        }
    }

    async fn step(&mut self) -> Result<()> {
        let lease = FIRST_LEASE + self.rng.between(0, LEASES - 1);
        let there = self.claimants.iter().any(|claimant| claimant.lease == lease);
        match self.rng.below(10) {
            _ if !there => self.claim(lease).await,
            0..4 if self.elects => self.proclaim(lease).await,
            _ => self.leave(lease).await,
        }
    }

    /// Requests the lock, or campaigns. The answer comes at once or after the others have left.
    async fn claim(&mut self, lease: i64) -> Result<()> {
        let mut client = self.client.clone();
        let elects = self.elects;
        let asked = tokio::spawn(async move {
            let name = Bytes::from(NAME);
            if elects {
                let value = format!("of {lease}").into();
                client.unary(path::CAMPAIGN, &CampaignRequest { name, lease, value }).await
            } else {
                client.unary(path::LOCK, &LockRequest { name, lease }).await
            }
        });
        let key = Bytes::from(format!("{NAME}/{lease:x}"));
        self.claimants.push_back(Claimant { lease, key, waits: Some(asked), lost: false });
        self.settled().await?;
        if self.claimants.len() == 1 {
            self.hear_first().await?;
        }
        Ok(())
    }

    /// Waits for the answer of the next claimant, which is now first.
    async fn hear_first(&mut self) -> Result<()> {
        let (lease, answer) = loop {
            let Some(first) = self.claimants.front_mut() else { return Ok(()) };
            let (lease, lost, Some(waits)) = (first.lease, first.lost, first.waits.take()) else {
                return Ok(());
            };
            let answer = waits.await??;
            if !lost {
                break (lease, answer);
            }
            self.notes.push(format!("{lease} has lost its key: {} {}", answer.code, answer.message));
            self.claimants.pop_front();
        };
        let told = if self.elects {
            let told = answer.decode::<CampaignResponse>()?;
            let leader = told.leader.unwrap_or_default();
            let since = leader.rev - self.begin;
            format!("{:?} {:?} {since}, {}", leader.name, leader.key, self.since(&told.header))
        } else {
            let told = answer.decode::<LockResponse>()?;
            format!("{:?}, {}", told.key, self.since(&told.header))
        };
        self.notes.push(format!("{lease} is first: {told}"));
        Ok(())
    }

    fn since(&self, header: &Option<ResponseHeader>) -> i64 {
        header.as_ref().map_or(0, |header| header.revision - self.begin)
    }

    /// Removes a claimant: the holder unlocks or resigns, another one cancels its request.
    async fn leave(&mut self, lease: i64) -> Result<()> {
        let Some(at) = self.claimants.iter().position(|claimant| claimant.lease == lease) else {
            return Ok(());
        };
        let loses = !self.elects && self.rng.chance(30);
        let leaving = &mut self.claimants[at];
        if leaving.lost {
            return Ok(());
        }
        let request = UnlockRequest { key: leaving.key.clone() };
        match leaving.waits.take_if(|_| !loses) {
            Some(waits) => {
                waits.abort();
                drop(waits.await);
                self.claimants.remove(at);
            }
            None => {
                leaving.lost = leaving.waits.is_some();
                if !leaving.lost {
                    self.claimants.remove(at);
                }
                let _: UnlockResponse = self.client.call(path::UNLOCK, &request).await?;
            }
        }
        let left = self.settled().await?;
        self.notes.push(format!("{lease} leaves at {}", self.since(&left.header)));
        self.hear_first().await
    }

    async fn proclaim(&mut self, lease: i64) -> Result<()> {
        let found = self.keys().await?;
        let Some(claimant) = self.claimants.iter().find(|claimant| claimant.lease == lease) else {
            return Ok(());
        };
        let pair = found.kvs.iter().find(|kv| kv.key == claimant.key).cloned().unwrap_or_default();
        let rev = pair.create_revision + i64::from(self.rng.chance(20));
        let leader = Some(LeaderKey { name: NAME.into(), key: pair.key, rev, lease });
        let value = Bytes::from(format!("{} by {lease}", pair.version));
        let answer = self.client.unary(path::PROCLAIM, &ProclaimRequest { leader, value }).await?;
        let at = ProclaimResponse::decode(answer.body)?.header;
        self.notes.push(format!("{lease} proclaims: {} {} {}", answer.code, answer.message, self.since(&at)));
        Ok(())
    }

    /// Checks what an observer saw. An observer may skip short-lived leaders, so only the last one is certain.
    async fn observed(&mut self, observer: &mut Stream) -> Result<()> {
        let last = CampaignRequest { name: NAME.into(), lease: FIRST_LEASE, value: "the last".into() };
        let leader = self.client.call::<_, CampaignResponse>(path::CAMPAIGN, &last).await?.leader;
        loop {
            match observer.next::<LeaderResponse>().await? {
                Ok(Some(told)) => {
                    let kv = told.kv.unwrap_or_default();
                    if kv.value == "the last" {
                        self.notes.push(format!("observed: {:?} {}", kv.key, self.since(&told.header)));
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
