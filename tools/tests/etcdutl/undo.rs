//! `etcdctl undo` and `etcdutl backup history`, with a real member.

use std::io::{BufRead, BufReader, Read};

use trilith_proto::etcdserverpb as pb;
use trilith_proto::etcdserverpb::request_op::Request as Op;
use trilith_testkit::{grpc, real_etcd};

use super::restores::{ETCDCTL, Host, ready, stop, wait_until};
use super::*;

impl Host {
    /// Puts keys, 100 in each revision.
    pub(super) fn put_all(&self, keys: impl Iterator<Item = String>, value: &[u8]) {
        let put = |key: String| pb::PutRequest {
            key: key.into(),
            value: value.to_vec().into(),
            ..Default::default()
        };
        let ops: Vec<_> = keys.map(|key| pb::RequestOp { request: Some(Op::RequestPut(put(key))) }).collect();
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        runtime.block_on(async {
            let mut client = grpc::Client::connect(self.client).await.unwrap();
            for ops in ops.chunks(100) {
                let txn = pb::TxnRequest { success: ops.to_vec(), ..Default::default() };
                let _: pb::TxnResponse = client.call("/etcdserverpb.KV/Txn", &txn).await.unwrap();
            }
        });
    }

    pub(super) fn revision(&self) -> i64 {
        let response: serde_json::Value = serde_json::from_str(&self.ctl("get none -w json")).unwrap();
        response["header"]["revision"].as_i64().unwrap()
    }

    fn grant(&self) -> String {
        self.ctl("lease grant 1000").split(' ').nth(1).unwrap().to_owned()
    }

    #[track_caller]
    pub(super) fn undo(&self, line: &str, code: i32) -> String {
        self.run(ETCDCTL, &format!("undo {line} --endpoints {}", self.client), code)
    }

    fn pairs(&self) -> String {
        self.ctl("get --prefix /").trim().replace('\n', " ")
    }

    pub(super) fn wait_for_backup(&self, revision: i64) {
        let listing = || String::from_utf8(self.output(ETCDUTL, "backup list backup").stdout).unwrap();
        wait_until(|| listing().contains(&format!(" to {revision}, ")));
    }
}

fn check_decisions(host: &Host) {
    let (gone, alive) = (host.grant(), host.grant());
    for key in ["changed", "deleted", "recreated", "same"] {
        host.ctl(&format!("put /r/{key}/a/x old"));
    }
    host.ctl(&format!("put /r/expired/a/x old --lease {gone}"));
    host.ctl(&format!("put /r/leased/a/x old --lease {alive}"));
    for line in ["put /r/ns/a old", "put /r/ns/ab old", "put /r/deleted/b/x old"] {
        host.ctl(line);
    }
    assert_eq!(host.revision(), 10);
    for line in
        ["put /r/changed/a/x new", "del /r/d /r/s", "put /r/recreated/a/x new", "put /r/later/a/x new"]
    {
        host.ctl(line);
    }
    host.ctl(&format!("lease revoke {gone}"));

    let select = "/r/*/a/* /r/ns/a --to-revision 10";
    let lines = format!(
        "skip /r/changed/a/x: it was changed at revision 11; --overwrite replaces it
skip /r/expired/a/x: its lease {gone} is gone; --drop-expired-leases writes it without
skip /r/recreated/a/x: it was created again at revision 13; --overwrite replaces it
skip /r/same/a/x: it has that value already
create /r/deleted/a/x\ncreate /r/leased/a/x\ncreate /r/ns/a\n"
    );
    let counts = "revision=10 created=3 overwritten=0 skipped=4 transactions=1\n";
    assert_eq!(host.undo(&format!("{select} --dry-run"), 0), format!("{lines}Dry run {counts}"));
    assert_eq!(host.revision(), 14);
    assert_eq!(host.undo(select, 0), format!("{lines}Copied {counts}"));
    assert_eq!(host.revision(), 15);
    assert!(host.ctl(&format!("lease timetolive {alive} --keys")).contains("[/r/leased/a/x]"));
    assert!(host.undo(select, 0).ends_with("created=0 overwritten=0 skipped=7 transactions=0\n"));

    let json = host.undo(&format!("{select} --overwrite --drop-expired-leases -w json"), 0);
    assert!(json.contains(r#"{"action":"overwrite","key":"L3IvY2hhbmdlZC9hL3g="}"#), "{json}");
    assert!(json.ends_with("\"created\":1,\"overwritten\":2,\"skipped\":4,\"transactions\":1}\n"), "{json}");
    assert_eq!(
        host.pairs(),
        "/r/changed/a/x old /r/deleted/a/x old /r/expired/a/x old /r/later/a/x new /r/leased/a/x old /r/ns/a old \
         /r/recreated/a/x old /r/same/a/x old"
    );
}

/// More keys than one page has, and than `--max-txn-ops` allows in a flat transaction.
fn check_many_keys(host: &Host) {
    host.put_all((0..4200).map(|n| format!("many/{n}")), b"value");
    let revision = host.revision();
    host.ctl("snapshot save many.db");
    for source in [&format!("--to-revision {revision}"), "--snapshot many.db"] {
        host.ctl("del --prefix many/");
        let before = host.revision();
        let output = host.undo(&format!("--prefix many/ {source} --command-timeout 60s"), 0);
        assert!(output.ends_with("created=4200 overwritten=0 skipped=0 transactions=1\n"));
        assert!(host.ctl("get --prefix many/ --count-only -w fields").contains("\"Count\" : 4200"));
        assert_eq!(host.revision(), before + 1);
    }
}

#[test]
fn each_key_is_created_overwritten_or_skipped_with_its_reason() {
    let host = Host::new();
    let _member = host.start("");
    check_decisions(&host);
    check_many_keys(&host);
}

#[test]
#[ignore = "needs a real etcd"]
fn undo_works_with_etcd() {
    let host = Host::new();
    let _member = ready(host.spawn_program(&real_etcd("etcd").unwrap(), ""));
    check_decisions(&host);
    check_many_keys(&host);
}

#[test]
fn a_change_or_an_expiry_during_the_run_costs_only_its_key() {
    let host = Host::new();
    let _member = host.start("");
    let lease = host.grant();
    for line in ["put /a old", "put /b old", &format!("put /c old --lease {lease}"), "put /d old"] {
        host.ctl(line);
    }
    host.put_all((0..100).map(|n| format!("z{n:02000}")), b"");
    for line in ["del /a /d", "put /d new"] {
        host.ctl(line);
    }

    // The lines for the long keys fill the pipe, after the short keys were read and before they are written.
    let args = format!("undo * --overwrite --to-revision 6 --endpoints {}", host.client);
    let mut undo = spawn(Command::new(ETCDCTL).args(args.split(' ')));
    let (mut stdout, mut output) = (BufReader::new(undo.stdout.take().unwrap()), String::new());
    stdout.read_line(&mut output).unwrap();
    for line in ["put /a theirs", "put /d theirs", &format!("lease revoke {lease}")] {
        host.ctl(line);
    }
    stdout.read_to_string(&mut output).unwrap();
    assert!(undo.wait().unwrap().success());

    assert_eq!(host.pairs(), "/a theirs /b old /d theirs");
    for line in
        ["skip /a: another client changed it", "skip /c: its lease", "skip /d: another client", "create /b"]
    {
        assert!(output.contains(line), "{line}");
    }
}

#[test]
fn lower_limits_of_the_member_are_found_and_kept() {
    let host = Host::new();
    let member = host.start("");
    host.put_all((0..200).map(|n| format!("/{n}")), &[b'x'; 300]);
    host.put_all(["/large".to_owned()].into_iter(), &[b'x'; 700_000]);
    host.ctl("del --prefix /");
    stop(member);

    let _member = host.start("--max-txn-ops 10 --max-request-bytes 4000");
    let output = host.undo("--prefix / --to-revision 4", 1);
    assert!(output.contains("skip /large: it exceeds the members' --max-request-bytes\n"), "{output}");
    assert!(output.contains("created=200 overwritten=0 skipped=1"), "{output}");

    // With the limits as flags, each transaction is nearly full.
    host.ctl("del --prefix /");
    let output = host.undo("--prefix / --to-revision 3 --max-txn-ops 10 --max-request-bytes 4000", 0);
    assert!(output.ends_with("created=200 overwritten=0 skipped=0 transactions=25\n"), "{output}");
}

#[test]
fn compacted_keys_come_from_the_backup_or_a_snapshot_with_authentication() {
    let host = Host::new();
    let _member = host.start("--trilith-backup-url backup --bcrypt-cost 4");
    host.wait_for_backup(1);
    let lease = host.grant();
    for line in ["put /k 1", "put /k 2", "snapshot save s.db", &format!("put /l 3 --lease {lease}")] {
        host.ctl(line);
    }
    host.wait_for_backup(4);
    for line in ["del /k", &format!("lease revoke {lease}"), "put other 4", "compact 7"] {
        host.ctl(line);
    }
    host.wait_for_backup(7);

    let history = host.run(ETCDUTL, "backup history backup --prefix /", 0);
    let lines: Vec<Vec<_>> = history.lines().map(|line| line.splitn(3, ' ').collect()).collect();
    assert_eq!(
        Vec::from_iter(lines.iter().map(|line| format!("{} {}", line[0], line[2]))),
        ["2 create /k \"1\"", "3 update /k \"2\"", "4 create /l \"3\"", "5 delete /k", "6 delete /l"]
    );
    let rows: serde_json::Value =
        serde_json::from_str(&host.run(ETCDUTL, "backup history backup /k -w json", 0)).unwrap();
    assert_eq!((rows[2]["revision"].as_i64(), rows[2]["time"].as_str()), (Some(5), Some(lines[3][1])));

    for (line, code, text) in [
        ("/k --to-revision 3", 1, "compacted revision 3; read it from --backup"),
        ("/k --to-revision 99", 1, "has not reached revision 99"),
        ("/k --to-time 1772368200", 128, "--to-time needs --backup"),
        ("/k --snapshot s.db --to-revision 4", 1, "has the revisions 1 to 3, but not 4"),
        ("/ --snapshot s.db", 1, "no such key existed at revision 3"),
        ("/k --snapshot s.db --backup backup", 128, "not both"),
        ("/k --backup backup", 128, "say which state"),
        ("--to-revision 7", 128, "expected keys"),
    ] {
        let error = host.undo(line, code);
        assert!(error.contains(text), "{line}: {error}");
    }

    for line in
        ["user add root:r", "user grant-role root root", "user add u:p", "role add k", "user grant-role u k"]
    {
        host.ctl(line);
    }
    host.ctl("role grant-permission k readwrite /k");
    host.ctl("auth enable");
    assert!(host.undo("* --backup backup --to-revision 4 --user u:p", 1).contains("permission denied"));
    for (source, value) in [
        ("--backup backup --to-revision 2", "1"),
        (&format!("--backup backup --to-time {}", lines[2][1]), "2"),
        ("--snapshot s.db --to-revision 2", "1"),
        ("--snapshot s.db", "2"),
        ("--to-revision 8", "1"),
    ] {
        host.undo(&format!("/k {source} --overwrite --user u:p"), 0);
        assert_eq!(host.ctl("get /k --print-value-only --user u:p").trim(), value, "{source}");
    }
}

#[test]
fn a_snapshot_is_restored_past_the_highest_revision_of_a_backup() {
    let host = Host::new();
    let member = host.start("--trilith-backup-url backup");
    for line in ["put k 1", "snapshot save s.db", "put k 2", "put k 3"] {
        host.ctl(line);
    }
    host.wait_for_backup(4);
    stop(member);

    host.run(ETCDUTL, "snapshot restore s.db --bump-from-backup backup", 128);
    host.restore("--data-dir r --bump-from-backup backup --bump-revision 100 --mark-compacted");
    let _member = host.start("--data-dir r");
    assert_eq!(host.revision(), 104);
}

#[test]
fn a_kubernetes_namespace_is_selected_exactly() {
    let own = "example.com/apps/apps/x example.com/widgets/apps/w namespaces/apps pods/apps/web.1 \
               roles/apps/system:a services/endpoints/apps/web services/specs/apps/web";
    let others = "apiregistration.k8s.io/apiservices/apps clusterroles/apps example.com/apps/cluster-scoped \
                  example.com/apps/prod/shop example.com/widgets/apps minions/apps namespaces/apps-2 \
                  pods/apps-2/web pods/prod/apps pods/specs/web services/specs/prod/apps";
    let host = Host::new();
    let _member = host.start("");
    let keys = own.split(' ').chain(others.split(' ')).map(|key| format!("/registry/{key}"));
    host.put_all(keys.chain(["/registry-2/pods/apps/web".to_owned()]), b"v");

    for (flags, prefix, expected) in [
        ("apps", "registry", own),
        ("specs", "registry", "pods/specs/web"),
        ("apps --kubernetes-prefix registry-2/", "registry-2", "pods/apps/web"),
    ] {
        host.ctl("del --prefix /");
        host.undo(&format!("--to-revision 2 --kubernetes-namespace {flags}"), 0);
        assert_eq!(
            host.pairs(),
            Vec::from_iter(expected.split(' ').map(|key| format!("/{prefix}/{key} v"))).join(" ")
        );
    }
    for (flags, code, text) in [
        ("", 128, "one namespace"),
        ("app*", 128, "one namespace"),
        ("apps --kubernetes-namespace prod", 128, "one namespace"),
        ("apps /key", 128, "not both"),
        ("widgets", 1, "check the namespace's name"),
    ] {
        let error = host.undo(&format!("--to-revision 2 --kubernetes-namespace={flags}"), code);
        assert!(error.contains(text), "{flags}: {error}");
    }
}

#[test]
fn a_source_of_another_cluster_or_with_an_early_end_is_pointed_out() {
    let host = Host::new();
    let member = host.start("--trilith-backup-url backup");
    for line in ["put k 1", "snapshot save s.db"] {
        host.ctl(line);
    }
    host.wait_for_backup(2);
    stop(member);
    let later =
        format!("--backup backup --to-time {}", std::time::UNIX_EPOCH.elapsed().unwrap().as_secs() + 1);
    let warnings = |source: &str| {
        let output = host.undo(&format!("k {source} --dry-run"), 0);
        ["is another cluster's", "ends before the requested time"].map(|text| output.contains(text))
    };

    let member = host.start("");
    assert_eq!(warnings(&later), [false, false], "the cluster was only idle");
    host.ctl("put k 2");
    assert_eq!([warnings(&later), warnings("--snapshot s.db")], [[false, true], [false, false]]);
    stop(member);

    // Other ids, or the same ids with a lower revision or another value.
    for (flags, line) in [("e --initial-cluster-token other", "put k 1"), ("f", "get k"), ("g", "put k 9")] {
        let member = host.start(&format!("--data-dir {flags}"));
        host.ctl(line);
        assert_eq!(
            ["--backup backup --to-revision 2", "--snapshot s.db"].map(warnings),
            [[true, false]; 2],
            "{flags}"
        );
        stop(member);
    }
}
