//! Runs the comparisons with which a member finds out that its own keys differ from the cluster's, and stops it then.

use std::time::Duration;

use trilith_member::agreement::{Agreement, Divergence};
use trilith_member::config::Config;
use trilith_member::core::Handle;
use trilith_member::quarantine::{Cause, Quarantine};

use super::{Ticker, raise_alarm};
use crate::config::Checks;
use crate::peer::Transport;

/// The interval between two comparisons, in election timeouts: three seconds by default.
const INTERVAL_ELECTION_TIMEOUTS: u32 = 3;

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
            _ => Ok(()),
        }
    }

    /// Compares until this member must stop.
    pub(crate) async fn run(mut self) -> Quarantine {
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
                    if let Err(error) = raise_alarm(&self.handle, self.handle.facts().member_id).await {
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
