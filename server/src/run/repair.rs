//! Opens the core. If damage prevents that, first repairs the data directory from a peer, within a bounded wait.

use tokio::time::{Instant, sleep};
use trilith_engine::bolt::{Kind, kind_of};
use trilith_member::config::Config;
use trilith_member::core::{Core, Handle};
use trilith_member::repair::StartupRepair;
use trilith_net::tls::Connector;

use super::ports::Ports;
use crate::api::Phase;
use crate::peer::StartupRepairClient;

/// No attempt begins after this many election timeouts. The peers may be starting too, or electing a leader.
const WAIT_ELECTION_TIMEOUTS: u32 = 30;
/// A repair of the log can uncover damage in the store, which takes a second repair.
const REPAIRS_MAX: usize = 2;

pub(super) async fn open_core(
    config: Config,
    dialer: &Connector,
    ports: &Ports,
) -> Result<(Core, Handle), String> {
    let is_etcds = matches!(kind_of(config.disk.as_ref(), &config.store_path()), Ok(Kind::Bolt));
    ports.set_phase(if is_etcds { Phase::Converting } else { Phase::Opening });

    for _ in 0..REPAIRS_MAX {
        let error = match Core::open(config.clone()) {
            Ok(opened) => return Ok(opened),
            Err(error) => error,
        };
        let mut repair = StartupRepair::after(&error, &config).ok_or_else(|| error.with_advice())?;
        ports.set_phase(Phase::Repairing);

        let deadline = Instant::now() + config.election * WAIT_ELECTION_TIMEOUTS;
        while let Err(reasons) = repair.attempt(&StartupRepairClient { config: &config, dialer }).await {
            if Instant::now() >= deadline {
                return Err(format!(
                    "{}. No peer could repair this member ({reasons}). It repairs itself if it is started \
                     while the other members have a quorum",
                    error.with_advice()
                ));
            }
            log::warn!(error = reasons.as_str(); "no peer can repair the data directory yet; retrying");
            sleep(config.election).await;
        }
    }
    Core::open(config).map_err(|error| error.with_advice())
}
