//! The rounds of a joining member. A *predecessor* is a listed member with this member's name or peer URL.

use std::time::Duration;

use trilith_gocompat::format_duration;
use trilith_member::config::Join;
use trilith_membership::{Cluster, Contact, Obstacle, Step};
use trilith_net::tls::Connector;
use trilith_state::apply::members::Member;

use super::client::JoinClient;
use super::peer_ports::{PeerPorts, is_unstarted};
use crate::config::Config;
use crate::config::join::Options;
use crate::peer::{self, Remote};
use crate::run::bootstrap;

const NO_QUORUM: &str = "no member at --trilith-join answers with a quorum";

pub(super) struct Joiner {
    cluster: Cluster<JoinClient>,
    ports: PeerPorts,
    name: String,
    peer_urls: Vec<String>,
    /// The peer URLs of the other members of `--initial-cluster`.
    initial_peer_urls: Vec<String>,
    max_learners: usize,
}

impl Joiner {
    pub(super) fn new(config: &Config, options: &Options, dialer: Connector) -> Joiner {
        let client = JoinClient::new(&options.service, &config.member.client_urls);
        let others = config.initial_cluster.iter().filter(|(name, _)| *name != config.member.name);
        Joiner {
            cluster: Cluster::new(client, config.member.election),
            ports: PeerPorts::new(dialer, config.member.election),
            name: config.member.name.clone(),
            peer_urls: config.advertise_peer_urls.iter().map(ToString::to_string).collect(),
            initial_peer_urls: others.flat_map(|(_, urls)| urls).map(ToString::to_string).collect(),
            max_learners: config.member.max_learners,
        }
    }

    fn shares_url(&self, member: &Member) -> bool {
        member.peer_urls.iter().any(|url| self.peer_urls.contains(url))
    }

    fn is_predecessor(&self, member: &Member) -> bool {
        (!member.name.is_empty() && member.name == self.name) || self.shares_url(member)
    }

    async fn members(&mut self) -> Result<(u64, Vec<Member>), Obstacle> {
        self.cluster.members().await.map_err(|error| error.context(NO_QUORUM))
    }

    async fn reach_cluster(&mut self, cluster_id: u64, members: &[Member]) -> Result<String, Obstacle> {
        self.ports.reach_cluster(cluster_id, members).await.inspect_err(|_| self.cluster.restart_waiting())
    }

    /// Returns this member's ids and the other members. It looks for an id that `member add` has reserved before it
    /// asks for a quorum, because the quorum may need that id.
    pub(super) async fn enter(&mut self) -> Result<(Join, Vec<Remote>), Obstacle> {
        let (listed, outage) = match self.cluster.unconfirmed_members().await {
            Ok(listed) => (Some(listed), None),
            Err(error @ Obstacle::Final(_)) => return Err(error),
            // Without a quorum, a member accepts no login, and after a restart no client at all.
            Err(error) => {
                let listed =
                    peer::fetch_members(&self.ports.dialer, &self.initial_peer_urls, self.ports.limit);
                (listed.await.ok(), Some(error.context(NO_QUORUM)))
            }
        };
        let (cluster_id, members) = listed.unwrap_or_default();

        let mut notes = String::new();
        for added in members.iter().filter(|member| is_unstarted(member)) {
            let Err(reason) = self.may_start_as(cluster_id, &members, added).await else {
                let peer_url = self.reach_cluster(cluster_id, &members).await?;
                self.check_version(&peer_url, self.ports.limit).await?;
                log::info!("member-id":% = format!("{:x}", added.id);
                    "starting as the member that was added with this peer URL");
                return Ok(joined(cluster_id, added.id, &members));
            };
            notes +=
                &format!("; this member does not start as the unstarted member {:x}: {reason}", added.id);
        }

        let outcome = match outage {
            Some(error) => Err(error),
            None => Box::pin(self.add_learner()).await,
        };
        outcome.map_err(|error| match error {
            Obstacle::Temporary(reason) => Obstacle::Temporary(reason + &notes),
            other => other,
        })
    }

    /// Under an id that has run before, this member could vote twice, or deny entries that it has acknowledged.
    async fn may_start_as(&self, cluster_id: u64, members: &[Member], added: &Member) -> Result<(), String> {
        assert!(is_unstarted(added), "a joiner never takes the id of a member that has published its name");
        if !self.shares_url(added) {
            let (urls, id) = (added.peer_urls.join(","), added.id);
            return Err(format!(
                "that has the peer URL {urls}; if it is wrong, run 'etcdctl member remove {id:x}'"
            ));
        }
        // A member acknowledges entries before it publishes its name.
        if self.ports.answers(cluster_id, added).await || self.cluster.has_heard_from(added.id).await {
            return Err(
                "that has run before; if the quorum needs it, start it with its data, or restart another \
                        member with --force-new-cluster"
                    .to_owned(),
            );
        }
        self.ports.confirm_unstarted(cluster_id, members, added.id).await
    }

    async fn check_version(&self, peer_url: &str, quorum_timeout: Duration) -> Result<(), Obstacle> {
        bootstrap::check_version(&self.ports.dialer, peer_url, quorum_timeout).await?.map_err(Obstacle::Final)
    }

    async fn add_learner(&mut self) -> Result<(Join, Vec<Remote>), Obstacle> {
        let (cluster_id, members) = self.members().await?;

        // A member that could not take part must change nothing. Nor could it tell whether a predecessor is silent.
        let peer_url = self.reach_cluster(cluster_id, &members).await?;
        let lost = self.lost_predecessors(cluster_id, &members).await?;
        self.check_version(&peer_url, self.ports.dialer.timeout(bootstrap::FETCH_TIMEOUT)).await?;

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
        Ok(joined(cluster_id, id, &members))
    }

    /// Returns the predecessors once all of them may be removed. A name may be a mistake, so a joiner never replaces
    /// a member that runs. Another member must have just answered at its peer URL.
    async fn lost_predecessors(&mut self, cluster_id: u64, members: &[Member]) -> Result<Vec<u64>, Obstacle> {
        let predecessors: Vec<&Member> =
            members.iter().filter(|member| self.is_predecessor(member)).collect();
        let mut outcome = Ok(predecessors.iter().map(|old| old.id).collect());
        for old in predecessors {
            let contact = match self.ports.answers(cluster_id, old).await {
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
                "removed a silent member that had this member's name or peer URL");
        }
        Ok(())
    }

    /// Two members with one name may both have become learners. Each publishes its name before it gets here, so at
    /// least one sees the other. Neither promotes itself while it sees the other, and only one of them gives up.
    /// Beside a voter with its name, a learner waits: `member replace` promotes it.
    pub(super) async fn promote(&mut self, own_id: u64) -> Result<(), Obstacle> {
        let (cluster_id, mut members) = self.members().await?;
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

    /// Removes this member if it is unstarted, and listed with other peer URLs than it advertises now. Returns whether
    /// the cluster no longer lists it. MemberUpdate is no alternative: etcd then lists a learner as a voter.
    pub(super) async fn leave_if_misaddressed(&mut self, own: Join) -> Result<bool, Obstacle> {
        let urls = self.peer_urls.clone();
        let stays = |(cluster_id, members): &(u64, Vec<Member>)| {
            let listed = members.iter().find(|member| member.id == own.member_id);
            let has_urls = |member: &Member| urls.iter().all(|url| member.peer_urls.contains(url));
            *cluster_id != own.cluster_id
                || listed.is_some_and(|member| !is_unstarted(member) || has_urls(member))
        };

        // The quorum may need this member, so only leaving waits for one.
        if stays(&self.cluster.unconfirmed_members().await?) {
            return Ok(false);
        }
        let confirmed = self.members().await?;
        if stays(&confirmed) {
            return Ok(false);
        }

        if confirmed.1.iter().any(|member| member.id == own.member_id) {
            self.cluster.remove(own.member_id).await?;
        }
        Ok(true)
    }
}

fn joined(cluster_id: u64, member_id: u64, members: &[Member]) -> (Join, Vec<Remote>) {
    let others = members.iter().filter(|member| member.id != member_id);
    let remotes = others.map(|member| Remote { id: member.id, urls: member.peer_urls.clone() });
    (Join { cluster_id, member_id }, remotes.collect())
}
