//! `--trilith-join`: a member without data adds itself to a running cluster as a learner, and then promotes itself.
//!
//! Each round reads the membership again. Nothing is remembered between starts, so the process may be killed at any
//! point.
//!
//! Invariants:
//! - The member only takes an id that has never run: a new one, or one that `member add` has reserved for it. Under
//!   another id it could vote twice, or deny entries that it has acknowledged.
//! - It adds itself only as a learner, so a join that fails never raises the quorum.
//! - It adds itself, or removes another member, only after a quorum has listed the members and a peer has answered.
//! - It removes only itself, or a member with its name or peer URL that has been silent for the whole waiting time.
//! - It creates a cluster only with `--trilith-bootstrap`, and only if no founder knows an earlier start of it.
//! - It deletes its log only if that held no entry at the start, and the cluster no longer lists its id.

mod client;
mod founding;
mod joiner;
mod peer_ports;

use std::io;
use std::time::Duration;

use tokio::time::sleep;
use trilith_member::config::Join;
use trilith_member::core::Handle;
use trilith_membership::Obstacle;
use trilith_net::tls::Connector;

use self::client::JoinClient;
use self::joiner::Joiner;
use super::failure::Failure;
use crate::config::Config;
use crate::config::join::Options;
use crate::peer::{Listener, Remote};

/// A reason to wait is logged again after this many rounds.
const REPEAT_LOG_ROUNDS: u32 = 30;
/// A new member warns if no leader has reached it after this many election timeouts.
const UNREACHED_ELECTION_TIMEOUTS: u32 = 5;
/// How often a start tries to check its peer URLs. It cannot wait for the cluster, whose quorum may need it.
const URL_CHECK_ROUNDS: u32 = 3;

/// Adds this member to its cluster, and returns its ids and the other members. Returns None if the member is to
/// create the cluster, which only `--trilith-bootstrap` allows. Waits for as long as neither is possible.
///
/// # Errors
/// The cluster rejects the credentials or has an incompatible version.
pub(super) async fn enter(
    config: &Config,
    options: &Options,
    dialer: &Connector,
    listener: &Listener,
) -> Result<Option<(Join, Vec<Remote>)>, String> {
    let mut joiner = Joiner::new(config, options, dialer.clone());
    let failed = |reason| format!("cannot join the cluster of --trilith-join: {reason}");
    JoinClient::new(&options.service, &config.member.client_urls)
        .check_credentials()
        .await
        .map_err(failed)?;

    let mut retry = Retry::new(config, "waiting to join the cluster");
    loop {
        let mut against_founding = String::new();
        if options.may_bootstrap {
            match founding::check(config, &options.service, dialer, listener).await {
                Ok(()) => return Ok(None),
                Err(reason) => against_founding = format!("; it does not create a cluster either: {reason}"),
            }
        }

        match Box::pin(joiner.enter()).await {
            Ok(joined) => return Ok(Some(joined)),
            Err(Obstacle::Final(reason)) => return Err(failed(reason)),
            Err(Obstacle::Temporary(reason)) => {
                retry.pause(reason + &against_founding).await;
            }
        }
    }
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
        while handle.is_learner() {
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

/// Whether this member has an id, but has never received an entry. It then knows no peer, and can only be dialed.
fn is_unreached(handle: &Handle) -> bool {
    let status = handle.status();
    status.last_index == 0 && status.applied == 0 && status.leader == 0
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
    async move {
        sleep(UNREACHED_ELECTION_TIMEOUTS * retry.interval).await;
        while is_unreached(&handle) {
            retry.pause(reason.clone()).await;
        }
    }
}

/// Checks the id of a member that an earlier start has added, but that its peers have never reached.
///
/// # Errors
/// The cluster listed other peer URLs, or has removed the id. The log, which held no entry, is deleted, and the
/// failure asks for a restart, in which the member joins again.
pub(super) async fn resume(config: &Config, dialer: &Connector, handle: &Handle) -> Result<(), Failure> {
    let Some(options) = config.join.as_ref().filter(|_| is_unreached(handle)) else { return Ok(()) };
    let own = Join { cluster_id: handle.status().cluster_id, member_id: handle.facts().member_id };
    let mut joiner = Joiner::new(config, options, dialer.clone());
    let mut retry = Retry::new(config, "cannot compare this member's peer URLs with the cluster's list");

    for _ in 0..URL_CHECK_ROUNDS {
        match joiner.leave_if_misaddressed(own).await {
            Ok(false) => break,
            Ok(true) => {
                let dir = config.wal_dir();
                delete_log(config)
                    .map_err(|error| format!("cannot delete the empty log in {}: {error}", dir.display()))?;
                let message =
                    format!("the cluster never reached member {:x}; joining with a new id", own.member_id);
                return Err(Failure { needs_restart: true, ..message.into() });
            }
            Err(Obstacle::Final(reason) | Obstacle::Temporary(reason)) => retry.pause(reason).await,
        }
    }
    Ok(())
}

/// An empty store without a log makes the next start a first one.
fn delete_log(config: &Config) -> io::Result<()> {
    let (disk, dir) = (&config.member.disk, config.wal_dir());
    for path in disk.list(&dir)?.iter().rev().filter(|path| path.extension().is_some_and(|end| end == "wal"))
    {
        disk.remove(path)?;
    }
    disk.sync_dir(&dir)
}

/// Paces the rounds, and logs why another is needed.
struct Retry {
    message: &'static str,
    /// The pause between two rounds: an election timeout.
    interval: Duration,
    /// The last reason to wait, and for how many rounds it has held.
    waiting: (String, u32),
}

impl Retry {
    fn new(config: &Config, message: &'static str) -> Retry {
        Retry { message, interval: config.member.election, waiting: (String::new(), 0) }
    }

    async fn pause(&mut self, reason: String) {
        let rounds = if self.waiting.0 == reason { self.waiting.1 + 1 } else { 0 } % REPEAT_LOG_ROUNDS;
        if rounds == 0 {
            log::warn!(reason = reason.as_str(); "{}", self.message);
        }
        self.waiting = (reason, rounds);
        sleep(self.interval).await;
    }
}
