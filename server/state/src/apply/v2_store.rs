//! The membership in the format of etcd's v2 store, a tree of JSON nodes.
//!
//! A MsgSnap carries it for members up to 3.6, which panic if they cannot read it. etcd also keeps it in its snapshot
//! files. This server reads both, and `etcdutl export --in-place` writes such a file. etcd 3.7 ignores it.

use std::collections::BTreeMap;

use serde::de::Error;
use serde::{Deserialize, Serialize};
use trilith_engine::{StoreError, View};

use super::command::v2::is_client_path;
use super::members::{self, Member, go_json};

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct Document {
    root: Node,
    current_index: u64,
    current_version: u64,
}

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct Node {
    path: String,
    created_index: u64,
    modified_index: u64,
    expire_time: &'static str,
    value: String,
    /// None for a leaf.
    children: Option<BTreeMap<String, Node>>,
}

#[derive(Serialize)]
struct Attributes<'m> {
    #[serde(skip_serializing_if = "str::is_empty")]
    name: &'m str,
    #[serde(rename = "clientURLs", skip_serializing_if = "<[_]>::is_empty")]
    client_urls: &'m [String],
}

#[derive(Serialize)]
struct RaftAttributes<'m> {
    #[serde(rename = "peerURLs")]
    peer_urls: &'m [String],
    #[serde(rename = "isLearner", skip_serializing_if = "std::ops::Not::not")]
    is_learner: bool,
}

impl Node {
    fn leaf(path: String, value: String) -> Node {
        let expire_time = "0001-01-01T00:00:00Z";
        Node { path, created_index: 1, modified_index: 1, expire_time, value, children: None }
    }

    fn directory(path: &str, children: impl IntoIterator<Item = Node>) -> Node {
        let named = |child: Node| (child.path.rsplit('/').next().unwrap_or_default().to_owned(), child);
        Node {
            children: Some(children.into_iter().map(named).collect()),
            ..Node::leaf(path.to_owned(), String::new())
        }
    }
}

fn json<T: Serialize>(value: &T) -> String {
    String::from_utf8(go_json(value)).expect("JSON is UTF-8")
}

/// A member's directory. As in etcd, its fields are divided between two leaves.
fn member(member: &Member) -> Node {
    let path = format!("/0/members/{:x}", member.id);
    let attributes = Attributes { name: &member.name, client_urls: &member.client_urls };
    let raft = RaftAttributes { peer_urls: &member.peer_urls, is_learner: member.is_learner };
    let leaves = [
        Node::leaf(format!("{path}/attributes"), json(&attributes)),
        Node::leaf(format!("{path}/raftAttributes"), json(&raft)),
    ];
    Node::directory(&path, leaves)
}

/// Encodes the membership as a v2 store in JSON.
pub fn encode(view: View<'_>) -> Result<Vec<u8>, StoreError> {
    let members: Vec<_> = members::list(view)?.iter().map(member).collect();
    let removed = members::removed(view)?;
    let removed = removed.iter().map(|id| Node::leaf(format!("/0/removed_members/{id:x}"), String::new()));

    let mut cluster =
        vec![Node::directory("/0/members", members), Node::directory("/0/removed_members", removed)];
    if let Some(version) = members::cluster_version(view)? {
        cluster.push(Node::leaf("/0/version".to_owned(), version));
    }

    // etcd keeps the cluster under `/0`, and the keys of the v2 API under `/1`.
    let root = Node::directory("/", [Node::directory("/0", cluster), Node::directory("/1", [])]);
    Ok(go_json(&Document { root, current_index: 1, current_version: 2 }))
}

/// The part of a v2 store that is read. Those written by etcd have more fields.
#[derive(Deserialize)]
struct Stored {
    #[serde(rename = "Root")]
    root: StoredRoot,
}

#[derive(Deserialize)]
struct StoredRoot {
    #[serde(rename = "Children")]
    children: Option<TopDirectories>,
}

/// The directories of clients are skipped: they may be large, and too deep for the parser.
#[derive(Deserialize)]
struct TopDirectories {
    #[serde(rename = "0")]
    cluster: Option<StoredNode>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct StoredNode {
    value: String,
    children: Option<BTreeMap<String, StoredNode>>,
}

impl StoredNode {
    fn child(&self, name: &str) -> Option<&StoredNode> {
        self.children.as_ref()?.get(name)
    }

    /// The nodes in a directory of the cluster, with the member id that each is named after.
    fn nodes_by_member(&self, directory: &str) -> Result<Vec<(u64, &StoredNode)>, serde_json::Error> {
        let directory = self.child(directory);
        let children = directory.and_then(|directory| directory.children.as_ref()).into_iter().flatten();
        let mut found = Vec::new();
        for (name, node) in children {
            let id = u64::from_str_radix(name, 16);
            let invalid_id = |_| serde_json::Error::custom(format!("{name:?} is not a member id"));
            found.push((id.map_err(invalid_id)?, node));
        }
        Ok(found)
    }

    /// Reads a member. Both of its leaves are JSON objects, and their fields together are the member's.
    fn member(&self, id: u64) -> Result<Member, serde_json::Error> {
        let mut fields = serde_json::Map::new();
        for leaf in ["raftAttributes", "attributes"].into_iter().filter_map(|name| self.child(name)) {
            fields.extend(serde_json::from_str::<serde_json::Map<_, _>>(&leaf.value)?);
        }
        fields.insert("id".to_owned(), id.into());
        serde_json::from_value(fields.into())
    }
}

/// The membership that a v2 store holds.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Membership {
    /// The members, in no particular order.
    pub members: Vec<Member>,
    /// Ids of removed members.
    pub removed: Vec<u64>,
}

/// Reads the members and the removed members from a v2 store. Ignores everything else in it.
pub fn decode(document: &[u8]) -> Result<Membership, serde_json::Error> {
    let Stored { root } = serde_json::from_slice(document)?;
    let cluster = root.children.and_then(|top| top.cluster).unwrap_or_default();
    let members = cluster.nodes_by_member("members")?.into_iter().map(|(id, node)| node.member(id));
    let removed = cluster.nodes_by_member("removed_members")?.into_iter().map(|(id, _)| id);
    Ok(Membership { members: members.collect::<Result<_, _>>()?, removed: removed.collect() })
}

/// The paths of the nodes that clients have stored in a v2 store.
///
/// This searches for their field instead of parsing the tree, which may be too deep for the parser. No string can
/// contain the field's name, because its quotes would be escaped.
pub fn client_paths(document: &[u8]) -> impl Iterator<Item = String> {
    const FIELD: &[u8] = br#""Path":"#;
    let values = memchr::memmem::find_iter(document, FIELD).map(|at| &document[at + FIELD.len()..]);
    let string = |value| String::deserialize(&mut serde_json::Deserializer::from_slice(value)).ok();
    values
        .filter(|value| value.starts_with(b"\""))
        .filter_map(string)
        .filter(|path| is_client_path(path.as_bytes()))
}

#[cfg(test)]
mod tests {
    use trilith_engine::TreeId;

    use super::*;

    #[test]
    fn peer_n2_n3_membership_round_trips_in_v2_format() {
        let mut store = crate::apply::tests::store();
        let learner = Member {
            id: 0xab,
            peer_urls: vec!["http://a:1".into()],
            is_learner: true,
            name: "n".into(),
            client_urls: vec!["http://a:2".into()],
        };
        members::put(&mut store, &learner).unwrap();
        members::put_cluster_version(&mut store, "3.7.0").unwrap();
        store.insert(TreeId::MembersRemoved, b"cd", b"removed").unwrap();
        let document: serde_json::Value = serde_json::from_slice(&encode(store.view()).unwrap()).unwrap();
        let at = |path: &str| {
            let names = path.split('/').filter(|name| !name.is_empty());
            let node = names.fold(&document["Root"], |node, name| &node["Children"][name]);
            assert_eq!(node["Path"], path);
            node
        };
        assert_eq!(at("/0/members/ab/attributes")["Value"], r#"{"name":"n","clientURLs":["http://a:2"]}"#);
        let raft = r#"{"peerURLs":["http://a:1"],"isLearner":true}"#;
        assert_eq!(at("/0/members/ab/raftAttributes")["Value"], raft);
        assert!(at("/0/members/ab/attributes")["Children"].is_null(), "a leaf");
        assert_eq!(at("/0/version")["Value"], "3.7.0");
        assert!(at("/0/removed_members/cd")["Children"].is_null());
        assert!(at("/1")["Children"].as_object().unwrap().is_empty());
        assert_eq!(
            (&document["CurrentVersion"], &at("/1")["ExpireTime"]),
            (&2.into(), &"0001-01-01T00:00:00Z".into())
        );
        let read = decode(&encode(store.view()).unwrap()).unwrap();
        assert_eq!(read, Membership { members: vec![learner], removed: vec![0xcd] });
    }

    #[test]
    fn only_the_paths_of_clients_are_found() {
        let leaf = |path: &str| Node::leaf(path.to_owned(), r#"{"Path":"/1/in-a-value"}"#.to_owned());
        let keys = Node::directory("/1", [leaf("/1/Path"), leaf("/1/a\"<")]);
        let document = go_json(&Node::directory("/", [leaf("/0/version"), keys, leaf("/2/users/u")]));
        assert_eq!(client_paths(&document).collect::<Vec<_>>(), ["/1/Path", "/1/a\"<", "/2/users/u"]);
    }

    #[test]
    fn strings_are_escaped_as_in_go() {
        let named = Member { id: 1, name: "a&b".into(), ..Member::default() };
        let leaves = member(&named).children.unwrap();
        assert_eq!(leaves["attributes"].value, r#"{"name":"a\u0026b"}"#);
    }

    #[test]
    fn malformed_documents_are_errors() {
        let decode_members = |members: &str| {
            let members =
                format!(r#"{{"Root":{{"Children":{{"0":{{"Children":{{"members":{members}}}}}}}}}}}"#);
            decode(members.as_bytes())
        };
        assert_eq!(decode_members("{}").unwrap(), Membership::default());
        let bare = Member { id: 10, ..Member::default() };
        assert_eq!(decode_members(r#"{"Children":{"a":{}}}"#).unwrap().members, [bare]);
        for bad in [
            r#"{"Children":{"x":{}}}"#,
            r#"{"Children":{"a":{"Children":{"attributes":{"Value":"{"}}}}}"#,
            r#"{"Children":{"a":{"Children":{"raftAttributes":{"Value":"{\"peerURLs\":7}"}}}}}"#,
        ] {
            assert!(decode_members(bad).is_err(), "{bad}");
        }
        assert!(decode(b"").is_err());
    }
}
