//! Restores as an operator runs them, with real members: which log a restored store accepts, and copies of a running
//! member's store. `tests/operations` covers mount points, which need a namespace.

use std::net::SocketAddr;
use std::os::unix::fs::{FileExt, symlink};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use rustix::process::Signal;
use trilith_testkit::{Launcher, Process, free_address, real_etcd};

use super::*;

pub(super) const ETCDCTL: &str = env!("CARGO_BIN_EXE_etcdctl");
const BENCHMARK: &str = env!("CARGO_BIN_EXE_benchmark");

/// A working directory, and the addresses of the one member that runs in it at a time.
pub(super) struct Host {
    pub(super) dir: TempDir,
    pub(super) client: SocketAddr,
    peer: SocketAddr,
    name: String,
    cluster: String,
}

impl Host {
    pub(super) fn new() -> Host {
        let (dir, client, peer) = (TempDir::new("utl-restores"), free_address(), free_address());
        Host { dir, client, peer, name: "m".into(), cluster: format!("m=http://{peer}") }
    }

    /// The hosts of a cluster of three.
    pub(super) fn three() -> [Host; 3] {
        let hosts = ["a", "b", "c"].map(|name| Host { name: name.into(), ..Host::new() });
        let cluster = hosts.each_ref().map(|host| format!("{}=http://{}", host.name, host.peer)).join(",");
        hosts.map(|host| Host { cluster: cluster.clone(), ..host })
    }

    /// A host whose member has saved `s.db` with the key `k`, deleted the key, and stopped. `dirs` are its flags.
    pub(super) fn after_accident(dirs: &str) -> Host {
        let host = Host::new();
        let member = host.start(dirs);
        for line in ["put k saved", "snapshot save s.db", "del k"] {
            host.ctl(line);
        }
        stop(member);
        host
    }

    pub(super) fn spawn_program(&self, program: &Path, dirs: &str) -> Process {
        spawn_member(self.member_command(program, dirs))
    }

    pub(super) fn member_command(&self, program: &Path, dirs: &str) -> Command {
        let mut command = Launcher::new(program, "d".as_ref(), self.client).in_cluster(&self.name, self.peer);
        command.current_dir(&*self.dir);
        command.args(["--initial-cluster", &self.cluster]).args(dirs.split_whitespace());
        command
    }

    /// The data directory is `d`, unless `dirs` names another.
    pub(super) fn spawn(&self, dirs: &str) -> Process {
        self.spawn_program(&Path::new(ETCDUTL).with_file_name("etcd"), dirs)
    }

    pub(super) fn start(&self, dirs: &str) -> Process {
        ready(self.spawn(dirs))
    }

    pub(super) fn output(&self, program: impl AsRef<Path>, line: &str) -> Output {
        let mut command = Command::new(program.as_ref());
        spawn(command.args(line.split_whitespace()).current_dir(&*self.dir)).wait_with_output().unwrap()
    }

    /// Returns standard output, followed by standard error.
    #[track_caller]
    pub(super) fn run(&self, program: impl AsRef<Path>, line: &str, code: i32) -> String {
        let output = self.output(program, line);
        assert_eq!(output.status.code(), Some(code), "{line}: {output:?}");
        String::from_utf8([output.stdout, output.stderr].concat()).unwrap()
    }

    #[track_caller]
    pub(super) fn ctl(&self, line: &str) -> String {
        self.run(ETCDCTL, &format!("{line} --endpoints {}", self.client), 0)
    }

    pub(super) fn restore_line(&self, args: &str) -> String {
        let Host { name, cluster, peer, .. } = self;
        format!(
            "{args} --name {name} --initial-cluster {cluster} --initial-advertise-peer-urls http://{peer}"
        )
    }

    #[track_caller]
    pub(super) fn restore(&self, dirs: &str) {
        self.run(ETCDUTL, &self.restore_line(&format!("snapshot restore s.db {dirs}")), 0);
    }

    pub(super) fn rename(&self, from: &str, to: &str) {
        std::fs::rename(self.dir.join(from), self.dir.join(to)).unwrap();
    }

    #[track_caller]
    pub(super) fn assert_value(&self, dirs: &str, value: &str) {
        let member = self.start(dirs);
        assert_eq!(self.ctl("get k --print-value-only").trim(), value);
        stop(member);
    }

    /// The member refuses the directories and names both, and `verify` predicts that.
    #[track_caller]
    fn assert_refused(&self, data: &str, log: &str, reason: &str) {
        let report = self.run(ETCDUTL, &format!("verify {data} --wal-dir {log}"), 3);
        assert!(report.contains(reason) && report.contains("verdict: mismatched"), "{report}");

        let member = self.spawn(&format!("--data-dir {data} --wal-dir {log}"));
        let line = member.wait_for("etcd stopped because of an error").pop().unwrap();
        assert!(
            [reason, &format!(" {data}"), &format!(" {log}")].iter().all(|it| line.contains(it)),
            "{line}"
        );
        assert_eq!(member.wait().0, Some(1));
    }
}

pub(super) fn spawn_member(command: Command) -> Process {
    let _guard = STARTING.lock().unwrap();
    Process::spawn(command)
}

pub(super) fn ready(member: Process) -> Process {
    member.wait_until_ready();
    member
}

pub(super) fn stop(member: Process) {
    member.signal(Signal::TERM);
    assert_eq!(member.wait().0, Some(143));
}

#[test]
fn the_files_of_an_interrupted_export_in_place_do_not_stay() {
    let host = Host::after_accident("");
    let exported = host.dir.join("d/member/snap/db.export");
    let part = host.dir.join("d/member/snap/db.export.part");

    std::fs::write(&exported, "complete").unwrap();
    host.run(ETCDUTL, "export --in-place --data-dir d --wal-dir nowhere", 1);
    assert!(!exported.exists());

    std::fs::write(&exported, "complete").unwrap();
    std::fs::write(&part, "half").unwrap();
    host.assert_value("", "");
    assert!(!exported.exists() && !part.exists());
}

const OTHER_HISTORY: &str = "is a foreign log";

#[test]
fn a_store_accepts_only_the_log_of_its_own_history() {
    let host = Host::after_accident("--wal-dir w");
    host.rename("d", "old");
    host.restore("--data-dir d");
    host.assert_refused("d", "w", OTHER_HISTORY);
    for line in ["export out", "export --in-place"] {
        assert!(host.run(ETCDUTL, &format!("{line} --data-dir d --wal-dir w"), 1).contains(OTHER_HISTORY));
    }

    // A second restore of the same snapshot is a third history.
    host.restore("--data-dir second --wal-dir w2");
    host.assert_refused("d", "w2", OTHER_HISTORY);
    host.assert_refused("old", "w2", OTHER_HISTORY);
    host.assert_refused("second", "w", OTHER_HISTORY);
    host.assert_refused("second", "nowhere", "the log of that restore is not in");

    // No refusal has changed anything.
    host.assert_value("--data-dir old --wal-dir w", "");
    host.assert_value("--data-dir second --wal-dir w2", "saved");
    host.run(ETCDUTL, "verify d --wal-dir empty", 0);
    host.assert_value("--wal-dir empty", "saved");
    assert!(!host.dir.join("d/member/wal").exists());
    host.run(ETCDUTL, "defrag --data-dir d", 0);
    host.assert_refused("d", "w2", OTHER_HISTORY);

    // Only the store's file is replaced.
    host.restore("--data-dir third");
    host.rename("third/member/snap/db", "old/member/snap/db");
    host.assert_refused("old", "w", OTHER_HISTORY);

    // The way to etcd and back.
    host.run(ETCDUTL, "export --in-place --data-dir d --wal-dir empty", 0);
    host.assert_refused("d", "w2", OTHER_HISTORY);
    host.assert_value("--wal-dir empty", "saved");
    host.assert_refused("second", "empty", OTHER_HISTORY);
}

#[test]
fn a_revision_from_the_backup_is_not_undone_by_the_old_log() {
    let host = Host::new();
    std::fs::create_dir_all(host.dir.join("backup/lost+found")).unwrap();
    let member = host.start("--wal-dir w --trilith-backup-url backup");
    let is_archived = |revision: u64| {
        let listing = host.output(ETCDUTL, "backup list backup").stdout;
        String::from_utf8(listing).unwrap().contains(&format!(" to {revision}, "))
    };
    host.ctl("put k saved");
    wait_until(|| is_archived(2));
    host.ctl("del k");
    wait_until(|| is_archived(3));
    stop(member);

    host.rename("d", "old");
    host.run(ETCDUTL, &host.restore_line("backup restore backup --to-revision 2 --data-dir d"), 0);
    host.assert_refused("d", "w", OTHER_HISTORY);
    host.rename("w", "w.old");
    host.assert_value("--wal-dir w", "saved");
}

#[test]
fn an_interrupted_restore_starts_no_member() {
    let host = Host::new();
    host.run(
        ETCDUTL,
        &host.restore_line(&format!("snapshot restore {SNAPSHOT} --data-dir d --wal-dir w")),
        0,
    );
    host.rename("d/member/snap/db", "d/member/snap/db.restore.import");
    let (code, lines) = host.spawn("").wait();
    assert!(code == Some(1) && lines.last().unwrap().contains("empty d and restore again"), "{lines:#?}");

    host.run(
        ETCDUTL,
        &host.restore_line(&format!("snapshot restore {SNAPSHOT} --data-dir d --if-needed")),
        0,
    );
    stop(host.start(""));
}

#[test]
fn three_members_restored_without_a_log_directory_start_with_empty_ones() {
    let mut hosts = [Host::new(), Host::new(), Host::new()];
    let peers: Vec<_> = hosts.iter().zip(1..).map(|(host, n)| format!("m{n}=http://{}", host.peer)).collect();
    for (host, n) in hosts.iter_mut().zip(1..) {
        (host.name, host.cluster) = (format!("m{n}"), peers.join(","));
        host.run(ETCDUTL, &host.restore_line(&format!("snapshot restore {SNAPSHOT} --data-dir d")), 0);
    }

    // The third member finds a running cluster that knows it.
    let [first, second] = [&hosts[0], &hosts[1]].map(|host| host.spawn("--wal-dir w")).map(ready);
    hosts[0].ctl("put k new");
    hosts[2].assert_value("--wal-dir w", "new");
    hosts[2].assert_value("--wal-dir w", "new");
    drop((first, second));
}

#[test]
fn a_member_that_joins_a_restored_one_gets_the_restored_keys() {
    let (first, mut second) = (Host::after_accident("--data-dir old"), Host::new());
    first.restore("--data-dir d");
    let _member = first.start("");
    first.ctl(&format!("member add n --learner --peer-urls http://{}", second.peer));
    (second.name, second.cluster) = ("n".into(), format!("{},n=http://{}", first.cluster, second.peer));

    // The second start shows that the installed store still fits the log.
    for _ in 0..2 {
        let member = second.start("--wal-dir w --initial-cluster-state existing");
        assert_eq!(second.ctl("get k --print-value-only --consistency s"), "saved\n");
        stop(member);
    }
}

#[test]
fn directories_may_be_links_to_new_volumes() {
    let host = Host::after_accident("--data-dir old");
    let volume = |name: &str, link: &str| {
        std::fs::create_dir_all(host.dir.join(name).join("lost+found")).unwrap();
        symlink(host.dir.join(name), host.dir.join(link)).unwrap();
    };
    volume("a", "d");
    volume("b", "w");
    host.assert_value("--wal-dir w", "");
    assert!(host.dir.join("w").is_symlink() && host.dir.join("b/lost+found").is_dir());

    // The link to the log may be inside the data directory.
    volume("c", "restored");
    volume("e", "restored/log");
    host.restore("--data-dir restored --wal-dir restored/log");
    host.assert_value("--data-dir restored --wal-dir restored/log", "saved");
    for line in ["verify", "wal dump", "export out --data-dir", "export --in-place --data-dir"] {
        host.run(ETCDUTL, &format!("{line} restored --wal-dir restored/log"), 0);
    }
    host.assert_value("--data-dir restored --wal-dir restored/log", "saved");

    std::fs::create_dir_all(host.dir.join("default/member")).unwrap();
    volume("f", "default/member/wal");
    host.restore("--data-dir default");
    host.assert_value("--data-dir default", "saved");
    assert!(Wal::exists(&RealDisk, &host.dir.join("f")));

    symlink("unmounted", host.dir.join("dangling")).unwrap();
    let restore = |dirs: &str| host.run(ETCDUTL, &format!("snapshot restore s.db {dirs}"), 1);
    assert!(restore("--data-dir x --wal-dir dangling").contains("whose target is missing"));
    assert!(restore("--data-dir x --wal-dir w").contains("wal-dir \"w\" exists"));
    assert!(host.spawn("--wal-dir dangling").wait().1.last().unwrap().contains("whose target is missing"));
}

#[test]
#[ignore = "needs a real etcd"]
fn restores_and_logs_of_etcd_follow_the_same_rules() {
    let (etcd, etcdutl) = (real_etcd("etcd").unwrap(), real_etcd("etcdutl").unwrap());
    let host = Host::after_accident("--wal-dir w");
    let restore =
        |dirs: &str| host.run(&etcdutl, &host.restore_line(&format!("snapshot restore s.db {dirs}")), 0);
    let run_etcd = |dirs: &str, line: &str| {
        let _member = ready(host.spawn_program(&etcd, dirs));
        host.ctl(line)
    };
    run_etcd("--data-dir theirs --wal-dir their-log", "put k theirs");
    restore("--data-dir earlier --wal-dir earlier-log");
    run_etcd("--data-dir earlier --wal-dir earlier-log", "del k");

    restore("--data-dir r");
    for log in ["w", "their-log", "earlier-log"] {
        host.assert_refused("r", log, OTHER_HISTORY);
    }
    restore("--data-dir r2 --wal-dir r2-log");
    host.assert_refused("r2", "their-log", OTHER_HISTORY);
    host.assert_refused("d", "r2-log", OTHER_HISTORY);
    host.assert_value("--data-dir r2 --wal-dir r2-log", "saved");
    host.assert_value("--data-dir theirs --wal-dir their-log", "theirs");
    host.assert_value("--data-dir r --wal-dir empty", "saved");

    // etcd reads a moved log, and tolerates the label.
    let label = file_names(&path_in(&host.dir, "empty")).pop().unwrap();
    host.run(ETCDUTL, "export --in-place --data-dir r --wal-dir empty", 0);
    std::fs::write(host.dir.join("empty").join(label), "").unwrap();
    assert_eq!(run_etcd("--data-dir r --wal-dir empty", "get k --print-value-only"), "saved\n");
}

pub(super) fn wait_until(done: impl Fn() -> bool) {
    let started = Instant::now();
    while !done() {
        assert!(started.elapsed() < Duration::from_secs(60), "timed out");
        std::thread::sleep(Duration::from_millis(20));
    }
}

/// Copies the store like a slow `cp`: calls `pause` after the first `pages`.
fn copy_store(host: &Host, to: &str, pages: usize, pause: impl FnOnce()) {
    let mut file = std::fs::File::open(host.dir.join("d/member/snap/db")).unwrap();
    let mut start = vec![0; pages * 4096];
    file.read_exact_at(&mut start, 0).unwrap();
    pause();

    let mut copy = std::fs::File::create(host.dir.join(to)).unwrap();
    std::io::copy(&mut file, &mut copy).unwrap();
    copy.write_all_at(&start, 0).unwrap();
}

/// Stops the writer even if the test fails.
struct SetOnDrop<'a>(&'a AtomicBool);

impl Drop for SetOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

#[test]
fn a_copy_under_load_is_refused_or_equals_the_revision_that_the_restore_names() {
    let host = Host::new();
    let _member = host.start("");
    let (rounds, is_done) = (AtomicUsize::new(0), AtomicBool::new(false));
    let await_rounds = |count: usize| {
        let end = rounds.load(Ordering::Relaxed) + count;
        wait_until(|| rounds.load(Ordering::Relaxed) >= end);
    };
    let pauses = [(2, 0), (2, 1), (8, 1), (2, 2), (12, 2), (2, 4), (2, 0)];
    std::thread::scope(|scope| {
        let _stop = SetOnDrop(&is_done);
        scope.spawn(|| {
            // A defragmentation writes checkpoints, which reuse the pages of earlier ones.
            let puts =
                format!("put --total 100 --clients 10 --key-space-size 500 --endpoints {}", host.client);
            while !is_done.load(Ordering::Relaxed) {
                host.run(BENCHMARK, &puts, 0);
                host.ctl("defrag");
                rounds.fetch_add(1, Ordering::Relaxed);
            }
        });
        await_rounds(3);
        for (n, (pages, count)) in pauses.into_iter().enumerate() {
            copy_store(&host, &format!("copy{n}"), pages, || await_rounds(count));
        }
    });

    let mut refused = 0;
    for n in 0..pauses.len() {
        let output =
            host.output(ETCDUTL, &format!("snapshot restore copy{n} --skip-hash-check --data-dir r{n}"));
        let notes = String::from_utf8(output.stderr).unwrap();
        if !output.status.success() {
            assert!(output.status.code() == Some(1) && notes.contains("copy it again"), "{notes}");
            assert!(!host.dir.join(format!("r{n}")).exists());
            refused += 1;
            continue;
        }
        let revision = notes.split_once("store at revision ").unwrap().1.split_once('.').unwrap().0;
        let live = host.ctl(&format!("endpoint hashkv --rev {revision}"));
        let restored = host.run(ETCDUTL, &format!("hashkv r{n}/member/snap/db"), 0);
        assert_eq!(restored, format!("{}, {revision}, -1\n", live.split(", ").nth(1).unwrap().trim()));
        host.run(ETCDUTL, &format!("verify r{n}"), 0);
    }
    assert!((1..pauses.len()).contains(&refused), "{refused} copies were refused");
}

/// The term of the hard state in the log of a data directory.
pub(super) fn logged_term(host: &Host, dir: &str) -> u64 {
    let log_dir = host.dir.join(dir).join("member/wal");
    trilith_wal::inspect::dry_run(&RealDisk, &log_dir, 0, 0).unwrap().hard_state.term()
}

fn served_term(host: &Host) -> u64 {
    let response: serde_json::Value = serde_json::from_str(&host.ctl("get k -w json")).unwrap();
    response["header"]["raft_term"].as_u64().unwrap()
}

#[test]
fn a_bump_raises_the_term_also_if_the_log_is_moved() {
    let host = Host::after_accident("--data-dir old");
    host.restore("--data-dir plain");
    assert_eq!(logged_term(&host, "plain"), 1);

    host.restore("--data-dir d --bump-revision 1000 --mark-compacted");
    let _member = host.start("--wal-dir w");
    assert_eq!(served_term(&host), 1003);
}

#[test]
#[ignore = "needs a real etcd"]
fn a_raised_term_works_beside_members_that_etcd_has_restored() {
    let hosts = Host::three();
    let line = format!("snapshot restore {SNAPSHOT} --data-dir d --bump-revision 1000 --mark-compacted");
    for host in &hosts[..2] {
        host.run(real_etcd("etcdutl").unwrap(), &host.restore_line(&line), 0);
    }
    let etcd = real_etcd("etcd").unwrap();
    let _theirs = [&hosts[0], &hosts[1]].map(|host| host.spawn_program(&etcd, "")).map(ready);
    hosts[0].ctl("put k new");

    hosts[2].run(ETCDUTL, &hosts[2].restore_line(&line), 0);
    let _ours = hosts[2].start("");
    assert_eq!(hosts[2].ctl("get k --print-value-only"), "new\n");
    assert!(hosts.iter().all(|host| served_term(host) > 1285));
}

#[test]
fn the_data_of_a_quarantined_member_is_not_handed_on_silently() {
    for (marker, reason) in [("db.diverged", "data differs"), ("db.incomplete", "has lost log entries")] {
        let host = Host::after_accident("");
        std::fs::write(host.dir.join("d/member/snap").join(marker), "").unwrap();
        assert!(host.run(ETCDUTL, "export --in-place --data-dir d", 1).contains(reason));
        assert_eq!(kind_of(&RealDisk, &host.dir.join("d/member/snap/db")).unwrap(), Kind::Store);

        for line in [
            "export exported --data-dir d",
            "salvage d --output salvaged",
            "snapshot restore d/member/snap/db --skip-hash-check --data-dir copy",
        ] {
            assert!(host.run(ETCDUTL, line, 0).contains(reason), "{line}");
        }
    }
}

#[test]
fn an_unrecognisable_store_is_not_exported() {
    let host = Host::after_accident("");
    std::fs::write(host.dir.join("d/member/snap/db"), [0; 1 << 16]).unwrap();
    let output = host.run(ETCDUTL, "export --in-place --data-dir d", 1);
    assert!(!output.contains("is a data directory of etcd now"), "{output}");
}

#[test]
fn an_export_warns_of_entries_that_a_forced_etcd_would_drop() {
    for (commit, warns) in [(1, true), (2, false)] {
        let host = Host::new();
        host.run(ETCDUTL, &format!("snapshot restore {SNAPSHOT} --data-dir d"), 0);
        let (mut log, _) = open_log(&path_in(&host.dir, "d/member/wal"));
        let entry = EntryRef { kind: EntryType::EntryNormal, term: 2, index: 2, data: b"a write" };
        log.append([entry], Some(&HardState { term: Some(2), vote: Some(0), commit: Some(commit) }), true);
        log.flush().unwrap();
        drop(log);

        let output = host.run(ETCDUTL, "export --in-place --data-dir d", 0);
        assert_eq!(output.contains("--force-new-cluster would drop"), warns, "{output}");
    }
}

#[test]
fn an_export_leaves_no_replaced_entries_beyond_the_store() {
    let host = Host::new();
    let wal = path_in(&host.dir, "d/member/wal");
    host.run(ETCDUTL, &format!("snapshot restore {SNAPSHOT} --data-dir d"), 0);
    let (mut log, _) = open_log(&wal);
    let entry = |(term, index)| EntryRef { kind: EntryType::EntryNormal, term, index, data: b"" };
    log.append((2..50).map(|index| entry((2, index))), None, true);
    log.append([entry((3, 2))], Some(&HardState { term: Some(3), vote: Some(0), commit: Some(2) }), true);
    log.flush().unwrap();
    drop(log);
    let member = ready(host.spawn(""));
    host.ctl("put k kept");
    member.signal(Signal::TERM);
    member.wait();
    let (_, before) = open_log(&wal);

    host.run(ETCDUTL, "export --in-place --data-dir d", 0);
    let (_, after) = open_log(&wal);
    assert_eq!(after.hard_state, HardState { commit: Some(before.last_index), ..before.hard_state });
    assert_eq!(after.snapshots.last().unwrap().index(), before.last_index);
    trilith_wal::repair::survey(&RealDisk, Path::new(&wal), |item| {
        if let trilith_wal::inspect::Item::Entry(entry) = item {
            assert!(entry.index() <= before.last_index, "etcd would revive {entry:?}");
        }
    })
    .unwrap();
    host.assert_value("--data-dir d", "kept");
}

#[test]
fn an_export_leaves_no_damaged_segment_and_keeps_unapplied_entries() {
    let host = Host::new();
    let wal = path_in(&host.dir, "d/member/wal");
    host.run(ETCDUTL, &format!("snapshot restore {SNAPSHOT} --data-dir d"), 0);
    let (mut log, _) = open_log(&wal);
    log.leave_segment(0);
    log.flush().unwrap();
    drop(log);
    let member = ready(host.spawn(""));
    host.ctl("put k kept");
    member.signal(Signal::TERM);
    member.wait();

    let (mut log, before) = open_log(&wal);
    let index = before.last_index + 1;
    log.append(
        [EntryRef { kind: EntryType::EntryNormal, term: before.hard_state.term(), index, data: b"" }],
        None,
        true,
    );
    log.flush().unwrap();
    drop(log);
    let first = Path::new(&wal).join("0000000000000000-0000000000000000.wal");
    let intact = std::fs::read(&first).unwrap();
    let db = host.dir.join("d/member/snap/db");
    let store = std::fs::read(&db).unwrap();
    let label = trilith_wal::label::Label::list(&RealDisk, Path::new(&wal)).unwrap().remove(0);

    // The second round repeats an export that was killed before it had removed all old segments.
    for old_segment in [&[0; 4096][..], &intact] {
        std::fs::write(&first, old_segment).unwrap();
        std::fs::write(&db, &store).unwrap();
        label.write(&RealDisk, Path::new(&wal)).unwrap();

        host.run(ETCDUTL, "export --in-place --data-dir d", 0);
        assert!(!first.exists());
        assert_eq!(open_log(&wal).1.last_index, index);
    }
    host.assert_value("--data-dir d", "kept");
}

#[test]
fn a_restore_from_the_older_checkpoint_of_a_store_says_so() {
    let host = Host::new();
    let path = host.dir.join("copy");
    let mut store = trilith_engine::Store::open(trilith_engine::Options {
        path: path.clone(),
        disk: std::sync::Arc::new(trilith_disk::RealDisk),
        cache_bytes: 2 << 20,
        os_cache_bytes: u64::MAX,
        dirty_bytes_max: 1 << 20,
        compress: false,
    })
    .unwrap();
    for (index, value) in [(1, b"older"), (2, b"NEWER")] {
        store.txn().put(b"k", value, 0).unwrap();
        store.set_applied(index, 1);
        store.checkpoint().unwrap();
    }
    drop(store);

    let mut bytes = std::fs::read(&path).unwrap();
    let at = bytes.windows(5).position(|value| value == b"NEWER").unwrap();
    bytes[at] ^= 1;
    std::fs::write(&path, bytes).unwrap();

    let output = host.output(ETCDUTL, "snapshot restore copy --skip-hash-check --data-dir r");
    let notes = String::from_utf8(output.stderr).unwrap();
    assert!(notes.contains("is damaged, so any revisions after 2 are missing"), "{notes}");
}
