//! Backups during normal operation: an old root is read late, restored, and compared with the history.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use prost::Message;
use trilith_disk::Disk;
use trilith_disk::sim::SimDisk;
use trilith_engine::bolt::{BoltFile, Import, import};
use trilith_engine::{KeyRange, Options, Root, Store, View};
use trilith_proto::mvccpb::KeyValue;

use super::PlayEvent;
use crate::world::transport::{export_snapshot, store};
use crate::world::{Event, World};

/// A root that a backup will read.
#[derive(Debug)]
pub(crate) struct Backup {
    member: u64,
    start: u64,
    root: Root,
}

impl World {
    pub(super) fn begin_backup(&mut self, number: u64, after: Duration) {
        let Some(member) = self.members.get(&number) else { return };
        let Some(process) = &member.process else { return };
        // The job of a long entry may have published a revision, and a paused member takes no step that shows it.
        self.checker.observe(self.now, number, &process.core, &process.handle, member.damaged);
        let backup = Backup { member: number, start: member.starts, root: process.handle.root() };
        self.schedule(self.now + after, Event::Play(PlayEvent::RestoreBackup(Box::new(backup))));
    }

    /// Reads and restores a backup, unless its member has ended since.
    pub(super) fn restore_backup(&mut self, backup: Backup) {
        let Some(member) = self.members.get(&backup.member) else { return };
        if member.starts != backup.start || member.process.is_none() {
            return;
        }
        let (revision, hash) = (backup.root.view().revision(), backup.root.view().hash_kv(0).ok());
        let Some(bytes) = export_snapshot(backup.root) else {
            assert!(member.damaged, "member {} cannot read revision {revision} any more", backup.member);
            return;
        };
        let disk = SimDisk::new();
        let (file, path) = (Path::new("r/snapshot"), Path::new("r/db"));
        store(&disk, Path::new("r/part"), file, &bytes).expect("an empty disk has room");
        let disk = Arc::new(disk) as Arc<dyn Disk>;
        let file = BoltFile::open(&*disk, file).expect("the backup is a bbolt file");
        let options = Import::new(disk.clone(), path.to_owned());
        import(&file, &options, &mut |_, _| {}).expect("the backup can be restored");
        let options = Options {
            path: path.to_owned(),
            disk,
            cache_bytes: 2 << 20,
            os_cache_bytes: u64::MAX,
            dirty_bytes_max: 1 << 20,
            compress: false,
        };
        let restored = Store::open(options).expect("the restored store opens");
        let view = restored.view();
        assert_eq!(view.revision(), revision, "the restored backup differs from its source");
        match hash {
            Some(_) => assert_eq!(view.hash_kv(0).ok(), hash, "the restored backup differs from its source"),
            // A hash also reads the index, which a snapshot does not need.
            None => assert!(member.damaged, "member {} cannot hash revision {revision}", backup.member),
        }
        self.check_restored(view);
        self.play.counts.backups_restored += 1;
        self.trace.event(
            self.now,
            &[32, revision as u64],
            format_args!("restored a backup of revision {revision}"),
        );
    }

    /// Panics unless a restored store has the keys that the history has at its revision.
    pub(crate) fn check_restored(&self, view: View<'_>) {
        let revision = view.revision();
        let everything = KeyRange { start: b"\0", end: Some(b"") };
        let pairs = view.keys(everything, 0).expect("the store is readable").map(|meta| {
            let kv = view.kv(meta.expect("the store is readable").modified).expect("the store is readable");
            KeyValue::decode(&kv[..]).expect("a stored pair decodes")
        });
        let known = self.checker.history.range(b"\0", b"\0", revision);
        assert!(
            pairs.eq(known.into_iter().cloned()),
            "the backup of revision {revision} differs from the history"
        );
    }
}
