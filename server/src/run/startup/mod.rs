//! Brings a member from its flags to an open core: gathers the facts, has [`decide`] judge them, and acts.
//!
//! Nothing here chooses how the member starts. `trilith_member::decision` has that table.

mod gather;
mod later_members;
mod repair;

use std::hash::{BuildHasher, RandomState};
use std::time::{SystemTime, UNIX_EPOCH};

use trilith_engine::bolt::{Kind, kind_of};
use trilith_member::config::{Config as MemberConfig, Join, Peer};
use trilith_member::core::{Core, Handle};
use trilith_member::decision::{
    self, Action, Case, Decision, Flags, Inspection, Joining, Local, Mode, Peers, decide,
};
use trilith_member::incarnation::OBSOLETE_VOLUME;
use trilith_membership::Obstacle;
use trilith_net::tls::Connector;
use trilith_rpc::url::Url;
use trilith_state::apply::members::Member;

use self::repair::{REFILL_ELECTION_TIMEOUTS, WAIT_ELECTION_TIMEOUTS};
use super::failure::Failure;
use super::join::{self, Joiner};
use super::ports::Ports;
use super::retry::Retry;
use super::{cluster, cluster_version, pinned_disk};
use crate::api::Phase;
use crate::config::Config;
use crate::config::discovery::Discovery;
use crate::peer::{Listener, Remote};

/// A repair of the log can uncover damage in the store, and a lost log is recorded before it is repaired.
const REPAIRS_MAX: usize = 3;
/// How often a member with an id tries to check it or to give it up. The cluster's quorum may need that member.
const ID_CHECK_ROUNDS: u32 = 3;

/// A member that is ready for its first step.
pub(super) struct Started {
    pub(super) core: Core,
    pub(super) handle: Handle,
    pub(super) case: Case,
    /// The other members, if this one has just joined and does not list them yet.
    pub(super) remotes: Vec<Remote>,
}

/// What remains to be done on this host, once the peers have done their part.
enum Next {
    Found,
    /// The member's ids, and the cluster's members.
    Join(Join, Vec<Member>),
    Resume,
    Repair,
}

/// Opens or creates the member. Waits for as long as the decision says so.
pub(super) async fn open(
    config: &mut Config,
    dialer: &Connector,
    listener: &Listener,
    ports: &Ports,
) -> Result<Started, Failure> {
    let mut repairs = 0;
    loop {
        let is_etcds = matches!(kind_of(&*config.member.disk, &config.member.store_path()), Ok(Kind::Bolt));
        ports.set_phase(if is_etcds { Phase::Converting } else { Phase::Opening });
        let Inspection { local, opened, repair } = inspect(config);

        let (case, next) = if matches!(local, Local::Empty { .. }) {
            ports.set_phase(Phase::Joining);
            Box::pin(settle_while_empty(config, dialer, listener, &local)).await?
        } else {
            Box::pin(Startup::new(config, dialer, listener).settle(&local)).await?
        };

        match next {
            Next::Found => return create(config, case, None, Vec::new()),
            Next::Join(ids, members) => return create(config, case, Some(ids), members),
            Next::Resume => {
                let (core, handle) = opened.expect("only a member that has opened resumes");
                return Ok(Started { core, handle, case, remotes: Vec::new() });
            }
            Next::Repair => ports.set_phase(Phase::Repairing),
        }

        repairs += 1;
        match (local, repair) {
            (Local::Damaged { error, .. }, _) if repairs > REPAIRS_MAX => {
                return Err(error.with_advice().into());
            }
            (Local::Damaged { error, .. }, Some(plan)) if case == Case::EarlyRefill => {
                let repair =
                    repair::run(plan, &error, &config.member, dialer, listener, REFILL_ELECTION_TIMEOUTS);
                let advice = "the leader counts on this member's lost entries, and no peer can repair it. The next \
                              leader refills it; if this repeats, run 'etcdctl move-leader'";
                Box::pin(repair).await.map_err(|_| restart_empty(config, advice.to_owned()))?;
            }
            (Local::Damaged { error, .. }, Some(plan)) => {
                Box::pin(repair::run(plan, &error, &config.member, dialer, listener, WAIT_ELECTION_TIMEOUTS))
                    .await?;
            }
            _ => decision::record_lost_log(&config.member).map_err(|lost| lost.to_string())?,
        }
    }
}

/// Examines the directories. If they are damaged and name no peer, --discovery-srv may still do so.
fn inspect(config: &mut Config) -> Inspection {
    let inspection = decision::inspect(&member_config(config));
    let lacks_peers = matches!(inspection.local, Local::Damaged { has_peers: false, .. });
    if !lacks_peers || !matches!(config.discovery, Discovery::Srv(_)) {
        return inspection;
    }

    if let Err(error) = cluster::discover_by_dns(config) {
        log::warn!(error; "cannot look up the peers that could repair this member");
    }
    decision::inspect(&member_config(config))
}

/// Settles the start of a member without data. Meanwhile its peer port tells the others that it is empty.
async fn settle_while_empty(
    config: &mut Config,
    dialer: &Connector,
    listener: &Listener,
    local: &Local,
) -> Result<(Case, Next), Failure> {
    let member = config.member.clone();
    let settle = async {
        match &config.join {
            Some(options) => join::check_credentials(config, options).await?,
            None => cluster::discover(config).await?,
        }
        Box::pin(Startup::new(config, dialer, listener).settle(local)).await
    };
    tokio::select! {
        settled = Box::pin(settle) => settled,
        error = data_appears(&member) => Err(error.into()),
        never = listener.refuse_all() => match never {},
    }
}

/// Completes with an error when a restore or a copy has filled the directory of a member that waits for its cluster.
async fn data_appears(config: &MemberConfig) -> String {
    while !decision::has_files(config) {
        tokio::time::sleep(pinned_disk::CHECK_INTERVAL).await;
    }
    let dir = config.data_dir.display();
    format!(
        "data has appeared in {dir} while this member was waiting; start it again when the data is complete"
    )
}

/// Creates the store and the log of a founder, or of a member that joins with these ids.
fn create(config: &Config, case: Case, join: Option<Join>, members: Vec<Member>) -> Result<Started, Failure> {
    let config = MemberConfig { existing: join.is_some(), join, ..member_config(config) };
    let (core, handle) = Core::open(config).map_err(|error| error.with_advice())?;

    let own_id = handle.status().member_id;
    if case == Case::Refill {
        log::warn!("member-id":% = format!("{own_id:x}"); "{OBSOLETE_VOLUME}");
    }

    let others = members.into_iter().filter(|member| member.id != own_id);
    let remotes = others.map(|member| Remote { id: member.id, urls: member.peer_urls }).collect();
    Ok(Started { core, handle, case, remotes })
}

/// The rounds in which a member asks its peers.
struct Startup<'a> {
    config: &'a Config,
    dialer: &'a Connector,
    listener: &'a Listener,
    flags: Flags,
    /// The client of --trilith-join.
    joiner: Option<Joiner>,
}

impl<'a> Startup<'a> {
    fn new(config: &'a Config, dialer: &'a Connector, listener: &'a Listener) -> Startup<'a> {
        let mode = match &config.join {
            Some(options) if options.may_bootstrap => Mode::FoundOrJoin,
            Some(_) => Mode::Join,
            None if config.member.existing => Mode::Existing,
            None => Mode::New,
        };
        let flags = Flags::new(&member_config(config), mode, to_strings(&config.advertise_peer_urls));
        let joiner = config.join.as_ref().map(|options| Joiner::new(config, options, dialer.clone()));
        Startup { config, dialer, listener, flags, joiner }
    }

    fn joiner(&mut self) -> &mut Joiner {
        self.joiner.as_mut().expect("only --trilith-join calls the cluster's client API")
    }

    /// Gathers, decides and acts until the member need not wait any longer.
    async fn settle(mut self, local: &Local) -> Result<(Case, Next), Failure> {
        let mut retry = Retry::new(self.config, "waiting to join the cluster");
        let mut peers = Peers::default();
        let mut rounds = 0;
        let mut last_case = None;
        loop {
            // Without facts about its peers, a member keeps the id that it has.
            rounds += 1;
            peers = match local {
                Local::Unreached(_) if rounds > ID_CHECK_ROUNDS => Peers::default(),
                _ => Box::pin(self.gather(local, peers.cluster)).await?,
            };

            let Decision { case, action } = decide(&self.flags, local, &peers);
            if last_case.replace(case) != Some(case) {
                log::info!(case:?; "decided how to start");
            }

            let outcome = match action {
                Action::Found => Ok(Next::Found),
                Action::Resume => Ok(Next::Resume),
                Action::Repair => Ok(Next::Repair),
                Action::Join(Joining::As(ids)) => Box::pin(self.join_as(ids, &peers)).await,
                Action::Join(Joining::AsLearner(reasons)) => Box::pin(self.join_as_learner(reasons)).await,
                Action::Join(Joining::Again(ids)) => match Box::pin(self.leave(ids, local)).await {
                    Ok(()) => return Err(self.restart_without_id(ids)),
                    Err(reason) => Err(Obstacle::Temporary(reason)),
                },
                Action::Wait(reason) => Err(Obstacle::Temporary(reason)),
                Action::Refuse(reason) => Err(Obstacle::Final(reason)),
            };

            match outcome {
                Ok(next) => return Ok((case, next)),
                Err(Obstacle::Temporary(reason)) => {
                    self.listener.set_wait_reason(&reason);
                    retry.pause(reason).await;
                }
                Err(Obstacle::Final(reason)) => {
                    return Err(Failure { is_removed: case == Case::RemovedFounder, ..reason.into() });
                }
            }
        }
    }

    /// Checks that this release can run in the cluster that lists these ids.
    async fn join_as(&mut self, ids: Join, peers: &Peers) -> Result<Next, Obstacle> {
        let members = peers.cluster.clone().expect("the ids come from the cluster's list").members;
        match &mut self.joiner {
            Some(joiner) => joiner.start_as_added(ids, &members).await?,
            None => cluster_version::check_all(self.dialer, ids.member_id, &members)
                .await
                .map_err(Obstacle::Final)?,
        }
        Ok(Next::Join(ids, members))
    }

    async fn join_as_learner(&mut self, mut reasons: Vec<String>) -> Result<Next, Obstacle> {
        match self.joiner().add_learner().await {
            Ok((ids, members)) => Ok(Next::Join(ids, members)),
            Err(Obstacle::Final(reason)) => Err(Obstacle::Final(join::failed(reason))),
            Err(Obstacle::Temporary(reason)) => {
                reasons.insert(0, reason);
                Err(Obstacle::Temporary(reasons.join("; ")))
            }
        }
    }

    /// Has the cluster remove these ids. MemberUpdate cannot correct them: etcd then lists a learner as a voter.
    async fn leave(&mut self, ids: Join, local: &Local) -> Result<(), String> {
        let describe = |(Obstacle::Temporary(reason) | Obstacle::Final(reason))| reason;

        // The decision came from a list that may be out of date, so it must also hold for that of a quorum.
        let cluster = self.joiner().confirmed_cluster().await.map_err(describe)?;
        let is_listed = cluster.members.iter().any(|member| member.id == ids.member_id);
        let confirmed = Peers { cluster: Some(cluster), ..Peers::default() };
        if decide(&self.flags, local, &confirmed).action != Action::Join(Joining::Again(ids)) {
            return Err("the list of members has changed".to_owned());
        }

        if is_listed {
            self.joiner().remove(ids.member_id).await.map_err(describe)?;
        }
        Ok(())
    }

    fn restart_without_id(&self, ids: Join) -> Failure {
        let message =
            format!("member {:x} has no entries, and has left; joining with a new id", ids.member_id);
        restart_empty(self.config, message)
    }
}

/// Deletes the log, which has no entry. The files may be open, so the next decision needs a new process.
fn restart_empty(config: &Config, message: String) -> Failure {
    match decision::forget_id(&config.member) {
        Ok(()) => Failure { needs_restart: true, ..message.into() },
        Err(error) => {
            format!("cannot delete the empty log in {}: {error}", config.wal_dir().display()).into()
        }
    }
}

/// Completes the member's configuration with the values that are known only at startup.
fn member_config(config: &Config) -> MemberConfig {
    let members = config.initial_cluster.iter();
    let peers = members.map(|(name, urls)| Peer { name: name.clone(), peer_urls: to_strings(urls) });
    MemberConfig {
        initial_cluster: peers.collect(),
        seed: RandomState::new().hash_one(std::process::id()),
        unix_ms: SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_millis() as u64),
        ..config.member.clone()
    }
}

pub(super) fn to_strings(urls: &[Url]) -> Vec<String> {
    urls.iter().map(ToString::to_string).collect()
}
