//! The continuous backup in a real process: flags, log lines, and the flush at shutdown.

use std::path::Path;

use rustix::process::Signal;
use trilith_backup::{Chain, chains};

use crate::support::cluster::put;
use crate::support::{TERMINATED, block_on, new_data_dir, spawn, spawn_with, start};

/// The first and last revision of each restorable span.
pub(crate) fn spans(folder: &Path) -> Vec<(i64, i64)> {
    let target = trilith_objects::open(folder.to_str().unwrap()).unwrap();
    let spans =
        chains(&*target).unwrap().into_iter().flat_map(|id| Chain::list(&*target, id).unwrap().spans());
    spans.map(|span| (span.from.revision, span.to.revision)).collect()
}

#[test]
fn a_shutdown_flushes_the_backup_and_a_restart_continues_it() {
    let (dir, folder) = (new_data_dir("backup"), new_data_dir("backup-target"));
    let url = format!("--trilith-backup-url={}", folder.display());
    for (before, after) in [(1, 4), (4, 7)] {
        let member = spawn(&dir, &[&url]);
        let status = member.wait_for("backup status").pop().unwrap();
        assert!(status.contains(&format!("\"restorable-revision\":{before},\"age-seconds\":")), "{status}");
        for key in ["a", "b", "c"] {
            block_on(put(member.address, key, "value")).unwrap();
        }
        member.stop();
        assert_eq!(spans(&folder), [(1, after)]);
    }
}

#[test]
fn an_emptied_folder_is_reported_and_gets_a_new_base() {
    let (dir, folder) = (new_data_dir("backup-emptied"), new_data_dir("backup-emptied-target"));
    let member = spawn(&dir, &[&format!("--trilith-backup-url={}", folder.display())]);
    member.wait_for("backup status");
    std::fs::remove_dir_all(&*folder).unwrap();

    let warning = member.wait_for("has lost its newest base").pop().unwrap();
    assert!(warning.contains(r#""level":"warn""#), "{warning}");
    member.wait_for("wrote a base backup");
    assert_eq!(spans(&folder), [(1, 1)]);
}

#[test]
fn an_unusable_target_stops_neither_writes_nor_the_shutdown() {
    let dir = new_data_dir("backup-unusable");
    let member = start(&dir, &[&format!("--trilith-backup-url={}/member/snap/db", dir.display())]);
    assert_eq!(block_on(put(member.address, "key", "value")), Ok(2));
    member.signal(Signal::TERM);
    let (code, lines) = member.wait();
    assert_eq!(code, TERMINATED);
    assert!(lines.iter().any(|line| line.contains("before the backup has the last changes")), "{lines:#?}");
}

#[test]
fn invalid_settings_are_refused_without_showing_the_url() {
    let dir = new_data_dir("backup-flags");
    let folder = dir.join("hunter2");
    for (url, flag, error) in [
        ("s3://user:hunter2@bucket", "--trilith-backup-max-bases=1", "--trilith-backup-url is invalid"),
        (folder.to_str().unwrap(), "--trilith-backup-base-interval=0", "must be at least 1s"),
        (folder.to_str().unwrap(), "--trilith-backup-recipient=", "needs 1 to 32 public keys"),
        (folder.to_str().unwrap(), "--trilith-backup-recipient=AGE-SECRET-KEY-hunter2", "is a secret key"),
    ] {
        // Should the URL ever be accepted, the invalid token type still ends the process before it opens a target.
        let flags = [flag, "--auth-token=nonexistent"];
        let (code, lines) = spawn_with(&dir, &flags, &[("ETCD_TRILITH_BACKUP_URL", url)]).wait();
        let output = lines.concat();
        assert!(code == Some(1) && output.contains(error) && !output.contains("hunter2"), "{output}");
    }
}
