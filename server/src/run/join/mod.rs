//! `--trilith-join`: a member without data adds itself to a running cluster as a learner, and then promotes itself.
//!
//! Each round reads the membership through a quorum and makes at most one change. Nothing is remembered between
//! starts, so the process may be killed at any point. The member always gets a new id: under an old one it could vote
//! twice, or deny entries that it has acknowledged. All requests are etcd's.

mod cluster;
mod founding;
mod rivals;

use std::time::Duration;

use tokio::time::sleep;
use trilith_member::apply::members::Member;
use trilith_member::config::Join;
use trilith_member::core::Handle;
use trilith_net::tls::Connector;

use self::cluster::{Cluster, Obstacle};
use self::rivals::Rivals;
use super::bootstrap;
use crate::config::Config;
use crate::config::join::Options;
use crate::peer::{Listener, Remote};

/// A reason to wait is logged again after this many rounds.
const REPEAT_LOG_ROUNDS: u32 = 30;

/// Adds this member to its cluster, and returns its ids and the other members. Returns None if the member is to
/// create the cluster, which only `--trilith-bootstrap` allows. Waits for as long as neither is possible.
///
/// # Errors
/// The cluster rejects the credentials or has an incompatible version.
pub(super) async fn enter(
    config: &Config,
    options: &Options,
    dialer: &Connector,
    listener: &Listener,
) -> Result<Option<(Join, Vec<Remote>)>, String> {
    let mut joiner = Joiner::new(config, options, dialer.clone());
    let failed = |reason| format!("cannot join the cluster of --trilith-join: {reason}");
    joiner.cluster.check_credentials().await.map_err(failed)?;

    loop {
        let mut against_founding = String::new();
        if options.may_bootstrap {
            match founding::check(config, &options.service, dialer, listener).await {
                Ok(()) => return Ok(None),
                Err(reason) => against_founding = format!("; it does not create a cluster either: {reason}"),
            }
        }

        match joiner.add_learner().await {
            Ok(joined) => return Ok(Some(joined)),
            Err(Obstacle::Final(reason)) => return Err(failed(reason)),
            Err(Obstacle::Temporary(reason)) => {
                joiner.pause("waiting to join the cluster", reason + &against_founding).await;
            }
        }
    }
}

/// Returns the task that promotes this member if it is a learner. It also completes a join that a restart interrupted.
pub(super) fn promote(
    config: &Config,
    options: &Options,
    dialer: Connector,
    handle: Handle,
) -> impl Future<Output = ()> + use<> {
    let mut joiner = Joiner::new(config, options, dialer);
    async move {
        // A member that is ready has caught up, and has published its name.
        if !handle.ready().await {
            return;
        }
        while handle.is_learner() {
            match joiner.promote(handle.facts().member_id).await {
                Ok(()) => return,
                // The member serves by now, so even wrong credentials do not end it.
                Err(Obstacle::Final(reason) | Obstacle::Temporary(reason)) => {
                    joiner.pause("waiting to become a voter", reason).await;
                }
            }
        }
    }
}

struct Joiner {
    cluster: Cluster,
    rivals: Rivals,
    dialer: Connector,
    name: String,
    peer_urls: Vec<String>,
    max_learners: usize,
    /// The pause between two rounds: an election timeout.
    interval: Duration,
    /// The last reason to wait, and for how many rounds it has held.
    waiting: (String, u32),
}

impl Joiner {
    fn new(config: &Config, options: &Options, dialer: Connector) -> Joiner {
        Joiner {
            cluster: Cluster::new(&options.service, &config.member.client_urls),
            rivals: Rivals::new(dialer.clone(), config.member.election),
            dialer,
            name: config.member.name.clone(),
            peer_urls: config.advertise_peer_urls.iter().map(ToString::to_string).collect(),
            max_learners: config.member.max_learners,
            interval: config.member.election,
            waiting: (String::new(), 0),
        }
    }

    async fn pause(&mut self, message: &str, reason: String) {
        let rounds = if self.waiting.0 == reason { self.waiting.1 + 1 } else { 0 } % REPEAT_LOG_ROUNDS;
        if rounds == 0 {
            log::warn!(reason = reason.as_str(); "{message}");
        }
        self.waiting = (reason, rounds);
        sleep(self.interval).await;
    }

    fn is_rival(&self, member: &Member) -> bool {
        (!member.name.is_empty() && member.name == self.name)
            || member.peer_urls.iter().any(|url| self.peer_urls.contains(url))
    }

    async fn add_learner(&mut self) -> Result<(Join, Vec<Remote>), Obstacle> {
        let (cluster_id, mut members) = self.cluster.members().await?;
        let rivals: Vec<Member> = members.iter().filter(|member| self.is_rival(member)).cloned().collect();

        // A member that could not take part must change nothing. Nor could it tell whether a rival is silent.
        let peer_url = self.rivals.reach_cluster(cluster_id, &members).await?;
        self.rivals.check_silent(cluster_id, &rivals).await?;
        bootstrap::check_version(&self.dialer, &peer_url).await?.map_err(Obstacle::Final)?;

        members.retain(|member| !self.is_rival(member));
        if members.iter().filter(|member| member.is_learner).count() >= self.max_learners {
            return Err(Obstacle::Temporary(
                "--max-learners allows no further learner; promote or remove one that stays".to_owned(),
            ));
        }
        self.remove_silent(&rivals).await?;

        let (join, members) = self.cluster.add_learner(&self.peer_urls).await?;
        log::info!("member-id":% = format!("{:x}", join.member_id); "joined the cluster as a learner");
        let others = members.into_iter().filter(|member| member.id != join.member_id);
        Ok((join, others.map(|member| Remote { id: member.id, urls: member.peer_urls }).collect()))
    }

    async fn remove_silent(&mut self, rivals: &[Member]) -> Result<(), Obstacle> {
        for rival in rivals {
            self.cluster.remove(rival.id).await?;
            log::warn!("removed-member-id":% = format!("{:x}", rival.id);
                "removed a silent member that had this member's name or peer URL");
        }
        Ok(())
    }

    /// Two members with one name may both have become learners. Each publishes its name before it gets here, so at
    /// least one sees the other. Neither promotes itself while it sees the other, and only one of them gives up.
    async fn promote(&mut self, own_id: u64) -> Result<(), Obstacle> {
        let (cluster_id, mut members) = self.cluster.members().await?;
        if !members.iter().any(|member| member.id == own_id && member.is_learner) {
            return Ok(());
        }
        members.retain(|member| member.id != own_id);
        let rivals: Vec<Member> = members.iter().filter(|member| self.is_rival(member)).cloned().collect();

        if let Some(winner) = rivals.iter().find(|rival| !rival.is_learner || rival.id < own_id) {
            log::error!("other-member-id":% = format!("{:x}", winner.id);
                "leaving the cluster: another member has joined with this name; \
                 choose another --name, and empty the data directory");
            return self.cluster.remove(own_id).await;
        }
        if !rivals.is_empty() {
            self.rivals.reach_cluster(cluster_id, &members).await?;
            self.rivals.check_silent(cluster_id, &rivals).await?;
            self.remove_silent(&rivals).await?;
        }

        self.cluster.promote(own_id).await?;
        log::info!("member-id":% = format!("{own_id:x}"); "promoted this member to a voter");
        Ok(())
    }
}
