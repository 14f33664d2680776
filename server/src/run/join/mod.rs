//! `--trilith-join`: a member without data adds itself to a running cluster as a learner, and then promotes itself.
//!
//! Each round reads the membership again. Nothing is remembered between starts, so the process may be killed at any
//! point.
//!
//! Invariants:
//! - The member adds itself only as a learner, so a join that fails never raises the quorum.
//! - It adds itself, or removes another member, only after a quorum has listed the members and a peer has answered.
//! - It removes only itself, or a member with its name or peer URL that has been silent for the whole waiting time.

mod client;
mod joiner;

use tokio::time::{sleep, timeout};
use trilith_member::core::Handle;
use trilith_member::decision::is_unreached;
use trilith_membership::{FAULT_DELAY, Obstacle};
use trilith_net::tls::Connector;

use self::client::JoinClient;
pub(super) use self::joiner::{Joiner, poll_timeout};
use super::retry::Retry;
use crate::config::Config;
use crate::config::join::Options;

/// A new member warns if no leader has reached it after this many election timeouts.
const UNREACHED_ELECTION_TIMEOUTS: u32 = 5;

/// Fails if a TLS file is unusable, or a member rejects the password.
pub(super) async fn check_credentials(config: &Config, options: &Options) -> Result<(), String> {
    JoinClient::new(&options.service, &config.member.client_urls).check_credentials().await.map_err(failed)
}

/// The error with which a member gives up.
pub(super) fn failed(reason: String) -> String {
    format!("cannot join the cluster of --trilith-join: {reason}")
}

/// Returns the task that promotes this member if it is a learner. It also completes a join that a restart interrupted.
pub(super) fn promote(
    config: &Config,
    options: &Options,
    dialer: Connector,
    handle: Handle,
) -> impl Future<Output = ()> + use<> {
    let mut joiner = Joiner::new(config, options, dialer);
    let mut retry = Retry::new(config, "waiting to become a voter");
    async move {
        // A member that is ready has caught up, and has published its name.
        if !handle.ready().await {
            return;
        }
        // With little space, it takes a few checkpoints to know whether the disk is full.
        let _ = timeout(FAULT_DELAY, handle.spare_space()).await;

        while handle.is_learner() {
            // The cluster's own check knows of a fault only some seconds later, and etcd has none.
            if handle.is_disk_full() || handle.is_damaged() {
                let fault =
                    if handle.is_disk_full() { "its disk is full" } else { "its database file is damaged" };
                retry.pause(format!("this member stays a learner while {fault}")).await;
                continue;
            }

            match Box::pin(joiner.promote(handle.status().member_id)).await {
                Ok(()) => return,
                // The member serves by now, so even wrong credentials do not end it.
                Err(Obstacle::Final(reason) | Obstacle::Temporary(reason)) => {
                    retry.pause(reason).await;
                }
            }
        }
    }
}

/// Returns the task that warns until a leader has reached this member, however it was added.
pub(super) fn warn_while_unreached(config: &Config, handle: Handle) -> impl Future<Output = ()> + use<> {
    let urls = Vec::from_iter(config.advertise_peer_urls.iter().map(ToString::to_string)).join(",");
    let reason = format!(
        "its peers cannot reach it at {urls}, or list another URL, or have no quorum. Compare 'etcdctl member list' \
         with --initial-advertise-peer-urls and --listen-peer-urls, and check the firewall and the peer \
         certificates. To correct the URL, restart this member with the right flags and --trilith-join"
    );
    let mut retry = Retry::new(config, "no leader has reached this new member");
    let delay = UNREACHED_ELECTION_TIMEOUTS * config.member.election;
    async move {
        sleep(delay).await;
        while is_unreached(&handle) {
            retry.pause(reason.clone()).await;
        }
    }
}
