//! Empty files that record facts about a damaged store across restarts. The store may be unable to take a write.

use std::path::PathBuf;

use trilith_disk::Open;

use crate::config::Config;
use crate::storage;

#[derive(Debug, Clone, Copy)]
pub(super) enum Marker {
    /// Damage was found, and no scrub has proved the store intact since.
    Unverified,
    /// Damage is the cause of this member's CORRUPT alarm.
    DamageAlarm,
}

impl Marker {
    fn path(self, config: &Config) -> PathBuf {
        config.snap_dir().join(match self {
            Marker::Unverified => "db.unverified",
            Marker::DamageAlarm => "db.damaged",
        })
    }

    pub(super) fn is_set(self, config: &Config) -> bool {
        config.disk.exists(&self.path(config))
    }

    /// Creates or removes the file durably. A failure is only logged.
    pub(super) fn set(self, is_set: bool, config: &Config) {
        let path = self.path(config);
        let changed = match is_set {
            true => config.disk.open(&path, Open::OpenOrCreate).map(drop),
            false => storage::remove_if_exists(config.disk.as_ref(), &path).map_err(|failed| failed.error),
        };

        if let Err(error) = changed.and_then(|()| config.disk.sync_dir(&config.snap_dir())) {
            log::warn!(error:%, path:% = path.display();
                "failed to record the state of a repair; after the next stop, check 'etcdutl verify' and \
                 'etcdctl alarm list'");
        }
    }
}
