//! The headers with which rafthttp identifies the cluster, the members and their versions.

use http::HeaderMap;
use trilith_state::apply::members;

pub(super) const CLUSTER_ID: &str = "x-etcd-cluster-id";
pub(super) const SERVER_FROM: &str = "x-server-from";
pub(super) const SERVER_VERSION_HEADER: &str = "x-server-version";
pub(super) const MIN_CLUSTER_VERSION_HEADER: &str = "x-min-cluster-version";
pub(super) const RAFT_TO: &str = "x-raft-to";
pub(super) const PEER_URLS: &str = "x-peerurls";
/// The oldest cluster that this member understands.
pub(super) const MIN_CLUSTER_VERSION: &str = "3.0.0";

/// Reads a header with the id of a member or a cluster.
pub(super) fn id_in(headers: &HeaderMap, name: &str) -> Option<u64> {
    u64::from_str_radix(headers.get(name)?.to_str().ok()?, 16).ok()
}

/// The ids in all headers of this name.
pub(super) fn ids_in(headers: &HeaderMap, name: &str) -> impl Iterator<Item = u64> {
    headers.get_all(name).iter().filter_map(|value| u64::from_str_radix(value.to_str().ok()?, 16).ok())
}

/// Whether a header has this id. Like etcd, it compares the strings.
pub(super) fn has_id(headers: &HeaderMap, name: &str, id: u64) -> bool {
    headers.get(name).is_some_and(|value| *value == format!("{id:x}"))
}

/// Returns the major and minor version.
pub(super) fn parse_version(text: &str) -> Option<(u32, u32)> {
    members::parse_version(text).map(|(major, minor, _)| (major, minor))
}

/// Reads a version header. As in etcd, a missing header means 2.0.
pub(super) fn version_of(headers: &HeaderMap, name: &str) -> Option<(u32, u32)> {
    match headers.get(name) {
        None => Some((2, 0)),
        Some(value) => parse_version(value.to_str().ok()?),
    }
}

#[cfg(test)]
mod tests {
    use http::{HeaderMap, HeaderValue};

    use super::{parse_version, version_of};

    #[test]
    fn peer_h1_versions() {
        assert_eq!(parse_version("3.7.4"), Some((3, 7)));
        assert_eq!(parse_version("3.6.0-rc.2+git"), Some((3, 6)));
        for broken in ["", "3", "3.7", "3.7.x", "3.7.4.2", "a.b.c", "-1.2.3", "3..1"] {
            assert_eq!(parse_version(broken), None, "{broken:?}");
        }
        let mut headers = HeaderMap::new();
        assert_eq!(version_of(&headers, "x-server-version"), Some((2, 0)));
        headers.insert("x-server-version", HeaderValue::from_static("nonsense"));
        assert_eq!(version_of(&headers, "x-server-version"), None);
    }
}
