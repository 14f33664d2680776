//! Compares --initial-cluster with the members of a running cluster. The rules and the error messages are etcd's:
//! peer-J2 in `proto/reference/rafthttp.md`.

use std::collections::BTreeMap;

use trilith_rpc::url::Url;
use trilith_state::apply::members::Member;

use crate::config::Peer;

/// Addresses by `host:port`, for hosts that are names.
pub type Resolved = BTreeMap<String, String>;

/// Finds the id that the cluster has given this member. Both lists must have the same members, which are matched by
/// their peer URLs: a member that has not started yet has no name in the cluster.
pub(super) fn own_id(
    cluster: &[Peer],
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
        for local in cluster {
            match same_urls(&member.peer_urls, &local.peer_urls, resolved) {
                Ok(()) => {
                    found = true;
                    if local.name == name {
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

#[cfg(test)]
mod tests {
    use super::*;

    fn cluster(parts: &[(&str, &str)]) -> Vec<Peer> {
        let urls = |list: &str| list.split(',').map(str::to_owned).collect();
        parts.iter().map(|(name, list)| Peer { name: (*name).to_owned(), peer_urls: urls(list) }).collect()
    }

    fn member(id: u64, urls: &[&str]) -> Member {
        Member { id, peer_urls: urls.iter().map(ToString::to_string).collect(), ..Member::default() }
    }

    fn local() -> Vec<Peer> {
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
}
