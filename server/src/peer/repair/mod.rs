//! The requests with which a damaged member fetches data from its peers. etcd answers all of them with 404.
//!
//! A running member repairs pages with `POST /raft/repair`. A member that cannot start repairs its data directory with
//! these requests:
//!
//! | `POST /raft/rescue/` | response |
//! | --- | --- |
//! | `barrier` | the index of a new committed entry |
//! | `entries?after=INDEX` | some committed entries |
//! | `store` | the database of a snapshot, with its position in a header |
//!
//! # Resuming a store
//!
//! A member that can resume sends the offset header with its request, at first with 0. A peer that can resume returns
//! that header. After an interruption, the member sends the length and checksum of its bytes, and the position that it
//! was given. The peer sends the rest of the same export, or refuses.
//!
//! An older peer ignores these headers and sends a whole store. Its response lacks the offset header, so the member
//! begins a new file. An older member sends no offset, so the peer keeps nothing for it.

pub(super) mod running;
mod startup_client;
pub(super) mod startup_server;

use std::str::FromStr;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use http::HeaderMap;
use prost::Message;
use trilith_proto::raftpb::SnapshotMetadata;

pub(crate) use self::startup_client::StartupRepairClient;

pub(super) const RUNNING_PATH: &str = "/raft/repair";
pub(super) const STARTUP_PATH_PREFIX: &str = "/raft/rescue/";
/// The position of a store: a raftpb.SnapshotMetadata in base64.
const POSITION_HEADER: &str = "x-trilith-snapshot";
/// The CRC-32C of the bytes before the requested offset, in decimal.
const CRC_HEADER: &str = "x-trilith-snapshot-crc";
/// The version of the images that the requesting member accepts.
const IMAGE_HEADER: &str = "x-trilith-image-version";

fn encode_position(position: &SnapshotMetadata) -> String {
    BASE64_STANDARD.encode(position.encode_to_vec())
}

fn position_in(headers: &HeaderMap) -> Option<SnapshotMetadata> {
    let bytes = BASE64_STANDARD.decode(headers.get(POSITION_HEADER)?).ok()?;
    SnapshotMetadata::decode(&*bytes).ok()
}

pub(super) fn number_in<N: FromStr>(headers: &HeaderMap, name: &str) -> Option<N> {
    headers.get(name)?.to_str().ok()?.parse().ok()
}
