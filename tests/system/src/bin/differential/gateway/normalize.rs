//! Removes values that belong to each server from JSON answers.

use serde_json::{Map, Value};

/// Fields whose values belong to each server. Only their presence is compared here. Where the values must be equal,
/// the comparison over gRPC checks them.
const SERVER_SPECIFIC_FIELDS: [&str; 16] = [
    "TTL",
    "blob",
    "cluster_id",
    "dbSize",
    "dbSizeInUse",
    "dbSizeQuota",
    "hash",
    "leader",
    "member_id",
    "peerURLs",
    "clientURLs",
    "raftAppliedIndex",
    "raftIndex",
    "raftTerm",
    "raft_term",
    "token",
];

/// Replaces all values that may differ between two correct servers.
pub(super) fn normalize(value: &mut Value) {
    match value {
        Value::Object(members) => object(members),
        Value::Array(items) => items.iter_mut().for_each(normalize),
        // Errors of protobuf contain a normal or a non-breaking space: each build of etcd chooses one at random.
        Value::String(text) if text.contains("proto:\u{a0}") => {
            *text = text.replace("proto:\u{a0}", "proto: ")
        }
        _ => {}
    }
}

fn object(members: &mut Map<String, Value>) {
    // A new store has no version yet. The number of chunks in a snapshot belongs to each server.
    members.shift_remove("storageVersion");
    if members.contains_key("blob") {
        members.shift_remove("version");
        members.shift_remove("remaining_bytes");
    }
    // In a status, the servers may report different patch releases.
    if members.contains_key("dbSize")
        && let Some(Value::String(version)) = members.get_mut("version")
    {
        version.truncate(version.rfind('.').unwrap_or(version.len()));
    }
    let is_member = members.contains_key("peerURLs");
    for (name, value) in members.iter_mut() {
        // In elections, `leader` is an object. A negative number means that something does not exist.
        let has_meaning = value.is_object() || value.as_str().is_some_and(|text| text.starts_with('-'));
        if SERVER_SPECIFIC_FIELDS.contains(&name.as_str()) && !has_meaning || is_member && name == "ID" {
            *value = "own".into();
            continue;
        }
        normalize(value);
        // The keys of a lease have no defined order, and leases are ordered by the time left.
        if let ("keys" | "leases", Value::Array(items)) = (name.as_str(), value) {
            items.sort_by_key(Value::to_string);
        }
    }
}
