//! `--identity`, and snapshots in the age format.
//!
//! A snapshot is read in random order, so it is first decrypted into an unnamed file. No command sees any of its
//! content before all of it has been authenticated.

use std::fs::File;
use std::io::{self, Read};
use std::path::Path;

use trilith_backup::{DecryptError, Identities, is_encrypted};
use trilith_gocompat::pflag::{Flag, FlagSet, Kind, flag};

use super::files::path_error;
use super::unnamed;
use crate::exit::Failure;
use crate::terminal::progress_bar;

pub(crate) const IDENTITY_FLAG: Flag =
    flag("identity", Kind::List, "", "file with a secret age key, for encrypted snapshots and backups");

/// Keeps a mistaken argument, such as the snapshot itself, out of the memory.
const IDENTITY_FILE_BYTES_MAX: u64 = 1 << 20;
/// Enough to recognise an encrypted file.
const SIGNATURE_BYTES: u64 = 64;
const COPY_BYTES: u64 = 1 << 20;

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

/// If `path` is an encrypted file, decrypts it, and lets this process's commands find the content at that path. Any
/// other path is left to the command, with its errors.
pub(crate) fn decrypt(path: &Path, identities: &Identities) -> Result<(), Failure> {
    if !path.is_file() || !read_start(path, SIGNATURE_BYTES).is_ok_and(|start| is_encrypted(&start)) {
        return Ok(());
    }
    let unread = |error: io::Error| match DecryptError::of(&error) {
        Some(cause) => Failure::error(format_args!("{} cannot be decrypted: {cause}", path.display())),
        None => path_error("read", path, &error),
    };
    let unwritten = |error| {
        Failure::error(format_args!("cannot store the decrypted snapshot: {error}; TMPDIR needs room for it"))
    };

    let mut content = File::open(path).and_then(|file| identities.decrypt(file)).map_err(unread)?;
    let (copy, mut block, mut offset) = (unnamed::create().map_err(Failure::error)?, Vec::new(), 0);
    let bar = progress_bar(path.metadata().map_or(0, |found| found.len()));
    while content.by_ref().take(COPY_BYTES).read_to_end(&mut block).map_err(unread)? > 0 {
        copy.write_all_at(&block, offset).map_err(unwritten)?;
        offset += block.len() as u64;
        block.clear();
        bar.set_position(offset);
    }
    bar.finish_and_clear();

    unnamed::substitute(path, copy);
    Ok(())
}
