//! Chooses the endpoint for requests, and remembers why others failed.
//!
//! All requests share one connection until it fails. The search for the next one begins after the failed endpoint.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};
use tonic::{Code, Status};

use super::connection::Connection;
use crate::login::Login;
use crate::transport::DialTarget;

/// How long an endpoint may take before the next one is dialled in parallel. RFC 8305 recommends this value.
const HEAD_START: Duration = Duration::from_millis(250);
const NO_ANSWER: &str = "no answer";

/// The connection to the chosen endpoint.
pub(super) struct Chosen {
    pub(super) connection: Connection,
    index: usize,
    abandoned: AtomicBool,
}

/// The failures since the last success.
#[derive(Default)]
struct Outage {
    began: Option<Instant>,
    /// The latest cause for each index of an endpoint.
    causes: BTreeMap<usize, String>,
}

/// The endpoints of one cluster.
pub(super) struct Endpoints {
    targets: Vec<DialTarget>,
    login: Login,
    dial_timeout: Duration,
    /// Stays locked during a search, so that concurrent requests share its result.
    chosen: tokio::sync::Mutex<Option<Arc<Chosen>>>,
    outage: Mutex<Outage>,
}

impl Endpoints {
    pub(super) fn new(targets: Vec<DialTarget>, login: Login, dial_timeout: Duration) -> Endpoints {
        Endpoints { targets, login, dial_timeout, chosen: Default::default(), outage: Default::default() }
    }

    /// The current connection. If there is none, searches until each endpoint has failed at least once.
    pub(super) async fn choose(self: &Arc<Self>) -> Result<Arc<Chosen>, Status> {
        let mut chosen = self.chosen.lock().await;
        let first = match &*chosen {
            Some(current) if !current.abandoned.load(Ordering::Relaxed) => return Ok(current.clone()),
            Some(previous) => previous.index + 1,
            None => 0,
        };
        // The box keeps the future of every request small.
        let found = Box::pin(self.search(first)).await?;
        Ok(chosen.insert(Arc::new(found)).clone())
    }

    async fn search(self: &Arc<Self>, first: usize) -> Result<Chosen, Status> {
        let count = self.targets.len();
        let mut queue: VecDeque<_> = (first..first + count).map(|index| index % count).collect();
        let mut failed = BTreeSet::new();
        let mut dials = JoinSet::new();

        while failed.len() < count {
            if let Some(index) = queue.pop_front() {
                self.outage().causes.entry(index).or_insert_with(|| NO_ANSWER.to_owned());
                let (endpoints, is_redial) = (self.clone(), failed.contains(&index));
                dials.spawn(async move {
                    if is_redial {
                        sleep(HEAD_START).await;
                    }
                    (index, endpoints.dial(index).await)
                });
            }

            // A dial that takes longer than its head start continues alongside that of the next endpoint.
            let Ok(finished) = timeout(HEAD_START, dials.join_next()).await else { continue };
            match finished {
                Some(Ok((index, Ok(connection)))) => {
                    return Ok(Chosen { connection, index, abandoned: AtomicBool::new(false) });
                }
                Some(Ok((index, Err(status)))) if self.is_transient(&status) => {
                    self.record(index, &status);
                    failed.insert(index);
                    // The endpoint may come back while another one hangs.
                    queue.push_back(index);
                }
                Some(Ok((_, Err(status)))) => return Err(status),
                Some(Err(error)) => return Err(Status::internal(error.to_string())),
                None => break,
            }
        }
        Err(Status::unavailable(self.causes()))
    }

    async fn dial(&self, index: usize) -> Result<Connection, Status> {
        let probe = async {
            let connection = Connection::open(&self.targets[index], self.targets.len() == 1).await?;
            let lacks_leader = self.targets.len() > 1 && connection.lacks_leader().await;
            Ok::<_, Status>((connection, lacks_leader))
        };
        let probed = timeout(self.dial_timeout, probe).await;
        let (mut connection, lacks_leader) = probed.map_err(|_| Status::unavailable(NO_ANSWER))??;
        // A member without a leader is the last resort: it serves serializable reads, but lets writes time out.
        if lacks_leader {
            sleep(HEAD_START * (self.targets.len() as u32 + 1)).await;
        }
        connection.log_in(&self.login).await?;
        Ok(connection)
    }

    /// Whether another endpoint, or the same one later, may succeed.
    pub(super) fn is_transient(&self, status: &Status) -> bool {
        status.code() == Code::Unavailable || self.needs_voter(status)
    }

    /// Whether a learner refused the request without running it, and there are other endpoints.
    pub(super) fn needs_voter(&self, status: &Status) -> bool {
        self.targets.len() > 1 && status.message() == "etcdserver: rpc not supported for learner"
    }

    /// Whether the server refused the request without applying it, for a reason that a new connection removes: each
    /// connection has its own login.
    pub(super) fn needs_login(&self, error: &str) -> bool {
        // The reason of a cancelled watch has a gRPC status in front of the text.
        let is_outdated = error.ends_with("etcdserver: revision of auth store is old");
        match self.login {
            Login::User { .. } => {
                is_outdated
                    || error.ends_with("etcdserver: invalid auth token")
                    || error.ends_with("etcdserver: user name is empty")
            }
            // A client certificate names the user.
            Login::Anonymous => is_outdated,
            Login::Token(_) => false,
        }
    }

    /// Sends no further requests over a connection. Those in flight continue.
    pub(super) fn abandon(&self, chosen: &Chosen, cause: &Status) {
        chosen.abandoned.store(true, Ordering::Relaxed);
        self.record(chosen.index, cause);
    }

    /// Abandons the connection that was chosen last.
    pub(super) async fn abandon_current(&self, cause: &Status) {
        if let Some(chosen) = &*self.chosen.lock().await {
            self.abandon(chosen, cause);
        }
    }

    fn record(&self, index: usize, cause: &Status) {
        let mut outage = self.outage();
        outage.began.get_or_insert_with(Instant::now);
        outage.causes.insert(index, cause.message().to_owned());
    }

    pub(super) fn end_outage(&self) {
        *self.outage() = Outage::default();
    }

    pub(super) fn outage_duration(&self) -> Duration {
        self.outage().began.map_or(Duration::ZERO, |began| began.elapsed())
    }

    /// Lists the endpoints that failed since the last success, each with its cause.
    pub(super) fn causes(&self) -> String {
        let outage = self.outage();
        let causes =
            outage.causes.iter().map(|(index, cause)| format!("{}: {cause}", self.targets[*index].name));
        causes.collect::<Vec<_>>().join("; ")
    }

    fn outage(&self) -> MutexGuard<'_, Outage> {
        self.outage.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
