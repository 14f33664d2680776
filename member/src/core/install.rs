//! A snapshot from the leader takes the store's place.
//!
//! The transport has stored the leader's database as `INDEX.snap.db`. A thread that may block makes a store of it beside
//! the one in use, whole and durable; only then raft hears of the snapshot, and the sender that it has arrived: an etcd
//! that leads keeps the entries after it for 30 more seconds. When raft takes it, its mark goes into the log,
//! and when that is durable the new store gets the name of the old one. So a stop at any point leaves the old store
//! with a log that fits, or the mark and a new store that only has to be renamed, which the next start does.
//!
//! Meanwhile the member goes on: it votes, and serves what it has. Entries that do not fit its log are not shown to raft,
//! which would ask for another snapshot. All that touches a disk is a job on another thread; the core waits for none, and
//! applies nothing between the mark and the new store.
//!
//! Must never replace a store by one that its log has not the mark of.

use std::fmt;
use std::path::{Path, PathBuf};

use tokio::sync::oneshot;
use trilith_disk::Disk;
use trilith_engine::bolt::{Import, import};
use trilith_engine::{Store, StoreError};
use trilith_proto::raftpb;
use trilith_raft::RaftError;
use trilith_wal::Replay;

use super::Core;
use crate::apply::alarm::Alarms;
use crate::apply::auth::Auth;
use crate::apply::{members, restore_leases};
use crate::config::Config;
use crate::error::Fatal;
use crate::status::{self, Status};

/// The new store, until it takes the place of the old one.
const NEW: &str = "db.snap";
/// What the transport stores ends with this.
pub const STORED: &str = ".snap.db";

/// A MsgSnap whose database is stored.
#[derive(Debug)]
pub(crate) struct Received {
    pub(crate) message: raftpb::Message,
    /// Told when a store is made of it, or why none is.
    pub(crate) answer: oneshot::Sender<Result<(), Status>>,
}

/// How far a snapshot is.
#[derive(Debug, Default)]
pub(crate) enum Installing {
    #[default]
    Idle,
    /// Its database is stored.
    Stored(Box<Received>),
    /// A store is being made of it.
    Making(Box<Received>),
    /// Whole and durable; raft has not taken it yet.
    Made(Box<raftpb::Message>),
    /// Raft has taken it, and its mark is on its way into the log.
    Taken,
    /// The mark of this entry is durable: the store may get the name of the old one.
    Marked(u64),
    /// It is getting it.
    Renaming(u64),
    /// It has got it and is open, or neither.
    Renamed(u64, Result<Box<Store>, String>),
    /// It is in use; this is the old one.
    Left(Box<Store>),
}

/// A part of an installation, to be run on a thread that may block. What comes of it goes to `Core::install_made`.
#[derive(Debug)]
pub struct InstallJob {
    config: Config,
    part: Part,
}

#[derive(Debug)]
enum Part {
    Make(raftpb::SnapshotMetadata),
    Rename,
    Free(Box<Store>),
}

/// What came of a job.
pub struct Installed(Option<Box<Store>>);

impl fmt::Debug for Installed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(if self.0.is_some() { "in place" } else { "done" })
    }
}

/// The file that the transport stores for a snapshot of that index.
pub fn stored_snapshot(snap_dir: &Path, index: u64) -> PathBuf {
    snap_dir.join(format!("{index:016x}{STORED}"))
}

fn metadata(message: &raftpb::Message) -> raftpb::SnapshotMetadata {
    message.snapshot.clone().and_then(|snapshot| snapshot.metadata).unwrap_or_default()
}

impl InstallJob {
    /// Whether others have to be spared: the member serves clients meanwhile.
    pub fn gives_way(&self) -> bool {
        self.config.spares_disk
    }

    /// Whether it is the long part: a store is made of the snapshot.
    pub fn makes_store(&self) -> bool {
        matches!(self.part, Part::Make(_))
    }

    /// Does it; the error says why not.
    pub fn run(self) -> Result<Installed, String> {
        let dir = self.config.snap_dir();
        let (new, path) = (dir.join(NEW), self.config.store_path());
        match self.part {
            Part::Make(metadata) => {
                let (disk, from) = (self.config.bulk_disk(), stored_snapshot(&dir, metadata.index()));
                let made = make(&self.config, from.clone(), &new, &metadata);
                if made.is_err() {
                    // The error tells more than a file that cannot be removed.
                    let _ = remove(disk.as_ref(), &new);
                }
                forget(disk.as_ref(), &from);
                made.map(|()| Installed(None))
            }
            Part::Rename => {
                trilith_failpoint::hit("applyBeforeOpenSnapshot");
                rename(&self.config, &new, &path).map_err(|error| error.to_string())?;
                let store = Store::open(crate::start::boot::store_options(&self.config, &path));
                let store = store.map_err(|error| error.to_string())?;
                if self.config.lock_memory
                    && let Err(error) = store.lock_in_memory()
                {
                    log::warn!(error:%; "the store of a snapshot is not locked in memory");
                }
                trilith_failpoint::hit("applyAfterOpenSnapshot");
                Ok(Installed(Some(Box::new(store))))
            }
            // It may hold a lot of memory.
            Part::Free(store) => {
                drop(store);
                Ok(Installed(None))
            }
        }
    }
}

/// Makes a store of the database that is stored at `from`.
fn make(
    config: &Config,
    from: PathBuf,
    to: &Path,
    metadata: &raftpb::SnapshotMetadata,
) -> Result<(), String> {
    remove(config.disk.as_ref(), to).map_err(|error| format!("{}: {error}", to.display()))?;
    let options = Import {
        disk: config.bulk_disk(),
        from,
        to: to.to_owned(),
        skip_hash_check: true,
        bump_revision: 0,
        memory: config.memory_budget / 4,
    };
    let imported = import(&options, &mut |_, _| {}).map_err(|error| error.to_string())?;
    let (index, applied) = (metadata.index(), imported.applied.0);
    if applied != index {
        return Err(format!("the database is of entry {applied}, the snapshot of entry {index}"));
    }
    complete_state(config, to, metadata).map_err(|error| error.to_string())
}

/// What the database need not have. Both checkpoints of the new store are whole then.
fn complete_state(config: &Config, to: &Path, metadata: &raftpb::SnapshotMetadata) -> Result<(), StoreError> {
    let mut store = Store::open(crate::start::boot::store_options(config, to))?;
    members::put_conf_state(&mut store, &metadata.conf_state.clone().unwrap_or_default())?;
    if trilith_failpoint::bug("bugHalfSnapshot") {
        let last = store.view().last(trilith_engine::TreeId::Key)?.key().map(<[u8]>::to_vec);
        store.remove(trilith_engine::TreeId::Key, &last.unwrap_or_default())?;
    }
    store.set_applied(metadata.index(), metadata.term());
    store.publish();
    let job = store.begin_checkpoint().expect("no other checkpoint is running, and none has failed");
    store.finish_checkpoint(job.run()?).map(|_| ())
}

fn remove(disk: &dyn Disk, path: &Path) -> std::io::Result<()> {
    if disk.exists(path) { disk.remove(path) } else { Ok(()) }
}

/// A file that stays does no harm but to the disk's room; the next start looks again.
fn forget(disk: &dyn Disk, path: &Path) {
    if let Err(error) = remove(disk, path) {
        log::warn!(error:%, path:% = path.display(); "failed to remove a snapshot's file; the next start removes it");
    }
}

fn rename(config: &Config, from: &Path, to: &Path) -> Result<(), Fatal> {
    let renamed = config.disk.rename(from, to);
    let synced = renamed.and_then(|()| config.disk.sync_dir(&config.snap_dir()));
    synced.map_err(|error| Fatal::Boot(format!("{}: {error}", from.display())))
}

/// At the start: a new store takes the old one's place if the log has its mark, and goes otherwise, like all that was
/// stored. The store to go on with.
pub(crate) fn complete(config: &Config, store: Store, replay: Option<&Replay>) -> Result<Store, Fatal> {
    let disk = config.disk.as_ref();
    let (dir, path) = (config.snap_dir(), config.store_path());
    let new = dir.join(NEW);
    let failed = |error: std::io::Error| Fatal::Boot(format!("{}: {error}", dir.display()));
    let marks = replay.map_or(&[][..], |replay| &replay.snapshots);
    let applied = store.applied().0;
    let mut store = store;
    if disk.exists(&new) {
        let offered =
            Store::open(crate::start::boot::store_options(config, &new)).map(|store| store.applied());
        let is_marked = |(index, term): &(u64, u64)| {
            marks.iter().any(|mark| (mark.index, mark.term) == (Some(*index), Some(*term)))
        };
        match offered {
            Ok(offered) if offered.0 > applied && is_marked(&offered) => {
                log::info!(index = offered.0;
                    "finishing the installation of a snapshot, which was interrupted before its last step");
                drop(store);
                rename(config, &new, &path)?;
                store = Store::open(crate::start::boot::store_options(config, &path))?;
            }
            _ => disk.remove(&new).map_err(failed)?,
        }
    }
    for path in disk.list(&dir).map_err(failed)? {
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        if name.ends_with(STORED) || name.starts_with(&format!("{NEW}.import")) {
            disk.remove(&path).map_err(failed)?;
        }
    }
    Ok(store)
}

impl Core {
    /// Takes a snapshot, and answers at once unless a store has to be made of it.
    pub(super) fn take_snapshot(&mut self, received: Received) -> Result<(), Fatal> {
        let index = metadata(&received.message).index();
        let outcome = match self.node.needs_snapshot(&received.message) {
            Ok(true) if matches!(self.installing, Installing::Idle) => {
                log::info!(index, from:% = format!("{:x}", received.message.from()); "applying snapshot");
                self.installing = Installing::Stored(Box::new(received));
                return Ok(());
            }
            // The one before it is as good; the leader sees that soon.
            Ok(true) => Err(Status::internal("another snapshot is being installed")),
            Ok(false) => {
                self.offer(received.message)?;
                Ok(())
            }
            Err(error) => Err(Status::internal(error)),
        };
        if let Err(error) = &outcome {
            log::warn!(error:%, index; "rejected a snapshot from a peer");
        }
        if !self.is_installing(index) {
            self.forget_stored(index);
        }
        // A sender that has gone away does not mind.
        let _ = received.answer.send(outcome);
        Ok(())
    }

    fn offer(&mut self, message: raftpb::Message) -> Result<(), Fatal> {
        match self.node.offer_snapshot(message) {
            Ok(()) => Ok(()),
            Err(error @ RaftError::Message { .. }) => {
                log::warn!(error:%; "rejected a snapshot from a peer");
                Ok(())
            }
            Err(error) => Err(error.into()),
        }
    }

    fn is_installing(&self, index: u64) -> bool {
        match &self.installing {
            Installing::Stored(received) | Installing::Making(received) => {
                metadata(&received.message).index() == index
            }
            Installing::Made(message) => metadata(message).index() == index,
            _ => false,
        }
    }

    fn forget_stored(&self, index: u64) {
        forget(self.config.disk.as_ref(), &stored_snapshot(&self.config.snap_dir(), index));
    }

    /// Whether raft must not see these entries, since they follow a snapshot that is being installed.
    pub(super) fn waits_for_snapshot(&self, message: &raftpb::Message) -> bool {
        use Installing::{Made, Making, Stored};
        matches!(self.installing, Stored(_) | Making(_) | Made(_))
            && message.r#type() == raftpb::MessageType::MsgApp
            && message.index() > self.node.status().last
    }

    /// What is to be done next on another thread, if anything.
    pub fn begin_install(&mut self) -> Option<InstallJob> {
        let (part, next) = match std::mem::take(&mut self.installing) {
            Installing::Stored(received) => {
                (Part::Make(metadata(&received.message)), Installing::Making(received))
            }
            Installing::Marked(index) => (Part::Rename, Installing::Renaming(index)),
            Installing::Left(store) => (Part::Free(store), Installing::Idle),
            other => {
                self.installing = other;
                return None;
            }
        };
        self.installing = next;
        let mut config = self.config.clone();
        // A member that serves nobody yet has nothing more urgent to do.
        config.spares_disk &= self.shared.is_ready();
        Some(InstallJob { config, part })
    }

    /// Takes note of what came of a job. Where no store can be made, the leader sends another snapshot. Room is made for it
    /// where the log has some: it takes three times what the store holds, and segments that nobody needs may take the rest.
    pub fn install_made(&mut self, outcome: Result<Installed, String>) {
        self.installing = match (std::mem::take(&mut self.installing), outcome) {
            (Installing::Making(received), outcome) => {
                let Received { message, answer } = *received;
                let index = metadata(&message).index();
                // A sender that has gone away does not mind.
                let _ = answer.send(outcome.as_ref().map(|_| ()).map_err(Status::internal));
                match outcome {
                    Ok(_) => Installing::Made(Box::new(message)),
                    Err(error) => {
                        log::error!(error, index;
                            "failed to build a database from the leader's snapshot; the leader sends another one");
                        if let Err(error) = self.node.make_room() {
                            // The log has latched it, and says so with the next step.
                            log::error!(error:%; "failed to remove old segments of the write-ahead log");
                        }
                        Installing::Idle
                    }
                }
            }
            (Installing::Renaming(index), outcome) => {
                let store = outcome.and_then(|Installed(store)| store.ok_or("it is not there".to_owned()));
                Installing::Renamed(index, store)
            }
            (other, _) => other,
        };
    }

    /// Whether nothing may begin that works on the store in use, since it is about to be replaced.
    pub(crate) fn awaits_install(&self) -> bool {
        matches!(self.installing, Installing::Made(_)) || self.is_replacing()
    }

    /// Whether the log goes on behind another state than that of the store in use.
    pub(crate) fn is_replacing(&self) -> bool {
        use Installing::{Marked, Renamed, Renaming, Taken};
        matches!(self.installing, Taken | Marked(_) | Renaming(_) | Renamed(..))
    }

    /// Goes on with an installation as far as that needs no other thread. Whether it did.
    pub(super) fn go_on_installing(&mut self) -> Result<bool, Fatal> {
        if let Some(marked) = self.out.snapshot.take() {
            self.installing = Installing::Marked(marked.index());
            return Ok(true);
        }
        match std::mem::take(&mut self.installing) {
            Installing::Made(message) if self.node.takes_snapshots() && !self.works_on_store() => {
                self.offer_made(*message)?;
            }
            Installing::Renamed(index, store) => {
                let store = store.map_err(|error| Fatal::Boot(format!("a snapshot's store: {error}")))?;
                self.replace_store(index, *store)?;
            }
            other => {
                self.installing = other;
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Offers raft a snapshot whose store is made.
    fn offer_made(&mut self, message: raftpb::Message) -> Result<(), Fatal> {
        let index = metadata(&message).index();
        self.offer(message)?;
        self.node.poll(&mut self.out)?;
        if self.node.is_taking_snapshot() {
            // Of the old store; what was committed is in the new one.
            self.out.committed.clear();
            self.installing = Installing::Taken;
            return Ok(());
        }
        log::info!(index; "discarded a snapshot: the log has caught up without it");
        let new = self.config.snap_dir().join(NEW);
        remove(self.config.disk.as_ref(), &new)
            .map_err(|error| Fatal::Boot(format!("{}: {error}", new.display())))
    }

    /// Goes on with the new store.
    fn replace_store(&mut self, index: u64, mut store: Store) -> Result<(), Fatal> {
        self.auth = Auth::restore(&mut store)?;
        self.shared.set_auth(self.auth.switch());
        // Their users may be gone or have other passwords: the entries that say so do not come.
        self.shared.logins.tokens.clear();
        store.publish_to(&self.store.reader());
        let old = std::mem::replace(&mut self.store, store);
        self.installing = Installing::Left(Box::new(old));
        self.take_over_store()?;
        self.node.applied(index);
        // Entries that the snapshot covers are never applied here. The core does not wait for its own: it proposes again
        // what is still needed.
        for waiter in self.waiters.take_own_proposed() {
            self.settle(waiter, Err(status::TIMEOUT));
        }
        self.publish_facts();
        log::info!(index, revision = self.store.view().revision(); "applied snapshot");
        Ok(())
    }

    /// What is kept beside the store follows it.
    fn take_over_store(&mut self) -> Result<(), Fatal> {
        let view = self.store.view();
        self.conf_state = members::conf_state(view)?;
        self.alarms = Alarms::restore(view)?;
        let revision = view.revision();
        let restored = {
            let mut lessor = self.shared.lessor();
            lessor.clear();
            restore_leases(&self.store, &mut lessor)
        };
        restored.map_err(|error| Fatal::Boot(format!("{}: {error}", self.config.store_path().display())))?;
        self.shared.hub().restore(revision);
        self.compaction.restart();
        self.checkpoints.restart();
        self.store_has_room();
        self.version_changed()?;
        self.members_changed()?;
        Ok(())
    }
}
