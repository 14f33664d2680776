//! Repairs the data directory from a peer, within a bounded wait.

use tokio::time::{Instant, sleep};
use trilith_member::config::Config;
use trilith_member::error::Fatal;
use trilith_member::incarnation::{OBSOLETE_VOLUME, forget_founding};
use trilith_member::repair::StartupRepair;
use trilith_net::tls::Connector;

use crate::peer::StartupRepairClient;

/// No attempt begins after this many election timeouts. The peers may be starting too, or electing a leader.
const WAIT_ELECTION_TIMEOUTS: u32 = 30;

/// `damage` is the error that has kept the files from opening.
pub(super) async fn run(
    mut repair: StartupRepair,
    damage: &Fatal,
    config: &Config,
    dialer: &Connector,
) -> Result<(), String> {
    repair.announce(damage);
    if repair.replaces_founding() {
        forget_founding(config);
    }

    let deadline = Instant::now() + config.election * WAIT_ELECTION_TIMEOUTS;
    while let Err(reasons) = repair.attempt(&StartupRepairClient { config, dialer }).await {
        if Instant::now() >= deadline {
            return Err(format!(
                "{}. No peer could repair this member ({reasons}). It repairs itself if it is started \
                 while the other members have a quorum",
                damage.with_advice()
            ));
        }
        log::warn!(error = reasons.as_str(); "no peer can repair the data directory yet; retrying");
        sleep(config.election).await;
    }

    if repair.replaces_founding() {
        log::warn!("{OBSOLETE_VOLUME}");
    }
    Ok(())
}
