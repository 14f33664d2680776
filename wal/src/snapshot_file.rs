//! Encodes and decodes etcd's `.snap` files, which hold a raft snapshot and its CRC-32C.
//!
//! A file's name consists of the snapshot's term and index, and matches a snapshot marker in the log.

use std::path::Path;

use prost::Message;
use trilith_proto::{raftpb, snappb};

/// The file name of a snapshot.
pub fn name(term: u64, index: u64) -> String {
    format!("{term:016x}-{index:016x}.snap")
}

/// Parses (term, index) from a snapshot's file name. Returns None for other files.
pub fn parse_name(path: &Path) -> Option<(u64, u64)> {
    let (term, index) = path.file_name()?.to_str()?.strip_suffix(".snap")?.split_once('-')?;
    Some((u64::from_str_radix(term, 16).ok()?, u64::from_str_radix(index, 16).ok()?))
}

/// Encodes the contents of a snapshot file.
pub fn encode(snapshot: &raftpb::Snapshot) -> Vec<u8> {
    let data = snapshot.encode_to_vec();
    snappb::Snapshot { crc: Some(crc32c::crc32c(&data)), data: Some(data.into()) }.encode_to_vec()
}

/// Decodes a snapshot file. The error describes the damage.
pub fn decode(bytes: &[u8]) -> Result<raftpb::Snapshot, String> {
    let frame = snappb::Snapshot::decode(bytes).map_err(|error| error.to_string())?;
    if crc32c::crc32c(frame.data()) != frame.crc() {
        return Err("its checksum is wrong".to_owned());
    }
    raftpb::Snapshot::decode(frame.data()).map_err(|error| error.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_round_trips_and_every_flipped_byte_is_detected() {
        let metadata = raftpb::SnapshotMetadata { index: Some(300), term: Some(7), ..Default::default() };
        let snapshot = raftpb::Snapshot { data: Some("members".into()), metadata: Some(metadata) };
        let bytes = encode(&snapshot);
        assert_eq!(decode(&bytes), Ok(snapshot));
        for at in 0..bytes.len() {
            let mut changed = bytes.clone();
            changed[at] ^= 1;
            assert!(decode(&changed).is_err(), "byte {at}");
        }
        assert_eq!(name(7, 300), "0000000000000007-000000000000012c.snap");
        assert_eq!(parse_name(Path::new("snap/0000000000000007-000000000000012c.snap")), Some((7, 300)));
        for other in ["db", "000000000000012c.snap.db", "db.snap"] {
            assert_eq!(parse_name(Path::new(other)), None);
        }
    }
}
