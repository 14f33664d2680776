//! Asks the members whether they are in contact with one of them.
//!
//! The caller's own network says little: a healthy member may advertise URLs that the caller cannot reach. Only
//! members that know a leader count, so a member that is cut off neither vouches for itself nor accuses another.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use futures_util::future::join_all;
use tokio::time::{sleep, timeout};
use trilith_proto::{etcdserverpb as pb, trilithpb};
use trilith_state::apply::members::Member;

use crate::client::Client;
use crate::metrics;

/// Enough for a load balancer to visit each member of a large cluster.
pub(crate) const BALANCED_CALLS_MAX: usize = 8;

/// Whether a member takes part in its cluster, and how that is known.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Contact {
    /// It answers, and is the leader.
    Leads,
    /// It answers.
    Answers,
    /// The member with this id is connected to it.
    ConnectedTo(u64),
    /// The member with this id is not connected to it, and none that knows better is.
    LostBy(u64),
    /// No member reports its connections. This one does not answer at its URLs, although another does.
    NoAnswer,
    /// There is no evidence either way.
    Unknown,
}

impl Contact {
    fn reported(by: u64, is_connected: bool) -> Contact {
        if is_connected { Contact::ConnectedTo(by) } else { Contact::LostBy(by) }
    }

    /// Whether the evidence says that the member is down or cut off.
    pub fn is_silent(self) -> bool {
        matches!(self, Contact::LostBy(_) | Contact::NoAnswer)
    }
}

/// Continues a sentence that begins with the member.
impl fmt::Display for Contact {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Contact::Leads => f.write_str("is running as the leader"),
            Contact::Answers => f.write_str("is running"),
            Contact::ConnectedTo(id) => write!(f, "is connected to member {id:x}"),
            Contact::LostBy(id) => write!(f, "has no connection to member {id:x}"),
            Contact::NoAnswer => f.write_str("does not answer, although other members do"),
            Contact::Unknown => f.write_str("may be running (no endpoint can tell; add the leader's)"),
        }
    }
}

/// One endpoint, and what it said in the last poll.
pub(crate) struct Endpoint<C> {
    pub(crate) client: C,
    /// None unless a member of this cluster answered, and knew a leader.
    pub(crate) member_id: Option<u64>,
    leader: u64,
    commit: u64,
    /// The members whose last answer had a fault of their own, such as a full disk. The cluster's alarms are none.
    /// Behind a load balancer, several members answer at one endpoint.
    pub(crate) faults: BTreeMap<u64, String>,
    /// The time limit of a request.
    limit: Duration,
}

impl<C: Client> Endpoint<C> {
    pub(crate) fn new(client: C, limit: Duration) -> Endpoint<C> {
        Endpoint { client, member_id: None, leader: 0, commit: 0, faults: BTreeMap::new(), limit }
    }

    pub(crate) fn url(&self) -> &String {
        &self.client.endpoints()[0]
    }

    pub(crate) async fn poll(&mut self, cluster_id: u64) {
        let call = self.client.call("/etcdserverpb.Maintenance/Status", &pb::StatusRequest {});
        let response = timeout(self.limit, call).await;
        if response.is_err() {
            // The host may come back without ever closing this connection.
            self.client = self.client.with_endpoints(vec![self.url().clone()]);
        }

        let status: pb::StatusResponse = response.ok().and_then(Result::ok).unwrap_or_default();
        let header = status.header.filter(|header| header.cluster_id == cluster_id && status.leader != 0);
        (self.member_id, self.leader) = (header.map(|header| header.member_id), status.leader);
        self.commit = status.raft_index;
        if let Some(id) = self.member_id {
            match status.errors.iter().find_map(|error| error.strip_prefix("trilith: ")) {
                Some(fault) => self.faults.insert(id, fault.to_owned()),
                None => self.faults.remove(&id),
            };
        }
    }

    /// None for etcd and older releases.
    pub(crate) async fn list_faults(&mut self) -> Option<trilithpb::ListFaultsResponse> {
        self.member_id?;
        let call = self.client.call("/trilithpb.Inspect/ListFaults", &trilithpb::ListFaultsRequest {});
        timeout(self.limit, call).await.ok()?.ok()
    }

    /// Whether an entry commits. Listing the alarms goes through the log, and changes nothing.
    pub(crate) async fn commits(&mut self) -> bool {
        let request = pb::AlarmRequest::default();
        let call = self.client.call("/etcdserverpb.Maintenance/Alarm", &request);
        self.member_id.is_some() && matches!(timeout(self.limit, call).await, Ok(Ok(())))
    }

    pub(crate) async fn has_heard_from(&self, id: u64) -> bool {
        metrics::fetch(&self.client, id, self.limit).await.is_some_and(|peer| peer.received_bytes > 0.0)
    }

    fn is_leader(&self) -> bool {
        self.member_id == Some(self.leader)
    }

    /// What a Trilith member that has a leader knows of the others, and its own id. If the id changes, the endpoint is
    /// a load balancer, and a further call may reach the leader.
    async fn overview(&mut self) -> Option<(u64, trilithpb::OverviewResponse)> {
        self.member_id?;
        let mut previous = 0;
        let mut found = None;
        for _ in 0..BALANCED_CALLS_MAX {
            let call = self.client.call::<trilithpb::OverviewResponse>(
                "/trilithpb.Inspect/Overview",
                &trilithpb::OverviewRequest {},
            );
            let Ok(Ok(overview)) = timeout(self.limit, call).await else { break };
            let reporter = overview.header?.member_id;
            let is_last = [previous, overview.leader].contains(&reporter);
            if overview.leader != 0 {
                found = Some((reporter, overview));
            }
            if is_last {
                break;
            }
            previous = reporter;
        }
        found
    }

    /// The commit index, and the entries that a member lacks. Only a Trilith leader reports them.
    pub(crate) async fn lag_of(&mut self, id: u64) -> Option<(u64, u64)> {
        let (_, overview) = self.overview().await?;
        Some((self.commit, overview.members.iter().find(|member| member.id == id)?.entries_behind?))
    }

    /// Pairs of this endpoint's member and a peer that it has no connection to. Asks etcd only about `peers`.
    pub(crate) async fn broken_links(&mut self, peers: &[u64]) -> Vec<[u64; 2]> {
        if let Some((reporter, overview)) = self.overview().await {
            let lost = overview.members.iter().filter(|member| !member.reachable);
            return lost.map(|member| [reporter, member.id]).collect();
        }

        let asked = peers.iter().filter(|_| self.member_id.is_some());
        let links = asked.map(async |&peer| {
            let report = metrics::fetch(&self.client, peer, self.limit).await?;
            (!report.is_active && report.reporter != peer).then_some([report.reporter, peer])
        });
        join_all(links).await.into_iter().flatten().collect()
    }

    /// Returns whether the leader reports, and what. None if the endpoint does not report its connections.
    async fn contact_with(&mut self, id: u64, election_timeout: Duration) -> Option<(bool, Contact)> {
        if self.leader == id {
            return Some((false, Contact::ConnectedTo(self.member_id?)));
        }
        let Some((reporter, overview)) = self.overview().await else {
            return Some((self.is_leader(), self.contact_by_metrics(id, election_timeout).await?));
        };
        let member = overview.members.iter().find(|member| member.id == id)?;
        Some((reporter == overview.leader, Contact::reported(reporter, member.reachable)))
    }

    pub(crate) async fn contact_by_metrics(&self, id: u64, election_timeout: Duration) -> Option<Contact> {
        let own_id = self.member_id?;
        let report = |is_connected| Contact::reported(own_id, is_connected);

        // etcd's gauge proves only that there is no connection. Its leader also counts the responses to heartbeats.
        let before = metrics::fetch(&self.client, id, self.limit).await?;
        if before.reporter != own_id {
            return Some(Contact::Unknown);
        }
        if !self.is_leader() {
            return Some(if before.is_active { Contact::Unknown } else { report(false) });
        }
        sleep(election_timeout).await;
        let after = metrics::fetch(&self.client, id, self.limit).await?;
        let has_answered = after.received_bytes > before.received_bytes;
        Some(if after.reporter == own_id { report(has_answered) } else { Contact::Unknown })
    }
}

/// Combines the reports of endpoints that were just polled. The leader's decides, or else the most favourable one.
pub(crate) async fn find<C: Client>(
    endpoints: &mut [Endpoint<C>],
    members: &[Member],
    id: u64,
    election_timeout: Duration,
) -> Contact {
    if let Some(own) = endpoints.iter().find(|endpoint| endpoint.member_id == Some(id)) {
        return if own.is_leader() { Contact::Leads } else { Contact::Answers };
    }

    let reports = endpoints.iter_mut().map(|endpoint| endpoint.contact_with(id, election_timeout));
    let rank = |&(is_leader, contact): &(bool, Contact)| {
        (is_leader && contact != Contact::Unknown, !contact.is_silent(), contact != Contact::Unknown)
    };
    if let Some((_, contact)) = join_all(reports).await.into_iter().flatten().max_by_key(rank) {
        return contact;
    }

    // An endpoint that several members advertise, such as localhost, shows nothing about the caller's network.
    let answers_as_advertised = |endpoint: &Endpoint<C>| {
        let advertisers = members.iter().filter(|member| member.client_urls.contains(endpoint.url()));
        advertisers.map(|member| Some(member.id)).eq([endpoint.member_id])
    };
    if endpoints.iter().any(answers_as_advertised) { Contact::NoAnswer } else { Contact::Unknown }
}

/// Whether one of `peers` reports a connection to a member. etcd's followers cannot prove one.
pub(crate) async fn reaches_any<C: Client>(
    endpoints: &mut [Endpoint<C>],
    id: u64,
    peers: &[u64],
    election_timeout: Duration,
) -> bool {
    let reports =
        join_all(endpoints.iter_mut().map(|endpoint| endpoint.contact_with(id, election_timeout))).await;
    reports
        .iter()
        .any(|report| matches!(report, Some((_, Contact::ConnectedTo(peer))) if peers.contains(peer)))
}

#[cfg(test)]
mod tests {
    use std::io::{BufRead, BufReader, Write};
    use std::net::TcpListener;

    use prost::Message;

    use super::*;
    use crate::Obstacle;

    /// Answers Status as member 1, the leader, and no other call.
    struct Leader(Vec<String>);

    impl Client for Leader {
        fn endpoints(&self) -> &[String] {
            &self.0
        }

        fn with_endpoints(&self, endpoints: Vec<String>) -> Leader {
            Leader(endpoints)
        }

        fn tls(&self) -> (trilith_tls::Settings, bool) {
            Default::default()
        }

        async fn call<R: Message + Default>(&mut self, path: &str, _: &impl Message) -> Result<R, Obstacle> {
            let status = pb::StatusResponse {
                header: Some(pb::ResponseHeader { member_id: 1, ..Default::default() }),
                leader: 1,
                errors: vec!["memberID:2 alarm:NOSPACE ".to_owned(), "trilith: no space".to_owned()],
                ..Default::default()
            };
            let response = path.ends_with("/Status").then(|| R::decode(&status.encode_to_vec()[..]).unwrap());
            response.ok_or(Obstacle::Final("unimplemented".to_owned()))
        }
    }

    /// A polled endpoint whose metrics come from these members in turn. None has heard from any peer.
    async fn balancer(reporters: [u64; 2]) -> Endpoint<Leader> {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        std::thread::spawn(move || {
            for reporter in reporters {
                let (mut stream, _) = listener.accept().unwrap();
                BufReader::new(&stream).lines().find(|line| line.as_ref().unwrap().is_empty());
                let page = format!("#\netcd_server_id{{server_id=\"{reporter:x}\"}} 1\n");
                write!(stream, "HTTP/1.1 200 OK\r\ncontent-length: {}\r\n\r\n{page}", page.len()).unwrap();
            }
        });

        let mut endpoint = Endpoint::new(Leader(vec![url]), Duration::from_secs(60));
        endpoint.poll(0).await;
        endpoint
    }

    #[tokio::test]
    async fn only_the_leaders_own_counters_show_that_a_member_is_silent() {
        for (reporters, expected) in
            [([1, 1], Contact::LostBy(1)), ([1, 2], Contact::Unknown), ([2, 1], Contact::Unknown)]
        {
            assert_eq!(find(&mut [balancer(reporters).await], &[], 3, Duration::ZERO).await, expected);
        }
    }

    #[tokio::test]
    async fn a_fault_lasts_until_its_member_answers_without_it() {
        let mut endpoint = balancer([1, 1]).await;
        assert_eq!(endpoint.faults[&1], "no space");

        // The answer of another cluster counts as none.
        endpoint.poll(7).await;
        assert_eq!(endpoint.faults[&1], "no space");
    }

    /// Passes each call to the next of three members. Only member 1, the leader, has lost member 4.
    struct RoundRobin(u64);

    impl Client for RoundRobin {
        fn endpoints(&self) -> &[String] {
            &[]
        }

        fn with_endpoints(&self, _: Vec<String>) -> RoundRobin {
            RoundRobin(self.0)
        }

        fn tls(&self) -> (trilith_tls::Settings, bool) {
            Default::default()
        }

        async fn call<R: Message + Default>(&mut self, path: &str, _: &impl Message) -> Result<R, Obstacle> {
            self.0 = self.0 % 3 + 1;
            let header = Some(pb::ResponseHeader { member_id: self.0, ..Default::default() });
            let entries_behind = (self.0 == 1).then_some(9);
            let members = vec![trilithpb::MemberState {
                id: 4,
                reachable: self.0 != 1,
                entries_behind,
                ..Default::default()
            }];
            let response = match path.ends_with("/Status") {
                true => pb::StatusResponse { header, leader: 1, ..Default::default() }.encode_to_vec(),
                false => trilithpb::OverviewResponse { header, leader: 1, members, ..Default::default() }
                    .encode_to_vec(),
            };
            Ok(R::decode(&response[..]).unwrap())
        }
    }

    #[tokio::test]
    async fn the_leader_is_found_behind_a_balancer_of_requests() {
        for first in 1..=3 {
            let mut endpoints = [Endpoint::new(RoundRobin(first), Duration::from_secs(60))];
            endpoints[0].poll(0).await;
            assert_eq!(find(&mut endpoints, &[], 4, Duration::ZERO).await, Contact::LostBy(1));
            assert_eq!(endpoints[0].lag_of(4).await, Some((0, 9)));
        }
    }

    #[tokio::test]
    async fn the_answer_of_another_member_ends_no_fault() {
        let mut endpoint = Endpoint::new(RoundRobin(0), Duration::from_secs(60));
        endpoint.faults.insert(2, "no space".to_owned());
        endpoint.poll(0).await;
        assert_eq!(endpoint.faults.len(), 1);
        endpoint.poll(0).await;
        assert_eq!(endpoint.faults.len(), 0);
    }

    #[tokio::test]
    async fn the_leaders_own_report_outranks_a_balancer() {
        let mut endpoints = [balancer([1, 1]).await, balancer([2, 2]).await];
        assert_eq!(find(&mut endpoints, &[], 3, Duration::ZERO).await, Contact::LostBy(1));
    }
}
