//! Writes a restored state as a snapshot, or passes that snapshot on to `snapshot restore`.

use std::path::{Path, PathBuf};

use trilith_engine::Root;
use trilith_engine::bolt::Import;
use trilith_gocompat::pflag::FlagSet;

use crate::exit::Failure;
use crate::utl::destination::{Destination, check_bump};
use crate::utl::files::{import_options, read_store, save_root_as_bolt};
use crate::utl::restore::{self, create_store};
use crate::utl::snapshot::Accept;
use crate::utl::trial::Verified;

const DATA_DIR_FLAGS: [&str; 6] = [
    "data-dir",
    "wal-dir",
    "name",
    "initial-cluster",
    "initial-cluster-token",
    "initial-advertise-peer-urls",
];

pub(super) enum Output {
    Snapshot(PathBuf),
    DataDir,
}

impl Output {
    /// Checks the flags and the destination, so that a mistake shows before the long replay.
    pub(super) fn new(flags: &FlagSet) -> Result<Output, Failure> {
        if flags.bool("bump-from-highest") && flags.int("bump-revision") == 0 {
            return Err(Failure::bad_args(
                "--bump-from-highest needs --mark-compacted and a --bump-revision, such as 1000000000",
            ));
        }
        if !flags.changed("snapshot") {
            return Destination::new(flags).map(|_| Output::DataDir);
        }
        check_bump(flags)?;
        if let Some(flag) = DATA_DIR_FLAGS.iter().find(|flag| flags.changed(flag)) {
            return Err(Failure::bad_args(format_args!(
                "--snapshot creates no data directory; omit it or --{flag}"
            )));
        }
        let path = PathBuf::from(flags.string("snapshot"));
        if path.symlink_metadata().is_ok() || path.file_name().is_none() || !path.with_file_name(".").is_dir()
        {
            return Err(Failure::error(format_args!(
                "--snapshot {path:?} must be a new file in an existing directory"
            )));
        }
        Ok(Output::Snapshot(path))
    }

    /// Returns what the output holds. That differs from `root` only by `bump` revisions.
    pub(super) fn write(
        &self,
        root: Root,
        flags: &FlagSet,
        bump: u64,
        scratch: &Path,
    ) -> Result<Verified, Failure> {
        let (state, bumps) = (Verified::of(root.view())?, bump > 0);
        let (snapshot, bumped) = (scratch.with_extension("snapshot"), scratch.with_extension("bumped"));

        match self {
            Output::Snapshot(path) if !bumps => save_root_as_bolt(root, path).map(|()| state),
            Output::Snapshot(path) => {
                save_root_as_bolt(root, &snapshot)?;
                create_store(
                    &snapshot,
                    Accept::Verified,
                    &Import { bump_revision: bump, ..import_options(&bumped) },
                )?;
                let store = read_store(&bumped)?;
                save_root_as_bolt(store.reader().root(), path)?;
                Ok(Verified::of(store.view())?)
            }
            Output::DataDir => {
                save_root_as_bolt(root, &snapshot)?;
                let mut written = state;
                restore::create_member(&snapshot, Accept::Verified, flags, bump, |staged| {
                    written = Verified::of(read_store(staged)?.view())?;
                    if !bumps && written != state {
                        return Err(Failure::error(format_args!(
                            "the new store has {written} instead of {state}"
                        )));
                    }
                    Ok(())
                })?;
                Ok(written)
            }
        }
    }
}
