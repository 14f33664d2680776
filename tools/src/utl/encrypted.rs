//! `--identity`: the keys for snapshots and backups in the age format.

use std::fs::File;
use std::io::{self, Read};
use std::path::Path;

use trilith_backup::Identities;
use trilith_gocompat::pflag::{Flag, FlagSet, Kind, flag};

use crate::exit::Failure;

pub(crate) const IDENTITY_FLAG: Flag =
    flag("identity", Kind::List, "", "file with a secret age key, for encrypted snapshots and backups");

/// Keeps a mistaken argument, such as the snapshot itself, out of the memory.
const IDENTITY_FILE_BYTES_MAX: u64 = 1 << 20;

/// Reads the files in `--identity`. They may be pipes, so a command calls this once.
pub(crate) fn identities(flags: &FlagSet) -> Result<Identities, Failure> {
    let mut identities = Identities::default();
    for name in flags.list("identity") {
        if name.to_ascii_uppercase().contains("AGE-SECRET-KEY-") {
            return Err(Failure::bad_args("--identity takes the name of a file, not the key itself"));
        }
        let unusable = |cause| Failure::bad_args(format_args!("cannot use --identity {name}: {cause}"));
        let content = read_start(name.as_ref(), IDENTITY_FILE_BYTES_MAX);
        identities.add(&content.map_err(|error| unusable(error.to_string()))?).map_err(unusable)?;
    }
    Ok(identities)
}

fn read_start(path: &Path, bytes: u64) -> io::Result<Vec<u8>> {
    let mut start = Vec::new();
    File::open(path)?.take(bytes).read_to_end(&mut start)?;
    Ok(start)
}
