//! Holds back an empty member that `--initial-cluster-state=existing` starts under the id of a voter that has run.
//!
//! It has forgotten what it acknowledged, so it would vote for a member that lacks committed entries. It starts only
//! when no such member can win: a majority is up to date without it, or a single voter has any data.

use std::time::Duration;

use futures_util::future::join_all;
use trilith_net::tls::Connector;
use trilith_state::apply::members::Member;

use crate::peer::{self, PeerError};

/// The pause between two rounds, each of which logs a line.
const RETRY_INTERVAL: Duration = Duration::from_secs(2);
/// etcd 3.4 has no linearizable request at its peer port.
const UNKNOWN_PATH: u16 = 404;

/// Returns at once for a member that is new or has no vote.
pub(super) async fn wait_until_safe(id: u64, members: &[Member], dialer: &Connector, limit: Duration) {
    let (own, others): (Vec<_>, Vec<_>) =
        members.iter().filter(|member| !member.is_learner).partition(|voter| voter.id == id);
    if others.len() < 2 || own.iter().all(|own| own.client_urls.is_empty()) {
        return;
    }

    let voters = others.len() + 1;
    loop {
        // This request is a linearizable read, so a voter that answers has every committed entry.
        let reads = others.iter().map(|voter| peer::fetch_downgrade_enabled(dialer, &voter.peer_urls, limit));
        let (mut up_to_date, mut empty) = (0, 0);
        for read in join_all(reads).await {
            match read {
                Ok(_) | Err(PeerError::Refused { code: UNKNOWN_PATH, .. }) => up_to_date += 1,
                Err(error) => empty += usize::from(peer::has_no_data(&error)),
            }
        }
        if up_to_date > voters / 2 || empty + 1 == others.len() {
            return;
        }

        log::warn!(
            "this member has run before, but its data directory is empty; waiting until the others have a quorum. \
             Mount its volume, or start the others. If they are lost, restart a survivor with --force-new-cluster, \
             and this member with --trilith-join"
        );
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
}
