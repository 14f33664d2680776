//! The commands and output files of `benchmark`.

use std::fs;
use std::time::Duration;

use rustix::process::Signal;
use trilith_testkit::{TempDir, free_address};

use crate::{BENCHMARK, ETCDCTL, Server, finish, spawn, wait_until};

/// The number of successes in each report.
fn counts(out: &str) -> Vec<u64> {
    let count = |line: &str| line.split(['[', ']']).nth(1).unwrap().parse::<u64>().unwrap();
    out.split("histogram:\n").skip(1).map(|report| report.lines().take(11).map(count).sum()).collect()
}

#[test]
fn impossible_loads_are_refused_before_connecting() {
    let (dir, nowhere) = (TempDir::new("refused"), free_address());
    fs::write(dir.join("old"), "kept").unwrap();
    for (line, wanted, part) in [
        ("put --key-space-size 0", 1, "expected positive --key-space-size, got (0)"),
        ("put --key-size 1 --key-space-size 65", 1, "--key-size 1 is too small"),
        ("put --key-size 1 --key-space-size 64 --user a:b --dial-timeout 1ms", 1, "dial error"),
        ("put --val-size 9999999999999", 1, "--val-size between"),
        ("put --clients 9999999999999", 1, "--clients between"),
        ("put --csv-file missing/a", 1, "cannot write \"missing/a\""),
        ("put --csv-file old --plot-file ./old", 1, "is used twice"),
        ("kubernetes --phases load,lists", 1, "expected --phases of load, update and list, got \"lists\""),
        ("kubernetes --objects old", 1, "line 1 is not a JSON object"),
        ("kubernetes --resources a,a", 1, "each only once"),
        ("lease-keepalive --open-loop", 1, "needs a positive --rate"),
        ("txn-put --txn-ops 2", 1, "--txn-ops no larger"),
        ("txn-mixed --rw-ratio NaN", 1, "--rw-ratio"),
        ("range a --consistency x", 1, "--consistency"),
        ("range a --paginate --limit 1", 1, "mutually exclusive"),
        ("range", 1, "range needs a key"),
        ("stm --keys-per-txn 2", 1, "--keys-per-txn between 0 and 1"),
        ("watch --watched-key-total 0", 1, "--watched-key-total"),
        ("watch-get --streams 0", 1, "--streams"),
        ("watch-latency --put-total -1", 1, "--put-total"),
        ("mvcc put --total 1", 1, "etcd's own storage"),
        ("put --nothing", 255, "unknown flag: --nothing\nUsage:"),
        ("rnage", 255, "Did you mean this?\n\trange"),
    ] {
        let (code, _, err) = finish(spawn(&dir, BENCHMARK, &format!("{line} --endpoints={nowhere}")));
        assert!(code == wanted && err.contains(part), "{line}: {code} {err}");
    }
    assert_eq!(fs::read(dir.join("old")).unwrap(), b"kept");
}

#[test]
#[ignore = "needs real etcd"]
fn each_command_sends_what_it_reports() {
    let server = Server::start();
    let check = |line: &str, reported: &[u64], method, calls| {
        let before = server.calls(method);
        assert_eq!(
            counts(&server.run(BENCHMARK, &format!("{line} --clients=3 --conns=2"))),
            reported,
            "{line}"
        );
        assert_eq!(server.calls(method) - before, calls, "{line}");
    };
    check(
        "put --total=10 --key-size=10 --val-size=300 --key-space-size=5 --sequential-keys",
        &[10],
        "Put",
        10,
    );
    let stored = server.spawn(ETCDCTL, "get \x01 --from-key").wait_with_output().unwrap().stdout;
    assert_eq!(stored.len(), 4 * (11 + 301), "all keys but the first");
    check("txn-put --total=101 --txn-ops=100 --key-space-size=20000", &[101], "Txn", 101);
    check("range --prefix --total=2 --paginate --keys-only", &[2], "Range", 4);
    check("range --prefix --total=2 --paginate --count-only", &[2], "Range", 2);
    check("range a b --total=2 --stream", &[2], "RangeStream", 2);
    check("lease-keepalive --total=20", &[20], "LeaseKeepAlive", 20);
    let watch = "watch --streams=2 --watch-per-stream=4 --watched-key-total=3 --put-total=7";
    check(watch, &[8, 56], "Watch", 2);
    check(&format!("{watch} --key-space-size=3 --sequential-keys"), &[8, 19], "Put", 7);
    check("watch-latency --streams=2 --watchers-per-stream=3 --put-total=5 --prevkv", &[5, 30], "Put", 5);

    let events = || server.metric("etcd_debugging_mvcc_events_total");
    let before = events();
    let out = server.run(BENCHMARK, "watch-get --watchers=7 --streams=2 --events=3");
    assert!(out.starts_with("Get during watch summary:\n\nSummary:"), "{out}");
    assert_eq!(events() - before, 21);
}

#[test]
#[ignore = "needs real etcd"]
fn transactions_repeat_after_conflicts_unless_they_lock() {
    let server = Server::start();
    let load = "stm --total=30 --clients=6 --keys=2 --keys-per-txn=2";
    for (flag, exact_txns) in [
        ("--isolation=c", Some(90)),
        ("--isolation=r", None),
        ("--isolation=s", None),
        ("--isolation=ss", None),
        ("--stm-locker=lock-rpc", Some(90)),
        ("--stm-locker=lock-client", Some(120)),
    ] {
        let before = (server.calls("Txn"), server.puts());
        assert_eq!(counts(&server.run(BENCHMARK, &format!("{load} {flag}"))), [30]);
        let txns = server.calls("Txn") - before.0;
        assert!(exact_txns.map_or(txns > 90, |exact| txns == exact), "{flag}: {txns}");
        assert_eq!(server.puts() - before.1, if flag.contains("lock") { 60 } else { 30 }, "{flag}");
    }
    assert_eq!(server.run(ETCDCTL, "lease list"), "found 0 leases\n");
}

#[test]
#[ignore = "needs real etcd"]
fn files_have_the_figures_of_each_operation() {
    let server = Server::start();
    fs::write(server.dir.join("csv"), "old").unwrap();
    let files = "--csv-file=csv --histogram-file=log --plot-file=svg --report-perfdash";
    let out = server.run(BENCHMARK, &format!("txn-mixed --total=200 --rw-ratio=3 {files}"));
    let (writes, read) = (server.puts(), |name| fs::read_to_string(server.dir.join(name)).unwrap());
    assert!(
        (30..70).contains(&writes) && out.contains(&format!("Total Write Ops: {writes}\nDetails:")),
        "{out}"
    );
    assert_eq!(counts(&out), [200 - writes, writes]);
    let csv = read("csv");
    let rows =
        csv.strip_prefix("operation,").unwrap().lines().filter(|row| row.starts_with("txn-mixed-write,"));
    assert_eq!(rows.map(|row| row.split(',').nth(3).unwrap().parse::<u64>().unwrap()).sum::<u64>(), writes);
    assert_eq!(read("log").matches("\nTag=txn-mixed-").count(), 2);
    assert!(read("svg").contains(&format!("of {writes} successes")));
    let perfdash =
        out.lines().find_map(|line| line.strip_prefix("Successfully created a JSON perf report at "));
    assert!(read(perfdash.unwrap()).contains("\"Operation\": \"TXN-MIXED-READ\""));
}

#[test]
#[ignore = "needs real etcd"]
fn requests_go_to_all_endpoints_until_a_sync_removes_one() {
    let (one, other) = (Server::start(), Server::start());
    let put = format!("put --endpoints={},{}", one.plain, other.plain);
    one.run(BENCHMARK, &format!("{put} --total=20"));
    assert_eq!((one.puts(), other.puts()), (10, 10));
    let mut load =
        one.spawn(BENCHMARK, &format!("{put} --total=100000 --auto-sync-interval=10ms --rate=200"));
    // Each server is a cluster of its own, so its member list lacks the other.
    let is_ahead = |first: &Server, second: &Server| first.puts() > second.puts() + 10;
    wait_until(|| is_ahead(&one, &other) || is_ahead(&other, &one));
    load.kill().unwrap();
    load.wait().unwrap();
}

#[test]
#[ignore = "needs real etcd"]
fn an_open_loop_counts_a_pause_for_every_request_that_was_due() {
    let server = Server::start();
    let load = server.spawn(BENCHMARK, "put --open-loop --rate=50 --total=300");
    wait_until(|| server.puts() > 0);
    server.process.signal(Signal::STOP);
    // This is the fault. It delays 50 requests by over a second; a closed loop would report one.
    std::thread::sleep(Duration::from_secs(2));
    server.process.signal(Signal::CONT);
    let (_, out, _) = finish(load);
    let p90 = out.lines().find_map(|line| line.strip_prefix("  90% in ")?.strip_suffix(" secs."));
    assert!(p90.unwrap().parse::<f64>().unwrap() > 1.0 && counts(&out) == [300], "{out}");
}

#[test]
#[ignore = "needs real etcd"]
fn redirected_output_is_neither_truncated_nor_overwritten() {
    let server = Server::start();
    let log = server.dir.join("log");
    for (target, kept) in
        [("/dev/stdout >>log", "old\n"), ("/dev/fd/3 3>>log", "old\n"), ("/dev/stdout >log", "")]
    {
        fs::write(&log, "old\n").unwrap();
        let line = format!("\"$0\" put --total=1 --endpoints={} --csv-file={target}", server.plain);
        let output = std::process::Command::new("sh")
            .args(["-c", &line, BENCHMARK])
            .current_dir(&*server.dir)
            .output()
            .unwrap();
        let text = fs::read_to_string(&log).unwrap();
        assert!(
            output.status.success() && text.starts_with(&format!("{kept}operation,second,")),
            "{target}: {text}"
        );
    }
}

#[test]
#[ignore = "needs real etcd"]
fn the_kubernetes_load_creates_updates_and_lists_each_resource() {
    let server = Server::start();
    let line =
        "kubernetes --resources pods,nodes --keys 510 --seconds 1 --clients 4 --compact-interval 300ms";
    let out = server.run(BENCHMARK, line);
    let [created, written, pages] = counts(&out)[..] else { panic!("{out}") };

    assert_eq!(created, 1020);
    // Conflicts add transactions, and each deletion is followed by a put.
    assert!(server.calls("Txn") >= created + written);
    let deletions = server.metric("etcd_mvcc_delete_total");
    assert_eq!(server.puts() + deletions, created + written);
    assert_eq!(deletions, (written - deletions).div_ceil(19));
    assert!(pages >= 2 && server.calls("Range") > pages && server.calls("Watch") == 6, "{out}");
    let keys = server.run(ETCDCTL, "get --prefix /benchmark/nodes/ --keys-only");
    assert_eq!(keys.split_whitespace().count(), 510);
}
