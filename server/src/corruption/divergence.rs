//! Runs the comparisons by which a member finds that its keys or members differ from the cluster's, and stops it then.

use std::time::Duration;

use trilith_member::agreement::{Agreement, Divergence, is_proven_peer, missed_member};
use trilith_member::config::Config;
use trilith_member::core::Handle;
use trilith_member::quarantine::{Cause, Quarantine};
use trilith_state::apply::members;

use super::{Ticker, raise_alarm};
use crate::config::Checks;
use crate::peer::Transport;

/// The interval between two comparisons, in election timeouts: three seconds by default.
const INTERVAL_ELECTION_TIMEOUTS: u32 = 3;

/// A peer's member list is fetched again after this many comparisons of keys: each minute by default.
const MEMBER_LIST_INTERVALS: u32 = 20;

/// The comparisons of one member.
#[derive(Debug)]
pub(crate) struct Monitor {
    handle: Handle,
    transport: Transport,
    config: Config,
    /// The operator has turned on one of etcd's periodic checks, and so expects the CORRUPT alarm instead of an exit.
    raises_alarm: bool,
    agreement: Agreement,
}

impl Monitor {
    pub(crate) fn new(handle: Handle, transport: Transport, config: Config, checks: Checks) -> Monitor {
        let raises_alarm = !checks.periodic.is_zero() || !checks.compactions.is_zero();
        Monitor { handle, transport, config, raises_alarm, agreement: Agreement::default() }
    }

    /// Compares before the member takes part in raft, where it could depose the leader or receive a snapshot.
    pub(crate) async fn check_at_start(&mut self) -> Result<(), Quarantine> {
        // Every start waits this long for a peer whose host is down.
        match self.compare(self.config.election / 2).await {
            Some(divergence) if self.must_stop(&divergence) => Err(self.quarantine(&divergence)),
            Some(divergence) => {
                log::error!("this member's data differs from its cluster's: {divergence}");
                Ok(())
            }
            None => Ok(()),
        }
    }

    /// Compares until this member must stop.
    pub(crate) async fn run(self) -> Quarantine {
        let members = compare_members(self.handle.clone(), self.transport.clone(), self.config.clone());
        tokio::select! {
            quarantine = Box::pin(members) => quarantine,
            quarantine = self.compare_keys() => quarantine,
        }
    }

    async fn compare_keys(mut self) -> Quarantine {
        let interval = self.config.election * INTERVAL_ELECTION_TIMEOUTS;
        let mut ticker = Ticker::every(interval);
        tokio::select! {
            // The start has compared only the store. A member that is ready has also replayed its log.
            _ready = self.handle.ready(), if !self.raises_alarm => {}
            _due = ticker.next() => {}
        }
        loop {
            match self.compare(interval).await {
                Some(divergence) if self.must_stop(&divergence) => return self.quarantine(&divergence),
                Some(divergence) => {
                    log::error!("this member's data differs from its cluster's: {divergence}");
                    if let Err(error) = raise_alarm(&self.handle, self.handle.status().member_id).await {
                        log::warn!(error:%; "failed to raise the CORRUPT alarm; retrying");
                    }
                }
                None => {}
            }
            ticker.next().await;
        }
    }

    async fn compare(&mut self, limit: Duration) -> Option<Divergence> {
        let outcome = self.agreement.check(&self.handle, &self.transport.digests(limit)).await;
        outcome.unwrap_or_else(|error| {
            log::debug!(error:%; "cannot compare this member's keys with the other members'");
            None
        })
    }

    /// A member that is ahead of its leader would never apply an alarm.
    fn must_stop(&self, divergence: &Divergence) -> bool {
        !self.raises_alarm || matches!(divergence, Divergence::AheadOfLeader { .. })
    }

    fn quarantine(&self, divergence: &Divergence) -> Quarantine {
        Quarantine::impose(&*self.config.disk, &self.config.snap_dir(), Cause::Diverged, divergence)
    }
}

/// Compares the member list with those of the peers, until it proves to lack a member. No alarm can replace the exit,
/// because this member could form a quorum of its own.
async fn compare_members(handle: Handle, transport: Transport, config: Config) -> Quarantine {
    let limit = config.election * INTERVAL_ELECTION_TIMEOUTS;
    let mut ticker = Ticker::every(limit * MEMBER_LIST_INTERVALS);
    let _ready = handle.ready().await;
    loop {
        let peers = members::list(handle.root().view()).unwrap_or_default();
        for peer in peers.iter().filter(|peer| peer.id != handle.status().member_id) {
            // A host that has missed a restore or a forced start has the same cluster id, and an obsolete list. The
            // proof comes first, because a snapshot may replace that host's store at any time.
            let is_proven = is_proven_peer(&handle, &transport.digests(limit), peer).await.unwrap_or(false);
            let listed = transport.members_of(peer, limit).await.unwrap_or_default();
            if let Ok(Some(missed)) = missed_member(&handle, &transport.digests(limit), listed).await {
                if !is_proven {
                    log::warn!(
                        "peer-urls":% = peer.peer_urls.join(","),
                        "unknown-member-id":% = format_args!("{:x}", missed.id);
                        "a peer lists a running member that this member does not know; compare `etcdctl member \
                         list` on all hosts, and replace the one that differs"
                    );
                    continue;
                }
                let reason = format!(
                    "its member list lacks member {:x}, which member {:x} has added; --max-learners must be the \
                     same on all members",
                    missed.id, peer.id
                );
                return Quarantine::impose(&*config.disk, &config.snap_dir(), Cause::Diverged, reason);
            }
        }
        ticker.next().await;
    }
}
