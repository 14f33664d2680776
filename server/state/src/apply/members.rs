//! The stored membership: a JSON record per member, raft's conf state and the cluster version.
//!
//! The bytes are the same as etcd's, because members hash them and other tools read them.

use serde::{Deserialize, Deserializer, Serialize};
use trilith_engine::{Store, StoreError, TreeId, View};
use trilith_gocompat::json::Dialect;
use trilith_proto::raftpb;

const CONF_STATE: &[u8] = b"confState";
const STORAGE_VERSION: &[u8] = b"storageVersion";
const CLUSTER_VERSION: &[u8] = b"clusterVersion";

/// A member: its record in the tree `Members`, and the context of a conf change.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Member {
    /// The member's id, computed by `trilith_proto::ids`.
    pub id: u64,
    /// The URLs at which other members reach it.
    #[serde(rename = "peerURLs", default, deserialize_with = "null_is_empty")]
    pub peer_urls: Vec<String>,
    /// Whether it is a learner, which has no vote.
    #[serde(rename = "isLearner", default, skip_serializing_if = "is_false")]
    pub is_learner: bool,
    /// Its name. Empty until the member has published its attributes.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub name: String,
    /// The URLs at which clients reach it. Empty until the member has published its attributes.
    #[serde(rename = "clientURLs", default, skip_serializing_if = "Vec::is_empty")]
    pub client_urls: Vec<String>,
}

impl Member {
    /// Whether the member has taken part in its cluster.
    pub fn has_started(&self) -> bool {
        trilith_proto::has_started(&self.client_urls)
    }
}

#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
struct ConfStateJson {
    #[serde(skip_serializing_if = "Vec::is_empty")]
    voters: Vec<u64>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    learners: Vec<u64>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    voters_outgoing: Vec<u64>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    learners_next: Vec<u64>,
    auto_leave: bool,
}

fn is_false(flag: &bool) -> bool {
    !flag
}

fn null_is_empty<'de, D: Deserializer<'de>>(input: D) -> Result<Vec<String>, D::Error> {
    Ok(Option::deserialize(input)?.unwrap_or_default())
}

/// Encodes JSON as Go does, which escapes characters that have a meaning in HTML.
pub(super) fn go_json<T: Serialize>(value: &T) -> Vec<u8> {
    let plain = serde_json::to_string(value).expect("structs of numbers, strings and lists always encode");
    let mut out = String::with_capacity(plain.len());
    Dialect::Markup.escape(&plain, |part| out.push_str(part));
    out.into_bytes()
}

fn inconsistent(what: &str, error: impl std::fmt::Display) -> StoreError {
    StoreError::Inconsistent(format!("{what}: {error}"))
}

/// Encodes a member as etcd does, for the store and for the context of a conf change.
pub fn encode(member: &Member) -> Vec<u8> {
    go_json(member)
}

/// Decodes a member's record, or the context of a conf change. Ignores unknown fields.
pub fn decode(json: &[u8]) -> Result<Member, serde_json::Error> {
    serde_json::from_slice(json)
}

pub(crate) fn tree_key(id: u64) -> String {
    format!("{id:x}")
}

/// All members, ordered by id.
pub fn list(view: View<'_>) -> Result<Vec<Member>, StoreError> {
    let mut members = Vec::new();
    let mut cursor = view.seek(TreeId::Members, b"")?;
    while cursor.key().is_some() {
        if let Some(value) = cursor.value()? {
            members.push(decode(&value).map_err(|e| inconsistent("tree members", e))?);
        }
        cursor.next()?;
    }

    // The tree orders ids as hexadecimal strings, which is not their numeric order.
    members.sort_by_key(|member: &Member| member.id);
    Ok(members)
}

/// The member with this id.
pub fn get(view: View<'_>, id: u64) -> Result<Option<Member>, StoreError> {
    let Some(value) = view.get(TreeId::Members, tree_key(id).as_bytes())? else { return Ok(None) };
    decode(&value).map(Some).map_err(|e| inconsistent("tree members", e))
}

/// Adds a member's record, or replaces it.
pub fn put(store: &mut Store, member: &Member) -> Result<(), StoreError> {
    store.insert(TreeId::Members, tree_key(member.id).as_bytes(), &encode(member))
}

/// Removes a member. Its id can never be used again.
pub fn remove(store: &mut Store, id: u64) -> Result<(), StoreError> {
    store.remove(TreeId::Members, tree_key(id).as_bytes())?;
    store.insert(TreeId::MembersRemoved, tree_key(id).as_bytes(), b"removed")
}

/// Whether the member with this id was removed.
pub fn is_removed(view: View<'_>, id: u64) -> Result<bool, StoreError> {
    Ok(view.get(TreeId::MembersRemoved, tree_key(id).as_bytes())?.is_some())
}

/// Whether the cluster has a member with this id, or has had one.
pub fn is_known(view: View<'_>, id: u64) -> Result<bool, StoreError> {
    Ok(get(view, id)?.is_some() || is_removed(view, id)?)
}

/// The ids of all removed members.
pub fn removed(view: View<'_>) -> Result<Vec<u64>, StoreError> {
    let mut ids = Vec::new();
    let mut cursor = view.seek(TreeId::MembersRemoved, b"")?;
    while let Some(key) = cursor.key() {
        let id = std::str::from_utf8(key).ok().and_then(|key| u64::from_str_radix(key, 16).ok());
        ids.push(id.ok_or_else(|| inconsistent("tree members_removed", "a key is not a member id"))?);
        cursor.next()?;
    }
    Ok(ids)
}

/// Raft's conf state as of the applied index. Empty in a new store.
pub fn conf_state(view: View<'_>) -> Result<raftpb::ConfState, StoreError> {
    let Some(value) = view.get(TreeId::Meta, CONF_STATE)? else { return Ok(raftpb::ConfState::default()) };
    let json: ConfStateJson =
        serde_json::from_slice(&value).map_err(|e| inconsistent("meta/confState", e))?;
    Ok(raftpb::ConfState {
        voters: json.voters,
        learners: json.learners,
        voters_outgoing: json.voters_outgoing,
        learners_next: json.learners_next,
        auto_leave: Some(json.auto_leave),
    })
}

/// Stores raft's conf state in the tree `Meta`, as JSON.
pub fn put_conf_state(store: &mut Store, state: &raftpb::ConfState) -> Result<(), StoreError> {
    let json = ConfStateJson {
        voters: state.voters.clone(),
        learners: state.learners.clone(),
        voters_outgoing: state.voters_outgoing.clone(),
        learners_next: state.learners_next.clone(),
        auto_leave: state.auto_leave.unwrap_or(false),
    };
    store.insert(TreeId::Meta, CONF_STATE, &go_json(&json))
}

fn string_at(view: View<'_>, tree: TreeId, key: &[u8]) -> Result<Option<String>, StoreError> {
    Ok(view.get(tree, key)?.map(|value| String::from_utf8_lossy(&value).into_owned()))
}

/// The cluster version, `X.Y.0`. None until the first leader has set it.
pub fn cluster_version(view: View<'_>) -> Result<Option<String>, StoreError> {
    string_at(view, TreeId::Cluster, CLUSTER_VERSION)
}

/// The version of the store's schema, `X.Y.0`.
pub fn storage_version(view: View<'_>) -> Result<Option<String>, StoreError> {
    string_at(view, TreeId::Meta, STORAGE_VERSION)
}

/// Stores the cluster version. From 3.6 on, the storage version follows it.
pub fn put_cluster_version(store: &mut Store, version: &str) -> Result<(), StoreError> {
    store.insert(TreeId::Cluster, CLUSTER_VERSION, version.as_bytes())?;
    if parse_version(version) < Some((3, 6, 0)) {
        return Ok(());
    }
    store.insert(TreeId::Meta, STORAGE_VERSION, version.as_bytes())
}

/// Parses `X.Y.Z`. Ignores what follows a minus or plus sign, such as `-rc.1`.
pub fn parse_version(version: &str) -> Option<(u32, u32, u32)> {
    let plain = version.split(['-', '+']).next()?;
    let mut parts = plain.split('.').map(|part| part.parse().ok());
    let parsed = (parts.next()??, parts.next()??, parts.next()??);
    parts.next().is_none().then_some(parsed)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn member_json_matches_etcd() {
        let mut member =
            Member { id: u64::MAX, peer_urls: vec!["http://a:2380".into()], ..Default::default() };
        assert_eq!(encode(&member), br#"{"id":18446744073709551615,"peerURLs":["http://a:2380"]}"#);
        member.name = "a<b&c".into();
        member.is_learner = true;
        member.client_urls = vec!["http://a:2379".into()];
        let json = encode(&member);
        assert_eq!(
            String::from_utf8(json.clone()).unwrap(),
            concat!(
                r#"{"id":18446744073709551615,"peerURLs":["http://a:2380"],"isLearner":true,"#,
                r#""name":"a\u003cb\u0026c","clientURLs":["http://a:2379"]}"#
            )
        );
        assert_eq!(decode(&json).unwrap(), member);
        assert_eq!(
            decode(br#"{"id":1,"peerURLs":null,"isPromote":true}"#).unwrap().peer_urls,
            Vec::<String>::new()
        );
    }

    #[test]
    fn versions_parse() {
        for good in ["3.7.0", "3.7.0-rc.1", "3.7.0+git"] {
            assert_eq!(parse_version(good), Some((3, 7, 0)), "{good}");
        }
        for bad in ["", "3.7", "3.7.0.1", "3.x.0"] {
            assert_eq!(parse_version(bad), None, "{bad}");
        }
    }
}
