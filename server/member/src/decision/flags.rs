//! The flags that take part in the decision.

use trilith_state::apply::members::Member;

use crate::config::{Config, Join, Peer};
use crate::start::founder_ids;

/// What the operator wants a member without data to do.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Mode {
    /// --initial-cluster-state=new: found the cluster of --initial-cluster.
    New,
    /// --initial-cluster-state=existing: start under the id that a running cluster lists for these peer URLs.
    Existing,
    /// --trilith-join: join a running cluster under an id that has never started.
    Join,
    /// --trilith-bootstrap: found the cluster if there is none, and else join it.
    FoundOrJoin,
}

impl Mode {
    /// Whether the member may add itself to its cluster, and remove itself.
    pub fn changes_membership(self) -> bool {
        matches!(self, Mode::Join | Mode::FoundOrJoin)
    }
}

/// What the operator has asked for.
#[derive(Debug, Clone)]
pub struct Flags {
    /// Applies only while the member has no entries.
    pub mode: Mode,
    pub(super) name: String,
    pub(super) peer_urls: Vec<String>,
    pub(super) initial_cluster: Vec<Peer>,
    /// The member's ids as a founder. None if --initial-cluster does not list it.
    pub(super) founder: Option<Join>,
    pub(super) force_new_cluster: bool,
    pub(super) max_learners: usize,
}

impl Flags {
    /// `peer_urls` are those that the member advertises.
    pub fn new(config: &Config, mode: Mode, peer_urls: Vec<String>) -> Flags {
        let founder = founder_ids(config).ok();
        Flags {
            mode,
            name: config.name.clone(),
            peer_urls,
            initial_cluster: config.initial_cluster.clone(),
            founder: founder.map(|ids| Join { cluster_id: ids.cluster_id, member_id: ids.member_id }),
            force_new_cluster: config.force_new_cluster,
            max_learners: config.max_learners,
        }
    }

    /// The other members of --initial-cluster, sorted by their URLs. etcd asks them in this order.
    pub fn other_founders(&self) -> Vec<Peer> {
        let mut others = self.initial_cluster.clone();
        others.retain(|peer| peer.name != self.name);
        others.sort_by_key(|peer| peer.peer_urls.iter().min().cloned());
        others
    }

    pub(super) fn shares_url(&self, member: &Member) -> bool {
        member.peer_urls.iter().any(|url| self.peer_urls.contains(url))
    }
}
