//! Entries of etcd's v2 API, by which etcd 3.4 and older publish members' attributes and the cluster version.
//!
//! Such an entry is either a bare request or field 2 of an InternalRaftRequest. Attributes and versions are applied.
//! Writes to the v2 store have no effect, because that store no longer exists. Those of clients get a warning.

use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use trilith_proto::membershippb::{Attributes, ClusterMemberAttrSetRequest, ClusterVersionSetRequest};

use super::{Command, FIELD_V2, Request};
use crate::auth::Identity;

/// The fields of etcdserverpb.Request that are used here.
#[derive(Clone, PartialEq, prost::Message)]
pub struct V2Request {
    #[prost(uint64, tag = "1")]
    id: u64,
    /// `PUT`, `POST`, `DELETE`, `QGET` or `SYNC`.
    #[prost(string, tag = "2")]
    pub method: String,
    /// Clients' paths and values need not be UTF-8.
    #[prost(bytes = "bytes", tag = "3")]
    pub path: Bytes,
    /// The new value.
    #[prost(bytes = "bytes", tag = "4")]
    pub value: Bytes,
    /// The value that the node must have, unless empty.
    #[prost(bytes = "bytes", tag = "6")]
    pub prev_value: Bytes,
    /// The index that the node must have, unless 0.
    #[prost(uint64, tag = "7")]
    pub prev_index: u64,
    /// Whether the node must exist, or must not.
    #[prost(bool, optional, tag = "8")]
    pub prev_exist: Option<bool>,
    /// In nanoseconds since 1970; 0 without a TTL.
    #[prost(int64, tag = "9")]
    pub expiration: i64,
    /// Whether a delete includes a directory's children.
    #[prost(bool, tag = "12")]
    pub recursive: bool,
    /// A SYNC removes the nodes whose expiration is not after this.
    #[prost(int64, tag = "15")]
    pub time: i64,
}

/// Whether a path of the v2 store holds data of clients: a key, a directory, a user or a role.
pub fn is_client_path(path: &[u8]) -> bool {
    ["/1/", "/2/users/", "/2/roles/"].iter().any(|prefix| path.starts_with(prefix.as_bytes()))
}

#[derive(Deserialize, Serialize)]
struct AttributesJson {
    #[serde(default)]
    name: String,
    #[serde(rename = "clientURLs", default)]
    client_urls: Option<Vec<String>>,
}

const METHODS: [&str; 7] = ["DELETE", "GET", "HEAD", "POST", "PUT", "QGET", "SYNC"];

/// Encodes a member's attributes for a cluster with members of version 3.4, which panic at a request that they do not
/// know.
pub fn encode(id: u64, set: &ClusterMemberAttrSetRequest) -> Bytes {
    let attributes = set.member_attributes.clone().unwrap_or_default();
    let json = AttributesJson { name: attributes.name, client_urls: Some(attributes.client_urls) };
    let request = V2Request {
        id,
        method: "PUT".to_owned(),
        path: format!("/0/members/{:x}/attributes", set.member_id).into(),
        value: serde_json::to_vec(&json).expect("strings always encode").into(),
        ..V2Request::default()
    };
    prost::Message::encode_to_vec(&request).into()
}

/// Encodes the cluster version as etcd 3.4 does.
pub fn encode_version(id: u64, set: &ClusterVersionSetRequest) -> Bytes {
    let (method, path) = ("PUT".to_owned(), Bytes::from_static(b"/0/version"));
    let request = V2Request { id, method, path, value: set.ver.clone().into(), ..V2Request::default() };
    prost::Message::encode_to_vec(&request).into()
}

/// Combines both forms of a request in one entry, for peers of unknown releases. etcd up to 3.6 applies the v2 form.
/// 3.7 skips that field, whereas its first releases panic at a bare v2 request.
pub fn combine(v2_request: &Bytes, entry: &[u8]) -> Bytes {
    let mut combined = Vec::new();
    prost::encoding::bytes::encode(FIELD_V2, v2_request, &mut combined);
    combined.extend_from_slice(entry);
    combined.into()
}

/// Decodes a v2 request. None if the bytes are not one, or if the attributes of a member are malformed.
pub(super) fn decode(data: &[u8]) -> Option<Request> {
    let request = <V2Request as prost::Message>::decode(data).ok()?;
    let path = String::from_utf8_lossy(&request.path);
    if !METHODS.contains(&request.method.as_str()) || !(path.is_empty() || path.starts_with('/')) {
        return None;
    }
    if ["POST", "PUT"].contains(&request.method.as_str()) && is_client_path(&request.path) {
        warn_about_write();
    }

    let member = || path.strip_prefix("/0/members/")?.strip_suffix("/attributes");
    let command = if request.method != "PUT" {
        None
    } else if path == "/0/version" {
        let ver = String::from_utf8(request.value.to_vec()).ok()?;
        Some(Command::ClusterVersionSet(ClusterVersionSetRequest { ver }))
    } else if let Some(id) = member() {
        let member_id = u64::from_str_radix(id, 16).ok()?;
        let json: AttributesJson = serde_json::from_slice(&request.value).ok()?;
        let client_urls = json.client_urls.unwrap_or_default();
        let attributes = Attributes { name: json.name, client_urls };
        let set = ClusterMemberAttrSetRequest { member_id, member_attributes: Some(attributes) };
        Some(Command::ClusterMemberAttrSet(set))
    } else {
        None
    };
    Some(Request { id: request.id, identity: Identity::default(), command })
}

/// Warns about the first write to the v2 store, and then about ever fewer.
fn warn_about_write() {
    static SEEN: AtomicU64 = AtomicU64::new(0);
    let seen = SEEN.fetch_add(1, Ordering::Relaxed);
    if seen == 0 || (seen >= 1 << 10 && seen.is_power_of_two()) {
        log::warn!(
            "the log has writes to etcd's v2 store, which only members of etcd 3.5 or older keep; stop their v2 \
             clients and run 'etcdctl copy-v2' before you replace those members, unless you have done so"
        );
    }
}

#[cfg(test)]
mod tests {
    use prost::Message;

    use super::*;
    use crate::apply::command::{self, BadRequest};

    /// Encodes a request as etcd does, with fields that are zero or empty.
    fn v2_entry(method: &str, path: &str, value: &str) -> Bytes {
        let bytes = |text: &str| Bytes::from(text.to_owned());
        let (method, default) = (method.into(), V2Request::default());
        let request = V2Request { id: 7, method, path: bytes(path), value: bytes(value), ..default };
        let mut bytes = request.encode_to_vec();
        for (tag, text) in [(0x1a, path), (0x22, value)] {
            if text.is_empty() {
                bytes.extend([tag, 0]);
            }
        }
        bytes.extend([0x28, 0, 0x32, 0, 0x38, 0, 0x48, 0]);
        bytes.into()
    }

    #[test]
    fn attributes_and_versions_decode_bare_and_wrapped() {
        let attributes = v2_entry(
            "PUT",
            "/0/members/8e9e05c52164694d/attributes",
            r#"{"name":"default","clientURLs":["http://localhost:2379"]}"#,
        );
        let version = v2_entry("PUT", "/0/version", "3.4.0");
        let wrapped = |bytes: &Bytes| {
            let mut out = vec![0x12, bytes.len() as u8];
            out.extend_from_slice(bytes);
            Bytes::from(out)
        };
        for bytes in [attributes.clone(), wrapped(&attributes)] {
            let Some(Command::ClusterMemberAttrSet(set)) = command::decode(bytes).unwrap().command else {
                panic!("attributes are not understood")
            };
            assert_eq!(set.member_id, 0x8e9e_05c5_2164_694d);
            assert_eq!(set.member_attributes.unwrap().client_urls, ["http://localhost:2379"]);
        }
        let set = Command::ClusterVersionSet(ClusterVersionSetRequest { ver: "3.4.0".into() });
        for bytes in [version.clone(), wrapped(&version)] {
            assert_eq!(
                command::decode(bytes),
                Ok(Request { id: 7, identity: Identity::default(), command: Some(set.clone()) })
            );
        }
    }

    #[test]
    fn attributes_are_encoded_as_in_etcd_3_4() {
        let attributes =
            Attributes { name: "m1".into(), client_urls: vec!["http://a:1".into(), "http://b:1".into()] };
        let set = ClusterMemberAttrSetRequest { member_id: 0x1f, member_attributes: Some(attributes) };
        let bytes = encode(7, &set);
        let request = <V2Request as Message>::decode(&*bytes).unwrap();
        assert_eq!((request.id, request.method.as_str()), (7, "PUT"));
        assert_eq!(request.path, "/0/members/1f/attributes");
        assert_eq!(request.value, r#"{"name":"m1","clientURLs":["http://a:1","http://b:1"]}"#);
        let command = Some(Command::ClusterMemberAttrSet(set));
        assert_eq!(command::decode(bytes), Ok(Request { id: 7, identity: Identity::default(), command }));
    }

    #[test]
    fn v2_writes_are_ignored_and_malformed_requests_fail() {
        for bytes in
            [v2_entry("SYNC", "", ""), v2_entry("PUT", "/1/key", "value"), v2_entry("DELETE", "/1/key", "")]
        {
            assert_eq!(
                command::decode(bytes),
                Ok(Request { id: 7, identity: Identity::default(), command: None })
            );
        }
        let (path, value) = (Bytes::from_static(b"/1/\xff"), Bytes::from_static(b"\xff"));
        let binary = V2Request { method: "PUT".into(), path, value, ..V2Request::default() };
        assert_eq!(command::decode(binary.encode_to_vec().into()).unwrap().command, None);

        let malformed = v2_entry("PUT", "/0/members/xyz/attributes", "{}");
        assert!(matches!(command::decode(malformed), Err(BadRequest::Malformed(_))));
        assert!(command::decode(v2_entry("PATCH", "/1/key", "")).is_err());
    }
}
