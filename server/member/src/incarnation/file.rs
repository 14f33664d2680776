//! `member/snap/db.history`: a member's [`Identity`] as a line of JSON, after its CRC-32C.
//!
//! The file lies beside the store, so it outlasts a repair, and a time in which etcd runs on the directory. Failures
//! are only logged: a member must start on a full disk, and its peers know all that the file holds.

use std::io;
use std::path::PathBuf;

use trilith_disk::Open;

use super::identity::Identity;
use crate::config::Config;
use crate::start::history::IDENTITY_FILE_NAME;

/// A longer file was not written by a member, and is not read to its end.
const FILE_BYTES_MAX: u64 = 16 << 10;

fn path(config: &Config) -> PathBuf {
    config.snap_dir().join(IDENTITY_FILE_NAME)
}

/// Returns None if the file is missing or damaged.
pub(super) fn load(config: &Config) -> Option<Identity> {
    let path = path(config);
    let read = || {
        let file = config.disk.open(&path, Open::ReadOnly)?;
        let mut bytes = vec![0; file.len()?.min(FILE_BYTES_MAX) as usize];
        file.read_exact_at(&mut bytes, 0)?;
        decode(&bytes).ok_or_else(|| io::Error::other("the file is damaged"))
    };
    match read() {
        Ok(identity) => Some(identity),
        Err(error) if error.kind() == io::ErrorKind::NotFound => None,
        Err(error) => {
            log::warn!(error:%, path:% = path.display(); "cannot read the cluster's identity; learning it again");
            None
        }
    }
}

fn decode(bytes: &[u8]) -> Option<Identity> {
    let (crc, json) = str::from_utf8(bytes).ok()?.trim_end().split_once(' ')?;
    let is_intact = u32::from_str_radix(crc, 16) == Ok(crc32c::crc32c(json.as_bytes()));
    serde_json::from_str(json).ok().filter(|_| is_intact)
}

/// Replaces the file atomically and durably.
pub(super) fn save(config: &Config, identity: &Identity) {
    let json = serde_json::to_string(identity).expect("numbers always encode");
    let line = format!("{:08x} {json}\n", crc32c::crc32c(json.as_bytes()));
    let (disk, path) = (&config.disk, path(config));
    let staged = path.with_extension("history.new");
    let write = || {
        let file = disk.open(&staged, Open::OpenOrCreate)?;
        file.set_len(0)?;
        file.write_all_at(line.as_bytes(), 0)?;
        file.sync_data()?;
        disk.rename(&staged, &path)?;
        disk.sync_dir(&config.snap_dir())
    };
    if let Err(error) = write() {
        log::warn!(error:%, path:% = path.display(); "cannot record the cluster's identity");
    }
}
