//! The steps of a repair that read the disk or check large messages.

use bytes::Bytes;
use trilith_engine::{Damage, Repair, Root, Sweep};

/// How much of the store one job reads in search of leaked pages.
const SWEEP_CHUNK_BYTES: u64 = 256 << 10;

/// The work of a [`RepairJob`].
#[derive(Debug)]
pub(super) enum Task {
    /// Finds the damaged pages in their trees.
    Locate(Vec<Damage>),
    /// Also repairs what a compaction needs from the member's own data.
    UnblockCompaction(Vec<Damage>),
    /// Checks a peer's response.
    Accept(Box<Repair>, Bytes),
    /// Logs the data that these pages held.
    ReportLostData(Vec<Damage>),
    /// Continues the search for leaked pages.
    Sweep(Box<Sweep>),
}

/// A blocking step of a repair.
#[derive(Debug)]
pub struct RepairJob {
    pub(super) task: Task,
    pub(super) root: Root,
    pub(super) max_bytes: usize,
}

/// The result of a [`RepairJob`].
#[derive(Debug)]
pub enum RepairResult {
    /// The damage is located, or a response is checked.
    Advanced(Box<Repair>),
    /// The peer's response is unusable.
    Rejected(Box<Repair>),
    /// The lost data is logged.
    Reported,
    /// The sweep for leaked pages, and whether it has ended.
    Swept(Box<Sweep>, bool),
}

impl RepairJob {
    pub(in crate::maintenance) fn run(self) -> RepairResult {
        let RepairJob { task, root, max_bytes } = self;
        match task {
            Task::Locate(damage) => {
                RepairResult::Advanced(Box::new(Repair::locate(&root, damage, max_bytes)))
            }
            Task::UnblockCompaction(damage) => {
                let mut repair = Repair::locate(&root, damage, max_bytes);
                repair.unblock_compaction(&root);
                RepairResult::Advanced(Box::new(repair))
            }
            Task::Accept(mut repair, response) => match repair.accept(&root, &response) {
                Ok(()) => RepairResult::Advanced(repair),
                Err(error) => {
                    log::warn!(error:%; "dropped an invalid response to a repair request");
                    RepairResult::Rejected(repair)
                }
            },
            Task::ReportLostData(damage) => {
                for lost in Repair::locate(&root, damage, max_bytes).losses(&root) {
                    log::error!(lost:%;
                        "no peer can supply the damaged data; start a member that has it, replace this member, or \
                         restore a backup. If no key loses its current value, disarm the alarm and compact. The last \
                         resort is 'etcdutl salvage'");
                }
                RepairResult::Reported
            }
            Task::Sweep(mut sweep) => {
                let has_ended = sweep.run(SWEEP_CHUNK_BYTES);
                RepairResult::Swept(sweep, has_ended)
            }
        }
    }
}
