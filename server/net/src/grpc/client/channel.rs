//! Failover: chooses the endpoint for a service's calls, and remembers why others failed.
//!
//! All calls go to the current endpoint. A search for a better one probes the endpoints in order, beginning with the
//! current one, and takes the first voter that has a leader. Other members are the last resort: they serve
//! serializable reads, but refuse writes or let them time out. So the search continues behind a last resort, and
//! [`Channel::connect_to_voter`] waits for it.
//!
//! Invariants:
//! - There is at least one endpoint, and the current one is among them.
//! - A call starts only on a connection that has completed its login. Each connection has its own token.
//! - A channel never repeats a call. Only the caller knows whether that is safe.

use std::collections::{BTreeSet, HashMap, VecDeque};
use std::fmt;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::Duration;

use http::{HeaderMap, HeaderValue};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};
use trilith_proto::etcdserverpb::{AuthenticateRequest, AuthenticateResponse};
use trilith_rpc::status::{AUTH_NOT_ENABLED, Code, NO_LEADER, NOT_SUPPORTED_FOR_LEARNER, Status};

use super::call::{Receiver, Sender};
use super::connection::Connection;
use super::dial::{Dialer, Endpoint};
use super::unavailable;
use crate::tcp::HEAD_START;

/// A last resort that has already failed waits this many times as long, or it would always beat a distant voter.
const FAILED_DELAY_FACTOR: u32 = 8;
/// A channel opens no further connection while this many are full.
const CONNECTIONS_MAX: usize = 256;
/// How long a call that needs a leader waits for a better endpoint than the last resort.
const VOTER_WAIT_MAX: Duration = Duration::from_secs(5);
/// The least time between two warnings about one outage. Only another cause gets another warning.
const WARNING_INTERVAL: Duration = Duration::from_secs(5);
const NO_ANSWER: &str = "no answer";

/// The attempts of a search, each with the position of its endpoint.
type Attempts = JoinSet<(usize, Result<Candidate, Status>)>;

/// How a channel connects.
#[derive(Default)]
pub struct ChannelOptions {
    /// Opens the connections.
    pub dialer: Dialer,
    /// Time limit for connecting to an endpoint, and again for its response to a probe.
    pub probe_timeout: Duration,
    /// For this long, an endpoint that has failed is tried only after all others.
    pub failure_wait: Duration,
    /// The headers of every call.
    pub metadata: HeaderMap,
    /// User name and password. If authentication is disabled, any are accepted.
    pub user: Option<(String, String)>,
    /// Time limit for the login. Without one, the caller must be able to end a search.
    pub login_timeout: Option<Duration>,
    /// Whether a task calls [`Channel::refresh`] regularly. A search then gives each endpoint the whole
    /// `probe_timeout`, so that the calls do not leave a member that is only busy. Switches are logged.
    pub is_monitored: bool,
}

/// Omits the credentials.
impl fmt::Debug for ChannelOptions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ChannelOptions").field("dialer", &self.dialer).finish_non_exhaustive()
    }
}

/// A connection of a channel.
#[derive(Debug)]
pub struct Subchannel {
    endpoint: Endpoint,
    connection: Connection,
    /// The headers of every call, including the token. The login sets them.
    metadata: OnceLock<HeaderMap>,
    /// For a last resort: the attempts at other endpoints that its search has left running.
    unfinished: tokio::sync::Mutex<Attempts>,
}

impl Subchannel {
    /// Like [`Connection::open`], with the channel's credentials.
    pub fn open(&self, path: &str, mut metadata: HeaderMap) -> Result<(Sender, Receiver), Status> {
        for (name, value) in self.metadata.get().expect("a search returns a connection only after its login")
        {
            metadata.try_insert(name, value.clone()).map_err(Status::internal)?;
        }
        self.connection.open(path, metadata)
    }
}

/// The endpoints of one service, and the connections to the current one.
#[derive(Debug)]
pub struct Channel {
    options: ChannelOptions,
    state: Mutex<State>,
    /// Lets the concurrent callers of [`Channel::connect`] share one search.
    searching: tokio::sync::Mutex<()>,
}

#[derive(Debug)]
struct State {
    endpoints: Vec<Endpoint>,
    current: Endpoint,
    /// The connections to `current`.
    subchannels: Vec<Arc<Subchannel>>,
    switches: watch::Sender<()>,
    /// The time of the first failure since [`Channel::end_outage`].
    outage_began: Option<Instant>,
    /// The time and the cause of the latest failure since then, by the endpoint's name.
    failures: HashMap<String, (Instant, String)>,
    /// Whether a search has ever succeeded.
    has_connected: bool,
    /// The time and the cause of the latest warning, until a search succeeds.
    warning: Option<(Instant, String)>,
}

impl State {
    fn with_room(&self) -> Option<&Arc<Subchannel>> {
        self.subchannels.iter().find(|each| each.connection.has_room())
    }

    fn uncrowded_with_room(&self) -> Option<&Arc<Subchannel>> {
        self.subchannels.iter().find(|each| !each.connection.is_crowded() && each.connection.has_room())
    }

    /// The other endpoints, beginning after the current one. Those that have failed within `failure_wait` come last.
    fn others(&self, failure_wait: Duration) -> Vec<Endpoint> {
        let mut others: Vec<_> =
            self.endpoints.rsplit(|each| *each == self.current).flatten().cloned().collect();
        others.sort_by_cached_key(|each| {
            self.failures.get(&each.name).is_some_and(|(at, _)| at.elapsed() < failure_wait)
        });
        others
    }

    fn has_failed(&self, endpoint: &Endpoint) -> bool {
        self.failures.get(&endpoint.name).is_some_and(|(_, cause)| cause != NO_ANSWER)
    }

    fn record_failure(&mut self, endpoint: &Endpoint, cause: &str) {
        let now = Instant::now();
        self.outage_began.get_or_insert(now);
        self.failures.insert(endpoint.name.clone(), (now, cause.to_owned()));
    }

    /// Closes all idle connections but one.
    fn prune(&mut self) {
        let mut needs_spare = true;
        self.subchannels.retain(|each| {
            each.connection.open_calls() > 0
                || (each.connection.is_usable() && std::mem::take(&mut needs_spare))
        });
    }
}

impl Channel {
    /// Does not connect yet. Returns `None` if there are no endpoints.
    pub fn new(endpoints: Vec<Endpoint>, options: ChannelOptions) -> Option<Arc<Channel>> {
        let state = State {
            current: endpoints.first()?.clone(),
            endpoints,
            subchannels: Vec::new(),
            switches: watch::Sender::new(()),
            outage_began: None,
            failures: HashMap::new(),
            has_connected: false,
            warning: None,
        };
        Some(Arc::new(Channel { options, state: Mutex::new(state), searching: Default::default() }))
    }

    /// Returns the same connection until a caller abandons it, however many calls it has.
    ///
    /// # Errors
    /// Each endpoint has failed at least once (`Unavailable`), or one has rejected the credentials.
    pub async fn connect(self: &Arc<Self>) -> Result<Arc<Subchannel>, Status> {
        let _searching = self.searching.lock().await;
        loop {
            if let Some(subchannel) = self.state().subchannels.first() {
                return Ok(Arc::clone(subchannel));
            }
            // The box keeps the future of every request small.
            Box::pin(self.refresh()).await?;
        }
    }

    /// Like [`Channel::connect`], for a call that needs a leader. Before it returns a last resort, it waits a few
    /// seconds for the endpoints that have neither answered nor failed.
    pub async fn connect_to_voter(self: &Arc<Self>) -> Result<Arc<Subchannel>, Status> {
        let chosen = self.connect().await?;
        let mut unfinished = chosen.unfinished.lock().await;
        if !unfinished.is_empty() {
            Box::pin(self.finish_search(&chosen, &mut unfinished)).await;
            *unfinished = Attempts::new();
        }
        self.connect().await
    }

    /// Replaces a last resort with the first voter that answers. Returns early if it gets a leader itself.
    async fn finish_search(&self, last_resort: &Subchannel, attempts: &mut Attempts) {
        let switch = async {
            while let Some(finished) = attempts.join_next().await {
                let mut state = self.state();
                if let Ok((_, Ok(Candidate::Ready(voter)))) = finished
                    && state.endpoints.contains(&voter.endpoint)
                {
                    self.switch_to(&mut state, voter.endpoint.clone());
                    return state.subchannels.push(voter);
                }
            }
        };
        let election = async {
            while self.probe(&last_resort.connection).await == Ok(false) {
                sleep(HEAD_START).await;
            }
        };
        tokio::select! {
            () = switch => {}
            () = election => {}
            () = sleep(VOTER_WAIT_MAX) => {}
        }
    }

    /// Starts a call if a connection has room for it, preferably an uncrowded one. [`Channel::refresh`] provides one.
    pub fn try_open(&self, path: &str, metadata: &HeaderMap) -> Option<Result<(Sender, Receiver), Status>> {
        let state = self.state();
        state.uncrowded_with_room().or(state.with_room()).map(|free| free.open(path, metadata.clone()))
    }

    /// Like [`Channel::try_open`], for a call that may be idle for a long time, such as a watch. These calls fill one
    /// connection after the other.
    pub fn try_open_lasting(
        &self,
        path: &str,
        metadata: &HeaderMap,
    ) -> Option<Result<(Sender, Receiver), Status>> {
        let opened = self.state().with_room()?.open(path, metadata.clone());
        Some(opened.map(|(sender, receiver)| (sender, receiver.lasting())))
    }

    /// The number of calls that are open at the current endpoint.
    pub fn open_calls(&self) -> usize {
        self.state().subchannels.iter().map(|each| each.connection.open_calls()).sum()
    }

    /// Changes the window of all calls on the present connections.
    pub fn set_window(&self, bytes: u32) {
        self.for_each_connection(|connection| connection.set_window(bytes));
    }

    /// Passes each connection to the current endpoint to `each`.
    pub fn for_each_connection(&self, mut each: impl FnMut(&Connection)) {
        self.state().subchannels.iter().for_each(|subchannel| each(&subchannel.connection));
    }

    /// Provides an uncrowded connection with room to the best endpoint. On a tie the current endpoint stays.
    pub async fn refresh(self: &Arc<Self>) -> Result<(), Status> {
        let (order, free) = {
            let mut state = self.state();
            state.prune();
            let mut order = state.others(self.options.failure_wait);
            order.insert(0, state.current.clone());
            (order, state.uncrowded_with_room().cloned())
        };
        if free.is_some() && order.len() == 1 {
            return Ok(());
        }

        let began = Instant::now();
        let found = self.search(&order, free).await.inspect_err(|status| self.warn(&status.message))?;
        let mut state = self.state();
        state.has_connected = true;
        if state.warning.take().is_some() {
            log::info!(endpoint:% = found.endpoint.name; "an endpoint is available again");
        }

        // The endpoints have changed during the search, so its result no longer applies.
        if state.current != order[0] || !state.endpoints.contains(&found.endpoint) {
            return Ok(());
        }

        if found.endpoint != state.current {
            // Calls on a silent connection would otherwise wait until their deadline.
            if state
                .failures
                .get(&order[0].name)
                .is_some_and(|(at, cause)| *at >= began && cause == NO_ANSWER)
            {
                state.subchannels.iter().for_each(|each| each.connection.abort());
            }
            self.switch_to(&mut state, found.endpoint.clone());
        } else if state.subchannels.iter().any(|each| Arc::ptr_eq(each, &found)) {
            return Ok(());
        } else if state.subchannels.len() >= CONNECTIONS_MAX {
            return Err(unavailable("all connections are full; raise the members' --max-concurrent-streams"));
        }
        state.subchannels.push(found);
        Ok(())
    }

    /// Logs a failed search. A caller that waits for the first connection reports the failure itself.
    fn warn(&self, error: &str) {
        let mut state = self.state();
        let is_due = |(at, cause): &(Instant, String)| cause != error && at.elapsed() >= WARNING_INTERVAL;
        if (state.has_connected || self.options.is_monitored) && state.warning.as_ref().is_none_or(is_due) {
            state.warning = Some((Instant::now(), error.to_owned()));
            log::warn!(error; "no endpoint is available; trying to reconnect");
        }
    }

    /// Searches until each endpoint has failed at least once. `existing` is a connection to the first one.
    async fn search(
        self: &Arc<Self>,
        order: &[Endpoint],
        mut existing: Option<Arc<Subchannel>>,
    ) -> Result<Arc<Subchannel>, Status> {
        let count = order.len();
        let head_start = if self.options.is_monitored { Duration::MAX } else { HEAD_START };
        let last_resort_delay = |index: usize| {
            let factor = if self.state().has_failed(&order[index]) { FAILED_DELAY_FACTOR } else { 1 };
            head_start.saturating_mul(count as u32 + 1).saturating_mul(factor)
        };
        let mut queue: VecDeque<usize> = (0..count).collect();
        let mut last_resorts: VecDeque<(Instant, usize, Arc<Subchannel>)> = VecDeque::new();
        let (mut probed, mut failed) = (BTreeSet::new(), BTreeSet::new());
        let mut attempts = JoinSet::new();

        while failed.len() < count {
            let channel = Arc::clone(self);
            let is_overdue =
                last_resorts.front().is_some_and(|(at, index, _)| at.elapsed() >= last_resort_delay(*index));
            if (probed.len() == count || is_overdue)
                && let Some((_, index, subchannel)) = last_resorts.pop_front()
            {
                attempts
                    .spawn(async move { (index, channel.log_in(subchannel).await.map(Candidate::Accepted)) });
            } else if let Some(index) = queue.pop_front() {
                let (endpoint, existing, is_redial) =
                    (order[index].clone(), existing.take(), failed.contains(&index));
                attempts.spawn(async move {
                    if is_redial {
                        sleep(HEAD_START).await;
                    }
                    (index, channel.attempt(endpoint, existing, count == 1).await)
                });
            }

            // An attempt that takes longer than its head start continues alongside the next one.
            let Ok(finished) = timeout(head_start, attempts.join_next()).await else { continue };
            let Some(finished) = finished else { break };
            let (index, outcome) = finished.map_err(Status::internal)?;
            probed.insert(index);
            match outcome {
                Ok(Candidate::Ready(subchannel)) => return Ok(subchannel),
                Ok(Candidate::Accepted(subchannel)) => {
                    *subchannel.unfinished.lock().await = attempts;
                    return Ok(subchannel);
                }
                Ok(Candidate::LastResort(subchannel)) => {
                    last_resorts.push_back((Instant::now(), index, subchannel))
                }
                Err(status) if status.code == Code::Unavailable || self.needs_voter(&status.message) => {
                    self.state().record_failure(&order[index], &status.message);
                    failed.insert(index);
                    // The endpoint may come back while another one hangs.
                    queue.push_back(index);
                }
                // Wrong credentials are wrong at every endpoint.
                Err(status) => return Err(status),
            }
        }
        Err(unavailable(self.causes()))
    }

    /// Dials an endpoint unless there is a connection, probes it, and logs in if it is healthy.
    async fn attempt(
        &self,
        endpoint: Endpoint,
        existing: Option<Arc<Subchannel>>,
        is_sole: bool,
    ) -> Result<Candidate, Status> {
        let ChannelOptions { dialer, probe_timeout, is_monitored, .. } = &self.options;
        // The caller's deadline may end the search, and its error then names the endpoints that were tried.
        if !is_monitored {
            let pending = (Instant::now(), NO_ANSWER.to_owned());
            self.state().failures.entry(endpoint.name.clone()).or_insert(pending);
        }

        let no_answer = |_| unavailable(NO_ANSWER);
        let subchannel = match existing {
            Some(subchannel) => subchannel,
            None => {
                let dialed = timeout(*probe_timeout, Box::pin(dialer.dial(&endpoint, is_sole))).await;
                let connection = dialed.map_err(no_answer)?.map_err(unavailable)?;
                Arc::new(Subchannel {
                    endpoint,
                    connection,
                    metadata: OnceLock::new(),
                    unfinished: Default::default(),
                })
            }
        };

        // Without a choice, a probe would only delay the call that waits for this search.
        let is_healthy = (is_sole && !is_monitored)
            || timeout(*probe_timeout, self.probe(&subchannel.connection)).await.map_err(no_answer)??;
        if is_healthy {
            self.log_in(subchannel).await.map(Candidate::Ready)
        } else {
            Ok(Candidate::LastResort(subchannel))
        }
    }

    /// Whether the server is a voter with a leader. Other members refuse this call, which needs no credentials.
    async fn probe(&self, connection: &Connection) -> Result<bool, Status> {
        let mut metadata = self.options.metadata.clone();
        metadata.remove("token");
        metadata.insert("hasleader", HeaderValue::from_static("true"));

        match connection.unary::<()>("/grpc.health.v1.Health/Check", metadata, &()).await {
            // The code of the learner's error differs between versions of etcd.
            Err(status)
                if [NO_LEADER.message, NOT_SUPPORTED_FOR_LEARNER.message].contains(&status.message) =>
            {
                Ok(false)
            }
            Err(status) if status.code == Code::Unavailable => Err(status),
            _ => Ok(true),
        }
    }

    async fn log_in(&self, subchannel: Arc<Subchannel>) -> Result<Arc<Subchannel>, Status> {
        let mut metadata = self.options.metadata.clone();
        if let (Some((name, password)), None) = (self.options.user.clone(), subchannel.metadata.get()) {
            let request = AuthenticateRequest { name, password };
            let login =
                subchannel.connection.unary("/etcdserverpb.Auth/Authenticate", metadata.clone(), &request);
            let limit = self.options.login_timeout.unwrap_or(Duration::MAX);
            match timeout(limit, login).await.map_err(|_| unavailable(NO_ANSWER))? {
                Ok(AuthenticateResponse { token, .. }) => {
                    let token = HeaderValue::try_from(token).map_err(|error| Status {
                        code: Code::Unauthenticated,
                        message: format!("the token cannot be sent: {error}").into(),
                    })?;
                    metadata.insert("token", token);
                }
                Err(status) if status.message == AUTH_NOT_ENABLED.message => {}
                Err(status) => return Err(status),
            }
        }

        subchannel.metadata.get_or_init(|| metadata);
        Ok(subchannel)
    }

    /// Whether an error says that a learner refused a request without running it, and there are other endpoints.
    pub fn needs_voter(&self, error: &str) -> bool {
        error == NOT_SUPPORTED_FOR_LEARNER.message && self.state().endpoints.len() > 1
    }

    /// Starts no further calls on a connection, and begins the next search after its endpoint. Open calls continue.
    pub fn abandon(&self, subchannel: &Arc<Subchannel>, cause: &str) {
        let mut state = self.state();
        state.record_failure(&subchannel.endpoint, cause);
        // Of the calls that fail together, only the first one moves the channel.
        if state.subchannels.iter().any(|each| Arc::ptr_eq(each, subchannel)) {
            state.subchannels.clear();
            self.advance(&mut state);
        }
    }

    /// Abandons the connection that [`Channel::connect`] would return. Returns it, if there is one.
    pub fn abandon_current(&self, cause: &str) -> Option<Connection> {
        let current = self.state().subchannels.first().cloned()?;
        self.abandon(&current, cause);
        Some(current.connection.clone())
    }

    /// Sends new calls to the next endpoint that works. Open calls continue.
    pub fn switch_endpoint(&self) {
        self.advance(&mut self.state());
    }

    fn advance(&self, state: &mut State) {
        if let Some(next) = state.others(self.options.failure_wait).into_iter().next() {
            self.switch_to(state, next);
        }
    }

    fn switch_to(&self, state: &mut State, endpoint: Endpoint) {
        assert!(state.endpoints.contains(&endpoint), "the current endpoint is among the endpoints");
        if self.options.is_monitored {
            log::info!(from:% = state.current.name, to:% = endpoint.name; "switching to another endpoint");
        }
        state.current = endpoint;
        state.subchannels.clear();
        state.switches.send_replace(());
    }

    /// Changes with each later switch of the endpoint.
    pub fn switches(&self) -> watch::Receiver<()> {
        self.state().switches.subscribe()
    }

    /// Replaces the endpoints. An empty list is ignored.
    pub fn set_endpoints(&self, endpoints: Vec<Endpoint>) {
        let Some(first) = endpoints.first().cloned() else { return };
        let mut state = self.state();
        state.failures.retain(|name, _| endpoints.iter().any(|each| each.name == *name));
        state.endpoints = endpoints;
        if !state.endpoints.contains(&state.current) {
            self.switch_to(&mut state, first);
        }
    }

    /// The endpoints, as they were given.
    pub fn endpoints(&self) -> Vec<String> {
        self.state().endpoints.iter().map(|each| each.name.clone()).collect()
    }

    /// Forgets all failures, after a call has succeeded.
    pub fn end_outage(&self) {
        let mut state = self.state();
        state.outage_began = None;
        state.failures.clear();
    }

    /// The time since the first failure of the current outage, or zero.
    pub fn outage_duration(&self) -> Duration {
        self.state().outage_began.map_or(Duration::ZERO, |began| began.elapsed())
    }

    /// Lists the endpoints that have failed in the current outage, each with its cause.
    pub fn causes(&self) -> String {
        let state = self.state();
        let cause = |each: &Endpoint| Some(format!("{}: {}", each.name, state.failures.get(&each.name)?.1));
        state.endpoints.iter().filter_map(cause).collect::<Vec<_>>().join("; ")
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// An endpoint that has responded during a search.
enum Candidate {
    /// The connection takes calls.
    Ready(Arc<Subchannel>),
    /// A learner, or a member without a leader. The login waits until the search has found no better one.
    LastResort(Arc<Subchannel>),
    /// A last resort that has logged in, and takes calls.
    Accepted(Arc<Subchannel>),
}
