//! The state machine that replaces the store with a snapshot from the leader.
//!
//! ```text
//! Idle -> Received -> Building -> Built -> Accepted -> Logged -> Activating -> Activated -> Replaced -> Idle
//!                      (job)               (raft)      (log)       (job)                    (core)
//! ```
//!
//! Raft sees the snapshot, and the sender gets its acknowledgement, only once a durable store is built from it: an
//! etcd leader retains the following entries for just 30 seconds after the acknowledgement. Meanwhile the member votes
//! and serves its old state. It applies nothing between `Accepted` and `Replaced`.
//!
//! A snapshot that repairs a damaged store may be one whose entries the log already has. It then needs no marker and
//! skips `Accepted`: like a checkpoint, it only waits until those entries are committed and durable here.
//!
//! `staged_store.rs` has the file operations and crash recovery.
//!
//! Readers of the old store keep their roots, and watchers catch up from the new one. The jobs run at normal priority
//! and never pause, because the cluster lacks a member until they end.

use std::fmt;

use bytes::Bytes;
use tokio::sync::oneshot;
use trilith_engine::Store;
use trilith_proto::raftpb::{Message, MessageType, SnapshotMetadata};
use trilith_raft::{Node, Output, RaftError};
use trilith_rpc::status::Status;
use trilith_state::membership;

use super::staged_store;
use crate::config::Config;
use crate::error::{Fatal, InstallError};
use crate::responses::respond;

/// A MsgSnap whose database the transport has stored.
#[derive(Debug)]
pub(crate) struct ReceivedSnapshot {
    pub(crate) message: Message,
    pub(crate) responder: oneshot::Sender<Result<(), Status>>,
}

/// How far an installation has come. Each number is the snapshot's index.
#[derive(Debug, Default)]
enum Stage {
    #[default]
    Idle,
    Received(Box<ReceivedSnapshot>),
    Building(Box<ReceivedSnapshot>),
    /// The staged store is durable. Raft has not seen the snapshot yet.
    Built(Box<Message>),
    /// Raft has accepted the snapshot, and is writing its marker to the log.
    Accepted,
    /// The marker is durable, or all entries up to the snapshot are.
    Logged(u64),
    Activating(u64),
    Activated(u64, Result<Box<Store>, Box<InstallError>>),
    /// Holds the old store. A job drops it, since it may have a lot of memory to free.
    Replaced(Box<Store>),
}

/// The result of [`Installer::advance`].
#[derive(Debug)]
pub(crate) enum Progress {
    Waiting,
    Advanced,
    /// The caller must switch to this store, and pass the old one to [`Installer::retire`].
    Ready {
        index: u64,
        store: Box<Store>,
    },
}

#[derive(Debug, Default)]
pub(crate) struct Installer {
    stage: Stage,
    /// The snapshot replaces a damaged store, whether or not raft needs it.
    is_repair: bool,
}

impl Installer {
    /// Starts to install a snapshot. Responds at once if it is rejected or not needed.
    pub(crate) fn receive(
        &mut self,
        mut snapshot: ReceivedSnapshot,
        is_requested: bool,
        node: &mut Node,
        config: &Config,
    ) -> Result<(), RaftError> {
        if let Some(received) = &mut snapshot.message.snapshot {
            membership::restore_lost_changes(received, &node.conf_state());
        }
        let index = metadata(&snapshot.message).index();
        let is_repair = is_requested && index >= node.status().applied;

        let result = match node.needs_snapshot(&snapshot.message) {
            Ok(is_needed) if (is_needed || is_repair) && self.is_idle() => {
                self.is_repair = is_repair;
                log::info!(index, from:% = format!("{:x}", snapshot.message.from()); "applying snapshot");
                self.stage = Stage::Received(Box::new(snapshot));
                return Ok(());
            }
            // The earlier snapshot will do, as the leader soon notices.
            Ok(true) => Err(Status::internal("another snapshot is being installed")),
            Ok(false) => {
                offer(node, snapshot.message)?;
                Ok(())
            }
            Err(error @ RaftError::Conflict { .. }) => return Err(error),
            Err(error) => Err(Status::internal(error)),
        };

        if let Err(error) = &result {
            log::warn!(error:%, index; "rejected a snapshot from a peer");
        }

        // A repeated snapshot has the same file as the pending one, which still needs it.
        if self.pending().is_none_or(|pending| metadata(pending).index() != index) {
            staged_store::remove_received(config.disk.as_ref(), &config.snap_dir(), index);
        }
        respond(snapshot.responder, result);
        Ok(())
    }

    pub(crate) fn is_idle(&self) -> bool {
        matches!(self.stage, Stage::Idle)
    }

    /// Whether a damaged store is being replaced. It must apply no entries, so that it cannot overtake the snapshot.
    pub(crate) fn is_repairing(&self) -> bool {
        self.is_repair && self.pending().is_some()
    }

    /// Installs the pending snapshot only if raft needs it.
    pub(crate) fn cancel_repair(&mut self) {
        self.is_repair = false;
    }

    /// The snapshot that is being installed but that raft has not seen yet.
    fn pending(&self) -> Option<&Message> {
        match &self.stage {
            Stage::Received(snapshot) | Stage::Building(snapshot) => Some(&snapshot.message),
            Stage::Built(message) => Some(message),
            _ => None,
        }
    }

    /// Whether a message appends entries after the pending snapshot. Raft must not see it: its rejection would make
    /// the leader send another snapshot. A leadership transfer must wait for the new store too.
    pub(crate) fn is_premature(&self, message: &Message, node: &Node) -> bool {
        match message.r#type() {
            MessageType::MsgApp => self.pending().is_some() && message.index() > node.status().last,
            MessageType::MsgTimeoutNow => self.is_replacing(),
            _ => false,
        }
    }

    /// Whether the store is about to be replaced, so that no job may begin whose result belongs to it.
    pub(crate) fn blocks_store_jobs(&self) -> bool {
        matches!(self.stage, Stage::Built(_)) || self.is_replacing()
    }

    /// Whether the log already continues from the snapshot, while the old store is still in use.
    pub(crate) fn is_replacing(&self) -> bool {
        matches!(self.stage, Stage::Accepted | Stage::Logged(_) | Stage::Activating(_) | Stage::Activated(..))
    }

    /// Makes the next transition that needs no job. `queued` is the last committed entry that raft has returned.
    pub(crate) fn advance(
        &mut self,
        node: &mut Node,
        output: &mut Output,
        store_is_busy: bool,
        queued: u64,
        config: &Config,
    ) -> Result<Progress, Fatal> {
        if let Some(marker) = output.snapshot.take() {
            self.stage = Stage::Logged(marker.index());
            return Ok(Progress::Advanced);
        }

        match std::mem::take(&mut self.stage) {
            Stage::Built(message) if node.accepts_snapshots() && !store_is_busy => {
                let index = metadata(&message).index();
                let is_in_log = |node: &Node| self.is_repair && index <= node.status().commit;

                if is_in_log(node) {
                    if index > queued || !node.is_durable(index) {
                        self.stage = Stage::Built(message);
                        return Ok(Progress::Waiting);
                    }
                    self.stage = Stage::Logged(index);
                    return Ok(Progress::Advanced);
                }

                // The poll shows whether raft accepts the snapshot.
                offer(node, (*message).clone())?;
                node.poll(output)?;
                if node.is_installing_snapshot() {
                    // The snapshot covers these entries.
                    output.committed.clear();
                    self.stage = Stage::Accepted;
                } else if is_in_log(node) {
                    // The log has the snapshot's last entry, so raft has only advanced its commit index.
                    self.stage = Stage::Built(message);
                } else {
                    log::info!(index; "discarded a snapshot: the log has caught up without it");
                    staged_store::discard(config)?;
                }
                Ok(Progress::Advanced)
            }
            Stage::Activated(index, store) => {
                Ok(Progress::Ready { index, store: store.map_err(Fatal::Install)? })
            }
            unchanged => {
                self.stage = unchanged;
                Ok(Progress::Waiting)
            }
        }
    }

    /// Takes the replaced store, so that a job drops it.
    pub(crate) fn retire(&mut self, old_store: Store) {
        assert!(self.is_idle(), "a store is retired right after its successor was handed out");
        self.stage = Stage::Replaced(Box::new(old_store));
    }

    /// Returns the job that the current stage needs, if any.
    pub(crate) fn begin_job(&mut self, config: &Config) -> Option<Box<InstallJob>> {
        let (phase, next) = match std::mem::take(&mut self.stage) {
            Stage::Received(snapshot) => {
                let v2_store = snapshot.message.snapshot.as_ref().and_then(|snapshot| snapshot.data.clone());
                (
                    Phase::Build(metadata(&snapshot.message), v2_store.unwrap_or_default()),
                    Stage::Building(snapshot),
                )
            }
            Stage::Logged(index) => (Phase::Activate, Stage::Activating(index)),
            Stage::Replaced(old_store) => (Phase::Drop(old_store), Stage::Idle),
            unchanged => {
                self.stage = unchanged;
                return None;
            }
        };
        self.stage = next;
        Some(Box::new(InstallJob { config: config.clone(), phase }))
    }

    /// The index of the pending snapshot, if `result` says that its store did not fit on the disk.
    pub(crate) fn unfit_snapshot(&self, result: &InstallResult) -> Option<u64> {
        let lacks_space = matches!(result, InstallResult::Built(Err(error)) if error.is_no_space());
        self.pending().filter(|_| lacks_space).map(|message| metadata(message).index())
    }

    /// Moves to the stage after a job. The sender of the snapshot gets its response when the store is built.
    pub(crate) fn finish_job(&mut self, result: InstallResult, node: &mut Node) {
        self.stage = match (std::mem::take(&mut self.stage), result) {
            (Stage::Building(snapshot), InstallResult::Built(Ok(()))) => {
                respond(snapshot.responder, Ok(()));
                Stage::Built(Box::new(snapshot.message))
            }
            (Stage::Building(snapshot), InstallResult::Built(Err(error))) => {
                respond(snapshot.responder, Err(Status::internal(&error)));
                log::error!(error:%, index = metadata(&snapshot.message).index();
                    "failed to build a database from the leader's snapshot; the leader sends another one");
                // The disk may be full. Free what the log can spare for the next snapshot.
                if let Err(error) = node.purge_released_segments() {
                    // The log has latched the error, so the next step fails.
                    log::error!(error:%; "failed to remove old segments of the write-ahead log");
                }
                Stage::Idle
            }
            (Stage::Activating(index), InstallResult::Activated(store)) => {
                Stage::Activated(index, store.map_err(Box::new))
            }
            (unchanged, _) => unchanged,
        };
    }
}

fn metadata(message: &Message) -> SnapshotMetadata {
    message.snapshot.as_ref().and_then(|snapshot| snapshot.metadata.clone()).unwrap_or_default()
}

/// Passes a snapshot to raft. An invalid one is the peer's fault, and not fatal.
fn offer(node: &mut Node, message: Message) -> Result<(), RaftError> {
    match node.offer_snapshot(message) {
        Err(error @ RaftError::Message { .. }) => {
            log::warn!(error:%; "rejected a snapshot from a peer");
            Ok(())
        }
        result => result,
    }
}

/// A phase of an installation that blocks.
#[derive(Debug)]
pub struct InstallJob {
    config: Config,
    phase: Phase,
}

#[derive(Debug)]
enum Phase {
    /// With the snapshot's v2 store.
    Build(SnapshotMetadata, Bytes),
    Activate,
    Drop(Box<Store>),
}

/// The result of an [`InstallJob`].
#[derive(Debug)]
pub enum InstallResult {
    /// A staged store was built from the snapshot.
    Built(Result<(), InstallError>),
    /// The staged store was renamed into place and opened.
    Activated(Result<Box<Store>, InstallError>),
    /// The old store was dropped.
    Dropped,
}

impl InstallJob {
    pub(super) fn run(self) -> InstallResult {
        match self.phase {
            Phase::Build(snapshot, v2_store) => {
                InstallResult::Built(staged_store::build(&self.config, &snapshot, &v2_store))
            }
            Phase::Activate => InstallResult::Activated(staged_store::activate(&self.config).map(Box::new)),
            Phase::Drop(old_store) => {
                old_store.retire();
                InstallResult::Dropped
            }
        }
    }
}

impl fmt::Display for InstallResult {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Built(Ok(())) => f.write_str("built the new store"),
            Self::Activated(Ok(_)) => f.write_str("activated the new store"),
            Self::Dropped => f.write_str("dropped the old store"),
            Self::Built(Err(error)) | Self::Activated(Err(error)) => write!(f, "{error}"),
        }
    }
}
