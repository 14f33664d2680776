//! Checks with the other members at a first start, before anything is written to disk.
//!
//! A member that joins a running cluster learns its id from the others ([`join`]). A member of a new cluster makes
//! sure that it has not been part of that cluster before, and lost its data ([`check_new`]).
//! `proto/reference/rafthttp.md` has the rules, peer-J1 to peer-J5 and peer-J7. The error messages are etcd's.

use std::collections::HashMap;
use std::time::Duration;

use trilith_member::config::Join;
use trilith_member::error::StartError;
use trilith_net::tls::Connector;
use trilith_proto::{ETCD_VERSION, ids};
use trilith_rpc::url::Url;
use trilith_state::apply::members::{self, Member};

use super::failure::Failure;
use super::lost_voter;
use crate::config::Config;
use crate::peer::versions::Versions;
use crate::peer::{self, ClusterInfo, PeerError, Remote};

/// Time limit for a request to a member of the cluster to join.
pub(super) const FETCH_TIMEOUT: Duration = Duration::from_secs(10);
/// Time limit for a request to a member of a new cluster. It is short, because most often the others are not running
/// yet.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);
/// The oldest cluster version that a member can join. Older clusters use another protocol.
const CLUSTER_VERSION_MIN: (u32, u32) = (3, 0);

/// The initial cluster: names with peer URLs.
type InitialCluster = [(String, Vec<Url>)];

/// Asks a running cluster for this member's id, the cluster's id and the other members.
///
/// # Errors
/// No member answers, the members are not those of --initial-cluster, or the cluster's version is incompatible.
pub(crate) async fn join(config: &Config, dialer: &Connector) -> Result<(Join, Vec<Remote>), String> {
    let others = peer_urls_of_others(&config.initial_cluster, &config.member.name);
    let limit = dialer.timeout(FETCH_TIMEOUT);
    let (cluster_id, remote) = peer::fetch_members(dialer, &others, limit).await.map_err(|error| {
        log::warn!(error:% = error; "cannot get the cluster's members from any peer URL");
        "cannot fetch cluster info from peer urls: could not retrieve cluster information from the given URLs"
            .to_owned()
    })?;

    let resolved = resolve(&config.initial_cluster, &remote).await;
    let member_id = own_id(&config.initial_cluster, &config.member.name, cluster_id, &remote, &resolved)?;

    let mut versions = Vec::new();
    for member in remote.iter().filter(|member| member.id != member_id) {
        versions.push(version_of(dialer, member).await);
    }
    // This request needs a quorum. Without one, etcd waits for the request timeout and then assumes no downgrade.
    let downgrade = !is_needed_for_quorum(member_id, &remote)
        && peer::fetch_downgrade_enabled(dialer, &others, limit).await.unwrap_or(false);
    if !is_compatible(&versions, downgrade) {
        return Err("incompatible with current running cluster".to_owned());
    }

    check_learners(&remote, config.member.max_learners)?;

    lost_voter::wait_until_safe(member_id, &remote, dialer, dialer.timeout(FETCH_TIMEOUT)).await;

    let remotes = remote.into_iter().filter(|member| member.id != member_id);
    let remotes = remotes.map(|member| Remote { id: member.id, urls: member.peer_urls });
    Ok((Join { cluster_id, member_id }, remotes.collect()))
}

/// Checks that this member can run in the cluster of the member at a peer URL. The outer error is that of a request.
/// If no quorum answers within `quorum_timeout`, it assumes that there is no downgrade, as etcd does.
pub(super) async fn check_version(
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

/// Checks that a member of a new cluster has not been part of that cluster before. If the others know it, it has lost
/// its data, and must not vote again under the same id.
pub(super) async fn check_new(config: &Config, dialer: &Connector) -> Result<(), Failure> {
    let others = peer_urls_of_others(&config.initial_cluster, &config.member.name);
    if others.is_empty() {
        return Ok(());
    }
    let Some((_, own)) = config.initial_cluster.iter().find(|(name, _)| *name == config.member.name) else {
        return Ok(());
    };

    let urls: Vec<String> = own.iter().map(ToString::to_string).collect();
    let id = ids::member_id(&urls, &config.member.initial_cluster_token, None);
    // If no member answers, the cluster is not running, so this member has not been part of it.
    for url in others {
        let Ok(found) = peer::fetch_cluster(dialer, &[url], dialer.timeout(PROBE_TIMEOUT)).await else {
            continue;
        };
        if has_founded(id, &found) && !found.members.iter().any(|member| member.id == id) {
            return Err(Failure { is_removed: true, ..StartError::Removed.to_string().into() });
        }
        check_founder(id, &found).map_err(|reason| {
            format!("{reason}. Mount this member's volume, or let it join the others with --trilith-join")
        })?;

        // After an etcd member, the next one may still know more.
        if found.greeting.is_some() {
            break;
        }
    }
    Ok(())
}

fn has_founded(id: u64, found: &ClusterInfo) -> bool {
    found.greeting.as_ref().is_some_and(|greeting| greeting.identity.founders.contains_key(&id))
}

/// Checks that a peer's cluster can have this member as a founder with an empty store.
pub(super) fn check_founder(id: u64, found: &ClusterInfo) -> Result<(), String> {
    check_not_bootstrapped(id, &found.members)?;
    if has_founded(id, found) {
        return Err(format!("member {id:x} has already been bootstrapped"));
    }
    if found.greeting.as_ref().is_some_and(|greeting| greeting.identity.is_restored()) {
        return Err(
            "the cluster was restored, but this member's data directory is empty; restore the same snapshot \
             here, or restart a restored member that has no quorum with --force-new-cluster"
                .to_owned(),
        );
    }
    Ok(())
}

fn check_not_bootstrapped(id: u64, remote: &[Member]) -> Result<(), String> {
    if remote.iter().any(|member| member.id == id && !member.client_urls.is_empty()) {
        return Err(format!("member {id:x} has already been bootstrapped"));
    }
    Ok(())
}

/// The peer URLs of the other members, sorted, which is the order in which etcd asks them.
fn peer_urls_of_others(cluster: &InitialCluster, name: &str) -> Vec<String> {
    let others = cluster.iter().filter(|(other, _)| other != name);
    let mut urls: Vec<String> = others.flat_map(|(_, urls)| urls.iter().map(ToString::to_string)).collect();
    urls.sort();
    urls
}

/// Addresses by `host:port`, for hosts that are names.
type Resolved = HashMap<String, String>;

/// Resolves the host names in both lists, so that URLs can be compared by address.
async fn resolve(cluster: &InitialCluster, remote: &[Member]) -> Resolved {
    let remote = remote.iter().flat_map(|member| &member.peer_urls).filter_map(|url| Url::parse(url).ok());
    let local = cluster.iter().flat_map(|(_, urls)| urls.iter().cloned());
    let mut resolved = Resolved::new();
    for url in local.chain(remote) {
        let Some((host, _)) = url.host_port() else { continue };
        if host == "localhost"
            || host.parse::<std::net::IpAddr>().is_ok()
            || resolved.contains_key(&url.address)
        {
            continue;
        }
        // A name without an address is compared as text.
        let found = tokio::net::lookup_host(&url.address).await.ok();
        if let Some(address) = found.and_then(|mut addresses| addresses.next()) {
            resolved.insert(url.address, address.to_string());
        }
    }
    resolved
}

/// Finds the id that the cluster has given this member. Both lists must have the same members, which are matched by
/// their peer URLs: a member that has not started yet has no name in the cluster.
fn own_id(
    cluster: &InitialCluster,
    name: &str,
    cluster_id: u64,
    remote: &[Member],
    resolved: &Resolved,
) -> Result<u64, String> {
    let failed = |reason: String| {
        format!("error validating peerURLs {}: {reason}", format_cluster(cluster_id, remote))
    };
    if remote.len() != cluster.len() {
        return Err(failed("member count is unequal".to_owned()));
    }

    let mut own = None;
    for member in remote {
        let mut last_error = String::new();
        let mut found = false;
        for (local, urls) in cluster {
            let urls: Vec<String> = urls.iter().map(ToString::to_string).collect();
            match same_urls(&member.peer_urls, &urls, resolved) {
                Ok(()) => {
                    found = true;
                    if local == name {
                        own = Some(member.id);
                    }
                    break;
                }
                Err(reason) => last_error = reason,
            }
        }
        if !found {
            return Err(failed(format!(
                "PeerURLs: no match found for existing member ({:x}, [{}]), last resolver error ({last_error})",
                member.id,
                member.peer_urls.join(" "),
            )));
        }
    }

    // Both lists have the same length, and each remote member has a match. So the id is missing only if two members
    // have the same URLs.
    own.ok_or_else(|| failed(format!("no member of the cluster has the URLs of {name:?}")))
}

/// Checks that two lists of URLs have the same addresses. The error describes the first difference.
fn same_urls(a: &[String], b: &[String], resolved: &Resolved) -> Result<(), String> {
    if a.len() != b.len() {
        return Err(format!("len({}) != len({})", quoted(a), quoted(b)));
    }

    let addresses = |urls: &[String]| {
        let address = |text: &String| {
            let url = Url::parse(text).map_err(|_| format!("failed to parse {text:?}"))?;
            let address = resolved.get(&url.address).cloned().unwrap_or_else(|| url.address.clone());
            Ok((Url { address, ..url }.to_string(), text.clone()))
        };
        let mut all = urls.iter().map(address).collect::<Result<Vec<_>, String>>()?;
        all.sort();
        Ok::<_, String>(all)
    };

    for ((a, from_a), (b, from_b)) in addresses(a)?.iter().zip(&addresses(b)?) {
        if a != b {
            return Err(format!("{a:?}(resolved from {from_a:?}) != {b:?}(resolved from {from_b:?})"));
        }
    }
    Ok(())
}

fn quoted(urls: &[String]) -> String {
    let urls: Vec<String> = urls.iter().map(|url| format!("{url:?}")).collect();
    format!("[{}]", urls.join(" "))
}

/// Formats the cluster like etcd's error.
fn format_cluster(cluster_id: u64, members: &[Member]) -> String {
    let member = |member: &Member| {
        format!(
            "&{{ID:{:x} RaftAttributes:{{PeerURLs:[{}] IsLearner:{}}} Attributes:{{Name:{} ClientURLs:[{}]}}}}",
            member.id,
            member.peer_urls.join(" "),
            member.is_learner,
            member.name,
            member.client_urls.join(" "),
        )
    };
    let members: Vec<String> = members.iter().map(member).collect();
    format!("{{ClusterID:{cluster_id:x} Members:[{}] RemovedMemberIDs:[]}}", members.join(" "))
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

/// Checks that the cluster has no more learners than --max-learners allows.
fn check_learners(members: &[Member], max_learners: usize) -> Result<(), String> {
    if members.iter().filter(|member| member.is_learner).count() > max_learners {
        return Err("membership: too many learner members in cluster".to_owned());
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn cluster(parts: &[(&str, &str)]) -> Vec<(String, Vec<Url>)> {
        let urls = |text: &str| trilith_rpc::url::parse_list(text).unwrap();
        parts.iter().map(|(name, text)| ((*name).to_owned(), urls(text))).collect()
    }

    fn member(id: u64, urls: &[&str]) -> Member {
        Member { id, peer_urls: urls.iter().map(ToString::to_string).collect(), ..Member::default() }
    }

    fn local() -> Vec<(String, Vec<Url>)> {
        cluster(&[("a", "http://a:1"), ("b", "http://b:1,http://b:2"), ("c", "http://c:1")])
    }

    fn remote() -> Vec<Member> {
        vec![
            member(0x1a, &["http://a:1"]),
            member(0x1b, &["http://b:2", "http://b:1"]),
            member(0x1c, &["http://c:1"]),
        ]
    }

    #[test]
    fn peer_j1_urls_of_other_members_are_sorted() {
        assert_eq!(peer_urls_of_others(&local(), "c"), ["http://a:1", "http://b:1", "http://b:2"]);
    }

    #[test]
    fn peer_j2_the_cluster_assigns_the_member_id() {
        let none = Resolved::new();
        assert_eq!(own_id(&local(), "c", 1, &remote(), &none), Ok(0x1c));
        assert_eq!(own_id(&local(), "b", 1, &remote(), &none), Ok(0x1b), "in any order");
    }

    #[test]
    fn peer_j2_hosts_are_compared_by_resolved_address() {
        let mut other = remote();
        other[2].peer_urls = vec!["http://10.0.0.3:1".into()];
        let names = Resolved::from([("c:1".into(), "10.0.0.3:1".into())]);
        assert_eq!(own_id(&local(), "c", 1, &other, &names), Ok(0x1c));
        let error = own_id(&local(), "c", 1, &other, &Resolved::new()).unwrap_err();
        let expected = "PeerURLs: no match found for existing member (1c, [http://10.0.0.3:1]), last resolver error \
                        (\"http://10.0.0.3:1\"(resolved from \"http://10.0.0.3:1\") != \"http://c:1\"(resolved from \
                        \"http://c:1\"))";
        assert!(error.ends_with(expected), "{error}");
    }

    #[test]
    fn peer_j2_member_counts_must_match() {
        let error = own_id(&local(), "c", 0xab, &remote()[..2], &Resolved::new()).unwrap_err();
        assert_eq!(
            error,
            "error validating peerURLs {ClusterID:ab Members:[&{ID:1a RaftAttributes:{PeerURLs:[http://a:1] \
             IsLearner:false} Attributes:{Name: ClientURLs:[]}} &{ID:1b RaftAttributes:{PeerURLs:[http://b:2 \
             http://b:1] IsLearner:false} Attributes:{Name: ClientURLs:[]}}] RemovedMemberIDs:[]}: member count is \
             unequal"
        );
    }

    #[test]
    fn peer_j2_mismatched_urls_are_reported() {
        let mut other = remote();
        other[0].peer_urls.push("http://a:2".into());
        let error = own_id(&local(), "c", 1, &other, &Resolved::new()).unwrap_err();
        let last_error =
            "last resolver error (len([\"http://a:1\" \"http://a:2\"]) != len([\"http://c:1\"]))";
        assert!(error.ends_with(last_error), "{error}");
    }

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
        let mut members = remote();
        assert!(!is_needed_for_quorum(0x1b, &members));
        members[2].is_learner = true;
        assert!(is_needed_for_quorum(0x1b, &members));
        assert!(!is_needed_for_quorum(0x1c, &members));
    }

    #[test]
    fn peer_j5_too_many_learners_are_refused() {
        let mut members = remote();
        members[0].is_learner = true;
        assert_eq!(check_learners(&members, 1), Ok(()));
        assert!(check_learners(&members, 0).unwrap_err().contains("too many learner members"));
    }

    #[test]
    fn peer_j7_a_member_with_client_urls_is_already_bootstrapped() {
        let mut members = remote();
        assert_eq!(check_not_bootstrapped(0x1a, &members), Ok(()));
        members[0].client_urls = vec!["http://a:3".into()];
        assert_eq!(
            check_not_bootstrapped(0x1a, &members),
            Err("member 1a has already been bootstrapped".to_owned())
        );
        assert_eq!(check_not_bootstrapped(0x1b, &members), Ok(()));
    }
}
