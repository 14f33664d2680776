//! Checks that this release can run in the cluster that it joins: peer-J4 in `proto/reference/rafthttp.md`.

use std::time::Duration;

use futures_util::future::{join_all, select_ok};
use trilith_net::tls::Connector;
use trilith_proto::ETCD_VERSION;
use trilith_state::apply::members::{self, Member};

use crate::peer::versions::Versions;
use crate::peer::{self, PeerError};

/// Time limit for a request to a member of the cluster to join.
pub(super) const FETCH_TIMEOUT: Duration = Duration::from_secs(10);
/// The oldest cluster version that a member can join. Older clusters use another protocol.
const CLUSTER_VERSION_MIN: (u32, u32) = (3, 0);

/// Checks the versions of all other members, as etcd does. The error message is etcd's.
pub(super) async fn check_all(dialer: &Connector, own_id: u64, members: &[Member]) -> Result<(), String> {
    let others: Vec<&Member> = members.iter().filter(|member| member.id != own_id).collect();
    let versions = join_all(others.iter().map(|member| version_of(dialer, member))).await;

    // This request needs a quorum. Without one, etcd waits for the request timeout and then assumes no downgrade.
    let mut downgrade = false;
    if !others.is_empty() && !is_needed_for_quorum(own_id, members) {
        let limit = dialer.timeout(FETCH_TIMEOUT);
        let reads = others
            .iter()
            .map(|other| Box::pin(peer::fetch_downgrade_enabled(dialer, &other.peer_urls, limit)));
        downgrade = select_ok(reads).await.is_ok_and(|(is_enabled, _)| is_enabled);
    }

    if !is_compatible(&versions, downgrade) {
        return Err("incompatible with current running cluster".to_owned());
    }
    Ok(())
}

/// Checks that this member can run in the cluster of the member at a peer URL. The outer error is that of a request.
/// If no quorum answers within `quorum_timeout`, it assumes that there is no downgrade, as etcd does.
pub(super) async fn check_one(
    dialer: &Connector,
    url: &str,
    quorum_timeout: Duration,
) -> Result<Result<(), String>, PeerError> {
    let versions = peer::fetch_version(dialer, url, dialer.timeout(FETCH_TIMEOUT)).await?;
    let version = versions.etcdcluster.clone();
    if members::parse_version(&version).is_none() {
        let what = "the cluster has no version yet".to_owned();
        return Err(PeerError::Answer { url: url.to_owned(), what });
    }

    // etcd 3.4 does not know this request.
    let downgrade =
        peer::fetch_downgrade_enabled(dialer, &[url.to_owned()], quorum_timeout).await.unwrap_or(false);
    Ok(match is_compatible(&[Some(versions)], downgrade) {
        true => Ok(()),
        false => Err(format!("incompatible with current running cluster, which has version {version}")),
    })
}

/// Whether the others have no quorum without this member, even if all of them run: it is one of two voters.
fn is_needed_for_quorum(id: u64, members: &[Member]) -> bool {
    let voters: Vec<u64> = members.iter().filter(|member| !member.is_learner).map(|voter| voter.id).collect();
    voters.len() == 2 && voters.contains(&id)
}

async fn version_of(dialer: &Connector, member: &Member) -> Option<Versions> {
    for url in &member.peer_urls {
        match peer::fetch_version(dialer, url, dialer.timeout(FETCH_TIMEOUT)).await {
            Ok(versions) => return Some(versions),
            Err(error) => {
                log::warn!(error:% = error, member = format!("{:x}", member.id).as_str();
                    "failed to get a member's version")
            }
        }
    }
    None
}

/// Whether this member can join: at least one member reports the cluster version, and all reported versions are
/// supported. During a downgrade, the cluster version must be one minor version above this member's.
fn is_compatible(versions: &[Option<Versions>], downgrade: bool) -> bool {
    let version = |text: &str| members::parse_version(text).map(|(major, minor, _)| (major, minor));
    let Some((major, minor)) = version(ETCD_VERSION) else { return false };
    let window = match downgrade {
        true => (major, minor + 1)..=(major, minor + 1),
        false => CLUSTER_VERSION_MIN..=(major, minor),
    };
    let mut known = versions.iter().flatten().filter_map(|found| version(&found.etcdcluster)).peekable();
    known.peek().is_some() && known.all(|found| window.contains(&found))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn peer_j4_the_cluster_version_must_be_compatible() {
        let versions = |clusters: &[&str]| -> Vec<Option<Versions>> {
            let known = |text: &str| Versions {
                etcdserver: "3.7.4".into(),
                etcdcluster: text.into(),
                storage: String::new(),
            };
            clusters.iter().map(|text| (!text.is_empty()).then(|| known(text))).collect()
        };
        for (clusters, downgrade, expected) in [
            (&["3.7.0", "3.7.0"][..], false, true),
            (&["3.4.0"], false, true),
            (&["3.7.0", "", "not_decided"], false, true),
            (&["3.8.0"], false, false),
            (&["3.7.0", "3.8.0"], false, false),
            (&["3.8.0"], true, true),
            (&["3.7.0"], true, false),
            (&["3.9.0"], true, false),
            (&["2.3.0"], false, false),
            (&["", "not_decided"], false, false),
            (&[], false, false),
        ] {
            assert_eq!(is_compatible(&versions(clusters), downgrade), expected, "{clusters:?} {downgrade}");
        }
    }

    #[test]
    fn only_the_second_voter_is_needed_for_a_quorum() {
        let mut members = [0x1a, 0x1b, 0x1c].map(|id| Member { id, ..Member::default() });
        assert!(!is_needed_for_quorum(0x1b, &members));
        members[2].is_learner = true;
        assert!(is_needed_for_quorum(0x1b, &members));
        assert!(!is_needed_for_quorum(0x1c, &members));
    }
}
