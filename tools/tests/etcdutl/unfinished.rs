//! The same command finishes an interrupted restore, and deletes nothing else. The member's tests cover power cuts.

use rustix::fs::{FlockOperation, flock};

use super::restores::{ETCDCTL, Host};
use super::*;

const DIRS: &str = "--data-dir d --wal-dir w";
const STORE: &str = "d/member/snap/db";
const STAGED: &str = "d/member/snap/db.restore";
const SEGMENT: &str = "w/0000000000000000-0000000000000000.wal";

#[track_caller]
fn repeat(host: &Host, program: &str, flag: &str, code: i32) -> String {
    host.run(program, &host.restore_line(&format!("snapshot restore s.db {DIRS} {flag}")), code)
}

#[test]
fn the_same_command_finishes_a_restore() {
    let host = Host::after_accident("--data-dir old");
    host.restore(DIRS);
    let before_last_step = || host.rename(STORE, STAGED);
    let older_release_on_full_disk = || host.rename(SEGMENT, "w/first.new");
    let older_release_after_header =
        || fixture::overwrite(&path_in(&host.dir, SEGMENT), 4096, &[0; 16 << 10]);

    for interrupt in
        [&before_last_step as &dyn Fn(), &older_release_on_full_disk, &older_release_after_header]
    {
        for (program, flag) in [(ETCDUTL, ""), (ETCDUTL, "--if-needed"), (ETCDCTL, "")] {
            interrupt();
            assert_eq!(host.spawn(DIRS).wait().0, Some(1));
            assert!(repeat(&host, program, flag, 0).contains("restored snapshot"));
        }
    }

    assert!(repeat(&host, ETCDUTL, "--if-needed", 0).contains("this member has data"));
    host.assert_value(DIRS, "saved");
    assert!(repeat(&host, ETCDUTL, "--if-needed", 0).contains("this member has data"));
}

#[test]
fn a_restore_keeps_the_files_of_a_running_restore_and_of_the_operator() {
    let host = Host::after_accident("--data-dir old");
    host.restore(DIRS);
    host.rename(STORE, STAGED);
    let assert_kept = |reason: &str| {
        assert!(repeat(&host, ETCDUTL, "--if-needed", 1).contains(reason));
        assert!(host.dir.join(STAGED).exists() && host.dir.join(SEGMENT).exists());
    };

    for (path, reason) in
        [("d/member/snap", "another restore"), ("w", "another restore"), (STAGED, "cannot remove")]
    {
        let file = std::fs::File::open(host.dir.join(path)).unwrap();
        flock(&file, FlockOperation::LockExclusive).unwrap();
        assert_kept(reason);
        flock(&file, FlockOperation::Unlock).unwrap();
    }

    std::fs::write(host.dir.join("d/member/snap/db.restore.mine"), "").unwrap();
    assert_kept("not empty");
}

#[test]
fn a_file_at_the_path_of_the_store_is_not_yet_data() {
    let host = Host::after_accident("--data-dir old");
    host.restore("--data-dir d --wal-dir elsewhere");
    assert!(repeat(&host, ETCDUTL, "--if-needed", 1).contains("the log of that restore is not in"));

    std::fs::write(host.dir.join(STORE), "").unwrap();
    assert!(repeat(&host, ETCDUTL, "--if-needed", 1).contains("not empty"));
}

#[test]
fn a_database_of_etcd_without_a_log_is_not_a_restore() {
    let host = Host::after_accident("--data-dir old");
    std::fs::create_dir_all(host.dir.join("d/member/snap")).unwrap();
    std::fs::copy(host.dir.join("s.db"), host.dir.join(STORE)).unwrap();
    let output = repeat(&host, ETCDUTL, "--if-needed", 1);
    assert!(output.contains("cannot be taken over"), "{output}");
}

#[test]
fn a_damaged_member_is_left_to_its_repair() {
    let host = Host::after_accident(DIRS);
    std::fs::write(host.dir.join(STORE), "").unwrap();
    std::fs::remove_dir_all(host.dir.join("w")).unwrap();
    assert!(repeat(&host, ETCDUTL, "--if-needed", 0).contains("this member has data"));
}

#[test]
fn a_member_that_has_moved_the_log_of_its_restore_has_data() {
    let host = Host::after_accident("--data-dir old");
    host.restore("--data-dir d");
    drop(host.start(DIRS));
    let line = host.restore_line("snapshot restore s.db --data-dir d --if-needed");
    assert!(host.run(ETCDUTL, &line, 0).contains("this member has data"));
}

#[test]
fn no_member_starts_empty_after_a_repetition_has_failed_too() {
    let host = Host::after_accident("--data-dir old");
    host.restore(DIRS);
    host.rename(STORE, STAGED);
    std::fs::write(host.dir.join("cut.db"), &std::fs::read(host.dir.join("s.db")).unwrap()[..8192]).unwrap();
    host.run(ETCDUTL, &host.restore_line(&format!("snapshot restore cut.db {DIRS}")), 1);
    assert_eq!(file_names(&path_in(&host.dir, "d/member/snap")), ["db.restore.begun"]);
    assert_eq!(host.spawn(DIRS).wait().0, Some(1));

    assert!(repeat(&host, ETCDUTL, "--if-needed", 0).contains("restored snapshot"));
    host.assert_value(DIRS, "saved");
}

#[test]
fn no_member_starts_empty_if_the_log_directory_could_not_be_created() {
    let host = Host::after_accident("--data-dir old");
    host.run(ETCDUTL, &host.restore_line("snapshot restore s.db --data-dir d --wal-dir s.db/w"), 1);
    assert_eq!(host.spawn(DIRS).wait().0, Some(1));
}

#[test]
fn no_member_starts_empty_if_the_store_could_not_be_written() {
    let host = Host::after_accident("--data-dir old");
    let line = host.restore_line(&format!("snapshot restore s.db {DIRS}"));
    std::fs::write(host.dir.join("limited"), "trap '' XFSZ; ulimit -f 8; exec \"$@\"").unwrap();
    host.run("/bin/sh", &format!("limited {ETCDUTL} {line}"), 1);
    assert_eq!(file_names(&path_in(&host.dir, "d/member/snap")), ["db.restore.begun"]);
    assert_eq!(host.spawn(DIRS).wait().0, Some(1));

    repeat(&host, ETCDUTL, "", 0);
    host.assert_value(DIRS, "saved");
}

#[test]
fn a_start_removes_the_marker_of_a_restore_that_was_killed_after_its_last_step() {
    let host = Host::after_accident("--data-dir old");
    host.restore(DIRS);
    let marker = host.dir.join("d/member/snap/db.restore.begun");
    std::fs::write(&marker, "").unwrap();
    host.assert_value(DIRS, "saved");
    assert!(!marker.exists());
}

#[test]
fn the_certificates_of_a_refused_start_do_not_hinder_the_repetition() {
    let host = Host::after_accident("--data-dir old");
    host.restore(DIRS);
    host.rename(STORE, STAGED);
    assert_eq!(host.spawn(&format!("{DIRS} --peer-auto-tls")).wait().0, Some(1));
    assert!(host.dir.join("d/fixtures").exists());

    repeat(&host, ETCDUTL, "", 0);
    host.assert_value(DIRS, "saved");
}

#[test]
#[ignore = "needs a real etcd"]
fn a_member_starts_beside_the_blank_database_of_a_failed_etcd() {
    let host = Host::new();
    let etcd = trilith_testkit::real_etcd("etcd").unwrap();
    assert_eq!(host.spawn_program(&etcd, "--initial-cluster-state=existing").wait().0, Some(1));
    assert!(host.dir.join(STORE).exists());

    let data_dir = host.dir.join("d");
    let log_dir = data_dir.join("member/wal");
    assert!(!trilith_member::history::has_data(&trilith_disk::RealDisk, &data_dir, &log_dir).unwrap());
    assert!(host.run(ETCDUTL, "verify d", 1).contains("blank database"));
    host.assert_value("", "");
}
