//! Asks the other members for the facts that the decision needs. A member with entries asks nothing.
//!
//! Some requests take seconds while a cluster has no quorum. They are made only if the quick ones have not decided.

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::future::{join_all, select_ok};
use trilith_member::decision::{Action, Answer, Case, Local, Mode, PeerView, Peers, Resolved, decide};
use trilith_membership::{Obstacle, poll};
use trilith_rpc::url::Url;

use super::{ID_CHECK_ROUNDS, Startup, later_members};
use crate::peer::{self, PeerError};
use crate::run::cluster_version::FETCH_TIMEOUT;
use crate::run::join;
use crate::run::retry::Retry;

/// etcd's time limit for a request to a member of a new cluster. Most often the others are not running yet.
const FOUNDER_TIMEOUT: Duration = Duration::from_secs(1);
/// etcd 3.4 has no linearizable request at its peer port.
const UNKNOWN_PATH: u16 = 404;

impl Startup<'_> {
    /// Polls the peers once. `earlier` is the cluster that the previous poll has found.
    ///
    /// # Errors
    /// The cluster rejects the credentials of --trilith-join.
    pub(super) async fn gather(&mut self, local: &Local, earlier: Option<PeerView>) -> Result<Peers, String> {
        match local {
            Local::Empty { .. } => {}
            Local::Unreached(_) | Local::Damaged { bare_ids: Some(_), .. } if self.joiner.is_some() => {
                return Ok(Peers { cluster: self.try_to_list().await, ..Peers::default() });
            }
            _ => return Ok(Peers::default()),
        }

        let answers = poll::ask_all(self.dialer, self.flags.other_founders(), self.limit()).await;
        let mut peers = Peers { answers, ..Peers::default() };
        match self.flags.mode {
            Mode::New => {}
            Mode::Existing => self.gather_for_listed_id(local, &mut peers, earlier).await,
            Mode::Join | Mode::FoundOrJoin => self.gather_for_joiner(local, &mut peers).await?,
        }
        Ok(peers)
    }

    fn limit(&self) -> Duration {
        match self.flags.mode {
            Mode::New => self.dialer.timeout(FOUNDER_TIMEOUT),
            Mode::Existing => self.dialer.timeout(FETCH_TIMEOUT),
            Mode::Join | Mode::FoundOrJoin => join::poll_timeout(self.config.member.election),
        }
    }

    async fn gather_for_listed_id(&self, local: &Local, peers: &mut Peers, earlier: Option<PeerView>) {
        let Some(cluster) = self.choose_list(peers, earlier).await else {
            for (peer, answer) in &peers.answers {
                let error = if let Answer::Unreachable(error) = answer { error } else { "it has no data" };
                log::warn!(name = peer.name.as_str(), error; "failed to get cluster response");
            }
            return;
        };

        peers.resolved = self.resolve(&cluster).await;
        peers.cluster = Some(cluster.clone());
        self.ask_remaining(peers).await;
        if decide(&self.flags, local, peers).case == Case::UnsafeRefill {
            peers.up_to_date = self.find_up_to_date(&cluster).await;
        }
    }

    /// The members of the first peer's cluster. A peer that is catching up has an old list, so a linearizable read
    /// decides between lists that differ. Without a quorum, the earlier list counts, or the first, as in etcd.
    async fn choose_list(&self, peers: &Peers, earlier: Option<PeerView>) -> Option<PeerView> {
        // A member that waits for its peers keeps waiting while they restart.
        let Some(first) = peers.first_view() else { return earlier };
        let cluster_id = first.cluster_id;
        let is_list = |view: &PeerView| view.cluster_id == cluster_id && !view.members.is_empty();
        let earlier = earlier.filter(is_list);

        let views = peers.answers.iter().filter_map(|(peer, answer)| Some((peer, answer.view()?)));
        let mut lists: Vec<_> = views.filter(|(_, view)| is_list(view)).collect();
        if lists.iter().map(|(_, view)| *view).chain(&earlier).all(|view| roles(view) == roles(&first)) {
            return Some(first);
        }

        // A host that was restored alone serves reads too. So it must not overrule a list that may fit the flags.
        let may_fit = |view: &PeerView| view.members.len() == self.config.initial_cluster.len();
        if lists.iter().any(|(_, view)| may_fit(view)) {
            lists.retain(|(_, view)| may_fit(view));
        }

        let reads = lists.iter().map(|(peer, _)| Box::pin(self.read_current_list(&peer.peer_urls)));
        let current = select_ok(reads).await.ok().and_then(|(answer, _)| answer.view().cloned());
        current.filter(is_list).or(earlier).or(Some(first))
    }

    /// Asks a peer for its list after a linearizable read.
    async fn read_current_list(&self, peer_urls: &[String]) -> Result<Answer, PeerError> {
        peer::fetch_downgrade_enabled(self.dialer, peer_urls, self.limit()).await?;
        Ok(poll::ask(self.dialer, peer_urls, self.limit()).await)
    }

    async fn gather_for_joiner(&mut self, local: &Local, peers: &mut Peers) -> Result<(), String> {
        if decide(&self.flags, local, peers).action == Action::Found {
            if let Some(options) = self.config.join.as_ref().filter(|_| peers.first_view().is_none()) {
                let own_urls = &self.config.advertise_peer_urls;
                peers.later_member =
                    later_members::find(&options.service, self.listener, own_urls, self.limit()).await;
            }
            if peers.later_member.is_none() {
                return Ok(());
            }
        }

        match self.joiner().unconfirmed_cluster().await {
            Ok(cluster) => peers.cluster = Some(cluster),
            Err(Obstacle::Final(reason)) => return Err(join::failed(reason)),
            // Without a quorum, a member accepts no login, and after a restart no client at all.
            Err(Obstacle::Temporary(reason)) => {
                peers.cluster = peers.first_view();
                peers.outage = Some(reason);
            }
        }
        self.ask_remaining(peers).await;
        Ok(())
    }

    async fn ask_remaining(&self, peers: &mut Peers) {
        let answers = poll::ask_all(self.dialer, peers.unasked(&self.flags), self.limit()).await;
        peers.answers.extend(answers);
    }

    /// Lists the members at --trilith-join, without waiting long for them.
    async fn try_to_list(&mut self) -> Option<PeerView> {
        let mut retry =
            Retry::new(self.config, "cannot compare this member's peer URLs with the cluster's list");
        for _ in 0..ID_CHECK_ROUNDS {
            match self.joiner().unconfirmed_cluster().await {
                Ok(cluster) => return Some(cluster),
                Err(Obstacle::Final(reason) | Obstacle::Temporary(reason)) => retry.pause(reason).await,
            }
        }
        None
    }

    /// The members that serve a linearizable read. etcd 3.4 cannot be asked, so it is trusted, as etcd trusts it.
    async fn find_up_to_date(&self, cluster: &PeerView) -> Vec<u64> {
        let reads = cluster.members.iter().map(async |member| {
            let read = peer::fetch_downgrade_enabled(self.dialer, &member.peer_urls, self.limit()).await;
            matches!(read, Ok(_) | Err(PeerError::Refused { code: UNKNOWN_PATH, .. })).then_some(member.id)
        });
        join_all(reads).await.into_iter().flatten().collect()
    }

    /// Resolves the host names in --initial-cluster and in the cluster's list, so that URLs compare by address.
    async fn resolve(&self, cluster: &PeerView) -> Resolved {
        let listed = cluster.members.iter().flat_map(|member| &member.peer_urls);
        let listed = listed.filter_map(|url| Url::parse(url).ok());
        let flagged = self.config.initial_cluster.iter().flat_map(|(_, urls)| urls.iter().cloned());

        let mut resolved = Resolved::new();
        for url in flagged.chain(listed) {
            let Some((host, _)) = url.host_port() else { continue };
            let is_name = host != "localhost" && host.parse::<std::net::IpAddr>().is_err();
            if !is_name || resolved.contains_key(&url.address) {
                continue;
            }

            // A name without an address is compared as a string.
            let found = tokio::net::lookup_host(&url.address).await.ok();
            if let Some(address) = found.and_then(|mut addresses| addresses.next()) {
                resolved.insert(url.address, address.to_string());
            }
        }
        resolved
    }
}

/// The part of a list that conf changes set: each id, with its peer URLs and whether it is a learner.
fn roles(view: &PeerView) -> BTreeSet<(u64, &[String], bool)> {
    view.members.iter().map(|member| (member.id, &member.peer_urls[..], member.is_learner)).collect()
}
