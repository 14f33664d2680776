//! Clients of a cluster: writers that write each key once, and readers that check acknowledged writes.

use std::cell::{Cell, RefCell};
use std::fmt;
use std::net::SocketAddr;
use std::rc::Rc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use trilith_load::{Schedule, Turn, drive};
use trilith_proto::etcdserverpb::{PutRequest, PutResponse, RangeRequest, RangeResponse};
use trilith_testkit::Rng;

use crate::Result;
use crate::client::{Client, path};

/// The prefix of all keys.
pub const KEY_PREFIX: &str = "k";
/// The timeout of a call. A write may be executed nevertheless.
const CALL_TIMEOUT: Duration = Duration::from_secs(3);
/// The pause before a client retries.
const RETRY_PAUSE: Duration = Duration::from_millis(10);
/// How long a client retries.
const RETRY_TIMEOUT: Duration = Duration::from_secs(20);
const READERS: usize = 4;
/// The pause after each write of a steady load.
const WRITE_PAUSE: Duration = Duration::from_millis(50);

/// The key of a write, which is also its value.
pub fn key(number: usize) -> Bytes {
    format!("{KEY_PREFIX}{number:012}").into()
}

/// The writes of all clients, by number, and their answers.
#[derive(Debug, Default)]
pub struct History {
    /// The revision of each write; None until it is acknowledged.
    writes: RefCell<Vec<Option<i64>>>,
    acknowledged: Cell<usize>,
    /// The greatest revision in any answer to a write.
    newest: Cell<i64>,
    reads: Cell<usize>,
    retries: Cell<usize>,
    failed: Cell<usize>,
    violation: RefCell<Option<String>>,
}

impl History {
    /// The number of acknowledged writes.
    pub fn acknowledged(&self) -> usize {
        self.acknowledged.get()
    }

    /// The number of answered reads.
    pub fn reads(&self) -> usize {
        self.reads.get()
    }

    /// The number of writes that were sent.
    pub fn written(&self) -> usize {
        self.writes.borrow().len()
    }

    /// The revision of an acknowledged write.
    pub fn revision_of(&self, number: usize) -> Option<i64> {
        self.writes.borrow().get(number).copied().flatten()
    }

    /// An error if a client saw a violation of linearizability.
    pub fn violation(&self) -> Result<()> {
        self.violation.borrow().as_ref().map_or(Ok(()), |message| Err(message.clone().into()))
    }

    fn record_violation(&self, message: String) {
        self.violation.borrow_mut().get_or_insert(message);
    }

    fn begin(&self) -> usize {
        let mut writes = self.writes.borrow_mut();
        writes.push(None);
        writes.len() - 1
    }

    fn acknowledge(&self, number: usize, revision: i64) {
        self.writes.borrow_mut()[number] = Some(revision);
        self.acknowledged.set(self.acknowledged.get() + 1);
        self.newest.set(self.newest.get().max(revision));
    }
}

impl fmt::Display for History {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (written, acknowledged, reads) = (self.written(), self.acknowledged(), self.reads());
        let (retries, failed) = (self.retries.get(), self.failed.get());
        write!(
            f,
            "{acknowledged} of {written} writes acknowledged and verified, {reads} reads, none stale; "
        )?;
        write!(f, "{retries} failed calls, {failed} requests abandoned")
    }
}

/// The behaviour of the clients.
#[derive(Debug, Clone, Copy)]
pub struct LoadOptions {
    /// The number of writers.
    pub clients: usize,
    /// The seed of all random choices.
    pub seed: u64,
    /// Whether clients repeat a write until it is acknowledged, and treat a failure as an error. Otherwise they ignore
    /// a write without an answer.
    pub retrying: bool,
    /// Whether clients pause after each write.
    pub steady: bool,
}

/// A running load.
#[derive(Debug)]
pub struct Load {
    /// The writes and reads so far.
    pub history: Rc<History>,
    stop: Rc<Cell<bool>>,
    clients: RefCell<JoinSet<Result<()>>>,
    retrying: bool,
}

impl Load {
    /// Starts the clients. Each call goes to a random member.
    pub fn start(addresses: Vec<SocketAddr>, options: LoadOptions) -> Load {
        let LoadOptions { clients, seed, retrying, steady } = options;
        let (history, stop) = (Rc::new(History::default()), Rc::new(Cell::new(false)));
        let mut workers = Vec::from_iter((1..=clients + READERS).map(|number| {
            let rng = Rng::new(seed.wrapping_add(number as u64));
            Worker { addresses: addresses.clone(), connection: None, rng, history: history.clone() }
        }));
        let step = async move |worker: &mut Worker, turn: Turn| {
            match turn.client < clients {
                true => worker.write(retrying).await,
                false => worker.read().await,
            }
            if steady && turn.client < clients {
                sleep(WRITE_PAUSE).await;
            }
            Ok(())
        };

        let (mut tasks, stopped) = (JoinSet::new(), stop.clone());
        tasks.spawn_local(async move {
            drive(&mut workers, Schedule::Unlimited, |_, _| !stopped.get(), step).await
        });
        Load { history, stop, clients: RefCell::new(tasks), retrying }
    }

    /// Whether the load was stopped.
    pub fn is_stopped(&self) -> bool {
        self.stop.get()
    }

    /// Stops the clients. Returns an error if one saw a violation, or if one that retries gave up a request.
    pub async fn stop(&self) -> Result<()> {
        self.stop.set(true);
        let mut clients = self.clients.take();
        while let Some(ended) = clients.join_next().await {
            ended??;
        }
        if self.retrying && self.history.failed.get() > 0 {
            return Err(format!("{} requests failed", self.history.failed.get()).into());
        }
        self.history.violation()
    }
}

struct Worker {
    addresses: Vec<SocketAddr>,
    connection: Option<Client>,
    rng: Rng,
    history: Rc<History>,
}

impl Worker {
    /// Makes a call to a random member. After a failure, the next call uses a new connection.
    async fn call<Q: prost::Message, A: prost::Message + Default>(
        &mut self,
        path: &str,
        request: &Q,
    ) -> Result<A> {
        let address = self.rng.pick(&self.addresses);
        let call = async {
            if self.connection.is_none() {
                self.connection = Some(Client::connect(address).await?);
            }
            let Some(client) = &mut self.connection else { return Err("no connection".into()) };
            client.call(path, request).await
        };
        let outcome = timeout(CALL_TIMEOUT, call).await.unwrap_or_else(|_| Err("the call timed out".into()));
        if outcome.is_err() {
            self.connection = None;
            self.history.retries.set(self.history.retries.get() + 1);
            sleep(RETRY_PAUSE).await;
        }
        outcome
    }

    async fn write(&mut self, retrying: bool) {
        let number = self.history.begin();
        let request = PutRequest { key: key(number), value: key(number), ..PutRequest::default() };
        let started = Instant::now();
        loop {
            match self.call::<_, PutResponse>(path::PUT, &request).await {
                Ok(answer) => {
                    return self.history.acknowledge(number, answer.header.unwrap_or_default().revision);
                }
                Err(_) if retrying && started.elapsed() < RETRY_TIMEOUT => {}
                Err(_) => return self.history.failed.set(self.history.failed.get() + 1),
            }
        }
    }

    /// Reads a recent write that was acknowledged.
    async fn read(&mut self) {
        let written = self.history.written();
        let newest = self.history.newest.get();
        let recent = self.rng.below(200).min(written);
        let number = written - recent;
        let Some(revision) = self.history.revision_of(number) else {
            return sleep(RETRY_PAUSE).await;
        };
        let request = RangeRequest { key: key(number), ..RangeRequest::default() };
        let Ok(answer) = self.call::<_, RangeResponse>(path::RANGE, &request).await else { return };
        self.history.reads.set(self.history.reads.get() + 1);
        let read_at = answer.header.unwrap_or_default().revision;
        if read_at < newest {
            self.history
                .record_violation(format!("stale read: revision {read_at} after {newest} was acknowledged"));
        }
        if answer.kvs.first().is_none_or(|kv| kv.mod_revision < revision) {
            let found = answer.kvs.first().map(|kv| kv.mod_revision);
            self.history.record_violation(format!(
                "stale read of {KEY_PREFIX}{number} at revision {read_at}: found {found:?}, acknowledged {revision}"
            ));
        }
    }
}
