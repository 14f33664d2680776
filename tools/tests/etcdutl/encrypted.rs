//! Encrypted snapshots and backups, from a real member to every command that reads them.

use std::io::Read;
use std::path::PathBuf;

use trilith_testkit::{Process, real_etcd};

use super::restores::{ETCDCTL, Host, ready, spawn_member, stop};
use super::*;

pub(super) const PUBLIC: &str = "age1rw2t3en7u7tc9tkg7k722lfstrv2m4nel3ahr42p68vc5mh7nvvsq70k8j";
pub(super) const SECRET: &str = "AGE-SECRET-KEY-1Q6RK75A4RJYDDMA932D3ZP49KG7P38EE579LTCH9XWGLT2Y6AMASUY4G99";
const SPARE_PUBLIC: &str = "age1dru5aanywkcdm3f3a5v2ud9mq28h7gfr6pz6vjml5v2pm22m6dfs8s30s0";
const SPARE_SECRET: &str = "AGE-SECRET-KEY-1F2SWJRGM9ZCVUXUN8DK4T0EF7GFYNKY9JLZE7TXP8DJR9ULV6NPQVKLH27";
const WRONG_SECRET: &str = "AGE-SECRET-KEY-1786C4PYG2FR5033V2EL0WUYESZZMP89P7UEX0GQA3U73LWG7JE8SMK9MH8";

/// A member at revision 3, with an encrypted backup, the snapshots `plain.db` and `s.age`, and three files of keys.
fn start() -> (Host, Process) {
    let host = Host::new();
    for (name, key) in [("key", SECRET), ("spare", SPARE_SECRET), ("wrong", WRONG_SECRET)] {
        std::fs::write(host.dir.join(name), format!("# a key\n{key}\n")).unwrap();
    }
    let flag = "--trilith-backup-recipient";
    let member = host.start(&format!("--trilith-backup-url backup {flag} {PUBLIC} {flag} {SPARE_PUBLIC}"));
    host.wait_for_backup(1);
    host.ctl("put k CLASSIFIED");
    host.wait_for_backup(2);
    host.put_all((0..100).map(|n| format!("long/{n:02000}")), b"");
    host.wait_for_backup(3);

    host.ctl("snapshot save plain.db");
    host.ctl(&format!("snapshot save s.age --encrypt-to {PUBLIC} --encrypt-to {SPARE_PUBLIC}"));
    (host, member)
}

fn files_below(dir: &Path) -> Vec<PathBuf> {
    let paths = file_names(dir.to_str().unwrap()).into_iter().map(|name| dir.join(name));
    paths.flat_map(|path| if path.is_dir() { files_below(&path) } else { vec![path] }).collect()
}

#[test]
fn every_command_reads_with_the_right_key_and_names_a_missing_or_wrong_one() {
    let (host, _member) = start();
    for path in files_below(&host.dir.join("backup")).into_iter().chain([host.dir.join("s.age")]) {
        assert!(!std::fs::read(&path).unwrap().windows(10).any(|part| part == b"CLASSIFIED"), "{path:?}");
    }
    for command in ["snapshot status", "hashkv", "db dump"] {
        let plain = host.run(ETCDUTL, &format!("{command} plain.db"), 0);
        assert_eq!(
            host.run(ETCDUTL, &format!("{command} s.age --identity wrong --identity spare"), 0),
            plain
        );
    }

    let endpoint = format!("--endpoints {}", host.client);
    for (program, line, expected) in [
        (ETCDUTL, "snapshot restore s.age --data-dir a", "restored snapshot"),
        (ETCDUTL, "backup verify backup", "Verified revision=3 keys=101"),
        (ETCDUTL, "backup restore backup --data-dir b", "Restored revision=3 keys=101"),
        (ETCDUTL, "backup history backup k", "create k \"CLASSIFIED\""),
        (ETCDCTL, "snapshot status s.age", ", 3, "),
        (ETCDCTL, "snapshot restore s.age --data-dir c", "restored snapshot"),
        (ETCDCTL, &format!("undo k --snapshot s.age {endpoint}"), "skip k: it has that value"),
        (ETCDCTL, &format!("undo k --backup backup --to-revision 2 {endpoint}"), "skip k: it has that value"),
    ] {
        for (flag, code, text) in [
            ("", 1, "cannot be decrypted: it needs a key"),
            ("--identity wrong", 1, "cannot be decrypted: no key in --identity is among its recipients"),
            ("--identity none", 128, "cannot use --identity none"),
            ("--identity key", 0, expected),
        ] {
            let output = host.run(program, &format!("{line} {flag}"), code);
            assert!(output.contains(text), "{line} {flag}: {output}");
        }
    }

    let save = format!("snapshot save v.age {endpoint} --encrypt-to");
    for (flags, code, text) in [
        (SECRET.to_owned(), 128, "that is a secret key"),
        (format!("{PUBLIC} --verify"), 128, "needs --identity"),
        (format!("{PUBLIC} --verify --identity {SECRET}"), 128, "not the key itself"),
        (format!("{PUBLIC} --verify --identity wrong"), 1, "among its recipients"),
        (format!("{PUBLIC} --verify --identity key"), 0, "Verified revision=3 keys=101"),
    ] {
        let output = host.run(ETCDCTL, &format!("{save} {flags}"), code);
        assert!(output.contains(text) && !output.contains(SECRET), "{output}");
        assert_eq!(host.dir.join("v.age").exists(), code == 0);
    }
    assert!(host.run(ETCDCTL, &format!("{save}="), 128).contains("--encrypt-to is invalid"));
}

#[test]
fn cut_changed_and_swapped_files_are_refused_with_the_cause() {
    let (host, member) = start();
    stop(member);
    let files = files_below(&host.dir.join("backup"));
    let [.., previous, segment] =
        &Vec::from_iter(files.iter().filter(|path| path.to_str().unwrap().contains(".segment")))[..]
    else {
        panic!("{files:?}")
    };
    let snapshot = host.dir.join("s.age");

    for (path, line) in
        [(*segment, "backup restore backup --data-dir r"), (&snapshot, "snapshot restore s.age --data-dir r")]
    {
        let intact = std::fs::read(path).unwrap();
        let mut changed = intact.clone();
        *changed.iter_mut().nth_back(30).unwrap() ^= 1;
        let mut cases =
            vec![(changed, "cut off or changed"), (intact[..intact.len() - 1].to_vec(), "cut off")];
        cases.extend((path == *segment).then(|| (std::fs::read(previous).unwrap(), "swapped or renamed")));
        for (bytes, cause) in cases {
            std::fs::write(path, bytes).unwrap();
            let error = host.run(ETCDUTL, &format!("{line} --identity key"), 1);
            assert!(
                error.contains(cause) && error.contains(path.file_name().unwrap().to_str().unwrap()),
                "{error}"
            );
            assert!(!host.dir.join("r").exists());
        }
    }
}

#[test]
fn a_killed_command_leaves_no_temporary_file() {
    let (host, _member) = start();
    let tmp = host.dir.join("tmp");
    for (program, line) in [
        (ETCDUTL, "db dump s.age"),
        (ETCDUTL, "backup history backup *"),
        (ETCDCTL, &format!("undo * --snapshot s.age --endpoints {}", host.client)),
    ] {
        let mut command = Command::new(program);
        command.args(line.split(' ')).args(["--identity", "key"]).current_dir(&*host.dir).env("TMPDIR", &tmp);
        let mut child = spawn(&mut command);

        // The long keys fill the pipe, so the command stays in the middle of its work.
        child.stdout.as_mut().unwrap().read_exact(&mut [0]).unwrap();
        let open = std::fs::read_dir(format!("/proc/{}/fd", child.id())).unwrap();
        assert!(
            open.flatten().any(|fd| fd.path().read_link().is_ok_and(|to| to.starts_with(&tmp))),
            "{line}"
        );
        child.kill().unwrap();
        child.wait().unwrap();
        assert_eq!(files_below(&tmp), [""; 0].map(PathBuf::from), "{line}");
    }
}

#[test]
#[ignore = "needs age and a real etcd"]
fn age_decrypts_snapshots_and_pieces_and_etcd_restores_the_result() {
    let (host, member) = start();
    stop(member);
    host.run("age", "-d -i key -o s.db s.age", 0);
    host.run(real_etcd("etcdutl").unwrap(), &host.restore_line("snapshot restore s.db --data-dir theirs"), 0);
    let _etcd = ready(host.spawn_program(&real_etcd("etcd").unwrap(), "--data-dir theirs"));
    assert_eq!(host.ctl("get k --print-value-only"), "CLASSIFIED\n");

    // Without the suffixes, the decrypted pieces are an unencrypted backup.
    for path in files_below(&host.dir.join("backup")) {
        let name = path.strip_prefix(host.dir.join("backup")).unwrap().to_str().unwrap();
        let Some((stem, _)) = name.strip_suffix(".age").and_then(|name| name.rsplit_once('.')) else {
            continue;
        };
        let plain = host.dir.join("decrypted").join(stem.replace(".age/", "/"));
        std::fs::create_dir_all(plain.parent().unwrap()).unwrap();
        host.run("age", &format!("-d -i spare -o {} backup/{name}", plain.display()), 0);
    }
    assert!(host.run(ETCDUTL, "backup verify decrypted", 0).contains("Verified revision=3 keys=101"));

    for format in ["", "--armor"] {
        host.run("age", &format!("-r {PUBLIC} {format} -o theirs.age plain.db"), 0);
        assert_eq!(
            host.run(ETCDUTL, "hashkv theirs.age --identity key", 0),
            host.run(ETCDUTL, "hashkv plain.db", 0)
        );
    }
}

#[test]
fn every_recipient_of_a_file_or_of_its_content_can_decrypt() {
    let host = Host::new();
    let content = format!("\u{feff}# Ann, \"on call\r\n{PUBLIC}\r\n\r\n  {SPARE_PUBLIC} # the safe\r\n# end");
    for (name, content) in [("key", SECRET), ("spare", SPARE_SECRET), ("both", &content), ("empty", "# none")]
    {
        std::fs::write(host.dir.join(name), content).unwrap();
    }
    let assert_readable = |command: &str| {
        for key in ["key", "spare"] {
            host.run(ETCDUTL, &format!("{command} --identity {key}"), 0);
        }
    };

    let commented = format!("{PUBLIC}\n# a, b");
    for values in [&[content.as_str()][..], &["both"], &[commented.as_str(), SPARE_PUBLIC]] {
        let _ = std::fs::remove_dir_all(host.dir.join("backup"));
        let mut command =
            host.member_command(&Path::new(ETCDUTL).with_file_name("etcd"), "--trilith-backup-url backup");
        command.args(values.iter().map(|value| format!("--trilith-backup-recipient={value}")));
        let member = ready(spawn_member(command));
        host.wait_for_backup(1);
        assert!(save(&host, values).status.success());
        stop(member);
        assert_readable("snapshot status s.age");
        assert_readable("backup verify backup");
    }

    for (value, text) in [
        ("", "has no key"),
        ("empty", "empty has no key"),
        ("absent", "No such file"),
        ("key", "key: line 1: that is a secret key"),
        (&format!("{PUBLIC}\nssh-ed25519 AAAA"), "line 2: expected a public key"),
        (&format!("{PUBLIC} # Ben {SPARE_PUBLIC}"), "on its own line"),
    ] {
        let error = String::from_utf8(save(&host, &[PUBLIC, value]).stderr).unwrap();
        assert!(error.contains(text) && !error.contains(SECRET), "{value}: {error}");
    }
}

fn save(host: &Host, recipients: &[&str]) -> Output {
    let mut command = Command::new(ETCDCTL);
    command.args(["snapshot", "save", "s.age", "--endpoints", &host.client.to_string()]);
    command.args(recipients.iter().map(|value| format!("--encrypt-to={value}")));
    spawn(command.current_dir(&*host.dir)).wait_with_output().unwrap()
}
