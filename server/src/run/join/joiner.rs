//! The calls with which a joining member changes its cluster. A *predecessor* is a listed member with this member's
//! name or peer URL.

use std::time::Duration;

use futures_util::stream::{FuturesUnordered, StreamExt};
use trilith_gocompat::format_duration;
use trilith_member::config::Join;
use trilith_member::decision::{Answer, PeerView};
use trilith_membership::{Cluster, Contact, Obstacle, Step, poll};
use trilith_net::tls::Connector;
use trilith_state::apply::members::Member;

use super::client::JoinClient;
use crate::config::Config;
use crate::config::join::Options;
use crate::run::cluster_version;

const NO_QUORUM: &str = "no member at --trilith-join answers with a quorum";
const POLL_TIMEOUT_MIN: Duration = Duration::from_secs(2);

/// The time limit of a joiner's request to a peer port. With TLS, such a request takes three round trips.
pub(in crate::run) fn poll_timeout(election_timeout: Duration) -> Duration {
    POLL_TIMEOUT_MIN.max(2 * election_timeout)
}

pub(in crate::run) struct Joiner {
    cluster: Cluster<JoinClient>,
    dialer: Connector,
    poll_timeout: Duration,
    name: String,
    peer_urls: Vec<String>,
    max_learners: usize,
}

impl Joiner {
    pub(in crate::run) fn new(config: &Config, options: &Options, dialer: Connector) -> Joiner {
        let client = JoinClient::new(&options.service, &config.member.client_urls);
        Joiner {
            cluster: Cluster::new(client, config.member.election),
            dialer,
            poll_timeout: poll_timeout(config.member.election),
            name: config.member.name.clone(),
            peer_urls: config.advertise_peer_urls.iter().map(ToString::to_string).collect(),
            max_learners: config.member.max_learners,
        }
    }

    fn shares_url(&self, member: &Member) -> bool {
        member.peer_urls.iter().any(|url| self.peer_urls.contains(url))
    }

    fn is_predecessor(&self, member: &Member) -> bool {
        (!member.name.is_empty() && member.name == self.name) || self.shares_url(member)
    }

    /// The cluster, as a quorum confirms it.
    pub(in crate::run) async fn confirmed_cluster(&mut self) -> Result<PeerView, Obstacle> {
        let (cluster_id, members) = self.cluster.members().await.map_err(|error| error.context(NO_QUORUM))?;
        Ok(PeerView { cluster_id, members })
    }

    /// The cluster, as any member that serves clients sees it.
    pub(in crate::run) async fn unconfirmed_cluster(&mut self) -> Result<PeerView, Obstacle> {
        let listed = self.cluster.unconfirmed_members().await;
        let (cluster_id, members) = listed.map_err(|error| error.context(NO_QUORUM))?;
        Ok(PeerView { cluster_id, members })
    }

    /// Checks that a member of this cluster answers with data at these peer URLs.
    async fn reach(&self, cluster_id: u64, urls: &[String]) -> Result<(), String> {
        match poll::ask(&self.dialer, urls, self.poll_timeout).await {
            Answer::Unreachable(error) => Err(error),
            Answer::Empty => Err(format!("{} has no data", urls.join(","))),
            Answer::Etcd(view) | Answer::Trilith(view, _) if view.cluster_id == cluster_id => Ok(()),
            _ => Err(format!("{} belongs to another cluster", urls.join(","))),
        }
    }

    /// Returns a peer URL at which one of these members answers.
    async fn reach_cluster(&mut self, cluster_id: u64, members: &[Member]) -> Result<String, Obstacle> {
        let urls = members.iter().flat_map(|member| &member.peer_urls);
        let attempt = async |url: &String| {
            self.reach(cluster_id, std::slice::from_ref(url)).await.map(|()| url.clone())
        };
        let mut attempts: FuturesUnordered<_> = urls.map(|url| Box::pin(attempt(url))).collect();

        let mut errors = Vec::new();
        while let Some(reached) = attempts.next().await {
            match reached {
                Ok(url) => return Ok(url),
                Err(error) => errors.push(error),
            }
        }
        drop(attempts);

        self.cluster.restart_waiting();
        errors.sort();
        Err(Obstacle::Temporary(format!("no member answers at its peer URL: {}", errors.join(", "))))
    }

    /// Checks that this member can take part under the ids that `member add` has reserved. Needs no quorum.
    pub(in crate::run) async fn start_as_added(
        &mut self,
        ids: Join,
        members: &[Member],
    ) -> Result<(), Obstacle> {
        let peer_url = self.reach_cluster(ids.cluster_id, members).await?;
        self.check_version(&peer_url, self.poll_timeout).await?;
        log::info!("member-id":% = format!("{:x}", ids.member_id);
            "starting as the member that was added with this peer URL");
        Ok(())
    }

    async fn check_version(&self, peer_url: &str, quorum_timeout: Duration) -> Result<(), Obstacle> {
        cluster_version::check_one(&self.dialer, peer_url, quorum_timeout).await?.map_err(Obstacle::Final)
    }

    /// Adds this member under a new id, in the place of its predecessors. Returns its ids, and all members.
    pub(in crate::run) async fn add_learner(&mut self) -> Result<(Join, Vec<Member>), Obstacle> {
        let PeerView { cluster_id, members } = self.confirmed_cluster().await?;

        // A member that could not take part must change nothing. Nor could it tell whether a predecessor is silent.
        let peer_url = self.reach_cluster(cluster_id, &members).await?;
        let lost = self.lost_predecessors(cluster_id, &members).await?;
        self.check_version(&peer_url, self.dialer.timeout(cluster_version::FETCH_TIMEOUT)).await?;

        let learners = members.iter().filter(|member| member.is_learner && !lost.contains(&member.id));
        if learners.count() >= self.max_learners {
            return Err(Obstacle::Temporary(
                "--max-learners allows no further learner; promote or remove one that stays".to_owned(),
            ));
        }
        self.remove_lost(&lost).await?;

        let (id, members) = self.cluster.add_learner(&self.peer_urls).await?;
        if members.iter().any(|member| member.id != id && self.is_predecessor(member)) {
            self.cluster.remove(id).await?;
            return Err(Obstacle::Temporary("another member has just joined with this name".to_owned()));
        }
        log::info!("member-id":% = format!("{id:x}"); "joined the cluster as a learner");
        Ok((Join { cluster_id, member_id: id }, members))
    }

    /// Returns the predecessors once all of them may be removed. A name may be a mistake, so a joiner never replaces
    /// a member that runs. Another member must have just answered at its peer URL.
    async fn lost_predecessors(&mut self, cluster_id: u64, members: &[Member]) -> Result<Vec<u64>, Obstacle> {
        let predecessors: Vec<&Member> =
            members.iter().filter(|member| self.is_predecessor(member)).collect();
        let mut outcome = Ok(predecessors.iter().map(|old| old.id).collect());
        for old in predecessors {
            let contact = match self.reach(cluster_id, &old.peer_urls).await.is_ok() {
                true => Contact::Answers,
                false => match self.cluster.contact(cluster_id, members, old.id).await {
                    Contact::Unknown => Contact::NoAnswer,
                    known => known,
                },
            };
            let state = match self.cluster.plan(Some((old.id, contact)), None).steps[0] {
                Step::Remove(id) => {
                    assert!(
                        id == old.id && contact.is_silent(),
                        "a joiner removes only a silent predecessor"
                    );
                    continue;
                }
                Step::AwaitSilence(_, time) => {
                    format!("it will be removed if it stays silent for {}", format_duration(time))
                }
                _ => "it is running; stop it, or choose another --name and peer URL, or move it with \
                      'etcdctl member replace'"
                    .to_owned(),
            };
            outcome = Err(format!("member {:x} has this member's name or peer URL: {state}", old.id));
        }
        outcome.map_err(Obstacle::Temporary)
    }

    async fn remove_lost(&mut self, ids: &[u64]) -> Result<(), Obstacle> {
        for &id in ids {
            self.cluster.remove(id).await?;
            log::warn!("removed-member-id":% = format!("{id:x}");
                "removed a silent member that had this member's name or peer URL. Its volume is obsolete: never \
                 start a member on that volume again");
        }
        Ok(())
    }

    /// Two members with one name may both have become learners. Each publishes its name before it gets here, so at
    /// least one sees the other. Neither promotes itself while it sees the other, and only one of them gives up.
    /// Beside a voter with its name, a learner waits: `member replace` promotes it.
    pub(super) async fn promote(&mut self, own_id: u64) -> Result<(), Obstacle> {
        let PeerView { cluster_id, mut members } = self.confirmed_cluster().await?;
        if !members.iter().any(|member| member.id == own_id && member.is_learner) {
            return Ok(());
        }
        members.retain(|member| member.id != own_id);

        let wins = |other: &&Member| self.is_predecessor(other) && other.is_learner && other.id < own_id;
        if let Some(winner) = members.iter().find(wins) {
            log::error!("other-member-id":% = format!("{:x}", winner.id);
                "leaving the cluster: another member has joined with this name; \
                 choose another --name, and empty the data directory");
            return self.cluster.remove(own_id).await;
        }
        if members.iter().any(|member| self.is_predecessor(member)) {
            self.reach_cluster(cluster_id, &members).await?;
            let lost = self.lost_predecessors(cluster_id, &members).await?;
            assert!(!lost.contains(&own_id), "a member is not its own predecessor");
            self.remove_lost(&lost).await?;
        }

        self.cluster.promote(own_id).await?;
        log::info!("member-id":% = format!("{own_id:x}"); "promoted this member to a voter");
        Ok(())
    }

    pub(in crate::run) async fn remove(&mut self, id: u64) -> Result<(), Obstacle> {
        self.cluster.remove(id).await
    }
}
