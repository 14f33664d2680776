//! What waits for the repair of a damaged store: requests, committed entries, and the alarm.

use std::io;
use std::path::PathBuf;
use std::time::Duration;

use tokio::sync::oneshot;
use trilith_disk::Open;

use super::proposals::Announcement;
use crate::answers::{AnswerQueue, respond};
use crate::config::Config;
use crate::status::{self, Code, Status};
use crate::storage;

/// How long a request waits for repairs before its client is told to try elsewhere.
const MAX_REPAIR_WAIT: Duration = Duration::from_secs(2);

/// A request that has met damage.
#[derive(Debug)]
pub(super) struct RepairWait {
    /// When it first did.
    pub(super) since: Duration,
    /// Ok to try again, or the code to fail with.
    pub(super) responder: oneshot::Sender<Result<(), Code>>,
}

impl RepairWait {
    pub(super) fn end(self, now: Duration, refusal: Option<Code>) {
        let timeout = (now >= self.since + MAX_REPAIR_WAIT).then_some(Code::Unavailable);
        respond(self.responder, refusal.or(timeout).map_or(Ok(()), Err));
    }
}

/// A damaged peer's request for a snapshot.
#[derive(Debug)]
pub(super) struct StoreRequest {
    pub(super) from: u64,
    pub(super) min_index: u64,
    pub(super) responder: oneshot::Sender<Result<(), Status>>,
}

/// An entry has met damage, and its batch was rolled back.
#[derive(Debug, Default)]
pub(super) struct Stall {
    /// That entry. The ones before it are applied again, and published without it.
    pub(super) index: u64,
    pub(super) since: Duration,
    /// The damaged page. No entry is applied while this is set.
    pub(super) awaited_page: Option<u64>,
    /// Responses to the entries up to `answered_index`. They stay correct, because applying is deterministic, but must
    /// wait until those entries are published.
    pub(super) answers: AnswerQueue,
    pub(super) answered_index: u64,
}

impl Stall {
    pub(super) fn expire(&mut self, cutoff: Duration) {
        if self.since <= cutoff {
            self.answers.fail_all(&status::TIMEOUT);
        }
    }
}

/// Remembers that this member raised CORRUPT for damage, so that it never disarms an alarm with another cause. The
/// record is an empty file, because the store may be unable to take a write.
#[derive(Debug)]
pub(super) struct DamageAlarm {
    is_raised: bool,
    pub(super) disarm: Announcement,
}

fn marker(config: &Config) -> PathBuf {
    config.snap_dir().join("db.damaged")
}

impl DamageAlarm {
    pub(super) fn load(config: &Config) -> DamageAlarm {
        DamageAlarm { is_raised: config.disk.exists(&marker(config)), disarm: Announcement::Done }
    }

    pub(super) fn is_raised(&self) -> bool {
        self.is_raised
    }

    pub(super) fn set_raised(&mut self, is_raised: bool, config: &Config) {
        if std::mem::replace(&mut self.is_raised, is_raised) == is_raised {
            return;
        }
        let (disk, path) = (config.disk.as_ref(), marker(config));
        let changed: io::Result<()> = match is_raised {
            true => disk.open(&path, Open::OpenOrCreate).map(drop),
            false => storage::remove_if_exists(disk, &path).map_err(|failed| failed.error),
        };
        if let Err(error) = changed.and_then(|()| disk.sync_dir(&config.snap_dir())) {
            log::warn!(error:%, path:% = path.display();
                "failed to record the cause of the CORRUPT alarm; check 'etcdctl alarm list' after a restart");
        }
    }
}
