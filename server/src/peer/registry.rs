//! Tracks the set of peers, and owns the tasks that serve each one. Removing a peer ends its tasks.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock};

use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::task::{AbortHandle, JoinSet};
use trilith_proto::trilithpb::Report;
use trilith_rpc::url::Url;

use super::codec::Kind;
use super::link::{Link, Peer};
use super::{BoxFuture, Remote, dial, pipeline, probe};

/// Makes this member's report for a diagnosis.
pub(super) type ReportSource = Box<dyn Fn() -> BoxFuture<Report> + Send + Sync>;

/// Limits the unknown senders that are registered as remotes.
const SENDERS_MAX: usize = 64;

/// A peer and its tasks, which end when this is dropped.
pub(super) struct Running {
    pub(super) peer: Arc<Peer>,
    tasks: JoinSet<()>,
}

impl Drop for Running {
    fn drop(&mut self) {
        self.peer.close();
    }
}

#[derive(Default)]
pub(super) struct Members {
    /// Known members, with streams and a pipeline.
    pub(super) peers: HashMap<u64, Running>,
    /// Not known as members yet. Each has a pipeline, and a leader among them has streams too.
    pub(super) remotes: HashMap<u64, Running>,
    /// Snapshots, repair requests and other tasks that belong to no peer.
    pub(super) tasks: JoinSet<()>,
    pub(super) port: Option<AbortHandle>,
    pub(super) stopped: bool,
}

/// State shared by the request handlers and the [`Transport`](super::Transport) handles.
pub(super) struct Registry {
    pub(super) link: Arc<Link>,
    pub(super) runtime: Handle,
    /// Why this member cannot make progress.
    pub(super) stall: watch::Sender<Option<&'static str>>,
    pub(super) report_source: OnceLock<ReportSource>,
    members: Mutex<Members>,
}

impl Registry {
    /// Creates an empty registry, whose tasks run on the current runtime.
    pub(super) fn new(link: Arc<Link>) -> Registry {
        Registry {
            link,
            runtime: Handle::current(),
            stall: watch::Sender::default(),
            report_source: OnceLock::new(),
            members: Mutex::default(),
        }
    }

    pub(super) fn members(&self) -> MutexGuard<'_, Members> {
        self.members.lock().expect("no holder of this lock panics")
    }

    /// Starts the pipeline to a member.
    pub(super) fn run(&self, remote: Remote) -> Running {
        let options = &self.link.options;
        assert_ne!(remote.id, options.member_id, "a member is not its own peer");

        let metrics = options.metrics.for_peer(options.member_id, remote.id);
        let peer = Arc::new(Peer::new(remote.id, remote.urls, metrics));
        let mut tasks = JoinSet::new();
        for take in pipeline::SENDERS {
            tasks.spawn_on(pipeline::post(self.link.clone(), peer.clone(), take), &self.runtime);
        }
        Running { peer, tasks }
    }

    /// Dials a member's streams, and probes it, unless that has begun.
    pub(super) fn add_streams(&self, Running { peer, tasks }: &mut Running) {
        if tasks.len() > pipeline::SENDERS.len() {
            return;
        }
        for kind in Kind::ALL {
            tasks.spawn_on(dial::run(self.link.clone(), peer.clone(), kind), &self.runtime);
        }
        tasks.spawn_on(probe::run(self.link.clone(), peer.clone()), &self.runtime);
    }

    /// Dials a leader whose addition this member has not applied yet. Without a stream, the leader's appends overtake
    /// each other in its pipeline, and it sends them many times.
    pub(super) fn dial_leader(&self, id: u64) {
        if let Some(running) = self.members().remotes.get_mut(&id) {
            self.add_streams(running);
        }
    }

    pub(super) fn is_stalled(&self) -> bool {
        self.stall.borrow().is_some()
    }

    /// A known member.
    pub(super) fn peer(&self, id: u64) -> Option<Arc<Peer>> {
        self.members().peers.get(&id).map(|running| running.peer.clone())
    }

    /// The known members that this member exchanges raft messages with.
    pub(super) fn connected_peers(&self) -> Vec<u64> {
        let members = self.members();
        let connected = members.peers.iter().filter(|(_, running)| running.peer.active_since().is_some());
        connected.map(|(id, _)| *id).collect()
    }

    /// The members that this one serves as the leader, and that a successor must serve too. One that it cannot dial
    /// gets its entries on its own stream, and posts its responses.
    pub(super) fn followers(&self) -> Vec<u64> {
        let members = self.members();
        let is_served = |peer: &Peer| peer.active_since().is_some() || peer.has_just_posted();
        members.peers.iter().filter(|(_, running)| is_served(&running.peer)).map(|(id, _)| *id).collect()
    }

    /// The connected members that also dial this one. Raft needs only one direction, but a follower forwards renewals
    /// on connections that it opens itself.
    pub(super) fn mutual_peers(&self) -> Vec<u64> {
        let dials = |id: &u64| self.peer(*id).is_some_and(|peer| peer.has_any_stream());
        self.connected_peers().into_iter().filter(dials).collect()
    }

    pub(super) fn peer_or_remote(&self, id: u64) -> Option<Arc<Peer>> {
        let members = self.members();
        let running = members.peers.get(&id).or_else(|| members.remotes.get(&id));
        running.map(|running| running.peer.clone())
    }

    pub(super) fn add_remote(&self, members: &mut Members, remote: Remote) {
        let known = members.peers.contains_key(&remote.id) || members.remotes.contains_key(&remote.id);
        if !known && !members.stopped && remote.id != self.link.options.member_id {
            let running = self.run(remote);
            members.remotes.insert(running.peer.id, running);
        }
    }

    /// Registers an unknown sender as a remote, so that raft can respond to it.
    pub(super) fn add_sender(&self, remote: Remote) {
        let mut members = self.members();
        let valid = remote.urls.iter().all(|url| Url::parse(url).is_ok());
        if valid && !self.link.is_removed(remote.id) && members.remotes.len() < SENDERS_MAX {
            self.add_remote(&mut members, remote);
        }
    }
}
