//! What a joining member asks at the peer ports, which answer without a quorum and without a login.

use std::time::Duration;

use trilith_membership::Obstacle;
use trilith_net::tls::Connector;
use trilith_state::apply::members::Member;

use crate::peer;

/// The time limit of a request is an election timeout, but at least this.
const PROBE_TIMEOUT_MIN: Duration = Duration::from_secs(1);

/// Whether `member add` has listed this member, and it has published nothing since. Founders and restored members have
/// their names from the beginning.
pub(super) fn is_unstarted(member: &Member) -> bool {
    member.name.is_empty() && member.client_urls.is_empty()
}

pub(super) struct PeerPorts {
    pub(super) dialer: Connector,
    pub(super) limit: Duration,
    /// The peer URL that answered last. It is asked first, so that a dead host does not delay every round.
    reached: String,
}

impl PeerPorts {
    pub(super) fn new(dialer: Connector, election_timeout: Duration) -> PeerPorts {
        PeerPorts { dialer, limit: election_timeout.max(PROBE_TIMEOUT_MIN), reached: String::new() }
    }

    /// Returns a peer URL at which one of these members answers.
    pub(super) async fn reach_cluster(
        &mut self,
        cluster_id: u64,
        members: &[Member],
    ) -> Result<String, Obstacle> {
        let mut urls: Vec<&String> = members.iter().flat_map(|member| &member.peer_urls).collect();
        urls.sort_by_key(|url| **url != self.reached);

        let mut errors = Vec::new();
        for url in urls {
            match self.members_at(cluster_id, std::slice::from_ref(url)).await {
                Ok(_) => {
                    self.reached.clone_from(url);
                    return Ok(url.clone());
                }
                Err(error) => errors.push(error),
            }
        }
        Err(Obstacle::Temporary(format!("no member answers at its peer URL: {}", errors.join(", "))))
    }

    pub(super) async fn answers(&self, cluster_id: u64, member: &Member) -> bool {
        self.members_at(cluster_id, &member.peer_urls).await.is_ok()
    }

    /// Checks that a member is unstarted, although the list that says so may be out of date. The voters that do not
    /// confirm it must be too few to have formed a quorum with that member.
    pub(super) async fn confirm_unstarted(
        &self,
        cluster_id: u64,
        members: &[Member],
        id: u64,
    ) -> Result<(), String> {
        let voters: Vec<&Member> =
            members.iter().filter(|member| !member.is_learner && member.id != id).collect();
        let mut unconfirmed = Vec::new();
        for voter in &voters {
            let list = self.members_at(cluster_id, &voter.peer_urls).await.unwrap_or_default();
            match list.iter().find(|member| member.id == id) {
                Some(member) if is_unstarted(member) => {}
                Some(_) => return Err(format!("member {:x} knows an earlier start of it", voter.id)),
                None => unconfirmed.push(format!("{:x}", voter.id)),
            }
        }

        // A learner may have been promoted, so the member counts as a voter either way.
        let (suspects, all) = (unconfirmed.len() + 1, voters.len() + 1);
        if 2 * suspects > all {
            let ids = unconfirmed.join(", ");
            return Err(format!("it may have run with members that do not answer ({ids}); start them"));
        }
        Ok(())
    }

    async fn members_at(&self, cluster_id: u64, urls: &[String]) -> Result<Vec<Member>, String> {
        match peer::fetch_members(&self.dialer, urls, self.limit).await {
            Ok((found, members)) if found == cluster_id => Ok(members),
            Ok(_) => Err(format!("{} belongs to another cluster", urls.join(","))),
            Err(error) => Err(error.to_string()),
        }
    }
}
