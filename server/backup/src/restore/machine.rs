//! A member's state machine without the member: a temporary store, to which the member's own code applies entries.
//!
//! Checkpoints and compactions run between entries, so memory and disk space are bounded as in a member.

use std::path::Path;
use std::sync::Mutex;
use std::time::Duration;

use trilith_disk::{Disk, Open};
use trilith_engine::bolt::{BoltError, BoltFile, Import, announced_bytes, import};
use trilith_engine::{Maintenance, Options, Root, Store, StoreError, TreeId};
use trilith_rpc::runtime::Inline;
use trilith_state::apply::alarm::Alarms;
use trilith_state::apply::auth::Auth;
use trilith_state::apply::command::{self, Command, Request};
use trilith_state::apply::quota::Quota;
use trilith_state::apply::range::Budget;
use trilith_state::apply::write::Write;
use trilith_state::apply::{self, Applied, ApplyError, Context};
use trilith_state::auth::Logins;
use trilith_state::lease::Lessor;
use trilith_telemetry::metrics::Metrics;

use super::error::RestoreError;
use crate::error::PieceError;
use crate::name::BaseName;
use crate::piece::{Base, Entry, Settings};

/// An entry with more work runs on a fork of the store, which bounds its memory.
const LONG_ENTRY_BYTES: usize = 4 << 20;

/// The stages in which a base becomes a store.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum BaseStage {
    /// Its snapshot is downloaded and decompressed into a temporary file.
    Download,
    /// That file is imported.
    Import,
}

/// Where and how a base is loaded.
pub(super) struct Scratch<'a> {
    pub(super) options: &'a Options,
    pub(super) cores: usize,
    pub(super) progress: &'a dyn Fn(BaseStage, u64, u64),
}

/// The temporary store, and the state that applying an entry needs beside it.
pub(super) struct Machine {
    pub(super) store: Store,
    /// The settings with which `lessor` was loaded.
    settings: Option<Settings>,
    lessor: Mutex<Lessor>,
    alarms: Alarms,
    pub(super) auth: Auth,
    logins: Logins,
    metrics: Metrics,
}

impl Machine {
    /// Replaces the store at `scratch` with the content of a base.
    pub(super) fn load(name: &BaseName, base: Base, scratch: &Scratch<'_>) -> Result<Machine, RestoreError> {
        let Scratch { options: scratch, cores, progress } = *scratch;
        let from = scratch.path.with_extension("base");
        let options = Import {
            memory: scratch.cache_bytes,
            compress: scratch.compress,
            cores,
            ..Import::new(scratch.disk.clone(), scratch.path.clone())
        };

        remove(&*scratch.disk, &options.to)?;
        let machine = download(base, &*scratch.disk, &from, progress).and_then(|()| {
            let opened = BoltFile::open(&*scratch.disk, &from)
                .and_then(|file| {
                    // The import plans its dictionaries before it reports anything.
                    progress(BaseStage::Import, 0, file.size());
                    import(&file, &options, &mut |done, total| progress(BaseStage::Import, done, total))
                })
                .and_then(|_| Ok(Machine::of(Store::open(scratch.clone())?)?));
            opened.map_err(|error| match error {
                BoltError::Io { .. } | BoltError::Store(StoreError::Io { .. }) => error.into(),
                _ => PieceError::damaged(name, error).into(),
            })
        });
        remove(&*scratch.disk, &from)?;
        machine
    }

    pub(super) fn of(mut store: Store) -> Result<Machine, StoreError> {
        store.maintain(Maintenance::Minimal)?;
        Ok(Machine {
            settings: None,
            lessor: Mutex::new(Lessor::new(0)),
            alarms: Alarms::restore(store.view())?,
            auth: Auth::restore(&mut store)?,
            logins: Logins::new(Default::default(), &Inline),
            metrics: Metrics::new(command::KINDS),
            store,
        })
    }

    /// Returns false if the entry's request was refused.
    pub(super) fn apply(&mut self, entry: Entry, settings: Settings) -> Result<bool, ApplyError> {
        assert_eq!(entry.index, self.store.applied().0 + 1, "a replay applies every entry once, in order");

        if self.settings != Some(settings) {
            let mut lessor = Lessor::new(settings.min_lease_ttl);
            apply::restore_leases(&self.store, &mut lessor)?;
            (self.lessor, self.settings) = (Mutex::new(lessor), Some(settings));
        }

        let mut is_accepted = true;
        if !entry.data.is_empty()
            && let Request { identity, command: Some(command), .. } = command::decode(entry.data)?
        {
            let compacts = matches!(command, Command::Compaction(_));
            let mut context = Context {
                header: Default::default(),
                now: Duration::ZERO,
                index: entry.index,
                identity,
                needs_response: false,
                lessor: &self.lessor,
                alarms: &mut self.alarms,
                auth: &mut self.auth,
                logins: &self.logins,
                // The quota acts only through the alarm, which has its own entry.
                quota: Quota::new(-1),
                persist_lease_checkpoints: settings.persist_lease_checkpoints,
                metrics: &self.metrics,
                changes: &mut Vec::new(),
                work: Budget::of(LONG_ENTRY_BYTES),
            };

            let applied = match apply::apply(&mut self.store, command, &mut context)? {
                Applied::Long(write) => self.apply_long(*write)?,
                applied => applied,
            };
            is_accepted = !matches!(applied, Applied::Done(Err(_)));
            if compacts {
                self.store.maintain(Maintenance::Minimal)?;
            }
        }

        self.store.set_applied(entry.index, entry.term);
        self.store.checkpoint_if_due()?;
        Ok(is_accepted)
    }

    fn apply_long(&mut self, write: Write) -> Result<Applied, ApplyError> {
        let mut fork = self.store.fork(usize::MAX).expect("no checkpoint is running, and none has failed");
        let written = write.run(fork.store())?;
        self.store.merge(fork);
        Ok(written.finish(&self.lessor, &self.metrics))
    }

    /// The current state without its alarms: they concern the disks of the old members, and would stop the new
    /// cluster. Later entries still see the alarms, which are also kept in memory.
    pub(super) fn root(&mut self) -> Result<Root, StoreError> {
        self.store.clear(TreeId::Alarm)?;
        self.store.publish();
        Ok(self.store.reader().root())
    }
}

fn download(
    mut base: Base,
    disk: &dyn Disk,
    path: &Path,
    progress: &dyn Fn(BaseStage, u64, u64),
) -> Result<(), RestoreError> {
    let failed = |source| BoltError::Io { path: path.to_owned(), action: "write", source };
    remove(disk, path)?;
    let file = disk.open(path, Open::OpenOrCreate).map_err(failed)?;
    let mut offset = 0;
    let mut total = 0;
    while let Some(block) = base.next_block()? {
        if offset == 0 {
            total = announced_bytes(&block).unwrap_or(0);
        }
        file.write_all_at(&block, offset).map_err(failed)?;
        offset += block.len() as u64;
        progress(BaseStage::Download, offset, total);
    }
    Ok(())
}

fn remove(disk: &dyn Disk, path: &Path) -> Result<(), BoltError> {
    let removed = if disk.exists(path) { disk.remove(path) } else { Ok(()) };
    removed.map_err(|source| BoltError::Io { path: path.to_owned(), action: "remove", source })
}
