//! The calls that read and change a cluster's membership.

use std::collections::HashMap;
use std::time::Duration;

use futures_util::future::join_all;
use prost::Message;
use trilith_member::service::faults::{Faults, Voter, allow_removal};
use trilith_proto::etcdserverpb as pb;
use trilith_state::apply::members::Member;

use crate::client::{Client, Obstacle};
use crate::contact::{self, Contact, Endpoint};
use crate::faults::{KnownFaults, describe};
use crate::plan::{Plan, Planner};

/// A request to a single endpoint may take two election timeouts, but at least this.
const POLL_TIMEOUT_MIN: Duration = Duration::from_secs(2);

/// A voter that could win an election.
struct Electable {
    id: u64,
    contact: Contact,
    /// The reports of a lost connection between it and another running voter.
    losses: usize,
    /// Whether it has a quorum without those links. Followers must connect to their leader to renew leases.
    can_serve_quorum: bool,
}

/// A cluster, as its client ports show it.
pub struct Cluster<C> {
    client: C,
    /// The client's endpoints before any were added.
    given_urls: Vec<String>,
    /// The client of the last removal. A new one would begin again at an endpoint that has hung.
    removal_client: Option<C>,
    endpoints: Vec<Endpoint<C>>,
    election_timeout: Duration,
    planner: Planner,
    /// How often each member was offered the leadership.
    handovers: HashMap<u64, u32>,
    faults: KnownFaults,
}

impl<C: Client> Cluster<C> {
    /// Makes no call yet.
    pub fn new(client: C, election_timeout: Duration) -> Cluster<C> {
        let urls = client.endpoints().to_vec();
        let planner = Planner::new(election_timeout);
        let mut cluster = Cluster {
            client,
            given_urls: urls.clone(),
            removal_client: None,
            endpoints: Vec::new(),
            election_timeout,
            planner,
            handovers: HashMap::new(),
            faults: KnownFaults::default(),
        };
        cluster.add_endpoints(&urls);
        cluster
    }

    /// Lets [`Cluster::contact`] ask these endpoints too. Other calls use one once it has answered for this cluster.
    pub fn add_endpoints(&mut self, urls: &[String]) {
        let limit = POLL_TIMEOUT_MIN.max(2 * self.election_timeout);
        for url in urls {
            if !self.endpoints.iter().any(|endpoint| endpoint.url() == url) {
                self.endpoints.push(Endpoint::new(self.client.with_endpoints(vec![url.clone()]), limit));
            }
        }
    }

    /// The cluster's id and its members, as a quorum confirms them. etcd 3.4 answers without asking one.
    pub async fn members(&mut self) -> Result<(u64, Vec<Member>), Obstacle> {
        self.list(true).await
    }

    /// Like [`Cluster::members`], but needs no quorum, and may be out of date.
    pub async fn unconfirmed_members(&mut self) -> Result<(u64, Vec<Member>), Obstacle> {
        self.list(false).await
    }

    async fn list(&mut self, linearizable: bool) -> Result<(u64, Vec<Member>), Obstacle> {
        let response = self.call("MemberList", &pb::MemberListRequest { linearizable }).await;
        // After an outage, each member gets the full time to return.
        let response: pb::MemberListResponse = response.inspect_err(|_| self.restart_waiting())?;
        Ok((response.header.unwrap_or_default().cluster_id, from_proto(response.members)))
    }

    /// Asks all endpoints whether one of the members takes part in the cluster.
    pub async fn contact(&mut self, cluster_id: u64, members: &[Member], id: u64) -> Contact {
        join_all(self.endpoints.iter_mut().map(|endpoint| endpoint.poll(cluster_id))).await;

        // The given endpoints may all belong to the member that is about to go.
        let known = self.client.endpoints();
        let answering = self.endpoints.iter().filter(|endpoint| endpoint.member_id.is_some());
        let found: Vec<String> =
            answering.map(Endpoint::url).filter(|url| !known.contains(url)).cloned().collect();
        if !found.is_empty() {
            self.client = self.client.with_endpoints([known, &found[..]].concat());
        }

        contact::find(&mut self.endpoints, members, id, self.election_timeout).await
    }

    /// Whether the leader's counters show messages from a member. One that it cannot connect to may still vote.
    pub async fn responds_to_leader(&self, id: u64) -> bool {
        let reports =
            self.endpoints.iter().map(|endpoint| endpoint.contact_by_metrics(id, self.election_timeout));
        join_all(reports).await.iter().any(|report| matches!(report, Some(Contact::ConnectedTo(_))))
    }

    /// Whether an endpoint reports a raft message from this member. Members forget that when they restart.
    #[deprecated(note = "`Member::has_started` says whether a member has run")]
    pub async fn has_heard_from(&self, id: u64) -> bool {
        join_all(self.endpoints.iter().map(|endpoint| endpoint.has_heard_from(id))).await.contains(&true)
    }

    /// Plans the rest of a replacement. Call it in every round, because it measures the old member's silence.
    pub fn plan(&mut self, old: Option<(u64, Contact)>, new: Option<&Member>) -> Plan {
        self.planner.plan(old, new)
    }

    /// Forgets all silence, after a round in which the caller could not have noticed a member's return.
    pub fn restart_waiting(&mut self) {
        self.planner.restart_waiting();
    }

    /// Returns the new learner's id, and all members.
    pub async fn add_learner(&mut self, urls: &[String]) -> Result<(u64, Vec<Member>), Obstacle> {
        let request = pb::MemberAddRequest { peer_ur_ls: urls.to_vec(), is_learner: true };
        let what = "the cluster does not add the new member yet";
        let response: pb::MemberAddResponse =
            self.call("MemberAdd", &request).await.map_err(|error| error.context(what))?;
        match response.member.map_or(0, |member| member.id) {
            0 => Err(Obstacle::Temporary(format!("{what}: its response has no member id"))),
            id => Ok((id, from_proto(response.members))),
        }
    }

    /// Fails while the other voters would have no quorum.
    pub async fn remove(&mut self, id: u64) -> Result<(), Obstacle> {
        // Each member judges by its own connections, so the one that leaves may accept what the others refuse.
        let is_allowed = |endpoint: &&Endpoint<C>| {
            self.given_urls.contains(endpoint.url()) || endpoint.member_id.is_some_and(|member| member != id)
        };
        let urls: Vec<String> =
            self.endpoints.iter().filter(is_allowed).map(Endpoint::url).cloned().collect();
        self.removal_client.take_if(|client| client.endpoints() != urls);
        let client = self.removal_client.get_or_insert_with(|| self.client.with_endpoints(urls));

        let request = pb::MemberRemoveRequest { id };
        let removed = Box::pin(client.call("/etcdserverpb.Cluster/MemberRemove", &request)).await;
        removed.map_err(|error| error.context(&format!("the cluster does not remove member {id:x} yet")))
    }

    /// Fails until the learner has caught up.
    pub async fn promote(&mut self, id: u64) -> Result<(), Obstacle> {
        let promoted = self.call("MemberPromote", &pb::MemberPromoteRequest { id }).await;
        promoted.map_err(|error| error.context("the cluster does not promote the new member yet"))
    }

    /// What a member has last reported about itself to [`Cluster::contact`], such as a full disk.
    pub fn fault_of(&self, id: u64) -> Option<&str> {
        // An answer in the last poll is newer than what other endpoints remember.
        let fault = match self.endpoints.iter().find(|endpoint| endpoint.member_id == Some(id)) {
            Some(own) => own.faults.get(&id),
            None => self.endpoints.iter().find_map(|endpoint| endpoint.faults.get(&id)),
        };
        fault.map(String::as_str)
    }

    /// Names a fault that a member or one of its peers reports, at the endpoints of the last [`Cluster::contact`].
    pub async fn ask_for_fault(&mut self, id: u64) -> Option<&'static str> {
        self.poll_faults().await;
        describe(self.faults_of(id))
    }

    async fn poll_faults(&mut self) {
        let responses = join_all(self.endpoints.iter_mut().map(Endpoint::list_faults)).await;
        self.faults.update(&Vec::from_iter(responses.into_iter().flatten()));
    }

    fn faults_of(&self, id: u64) -> Faults {
        self.faults.of(id, self.fault_of(id))
    }

    /// The commit index at the last [`Cluster::contact`], and the entries that a member lacks, if a leader tells.
    pub async fn lag_of(&mut self, id: u64) -> Option<(u64, u64)> {
        join_all(self.endpoints.iter_mut().map(|endpoint| endpoint.lag_of(id)))
            .await
            .into_iter()
            .flatten()
            .next()
    }

    /// Chooses the next leader among the voters that stay, as of the last [`Cluster::contact`].
    ///
    /// A follower without a connection to the leader serves no client, so the most connections decide. No report
    /// proves that a member can take over, so equals take turns in [`Cluster::move_leader`], in their order.
    pub async fn choose_leader(&mut self, members: &[Member], candidates: &[u64]) -> Option<u64> {
        self.poll_faults().await;
        let mut electable = self.electable(members, candidates).await;
        electable.retain(|voter| {
            voter.can_serve_quorum && !voter.contact.is_silent() && !self.faults_of(voter.id).any()
        });
        let best = electable.iter().min_by_key(|voter| {
            let attempts = self.handovers.get(&voter.id).copied().unwrap_or(0);
            (voter.losses, attempts, voter.contact != Contact::Answers)
        });
        best.map(|voter| voter.id)
    }

    /// Fails if the members report, as of the last [`Cluster::contact`], that the other voters could elect no leader.
    /// The cluster's own test knows only the connections of the member that gets the request.
    pub async fn check_removal(&mut self, members: &[Member], id: u64) -> Result<(), Obstacle> {
        let voters = members.iter().filter(|member| !member.is_learner).map(|voter| voter.id);
        let (leaving, staying): (Vec<u64>, Vec<u64>) = voters.partition(|voter| *voter == id);
        if leaving.is_empty() {
            return Ok(());
        }

        self.check_faults(members, &staying, id).await?;
        if self.electable(members, &staying).await.is_empty() {
            return Err(Obstacle::Temporary(format!(
                "without member {id:x}, no voter would be connected to a quorum"
            )));
        }
        Ok(())
    }

    /// Fails if removing a voter makes the quorum need one that reports a fault. Our members refuse that themselves,
    /// but etcd's expect a faulty peer to exit.
    async fn check_faults(
        &mut self,
        members: &[Member],
        staying: &[u64],
        leaving: u64,
    ) -> Result<(), Obstacle> {
        self.poll_faults().await;
        let report = |&id: &u64| Some(format!("member {id:x} has {}", describe(self.faults_of(id))?));
        let reports: Vec<String> = staying.iter().filter_map(report).collect();
        if reports.is_empty() {
            return Ok(());
        }

        let reports = reports.join(", and ");
        if !join_all(self.endpoints.iter_mut().map(Endpoint::commits)).await.contains(&true) {
            return Err(Obstacle::Temporary(format!(
                "the cluster commits nothing; by the last report {reports}"
            )));
        }

        let mut voters = Vec::new();
        for &id in staying.iter().chain([&leaving]) {
            let contact = contact::find(&mut self.endpoints, members, id, self.election_timeout).await;
            let is_connected = !contact.is_silent() || self.responds_to_leader(id).await;
            voters.push(Voter { id, is_connected, faults: self.faults_of(id) });
        }

        if allow_removal(&voters, leaving) {
            return Ok(());
        }
        Err(Obstacle::Temporary(format!(
            "the quorum needs member {leaving:x}, since by the last report {reports}"
        )))
    }

    /// The voters that reach a quorum of the given ones. A link counts unless both its ends report its loss, since
    /// raft works if either can connect to the other.
    async fn electable(&mut self, members: &[Member], voters: &[u64]) -> Vec<Electable> {
        let mut running = Vec::new();
        for &id in voters {
            let contact = contact::find(&mut self.endpoints, members, id, self.election_timeout).await;
            // The leader's report proves only that its own link is broken.
            if !matches!(contact, Contact::LostBy(_))
                || contact::reaches_any(&mut self.endpoints, id, voters, self.election_timeout).await
            {
                running.push((id, contact));
            }
        }

        // A faulty voter may stop at any time, so it counts only if every quorum needs one.
        let is_sound = |(id, _): &(u64, Contact)| !self.faults_of(*id).any();
        if running.iter().filter(|voter| is_sound(voter)).count() > voters.len() / 2 {
            running.retain(is_sound);
        }

        let reports = self.endpoints.iter_mut().map(|endpoint| endpoint.broken_links(voters));
        let broken = join_all(reports).await.concat();
        let reporting_ends = |a, b| [[a, b], [b, a]].iter().filter(|link| broken.contains(link)).count();

        let mut electable = Vec::new();
        for &(id, contact) in &running {
            let links = || running.iter().map(|(other, _)| reporting_ends(id, *other));
            if links().filter(|ends| *ends < 2).count() > voters.len() / 2 {
                let can_serve_quorum = links().filter(|ends| *ends == 0).count() > voters.len() / 2;
                electable.push(Electable { id, contact, can_serve_quorum, losses: links().sum() });
            }
        }
        electable
    }

    /// Calls the leader at the endpoint where [`Cluster::contact`] last found it. That may be a load balancer.
    pub async fn move_leader(&mut self, from: u64, target_id: u64) -> Result<(), Obstacle> {
        *self.handovers.entry(target_id).or_default() += 1;

        let leader = self.endpoints.iter_mut().find(|endpoint| endpoint.member_id == Some(from));
        let client = leader.map_or(&mut self.client, |leader| &mut leader.client);
        let request = pb::MoveLeaderRequest { target_id };
        for _ in 0..contact::BALANCED_CALLS_MAX {
            match Box::pin(client.call("/etcdserverpb.Maintenance/MoveLeader", &request)).await {
                Err(Obstacle::Temporary(error)) if error.ends_with("not leader") => {}
                result => return result,
            }
        }
        Err(Obstacle::Temporary(format!("member {from:x} does not answer as the leader")))
    }

    async fn call<R: Message + Default>(
        &mut self,
        method: &str,
        request: &impl Message,
    ) -> Result<R, Obstacle> {
        Box::pin(self.client.call(&format!("/etcdserverpb.Cluster/{method}"), request)).await
    }
}

fn from_proto(members: Vec<pb::Member>) -> Vec<Member> {
    let convert = |member: pb::Member| Member {
        id: member.id,
        name: member.name,
        peer_urls: member.peer_ur_ls,
        client_urls: member.client_ur_ls,
        is_learner: member.is_learner,
    };
    members.into_iter().map(convert).collect()
}

#[cfg(test)]
mod tests {
    use trilith_proto::trilithpb;

    use super::*;

    /// Four members whose URLs are their ids. Member 1 leads.
    #[derive(Clone, Default)]
    struct Network {
        urls: Vec<String>,
        down: u64,
        full: u64,
        /// Only the peers report this fault.
        halted: u64,
        broken_link: [u64; 2],
        is_one_way: bool,
    }

    impl Client for Network {
        fn endpoints(&self) -> &[String] {
            &self.urls
        }

        fn with_endpoints(&self, urls: Vec<String>) -> Network {
            Network { urls, ..*self }
        }

        fn tls(&self) -> (trilith_tls::Settings, bool) {
            Default::default()
        }

        async fn call<R: Message + Default>(&mut self, path: &str, _: &impl Message) -> Result<R, Obstacle> {
            let member_id = self.urls[0].parse().unwrap();
            if member_id == self.down {
                return Err(Obstacle::Temporary("connection refused".to_owned()));
            }

            let header = Some(pb::ResponseHeader { member_id, ..Default::default() });
            let response = if path.ends_with("/Status") {
                let errors = Vec::from_iter((member_id == self.full).then(|| "trilith: no space".to_owned()));
                let is_cut_off = self.broken_link == [1, member_id] && !self.is_one_way;
                let leader = if is_cut_off { 0 } else { 1 };
                pb::StatusResponse { header, leader, errors, ..Default::default() }.encode_to_vec()
            } else if path.ends_with("/ListFaults") {
                let halted = trilithpb::MemberFaults { id: self.halted, halted: true, ..Default::default() };
                trilithpb::ListFaultsResponse { header, members: vec![halted] }.encode_to_vec()
            } else {
                let state = |id| trilithpb::MemberState {
                    id,
                    reachable: id != self.down
                        && self.broken_link != [member_id, id]
                        && (self.is_one_way || self.broken_link != [id, member_id]),
                    ..Default::default()
                };
                let members = (1..=4).map(state).collect();
                trilithpb::OverviewResponse { header, leader: 1, members, ..Default::default() }
                    .encode_to_vec()
            };
            Ok(R::decode(&response[..]).unwrap())
        }
    }

    #[tokio::test]
    async fn the_healthy_and_connected_voters_are_offered_the_leadership_in_turn() {
        for (network, expected) in [
            (Network::default(), [2, 3, 4]),
            (Network { down: 2, ..Default::default() }, [3, 4, 3]),
            (Network { full: 2, ..Default::default() }, [3, 4, 3]),
            (Network { broken_link: [4, 2], ..Default::default() }, [3, 3, 3]),
            (Network { broken_link: [2, 3], ..Default::default() }, [4, 4, 4]),
            (Network { broken_link: [2, 3], is_one_way: true, ..Default::default() }, [4, 4, 4]),
        ] {
            let urls = (1..=4).map(|id| id.to_string()).collect();
            let mut cluster = Cluster::new(network.with_endpoints(urls), Duration::ZERO);
            assert_eq!(cluster.contact(0, &[], 1).await, Contact::Leads);

            for target in expected {
                assert_eq!(cluster.choose_leader(&[], &[2, 3, 4]).await, Some(target), "{expected:?}");
                cluster.move_leader(1, target).await.unwrap();
            }

            let three = [1, 2, 3].map(|id| Member { id, ..Member::default() });
            assert!(cluster.check_removal(&three, 2).await.is_ok());
            let needs_first = network.down == 2
                || network.full == 2
                || (network.broken_link == [2, 3] && !network.is_one_way);
            assert_eq!(cluster.check_removal(&three, 1).await.is_err(), needs_first);
            if network.broken_link != [0, 0] {
                assert_eq!(
                    cluster.choose_leader(&[], &network.broken_link).await,
                    None,
                    "neither has a quorum"
                );
            }
        }
    }

    #[tokio::test]
    async fn a_voter_that_the_leader_has_lost_counts_if_it_reaches_one_that_stays() {
        let network = Network { broken_link: [1, 2], ..Default::default() };
        let urls = (1..=3).map(|id| id.to_string()).collect();
        let mut cluster = Cluster::new(network.with_endpoints(urls), Duration::ZERO);
        let members = [1, 2, 3].map(|id| Member { id, ..Member::default() });
        assert_eq!(cluster.contact(0, &members, 2).await, Contact::LostBy(1));

        assert!(cluster.check_removal(&members, 1).await.is_ok());
        assert_eq!(cluster.choose_leader(&members, &[2, 3]).await, Some(3));
        assert!(cluster.check_removal(&members, 3).await.is_err());
    }

    #[tokio::test]
    async fn a_faulty_voter_does_not_bridge_a_broken_link() {
        let network = Network { halted: 4, broken_link: [2, 3], ..Default::default() };
        let urls = (1..=4).map(|id| id.to_string()).collect();
        let mut cluster = Cluster::new(network.with_endpoints(urls), Duration::ZERO);
        let members = [1, 2, 3, 4].map(|id| Member { id, ..Member::default() });
        cluster.contact(0, &members, 1).await;

        assert!(cluster.check_removal(&members, 1).await.is_err());
        assert!(cluster.check_removal(&members, 2).await.is_ok());
        assert!(cluster.check_removal(&members, 4).await.is_ok());
    }

    #[tokio::test]
    async fn a_fault_that_only_a_peer_reports_keeps_the_sound_voters() {
        let network = Network { halted: 3, ..Default::default() };
        let mut cluster = Cluster::new(network.with_endpoints(vec!["1".to_owned()]), Duration::ZERO);
        let members = [1, 2, 3].map(|id| Member { id, ..Member::default() });
        cluster.contact(0, &members, 2).await;

        let Err(Obstacle::Temporary(error)) = cluster.check_removal(&members, 2).await else {
            panic!("the removal is allowed")
        };
        assert!(error.ends_with("member 3 has a hanging disk"), "{error}");
        assert!(cluster.check_removal(&members, 3).await.is_ok());
        assert_eq!(cluster.ask_for_fault(3).await, Some("a hanging disk"));
        assert_eq!(cluster.choose_leader(&members, &[3, 2]).await, Some(2));
    }
}
