//! Several histories of one cluster at one backup target: restores host by host, and starts without the data.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::os::unix::fs::symlink;

use trilith_testkit::Process;

use super::restores::{Host, logged_term, ready, stop, wait_until};
use super::*;

const TARGET: &str = "--trilith-backup-url backup";

fn start(hosts: &[Host]) -> Vec<Process> {
    let members = Vec::from_iter(hosts.iter().map(|host| host.spawn(TARGET)));
    members.into_iter().map(ready).collect()
}

/// Puts a key, and waits until the backup has it.
fn write(host: &Host) {
    host.ctl("put k v");
    host.wait_for_backup(host.revision());
}

/// Replaces the data directory. Returns the output of the command.
fn attempt(host: &Host, command: &str, code: i32) -> String {
    let _ = std::fs::remove_dir_all(host.dir.join("d"));
    host.run(ETCDUTL, &host.restore_line(&format!("{command} --data-dir d --mark-compacted")), code)
}

/// Returns the restored revision, hash and term.
fn restore(host: &Host, command: &str) -> (i64, String, u64) {
    attempt(host, command, 0);
    let line = host.run(ETCDUTL, "hashkv d/member/snap/db", 0);
    (line.split(", ").nth(1).unwrap().parse().unwrap(), line, logged_term(host, "d"))
}

fn check_late_and_second_restore(source: &str, flag: &str) {
    let (hosts, shared) = (Host::three(), TempDir::new("utl-target"));
    let [a, b, c] = &hosts;
    hosts.iter().for_each(|host| symlink(&*shared, host.dir.join("backup")).unwrap());
    let members = start(&hosts);
    write(a);
    a.ctl("snapshot save backup/s.db");
    write(a);
    drop(members);

    let command = format!("{source} {flag} --bump-revision 1000");
    let first = restore(a, &command);
    assert_eq!((first.0, &restore(b, &command)), (1003, &first));
    let members = start(&hosts[..2]);
    write(a);
    a.ctl("compact 1004 --physical");
    write(a);
    assert_eq!(restore(c, &command), first, "the late host");

    // Without a running peer, the command could mean either. Both ways out work.
    drop(members);
    let refusal = attempt(c, &command, 1);
    assert!(refusal.contains("cannot tell whether") && !c.dir.join("d").exists(), "{refusal}");
    assert_eq!(restore(c, &format!("{source} {}", refusal.rsplit("and give ").next().unwrap())).0, 2005);
    let mut members = start(&hosts[..2]);
    assert_eq!(restore(c, &command), first);
    members.push(c.start(TARGET));
    write(c);
    assert_eq!((c.revision(), metric(a, "orphaned_chains")), (1006, 0));

    // A member that has run is never late, even while its peers run.
    drop(members.pop());
    let second = restore(c, &command);
    drop(members);
    assert_eq!((second.0, &restore(a, &command)), (2006, &second));
    assert!(second.2 > first.2 + 900, "the term rises with each restore: {first:?}, {second:?}");
}

#[test]
fn a_late_host_restores_a_snapshot_like_the_first_and_a_second_restore_goes_higher() {
    check_late_and_second_restore("snapshot restore backup/s.db", "--bump-from-backup backup");
}

#[test]
fn a_late_host_restores_the_backup_like_the_first_and_a_second_restore_goes_higher() {
    check_late_and_second_restore("backup restore backup", "--bump-from-highest");
}

#[test]
fn a_host_that_has_missed_one_restore_takes_part_in_the_next() {
    let hosts = Host::three();
    let shared = TempDir::new("utl-target");
    let [a, b, c] = &hosts;
    hosts.iter().for_each(|host| symlink(&*shared, host.dir.join("backup")).unwrap());
    let members = start(&hosts);
    write(a);
    a.ctl("snapshot save backup/s.db");
    drop(members);

    let command = "snapshot restore backup/s.db --bump-from-backup backup --bump-revision 1000";
    assert_eq!(restore(a, command), restore(b, command));
    let members = start(&hosts[..2]);
    write(a);
    drop(members);

    // Without a quorum, the first host of the second restore writes no chain.
    let second = restore(a, command);
    let member = a.spawn(TARGET);
    member.wait_for("opened the data directory");
    assert_eq!(restore(c, command), second);
}

fn metric(host: &Host, name: &str) -> i64 {
    let (mut stream, mut page) = (TcpStream::connect(host.client).unwrap(), String::new());
    stream.write_all(b"GET /metrics HTTP/1.0\r\n\r\n").unwrap();
    stream.read_to_string(&mut page).unwrap();
    let prefix = format!("trilith_backup_{name} ");
    page.lines().find_map(|line| line.strip_prefix(&prefix)).unwrap().parse().unwrap()
}

const ORPHANED: &str = "the backup holds earlier data of this cluster";

/// A host whose member has reached revision 4, and whose data directory is now `volume`. Also returns its chain.
fn without_volume() -> (Host, String) {
    let host = Host::new();
    let member = host.start(TARGET);
    for line in ["put a 1", "put b 2"] {
        host.ctl(line);
    }
    write(&host);
    stop(member);
    host.rename("d", "volume");
    let chain = file_names(&path_in(&host.dir, "backup")).pop().unwrap();
    (host, chain)
}

#[test]
fn an_empty_start_is_reported_and_the_returned_volume_continues_its_chain() {
    let (host, chain) = without_volume();
    let member = host.spawn(TARGET);
    assert!(member.wait_for(ORPHANED).pop().unwrap().contains(&format!("--chain {chain}")));
    assert_eq!((metric(&host, "orphaned_chains"), metric(&host, "gaps_total")), (1, 1));
    stop(member);

    let _member = host.start(&format!("{TARGET} --data-dir volume"));
    write(&host);
    assert_eq!((metric(&host, "orphaned_chains"), metric(&host, "gaps_total")), (0, 0));
    let output = host.run(ETCDUTL, "backup restore backup --snapshot s", 0);
    assert!(output.starts_with("Restored revision=5 keys=3 ") && output.contains(&chain), "{output}");
}

#[test]
fn an_orphaned_chain_expires_only_without_its_marker() {
    let (host, chain) = without_volume();
    // The empty cluster overtakes the chain, and restarts, before it first reaches the target.
    let member = host.start("");
    host.put_all((0..1000).map(|n| n.to_string()), b"");
    stop(member);

    let flags = format!(
        "{TARGET} --trilith-backup-max-age 1us --trilith-backup-base-interval 1s --trilith-bootstrap \
         --trilith-join http://{}",
        host.client
    );
    let verify = format!("backup verify backup --chain {chain}");
    for _ in 0..2 {
        let member = host.spawn(&flags);
        member.wait_for(ORPHANED);
        // The second run of retention begins after the first has ended.
        for _ in 0..2 {
            host.ctl("put k v");
            assert!(member.wait_for("deleting expired backups").pop().unwrap().contains(r#""chains":0"#));
        }
        assert_eq!(metric(&host, "orphaned_chains"), 1);
        stop(member);
        assert!(host.run(ETCDUTL, &verify, 0).starts_with("Verified revision=4 keys=3 "));
    }

    let marker = file_names(&path_in(&host.dir, "backup")).pop().unwrap();
    std::fs::remove_file(host.dir.join("backup").join(marker)).unwrap();
    let _member = host.start(&flags);
    wait_until(|| !host.output(ETCDUTL, &verify).status.success());
    assert_eq!(metric(&host, "orphaned_chains"), 0);
}
