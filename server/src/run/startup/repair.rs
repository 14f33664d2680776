//! Repairs the data directory from a peer, within a bounded wait.

use tokio::time::{Instant, sleep};
use trilith_member::config::Config;
use trilith_member::error::Fatal;
use trilith_member::incarnation::{OBSOLETE_VOLUME, forget_founding};
use trilith_member::repair::StartupRepair;
use trilith_net::tls::Connector;
use trilith_wal::Wal;

use crate::peer::{Listener, StartupRepairClient};

/// How long a damaged member tries. The peers may be starting too, or electing a leader.
pub(super) const WAIT_ELECTION_TIMEOUTS: u32 = 30;
/// How long an empty member tries before it asks for a refill again. A leader without a quorum steps down sooner.
pub(super) const REFILL_ELECTION_TIMEOUTS: u32 = 3;

/// `damage` is the error that has kept the files from opening. No attempt begins after `election_timeouts`.
pub(super) async fn run(
    repair: StartupRepair,
    damage: &Fatal,
    config: &Config,
    dialer: &Connector,
    listener: &Listener,
    election_timeouts: u32,
) -> Result<(), String> {
    // The damage has paths, which a peer of release 0.2 would show to any user.
    listener.set_wait_reason("it repairs its data directory from a peer; its log names the damage");
    tokio::select! {
        outcome = Box::pin(attempts(repair, damage, config, dialer, listener, election_timeouts)) => outcome,
        never = listener.report_repair() => match never {},
    }
}

async fn attempts(
    mut repair: StartupRepair,
    damage: &Fatal,
    config: &Config,
    dialer: &Connector,
    listener: &Listener,
    election_timeouts: u32,
) -> Result<(), String> {
    repair.announce(damage);
    if repair.replaces_founding() {
        forget_founding(config);
    }

    let has_log = Wal::exists(&*config.disk, &config.log_dir());
    let deadline = Instant::now() + config.election * election_timeouts;
    while let Err(reasons) = repair.attempt(&StartupRepairClient { config, dialer }).await {
        if Instant::now() >= deadline {
            let mut error = format!(
                "{}. No peer could repair this member ({reasons}). It repairs itself if it is started \
                 while the other members have a quorum, and one of them runs Trilith",
                damage.with_advice()
            );
            if repair.replaces_founding() {
                error.push_str(
                    ". Check that --initial-cluster lists the present members. If that does not help, and its volume \
                     is lost, empty its directories again, and start it with --initial-cluster-state=existing",
                );
            }
            return Err(error);
        }
        log::warn!(error = reasons.as_str(); "no peer can repair the data directory yet; retrying");
        listener.set_wait_reason(&format!("no peer can repair its data directory: {reasons}"));
        sleep(config.election).await;
    }

    if repair.replaces_founding() {
        log::warn!("{OBSOLETE_VOLUME}");
    } else if !has_log {
        log::warn!("wal-dir":% = config.log_dir().display();
            "this member had no log, and has written a new one. Its earlier log is obsolete: never mount it over the \
             new one, since that can undo acknowledged writes");
    }
    Ok(())
}
