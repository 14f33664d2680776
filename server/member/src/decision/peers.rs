//! What the other members have answered.

use trilith_state::apply::members::Member;

use super::flags::Flags;
use super::initial_cluster::Resolved;
use crate::config::Peer;
use crate::incarnation::Greeting;

/// A cluster as one of its members sees it. The list may be out of date.
#[derive(Debug, Clone, Default)]
pub struct PeerView {
    /// A restore with the same members and token keeps this id.
    pub cluster_id: u64,
    /// Empty until the member has applied its first entries.
    pub members: Vec<Member>,
}

impl PeerView {
    pub(super) fn member(&self, id: u64) -> Option<&Member> {
        self.members.iter().find(|member| member.id == id)
    }
}

/// What is at a peer URL.
#[derive(Debug, Clone)]
pub enum Answer {
    /// No member has answered, for this reason. One with data may be there.
    Unreachable(String),
    /// A member that has no entries.
    Empty,
    /// A member that sends no greeting.
    Etcd(PeerView),
    /// A member of Trilith that has entries.
    Trilith(PeerView, Greeting),
}

impl Answer {
    /// The answer of a member that has opened its directories.
    pub fn of_open_member(view: PeerView, greeting: Option<Greeting>) -> Answer {
        match greeting {
            None => Answer::Etcd(view),
            Some(Greeting { log_end: Some((_, 0)), .. }) => Answer::Empty,
            Some(greeting) => Answer::Trilith(view, greeting),
        }
    }

    /// None unless a member with data has answered.
    pub fn view(&self) -> Option<&PeerView> {
        match self {
            Answer::Unreachable(_) | Answer::Empty => None,
            Answer::Etcd(view) | Answer::Trilith(view, _) => Some(view),
        }
    }

    /// None unless a member of Trilith with data has answered.
    pub fn greeting(&self) -> Option<&Greeting> {
        match self {
            Answer::Trilith(_, greeting) => Some(greeting),
            _ => None,
        }
    }

    /// Whether the peer knows that the member with this id has taken part in the cluster.
    pub fn knows_start_of(&self, id: u64) -> bool {
        let is_listed = self.view().and_then(|view| view.member(id)).is_some_and(Member::has_started);
        let Some(greeting) = self.greeting() else { return is_listed };

        // The peer may have finished its replay between its list and its greeting.
        let has_started = greeting.started.as_ref().is_some_and(|started| started.get(&id) == Some(&true));
        is_listed || has_started || greeting.identity.founders.contains_key(&id)
    }

    /// Whether the peer would know if the member with this id had taken part together with it.
    pub(super) fn would_know_start_of(&self, id: u64) -> bool {
        let is_replaying = self.greeting().is_some_and(|greeting| greeting.is_replaying);
        !is_replaying && self.view().is_some_and(|view| view.member(id).is_some())
    }
}

/// The result of one poll. The default says that no member was asked.
#[derive(Debug, Clone, Default)]
pub struct Peers {
    /// The other members of --initial-cluster and the members of `cluster`, each with the answer at its peer URLs.
    pub answers: Vec<(Peer, Answer)>,
    /// The cluster to join, as --trilith-join or else a peer lists it.
    pub cluster: Option<PeerView>,
    /// Why no member at --trilith-join has answered, if none has.
    pub outage: Option<String>,
    /// The voters that have served a linearizable read, and so have every committed entry.
    pub up_to_date: Vec<u64>,
    /// Describes a sign of a member with data that --initial-cluster does not list.
    pub later_member: Option<String>,
    /// The addresses of the host names in --initial-cluster and in `cluster`.
    pub resolved: Resolved,
}

impl Peers {
    /// The first list of members among the answers.
    pub fn first_view(&self) -> Option<PeerView> {
        self.views().find(|view| !view.members.is_empty()).cloned()
    }

    /// The members of `cluster` whose answers the decision still needs.
    pub fn unasked(&self, flags: &Flags) -> Vec<Peer> {
        let mut members = self.cluster.iter().flat_map(|cluster| &cluster.members).collect::<Vec<_>>();
        if flags.mode.changes_membership() {
            // A new id needs no witness.
            if members.iter().all(|member| member.has_started() || !flags.shares_url(member)) {
                return Vec::new();
            }
        } else {
            members.retain(|member| !flags.shares_url(member));
        }

        let unasked = members.into_iter().filter(|member| self.answer_at(&member.peer_urls).is_none());
        unasked
            .map(|member| Peer { name: member.name.clone(), peer_urls: member.peer_urls.clone() })
            .collect()
    }

    pub(super) fn views(&self) -> impl Iterator<Item = &PeerView> {
        self.answers.iter().filter_map(|(_, answer)| answer.view())
    }

    pub(super) fn answer_at(&self, urls: &[String]) -> Option<&Answer> {
        let shares_url = |peer: &Peer| peer.peer_urls.iter().any(|url| urls.contains(url));
        self.answers.iter().find(|(peer, _)| shares_url(peer)).map(|(_, answer)| answer)
    }

    /// Whether any member knows that the member with this id has taken part in the cluster.
    pub(super) fn know_start_of(&self, id: u64) -> bool {
        let listed = self.cluster.as_ref().and_then(|cluster| cluster.member(id));
        listed.is_some_and(Member::has_started)
            || self.answers.iter().any(|(_, answer)| answer.knows_start_of(id))
    }
}
