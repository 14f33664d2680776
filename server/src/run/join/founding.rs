//! `--trilith-bootstrap`: decides whether a member without data may start as a founder of `--initial-cluster`.
//!
//! An empty disk does not tell a first start from a lost volume. So every other founder must confirm that this member
//! has never run. A founder that does not answer may hold the only copy of the data.

use std::time::Duration;

use trilith_member::url::Url;
use trilith_net::tls::Connector;
use trilith_proto::ids;

use crate::config::Config;
use crate::peer;

const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);

/// Succeeds if each other founder has no data either, or still waits for this member's first start.
pub(super) async fn check(config: &Config, dialer: &Connector) -> Result<(), String> {
    let strings = |urls: &[Url]| urls.iter().map(Url::to_string).collect::<Vec<_>>();
    let (own, others): (Vec<_>, Vec<_>) =
        config.initial_cluster.iter().partition(|(name, _)| *name == config.member.name);
    let (_, own_urls) = own.first().ok_or("--initial-cluster does not list this member")?;
    let own_id = ids::member_id(&strings(own_urls), &config.member.initial_cluster_token, None);

    for (name, urls) in others {
        match peer::fetch_members(dialer, &strings(urls), REQUEST_TIMEOUT).await {
            // A member publishes its client URLs before it serves.
            Ok((_, members))
                if members.iter().any(|member| member.id == own_id && member.client_urls.is_empty()) => {}
            Ok(_) => return Err(format!("{name} has the data of an existing one")),
            Err(error) if peer::is_vacant(&error) => {}
            Err(error) => return Err(format!("{name} may have the data of an existing one ({error})")),
        }
    }

    log::info!("no member of --initial-cluster knows an earlier start of this one; starting as a founder");
    Ok(())
}
