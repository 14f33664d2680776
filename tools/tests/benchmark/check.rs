//! `etcdctl check`. No assertion depends on the machine's speed.

use std::io::{BufRead, BufReader};
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, kill_process};
use trilith_testkit::{free_address, real_etcd};

use crate::{ETCDCTL, Server, finish, wait_until};

#[test]
#[ignore = "needs real etcd"]
fn refusals_are_those_of_etcdctl() {
    let (server, theirs) = (Server::start(), real_etcd("etcdctl").unwrap());
    server.run(ETCDCTL, "put used/a kept");
    for line in ["perf --load=x", "datascale --load=x", "perf --prefix=used/", "datascale --prefix="] {
        let run = |program| finish(server.spawn(program, &format!("check {line}")));
        assert_eq!(run(ETCDCTL), run(theirs.to_str().unwrap()));
    }
    assert_eq!(server.run(ETCDCTL, "get used/a"), "used/a\nkept\n");
}

#[test]
#[ignore = "needs real etcd"]
fn datascale_reads_metrics_over_tls() {
    let server = Server::start();
    let url = format!("https://{}", server.tls);
    let line = format!("check datascale --auto-compact --auto-defrag --cacert=cert.pem --endpoints={url}");
    let out = server.run(ETCDCTL, &line);
    let start = format!(
        "Start data scale check for work load [10000 key-value pairs, 1024 bytes per key-value, 50 concurrent \
         clients].\nCompacting with revision 10002\nCompacted with revision 10002\nDefragmenting {url:?}\n\
         Defragmented {url:?}\nPASS: Approximate system memory used : "
    );
    let megabytes = out.strip_prefix(&start).and_then(|rest| rest.strip_suffix(" MB.\n"));
    assert!(megabytes.expect(&out).parse::<f64>().unwrap() > 1.0, "{out}");
    assert_eq!(server.metric("etcd_mvcc_delete_total"), 1);
    assert_eq!(server.run(ETCDCTL, "get / --prefix"), "");
}

#[test]
#[ignore = "needs real etcd"]
fn a_signal_deletes_the_keys_and_skips_the_rest() {
    let server = Server::start();
    let signals = [(Signal::INT, 130), (Signal::TERM, 143), (Signal::HUP, 129)];
    let lines = ["check perf --auto-compact", "check datascale --load=m --auto-compact"];
    for (line, (signal, expected)) in lines.into_iter().flat_map(|line| signals.map(|signal| (line, signal)))
    {
        // The tests themselves may run under nohup.
        let line = &format!("--default-signal=HUP {ETCDCTL} {line}");
        let (before, check) = (server.puts(), server.spawn("/usr/bin/env", line));
        wait_until(|| server.puts() > before);
        kill_process(Pid::from_child(&check), signal).unwrap();
        let (code, out, err) = finish(check);
        assert!(code == expected && err.is_empty(), "{line}: {code} {out}{err}");
        assert!(out.lines().all(|line| line.starts_with("Start data scale check")), "{out}");
        assert_eq!(server.calls("Compact"), 0);
        assert_eq!(server.run(ETCDCTL, "get / --prefix"), "");
    }
}

#[test]
#[ignore = "needs real etcd, and takes a minute"]
fn perf_writes_for_a_minute_and_gives_a_verdict() {
    let (server, started) = (Server::start(), Instant::now());
    let (code, out, _) = finish(server.spawn(ETCDCTL, "check perf"));
    let (took, puts) = (started.elapsed(), server.puts());
    assert!(took >= Duration::from_secs(60));
    let lines: Vec<_> = out.lines().collect();
    assert!(matches!((code, lines.as_slice()), (0, [_, _, _, "PASS"]) | (1, [.., "FAIL"])), "{out}");
    let rate = lines.iter().find_map(|line| line.strip_suffix(" writes/s")?.rsplit(' ').next());
    let rate: u64 = rate.unwrap().parse().unwrap();
    assert!(rate <= 151 && (puts / (took.as_secs() + 1)..=puts / 60 + 1).contains(&rate), "{puts}: {out}");
    assert_eq!(server.run(ETCDCTL, "get / --prefix"), "");
}

#[test]
#[ignore = "needs real etcd"]
fn ctrl_c_ends_a_step_after_the_cleanup() {
    let server = Server::start();
    let line = format!("check datascale --auto-defrag --endpoints={},{}", server.plain, free_address());
    let mut check = server.spawn(ETCDCTL, &line);
    // The second endpoint is down, so this step cannot finish.
    let mut lines = BufReader::new(check.stdout.as_mut().unwrap()).lines();
    assert!(lines.any(|line| line.unwrap().starts_with("Defragmenting")));
    kill_process(Pid::from_child(&check), Signal::INT).unwrap();
    let (code, out, err) = finish(check);
    assert!(code == 130 && !err.contains("Error:") && !out.contains("PASS"), "{code} {out}{err}");
}
