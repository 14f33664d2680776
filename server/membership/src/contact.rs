//! Asks the members whether they are in contact with one of them.
//!
//! The caller's own network says little: a healthy member may advertise URLs that the caller cannot reach. Only
//! members that know a leader count, so a member that is cut off neither vouches for itself nor accuses another.

use std::fmt;
use std::time::Duration;

use futures_util::future::join_all;
use tokio::time::{sleep, timeout};
use trilith_proto::{etcdserverpb as pb, trilithpb};
use trilith_state::apply::members::Member;

use crate::client::Client;
use crate::metrics;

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
    /// The time limit of a request.
    limit: Duration,
}

impl<C: Client> Endpoint<C> {
    pub(crate) fn new(client: C, limit: Duration) -> Endpoint<C> {
        Endpoint { client, member_id: None, leader: 0, limit }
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
    }

    pub(crate) async fn has_heard_from(&self, id: u64) -> bool {
        metrics::fetch(&self.client, id, self.limit).await.is_some_and(|peer| peer.received_bytes > 0.0)
    }

    fn is_leader(&self) -> bool {
        self.member_id == Some(self.leader)
    }

    /// Returns None if the endpoint does not report its connections.
    async fn contact_with(&mut self, id: u64, election_timeout: Duration) -> Option<Contact> {
        let own_id = self.member_id?;
        let report =
            |connected| if connected { Contact::ConnectedTo(own_id) } else { Contact::LostBy(own_id) };
        if self.leader == id {
            return Some(report(true));
        }

        let call = self.client.call("/trilithpb.Inspect/Overview", &trilithpb::OverviewRequest {});
        if let Ok(Ok(trilithpb::OverviewResponse { members, .. })) = timeout(self.limit, call).await {
            return members.iter().find(|member| member.id == id).map(|member| report(member.reachable));
        }

        // etcd's gauge proves only that there is no connection. Its leader also counts the responses to heartbeats.
        let before = metrics::fetch(&self.client, id, self.limit).await?;
        if !self.is_leader() {
            return Some(if before.is_active { Contact::Unknown } else { report(false) });
        }
        sleep(election_timeout).await;
        let after = metrics::fetch(&self.client, id, self.limit).await?;
        Some(report(after.received_bytes > before.received_bytes))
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

    let reports = endpoints.iter_mut().map(|endpoint| async move {
        Some((endpoint.is_leader(), endpoint.contact_with(id, election_timeout).await?))
    });
    let rank = |&(is_leader, contact): &(bool, Contact)| {
        (is_leader, !contact.is_silent(), contact != Contact::Unknown)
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
