//! Server code receives time, threads and randomness from its caller, so that the simulator can replace them.
//! Tests receive their seeds from the testkit, so that they can be replayed.

use std::collections::BTreeSet;

use crate::tree::{SOURCES, Source, assert_none};

const WALL_CLOCK: &str = "SystemTime::now";
const CLOCK: &str = "Instant::now";
const THREAD: &str = "thread::Builder";
const UNNAMED_THREAD: &str = "thread::spawn";
const SLEEP: &str = "sleep(";
const RANDOM: &str = "getrandom";

/// Crates that are not part of a server.
const EXEMPT: [&str; 6] =
    ["benches/", "lib/load/", "tests/system/", "tests/testkit/", "tests/tidy/", "tools/"];

/// The exceptions: a file or directory, what it may use, and why.
const ALLOWED: &[(&str, &str, &str)] = &[
    ("engine/src/checkpoint/parallel.rs", THREAD, "compresses values, if the caller asks for threads"),
    ("lib/disk/src/read_time.rs", CLOCK, "the time of reads is reported, and decides nothing"),
    ("engine/src/load/task.rs", THREAD, "the stages of an import, if the caller grants several cores"),
    ("lib/disk/src/reads/threads.rs", THREAD, "reads without io_uring"),
    ("lib/dns/src/exchange.rs", CLOCK, "timeout of a query"),
    ("lib/dns/src/testing.rs", UNNAMED_THREAD, "a name server for tests"),
    ("lib/failpoint/src/", SLEEP, "a failpoint can sleep"),
    ("lib/failpoint/src/http.rs", THREAD, "sets failpoints while others sleep"),
    ("lib/telemetry/src/log_value/time.rs", WALL_CLOCK, "timestamps in log lines"),
    ("lib/telemetry/src/metrics/", CLOCK, "durations are reported, and decide nothing"),
    ("lib/objects/src/s3/", CLOCK, "renews credentials"),
    ("lib/objects/src/s3/bucket.rs", THREAD, "drives the connections"),
    ("lib/objects/src/s3/transport.rs", SLEEP, "the timeout of a request"),
    ("server/src/api/grpc/precedence.rs", CLOCK, "how long writes wait for a watch stream"),
    ("server/src/api/grpc/precedence.rs", SLEEP, "how long writes wait for a watch stream"),
    ("server/src/api/grpc/snapshots.rs", SLEEP, "how long a stalled snapshot keeps its turn"),
    ("server/src/api/grpc/watch.rs", CLOCK, "the interval between progress notifications"),
    ("server/src/auth/jwt.rs", WALL_CLOCK, "expiry of signed tokens"),
    ("server/src/driver/backup.rs", CLOCK, "passes the time to the backup's writer"),
    ("server/src/driver/backup.rs", SLEEP, "the interval between the writer's steps, and the pace of a base"),
    ("server/src/driver/backup.rs", WALL_CLOCK, "the time of each revision in a backup"),
    ("server/src/bin/etcd.rs", SLEEP, "returns free memory once a second"),
    ("server/src/bin/etcd.rs", THREAD, "returns free memory to the system"),
    ("server/process/src/logging/audit.rs", SLEEP, "lines are written in batches"),
    ("server/process/src/logging/audit.rs", THREAD, "writes the audit log"),
    ("server/process/src/profiles/", CLOCK, "the duration of a profile"),
    ("server/process/src/profiles/", SLEEP, "the collector waits for samples"),
    ("server/process/src/profiles/", WALL_CLOCK, "the timestamp of a profile"),
    ("server/src/discovery/", SLEEP, "backoff"),
    ("server/src/driver/disk_space.rs", SLEEP, "the interval between checks"),
    ("server/src/driver/dispatch.rs", CLOCK, "backoff when the leader does not answer"),
    ("server/src/driver/mod.rs", CLOCK, "passes the time to the core"),
    ("server/proxy/src/tcp/forward.rs", SLEEP, "backoff when file descriptors run out"),
    ("server/net/src/grpc/server/keep_alive.rs", CLOCK, "how long a response waits for earlier ones"),
    ("server/net/src/input_turns.rs", SLEEP, "how long a connection keeps its turn"),
    ("server/net/src/json_gateway/transport.rs", SLEEP, "the interval between checks for idle pipes"),
    ("server/net/src/grpc/client/", SLEEP, "keepalive pings, and the pause before a redial"),
    ("server/process/src/logging/", WALL_CLOCK, "timestamps of lines and rotated files"),
    ("server/process/src/logging/mod.rs", THREAD, "writes the log lines"),
    ("server/process/src/runtime/page_loads.rs", SLEEP, "backoff when the kernel is busy"),
    ("server/src/peer/", CLOCK, "timeouts and heartbeats of connections"),
    ("server/src/peer/handover.rs", SLEEP, "the interval between checks for a better leader"),
    ("server/src/peer/trial.rs", SLEEP, "waits for an etcd member to dial"),
    ("server/src/peer/transfer/sender.rs", SLEEP, "waits for a slow peer, or for an eviction"),
    ("server/src/peer/route.rs", WALL_CLOCK, "the answer to a probe contains the time"),
    ("server/proxy/src/grpc/", SLEEP, "backoff and intervals"),
    ("server/proxy/src/grpc/kv/", CLOCK, "the age of cached responses and leasing sessions"),
    ("server/net/src/grpc/client/channel.rs", CLOCK, "the time since an endpoint has failed"),
    ("server/v2/src/record.rs", WALL_CLOCK, "the expiration that a node shows"),
    ("server/v2/src/write.rs", CLOCK, "the end of a TTL"),
    ("server/v2/src/timers.rs", SLEEP, "waits for the end of a TTL"),
    ("server/v2/src/watch/feed.rs", SLEEP, "backoff, and the time for which an unused watch stays open"),
    ("server/src/run/proxy/", SLEEP, "the interval between two reads of the member list"),
    ("server/proxy/src/grpc/watch/", CLOCK, "timing of progress requests"),
    ("server/net/src/grpc/server/", CLOCK, "deadlines and keepalive"),
    ("server/net/src/grpc/server/", SLEEP, "deadlines and keepalive"),
    ("server/process/src/runtime/mod.rs", THREAD, "threads for connections and for the core"),
    ("server/src/run/data_dir.rs", SLEEP, "waits for a data directory that is in use"),
    ("server/src/run/retry.rs", SLEEP, "the pause between two polls of the peers"),
    ("server/src/run/v2_history.rs", SLEEP, "waits for a compaction to free space"),
    ("server/src/run/pinned_disk.rs", SLEEP, "the interval between checks of the directories"),
    ("server/src/run/startup/mod.rs", SLEEP, "the interval between checks of an empty directory"),
    ("server/membership/src/contact.rs", SLEEP, "the time between two readings of a counter"),
    ("server/membership/src/plan.rs", CLOCK, "measures the silence of a member"),
    ("server/src/run/join/mod.rs", SLEEP, "waits for a leader"),
    ("server/src/run/startup/repair.rs", CLOCK, "bounds the wait for a peer that can repair the member"),
    ("server/src/run/startup/repair.rs", SLEEP, "the pause between attempts"),
    ("server/src/run/startup/mod.rs", WALL_CLOCK, "request ids begin at the start time"),
    ("server/process/src/runtime/mod.rs", SLEEP, "the member's timers"),
    ("server/net/src/http/client.rs", CLOCK, "the age of an idle connection"),
    ("server/src/run/startup/later_members.rs", CLOCK, "how long a founder has listened for other members"),
    ("server/net/src/lookup.rs", CLOCK, "the backoff after failed lookups"),
    ("server/net/src/overload.rs", SLEEP, "waits for memory, and for stalled clients"),
    ("server/net/src/socket.rs", CLOCK, "write timeouts"),
    ("server/net/src/stream_output.rs", SLEEP, "observes a client that may have stalled"),
    ("server/net/src/tls/mod.rs", CLOCK, "checks certificate files once a second"),
    ("server/net/src/tls/mod.rs", THREAD, "runs handshakes"),
    ("server/net/src/tls/self_signed.rs", WALL_CLOCK, "the validity of a certificate"),
    ("server/net/src/grpc/tracing/", CLOCK, "the duration of a span"),
    ("server/net/src/grpc/tracing/", WALL_CLOCK, "the start of a span"),
    ("server/net/src/http/metrics.rs", CLOCK, "reads the current certificates"),
    ("server/process/src/worker.rs", THREAD, "work that a recovery waits for"),
    ("tests/sim/src/bin/", CLOCK, "reports the simulator's speed"),
    ("wal/src/io.rs", CLOCK, "the histogram of sync times"),
    ("wal/src/io.rs", THREAD, "prepares segments, and writes and syncs without io_uring"),
    ("wal/src/uring.rs", CLOCK, "the histogram of sync times"),
];

#[test]
fn clocks_threads_and_randomness_are_used_only_where_listed() {
    let mut violations = Vec::new();
    let mut unused: BTreeSet<_> = ALLOWED.iter().collect();
    for source in SOURCES.iter().filter(|source| !EXEMPT.iter().any(|name| source.path.starts_with(name))) {
        for call in [WALL_CLOCK, CLOCK, THREAD, UNNAMED_THREAD, SLEEP, RANDOM] {
            let calls = |line: &str| line.contains(call) && !line.trim_start().starts_with("fn ");
            if !source.production_code().lines().any(calls) {
                continue;
            }
            match ALLOWED.iter().find(|(path, allowed, _)| source.path.starts_with(path) && *allowed == call)
            {
                Some(exception) => _ = unused.remove(exception),
                None => violations.push(format!("{} uses {call}", source.path)),
            }
        }
    }
    violations.extend(unused.iter().map(|(path, call, _)| format!("{path} no longer uses {call}")));
    assert_none(violations);
}

#[test]
fn tests_take_their_seeds_from_the_testkit_and_skip_visibly() {
    let mut violations = Vec::new();
    let is_checked = |path: &str| !path.starts_with("tests/testkit/") && !path.starts_with("tests/tidy/");
    for Source { path, text, code } in SOURCES.iter().filter(|source| is_checked(&source.path)) {
        let is_harness = path.contains("tests") || path.starts_with("benches/");
        let tests =
            if is_harness { code.as_str() } else { code.split("mod tests {").nth(1).unwrap_or_default() };
        if code.contains("fresh_seed") || tests.contains("RandomState") || text.contains("SEED\")") {
            violations.push(format!("{path} chooses its own seed; call trilith_testkit::seed"));
        }
        if !tests.is_empty() && text.contains("println!(\"skip") {
            violations.push(format!("{path} skips a test unseen; call trilith_testkit::skip"));
        }
    }
    assert_none(violations);
}
