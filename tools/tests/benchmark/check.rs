//! `etcdctl check`. No assertion depends on the machine's speed.

use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, kill_process};
use trilith_testkit::real_etcd;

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
fn ctrl_c_deletes_the_keys() {
    let server = Server::start();
    for (line, codes) in [("check perf", 0..=1), ("check datascale --load=m", 130..=130)] {
        let (before, check) = (server.puts(), server.spawn(ETCDCTL, line));
        wait_until(|| server.puts() > before);
        kill_process(Pid::from_child(&check), Signal::INT).unwrap();
        let (code, out, err) = finish(check);
        assert!(codes.contains(&code) && err.is_empty(), "{line}: {code} {out}{err}");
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
