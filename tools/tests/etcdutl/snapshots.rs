//! Every command that reads a snapshot, with both formats: intact, without a hash, and damaged.

use std::fs::Permissions;
use std::io::Write;
use std::os::unix::fs::PermissionsExt;
use std::time::{Duration, UNIX_EPOCH};

use rustix::process::Signal;
use trilith_testkit::{Process, Rng, free_address, real_etcd};

use super::encrypted::{PUBLIC, SECRET};
use super::restores::{ETCDCTL, Host, ready, spawn_member, stop};
use super::*;

const FORMATS: [&str; 2] = ["etcd", "trilith"];
const HASH_BYTES: usize = 32;
const VALUE: &str = "balance=500";

/// A member that has saved a snapshot with the name of each format, and has then deleted the key `k`.
fn start() -> (Host, Process) {
    let host = Host::new();
    let member = host.start("");
    host.put_all((0..300).map(|n| format!("large/{n}")), "a value that compresses ".repeat(100).as_bytes());
    host.put_all((0..3).map(|n| format!("noise/{n}")), &Rng::new(1).bytes(100_000));
    let lease = host.ctl("lease grant 1000").split(' ').nth(1).unwrap().to_owned();
    for line in
        ["role add r", &format!("put leased v --lease {lease}"), "compact 3", &format!("put k {VALUE}")]
    {
        host.ctl(line);
    }
    for format in FORMATS {
        host.ctl(&format!("snapshot save {format} --format {format}"));
    }
    host.ctl("del k");
    (host, member)
}

/// What a command does with a database that has no hash.
#[derive(Debug, PartialEq)]
enum Reaction {
    Reads,
    Warns,
    Fails,
}

/// The commands that read the file `s`.
fn readers(host: &Host) -> [(&'static str, String, Reaction); 8] {
    [
        (ETCDUTL, "snapshot status s".into(), Reaction::Warns),
        (ETCDCTL, "snapshot status s".into(), Reaction::Warns),
        (ETCDUTL, "export --snapshot s exported".into(), Reaction::Warns),
        (ETCDCTL, format!("undo k leased --snapshot s --endpoints {}", host.client), Reaction::Warns),
        (ETCDUTL, "hashkv s".into(), Reaction::Reads),
        (ETCDUTL, "db dump s".into(), Reaction::Reads),
        (ETCDUTL, "snapshot restore s --data-dir restored".into(), Reaction::Fails),
        (ETCDCTL, "snapshot restore s --data-dir restored".into(), Reaction::Fails),
    ]
}

impl Host {
    fn read(&self, name: &str) -> Vec<u8> {
        std::fs::read(self.dir.join(name)).unwrap()
    }

    fn write(&self, name: &str, bytes: &[u8]) {
        std::fs::write(self.dir.join(name), bytes).unwrap();
    }
}

/// Changes the value of `k` if it is stored as it is, and otherwise a byte in the middle.
fn flipped(whole: &[u8]) -> Vec<u8> {
    let mut bytes = whole.to_vec();
    let value = whole.windows(VALUE.len()).position(|part| part == VALUE.as_bytes());
    bytes[value.map_or(whole.len() / 2, |at| at + "balance=".len())] ^= 0x0c;
    bytes
}

#[test]
fn every_reader_refuses_a_snapshot_that_is_cut_extended_or_flipped() {
    let (host, _member) = start();
    for format in FORMATS {
        let whole = host.read(format);
        let len = whole.len();
        for new_len in [len - 4096, len - 1, len, len + 1, len + 512, len + 4096 - HASH_BYTES] {
            for mut bytes in [whole.clone(), flipped(&whole)] {
                bytes.resize(new_len, 0);
                if bytes == whole {
                    continue;
                }
                host.write("s", &bytes);
                for (program, line, _) in readers(&host) {
                    let output = host.output(program, &line);
                    let error = String::from_utf8_lossy(&output.stderr);
                    let names_it =
                        ["damaged", "truncated", "extended"].iter().any(|word| error.contains(word));
                    assert!(
                        output.status.code() == Some(1) && output.stdout.is_empty() && names_it,
                        "{line}, {format}, {new_len} of {len} bytes: {output:?}"
                    );
                }
            }
        }
    }
    assert_eq!(host.ctl("get k"), "");
    assert!(!host.dir.join("exported").exists() && !host.dir.join("restored").exists());
}

#[test]
fn a_database_without_a_hash_gets_a_warning_and_needs_the_flag() {
    let (host, member) = start();
    let whole = host.read("etcd");
    stop(member);
    let store = host.read("d/member/snap/db");
    let _member = host.start("");

    for bytes in [&whole[..whole.len() - HASH_BYTES], &store] {
        host.write("s", bytes);
        for (program, line, expected) in readers(&host) {
            let output = host.output(program, &line);
            let error = String::from_utf8_lossy(&output.stderr);
            let reaction = match output.status.success() {
                true if error.contains("A restore needs --skip-hash-check") => Reaction::Warns,
                true => Reaction::Reads,
                false => Reaction::Fails,
            };
            assert_eq!(reaction, expected, "{line}: {error}");
        }
        host.run(ETCDUTL, "snapshot restore s --data-dir restored --skip-hash-check", 0);
        std::fs::remove_dir_all(host.dir.join("restored")).unwrap();
        std::fs::remove_file(host.dir.join("exported")).unwrap();
    }
}

#[test]
fn a_copy_of_a_store_is_refused_if_it_is_damaged_or_lacks_all_data() {
    let host = Host::new();
    let member = host.start("");
    let unused = host.read("d/member/snap/db");
    host.ctl("put k v");
    stop(member);
    let whole = host.read("d/member/snap/db");
    let _member = host.start("");

    for meta_page in [0, 1] {
        let mut bytes = whole.clone();
        bytes[meta_page * 4096 + 100] ^= 1;
        host.write("s", &bytes);
        for (program, line, _) in readers(&host) {
            assert!(host.run(program, &line, 1).contains("corrupt"), "{line}");
        }
    }

    host.write("s", &unused);
    assert!(host.run(ETCDUTL, "export --snapshot s exported", 1).contains("its data is only in its log"));
    host.write("s", &whole);
    assert!(host.run(ETCDUTL, "export --snapshot s exported", 0).contains("later revisions are missing"));
}

#[test]
fn readers_of_a_copy_of_a_store_do_not_exclude_each_other() {
    let (host, _member) = start();
    host.run(ETCDUTL, "snapshot restore etcd --data-dir copied", 0);
    host.write("s", &host.read("copied/member/snap/db"));
    let other_reader = std::fs::File::open(host.dir.join("s")).unwrap();
    rustix::fs::flock(&other_reader, rustix::fs::FlockOperation::LockShared).unwrap();

    for (program, line, reaction) in readers(&host) {
        if reaction != Reaction::Fails {
            host.run(program, &line, 0);
        }
    }
    host.run(ETCDUTL, "snapshot restore s --skip-hash-check --data-dir restored", 0);
}

#[test]
fn a_snapshot_or_a_database_that_changes_while_it_is_read_is_refused() {
    let (host, _member) = start();
    let snapshot = host.read("etcd");
    host.write("database", &snapshot[..snapshot.len() - HASH_BYTES]);

    for (name, advice) in [("etcd", "try again"), ("database", "if that is a running member")] {
        let file = std::fs::File::options().write(true).open(host.dir.join(name)).unwrap();
        let mut command = Command::new(ETCDUTL);
        command.args(["snapshot", "restore", name, "--data-dir=r", "--skip-hash-check"]);
        let mut restore = spawn(command.current_dir(&*host.dir));
        // The content stays, so it passes at whatever moment it is read.
        let mut seconds = 1..;
        while restore.try_wait().unwrap().is_none() {
            file.set_modified(UNIX_EPOCH + Duration::from_secs(seconds.next().unwrap())).unwrap();
        }

        let output = restore.wait_with_output().unwrap();
        let error = String::from_utf8_lossy(&output.stderr);
        let expected = format!("another process is writing to it; {advice}");
        assert!(!output.status.success() && error.contains(&expected), "{name}: {error}");
        assert!(!host.dir.join("r/member/snap/db").exists());
    }
}

#[test]
fn a_snapshot_whose_name_another_file_takes_is_judged_and_read_as_one_file() {
    let dir = TempDir::new("replaced");
    let (host, _member) = start();
    let intact = host.read("etcd");
    let mut damaged = intact.clone();
    let value = intact.windows(VALUE.len()).position(|bytes| bytes == VALUE.as_bytes()).unwrap();
    damaged[value] ^= 1;
    for (name, bytes) in [("intact", &intact), ("damaged", &damaged), ("latest", &intact)] {
        std::fs::write(dir.join(name), bytes).unwrap();
    }

    let hashkv = || spawn(Command::new(ETCDUTL).args(["hashkv", "latest"]).current_dir(&*dir));
    let expected = hashkv().wait_with_output().unwrap();
    assert!(expected.status.success());

    let mut names = ["damaged", "intact"].into_iter().cycle();
    for _ in 0..30 {
        let mut reader = hashkv();
        while reader.try_wait().unwrap().is_none() {
            std::fs::hard_link(dir.join(names.next().unwrap()), dir.join("next")).unwrap();
            std::fs::rename(dir.join("next"), dir.join("latest")).unwrap();
        }
        let output = reader.wait_with_output().unwrap();
        assert!(!output.status.success() || output.stdout == expected.stdout, "the damaged value has passed");
    }
}

#[test]
fn a_save_neither_publishes_nor_removes_the_file_of_a_later_one() {
    let (host, member) = start();
    host.write("saved", b"previous");
    member.signal(Signal::STOP);
    let begin_save = || {
        let mut command = Command::new(ETCDCTL);
        command.args(["snapshot", "save", "saved", "--dial-timeout=60s"]).current_dir(&*host.dir);
        command.arg(format!("--endpoints={}", host.client));
        let save = Process::spawn(command);
        save.wait_for("created temporary db file");
        save
    };
    let earlier = begin_save();
    let later = begin_save();

    later.signal(Signal::STOP);
    member.signal(Signal::CONT);
    let (code, lines) = earlier.wait();
    assert!(code == Some(5) && lines.concat().contains("another process has replaced"), "{lines:?}");
    assert_eq!(host.read("saved"), b"previous");

    later.signal(Signal::CONT);
    assert_eq!(later.wait().0, Some(0));
    host.ctl("snapshot status saved");
}

#[test]
fn a_save_and_an_export_succeed_in_a_directory_that_cannot_be_listed() {
    let (host, _member) = start();
    let drop_box = host.dir.join("drop-box");
    std::fs::create_dir(&drop_box).unwrap();
    std::fs::set_permissions(&drop_box, Permissions::from_mode(0o333)).unwrap();

    let save = format!("snapshot save drop-box/saved --endpoints {}", host.client);
    for (program, line) in [(ETCDCTL, &*save), (ETCDUTL, "export --snapshot trilith drop-box/exported")] {
        if rustix::process::geteuid().is_root() {
            let capabilities = "-dac_override,-dac_read_search";
            let flags = format!("--bounding-set={capabilities} --inh-caps={capabilities}");
            host.run("setpriv", &format!("{flags} {program} {line}"), 0);
        } else {
            host.run(program, line, 0);
        }
    }

    std::fs::set_permissions(&drop_box, Permissions::from_mode(0o700)).unwrap();
    for name in ["saved", "exported"] {
        host.run(ETCDUTL, &format!("snapshot status drop-box/{name}"), 0);
    }
}

#[test]
fn an_export_does_not_replace_a_device_or_a_directory() {
    let (host, _member) = start();
    host.run(ETCDUTL, "snapshot restore etcd --data-dir restored", 0);
    std::os::unix::fs::symlink("/dev/null", host.dir.join("null")).unwrap();
    for source in ["--data-dir restored", "--snapshot trilith"] {
        assert!(host.run(ETCDUTL, &format!("export {source} null"), 1).contains("name a regular file"));
        assert!(host.dir.join("null").is_symlink());
        assert!(host.run(ETCDUTL, &format!("export {source} restored/"), 1).contains("name a regular file"));
    }
}

#[test]
fn an_export_replaces_neither_the_store_nor_the_log_of_its_member() {
    let (host, _member) = start();
    host.run(ETCDUTL, "snapshot restore etcd --data-dir restored", 0);
    let names = std::fs::read_dir(host.dir.join("restored/member/wal")).unwrap();
    let mut names = names.map(|entry| entry.unwrap().file_name().into_string().unwrap());
    let segment = names.find(|name| name.ends_with(".wal")).unwrap();

    for file in ["restored/member/snap/db".to_owned(), format!("restored/member/wal/{segment}")] {
        let before = host.read(&file);
        let error = host.run(ETCDUTL, &format!("export --data-dir restored ./{file}"), 1);
        assert!(error.contains("name another file"), "{error}");
        assert!(host.read(&file) == before, "{file}");
    }
}

#[test]
fn skip_hash_check_restores_a_damaged_snapshot_with_a_warning_if_its_structure_is_intact() {
    let (host, _member) = start();
    let bolt = host.read("etcd");
    let image = host.read("trilith");
    let mut malformed = bolt.clone();
    malformed[3 * 4096] ^= 1;
    let cases = [
        (&flipped(&bolt)[..], 0),
        (&bolt[..bolt.len() - 1], 0),
        (&malformed, 1),
        (&image[..image.len() - 1], 0),
        (&flipped(&image), 1),
    ];
    for (i, (bytes, code)) in cases.into_iter().enumerate() {
        host.write("s", bytes);
        let output =
            host.run(ETCDUTL, &format!("snapshot restore s --data-dir r{i} --skip-hash-check"), code);
        assert_eq!(output.contains("keys or values may be wrong"), code == 0, "{output}");
        assert_eq!(host.dir.join(format!("r{i}")).exists(), code == 0);
    }
}

/// The end of the record that contains an offset. `docs/format.md` has the layout of an image.
fn end_of_record(image: &[u8], offset: usize) -> usize {
    let mut end = 12;
    while end <= offset {
        let pages = u32::from_le_bytes(image[end + 8..end + 12].try_into().unwrap());
        end += 16 + pages as usize * 4096;
    }
    end
}

#[test]
fn skip_hash_check_restores_no_mixture_of_two_images() {
    let (host, _member) = start();
    host.ctl("snapshot save older --format trilith");
    host.ctl("put k again");
    host.ctl("snapshot save newer --format trilith");
    let older = host.read("older");
    let newer = host.read("newer");

    // An interrupted copy in place can leave such a file.
    let first_difference = older.iter().zip(&newer).position(|(old, new)| old != new).unwrap();
    let cut = end_of_record(&older, first_difference);
    host.write("s", &[&newer[..cut], &older[cut..]].concat());

    assert!(host.run(ETCDUTL, "snapshot status s", 1).contains("every record matches its checksum"));
    let output = host.run(ETCDUTL, "snapshot restore s --data-dir r --skip-hash-check", 1);
    assert!(output.contains("corrupt") && !host.dir.join("r").exists(), "{output}");
}

#[test]
fn every_reader_finds_the_same_in_both_formats() {
    let (host, member) = start();
    assert!(host.read("trilith").len() < host.read("etcd").len() / 2);
    let undo = format!("undo k --dry-run --endpoints {} --snapshot", host.client);
    for (program, line) in
        [(ETCDUTL, "snapshot status"), (ETCDUTL, "hashkv"), (ETCDUTL, "db dump"), (ETCDCTL, &undo)]
    {
        let [etcd, trilith] = FORMATS.map(|format| host.run(program, &format!("{line} {format}"), 0));
        assert!(etcd == trilith && !etcd.contains("Warning"), "{line}: {etcd:.200} and {trilith:.200}");
    }
    host.run(ETCDUTL, "export --snapshot trilith exported", 0);
    assert!(host.read("exported") == host.read("etcd"));
    assert!(host.run(ETCDUTL, "export --snapshot etcd trilith", 1).contains("trilith exists"));
    host.write("new.part", &host.read("trilith"));
    assert!(host.run(ETCDUTL, "export --snapshot new.part new", 1).contains("which is the snapshot"));
    assert!(host.read("new.part") == host.read("trilith"));

    // These commands need no temporary file.
    for line in ["snapshot status trilith", "hashkv trilith", "db dump trilith", "hashkv etcd"] {
        let mut command = Command::new(ETCDUTL);
        command.args(line.split(' ')).current_dir(&*host.dir).env("TMPDIR", "etcd");
        assert!(spawn(&mut command).wait_with_output().unwrap().status.success(), "{line}");
    }

    stop(member);
    let states = FORMATS.map(|format| {
        let dir = format!("--data-dir from-{format}");
        let line = format!("snapshot restore {format} {dir} --bump-revision 1000 --mark-compacted");
        host.run(ETCDUTL, &host.restore_line(&line), 0);
        let member = host.start(&dir);
        assert_eq!(host.revision(), 1007);
        let state = ["get k", "role list", "lease list", "endpoint hashkv"].map(|line| host.ctl(line));
        stop(member);
        state
    });
    assert_eq!(states[0], states[1]);
    assert_eq!(states[0][0], format!("k\n{VALUE}\n"));
}

#[test]
fn our_format_works_through_pipes_encryption_and_the_proxy_and_only_for_root() {
    let (host, _member) = start();
    host.write("key", SECRET.as_bytes());
    let mut proxy = Command::new(Path::new(ETCDUTL).with_file_name("etcd"));
    let address = free_address();
    proxy.args([
        "grpc-proxy",
        "start",
        &format!("--endpoints={}", host.client),
        &format!("--listen-addr={address}"),
    ]);
    let _proxy = spawn_member(proxy);
    for line in ["user add root:secret", "user add other:secret", "auth enable"] {
        host.ctl(line);
    }

    for endpoint in [host.client, address] {
        let save = |line: &str| {
            format!("snapshot save --format trilith --endpoints {endpoint} --dial-timeout 60s {line}")
        };
        let refused = host.run(ETCDCTL, &save("refused --user other:secret"), 5);
        assert!(refused.contains("permission denied") && !host.dir.join("refused").exists(), "{refused}");

        let line = format!("s.age --user root:secret --encrypt-to {PUBLIC} --verify --identity key");
        assert!(host.run(ETCDCTL, &save(&line), 0).contains("Verified revision=8 keys=304"));
        // The hash of `snapshot status` would cover the applied index, which each login raises.
        let expected = host.run(ETCDUTL, "hashkv s.age --identity key", 0);

        let piped = host.output(ETCDCTL, &save("/dev/stdout --user root:secret")).stdout;
        assert!(piped.starts_with(b"TRILIMG"));
        let mut hashkv = spawn(Command::new(ETCDUTL).args(["hashkv", "-"]).stdin(Stdio::piped()));
        hashkv.stdin.take().unwrap().write_all(&piped).unwrap();
        assert_eq!(hashkv.wait_with_output().unwrap().stdout, expected.as_bytes());
    }
}

/// The file has a dictionary, leases and users. Its figures are those that etcd's tool reports for its export.
#[test]
fn a_snapshot_of_store_format_4_is_restored() {
    let host = Host::new();
    host.write("s.db", include_bytes!("../../../tests/stores/snapshot-format-4.zst"));
    assert_eq!(host.run(ETCDUTL, "snapshot status s.db", 0), "230f8c36, 305, 252, 1.1 MB, 3.7.0\n");
    host.restore("--data-dir d");
    assert_eq!(host.run(ETCDUTL, "hashkv d/member/snap/db", 0), "2334162937, 305, 20\n");
    let _member = host.start("");
    assert_eq!(host.ctl("get k"), "k\nv\n");
    assert_eq!(host.ctl("user list"), "u\n");
}

#[test]
#[ignore = "needs a real etcd"]
fn etcd_restores_the_export_and_cannot_send_our_format() {
    let (host, member) = start();
    stop(member);
    host.run(ETCDUTL, "export --snapshot trilith exported", 0);
    host.run(real_etcd("etcdutl").unwrap(), &host.restore_line("snapshot restore exported --data-dir e"), 0);
    let member = ready(host.spawn_program(&real_etcd("etcd").unwrap(), "--data-dir e"));
    assert_eq!(host.ctl("get k"), format!("k\n{VALUE}\n"));

    let error =
        host.run(ETCDCTL, &format!("snapshot save new --format trilith --endpoints {}", host.client), 1);
    assert!(error.contains("cannot send a snapshot with --format trilith") && !host.dir.join("new").exists());

    // etcd has extended its database beyond the last page.
    drop(member);
    assert!(host.run(ETCDUTL, "snapshot status e/member/snap/db", 0).contains("has no SHA-256"));
}
