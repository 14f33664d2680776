//! The record of a node: a line of JSON, and then the node's value.
//!
//! A v3 client may have written any other bytes to a record's key. They count as the value of a file.

use std::time::{SystemTime, UNIX_EPOCH};

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use trilith_proto::mvccpb::KeyValue;

use crate::path::Path;

pub(crate) const MICROS_PER_SECOND: u64 = 1_000_000;
/// A longer first line is not a header.
const HEADER_BYTES_MAX: usize = 512;

/// The wall clock, in microseconds since 1970. It ends a TTL only at a leader that has not seen it begin.
pub(crate) fn now() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_micros() as u64)
}

/// The actions of the v2 API.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) enum Action {
    Get,
    Set,
    Create,
    Update,
    CompareAndSwap,
    Delete,
    CompareAndDelete,
    Expire,
}

impl Action {
    pub(crate) fn removes(self) -> bool {
        matches!(self, Action::Delete | Action::CompareAndDelete | Action::Expire)
    }
}

/// What v3 does not know about a write.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Header {
    /// None for a directory that was created on the way to another node.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) action: Option<Action>,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) dir: bool,
    /// The write wakes no watcher.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) refresh: bool,
    /// The node's `createdIndex`, unless this write has created it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) created: Option<i64>,
    /// In seconds, from `time` on.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) ttl: Option<u64>,
    /// The time of the write, as from [`now`].
    pub(crate) time: u64,
}

impl Header {
    /// The record with this header.
    pub(crate) fn encode(&self, value: &[u8]) -> Bytes {
        let mut record = serde_json::to_vec(self).expect("numbers and names always encode");
        record.push(b'\n');
        record.extend_from_slice(value);
        record.into()
    }

    /// Splits a record into its header and its value.
    pub(crate) fn decode(record: &Bytes) -> Option<(Header, Bytes)> {
        let len = record.iter().take(HEADER_BYTES_MAX).position(|byte| *byte == b'\n')?;
        let line = Some(&record[..len]).filter(|line| line.starts_with(b"{"))?;
        Some((serde_json::from_slice(line).ok()?, record.slice(len + 1..)))
    }
}

/// A file or a directory.
#[derive(Debug, Clone)]
pub(crate) struct Node {
    pub(crate) path: Path,
    pub(crate) header: Header,
    pub(crate) value: Bytes,
    /// The revision at which the record's key was created; 0 without a record.
    pub(crate) create_revision: i64,
    pub(crate) mod_revision: i64,
    pub(crate) lease: i64,
}

impl Node {
    pub(crate) fn decode(path: Path, kv: &KeyValue) -> Node {
        let foreign = || (Header { action: Some(Action::Set), ..Header::default() }, kv.value.clone());
        let (header, value) = Header::decode(&kv.value).unwrap_or_else(foreign);
        let KeyValue { create_revision, mod_revision, lease, .. } = *kv;
        Node { path, header, value, create_revision, mod_revision, lease }
    }

    /// A directory without a record: the root, or one that exists only through the nodes below it. The user who wrote
    /// those had no permission to create it.
    pub(crate) fn implicit(path: Path, index: i64) -> Node {
        let header = Header { dir: true, ..Header::default() };
        Node { path, header, value: Bytes::new(), create_revision: 0, mod_revision: index, lease: 0 }
    }

    pub(crate) fn has_record(&self) -> bool {
        self.create_revision != 0
    }

    pub(crate) fn is_directory(&self) -> bool {
        self.header.dir
    }

    pub(crate) fn created_index(&self) -> i64 {
        self.header.created.unwrap_or(self.mod_revision)
    }

    /// As in etcd, that of a directory never changes.
    pub(crate) fn modified_index(&self) -> i64 {
        if self.is_directory() { self.created_index() } else { self.mod_revision }
    }

    /// The end of the node's TTL. A record that was copied without its lease has none.
    pub(crate) fn expiration(&self) -> Option<u64> {
        let ttl = self.header.ttl.filter(|_| self.lease != 0)?;
        Some(self.header.time.saturating_add(ttl.saturating_mul(MICROS_PER_SECOND)))
    }

    /// The lease that this layer has granted for this record alone. A v3 client's lease may hold other keys.
    pub(crate) fn own_lease(&self) -> Option<i64> {
        self.expiration().map(|_| self.lease)
    }
}

/// The digits of the names that POST chooses.
const NAME_DIGITS: usize = 20;

/// A name for POST. The directory key of its parent has the latest one as its value.
pub(crate) fn numbered_name(number: i64) -> String {
    format!("{number:0NAME_DIGITS$}")
}

/// The inverse of [`numbered_name`].
pub(crate) fn number_of(name: &[u8]) -> Option<i64> {
    let is_name = name.len() == NAME_DIGITS && name.iter().all(u8::is_ascii_digit);
    str::from_utf8(name).ok().filter(|_| is_name)?.parse().ok()
}
