//! `/metrics` of running members: the rows of `proto/reference/metrics.tsv` are served, and their values track
//! activity.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::Duration;

use bytes::Bytes;
use trilith_proto::etcdserverpb as pb;
use trilith_testkit::{TempDir, free_address};
use trilith_wal::disk_check::RESULT_FILE;

use crate::authority::{Authority, Files};
use crate::support::cluster::Cluster;
use crate::support::peers::{exchange, fetch};
use crate::support::{Client, block_on, frame, new_data_dir, spawn, start};

const ROWS: &str = include_str!("../../../../proto/reference/metrics.tsv");

/// etcd metrics that have no meaning in Trilith. `docs/compatibility.md` lists them.
const NOT_SERVED: &[&str] = &[
    "etcd_debugging_disk_backend_commit_rebalance_duration_seconds",
    "etcd_debugging_disk_backend_commit_spill_duration_seconds",
    "etcd_debugging_disk_backend_commit_write_duration_seconds",
    "etcd_debugging_mvcc_index_compaction_pause_duration_milliseconds",
    "etcd_debugging_snap_save_marshalling_duration_seconds",
    "etcd_debugging_snap_save_total_duration_seconds",
    "etcd_debugging_store_expires_total",
    "etcd_debugging_store_reads_failed_total",
    "etcd_debugging_store_reads_total",
    "etcd_debugging_store_watch_requests_total",
    "etcd_debugging_store_watchers",
    "etcd_debugging_store_writes_failed_total",
    "etcd_debugging_store_writes_total",
    "etcd_disk_wal_write_duration_seconds",
    "etcd_mvcc_db_open_read_transactions",
    "etcd_server_go_version",
    "etcd_snap_fsync_duration_seconds",
    "go_*",
];

/// Whether a metric exists only on a member with peers.
fn needs_peers(name: &str) -> bool {
    let between =
        ["etcd_network_peer_", "etcd_network_snapshot_"].iter().any(|begin| name.starts_with(begin));
    between || ["etcd_network_active_peers", "etcd_network_disconnected_peers_total"].contains(&name)
}

/// A parsed scrape.
#[derive(Debug, Default)]
struct Scrape {
    types: BTreeMap<String, String>,
    /// Values, keyed by the name and labels exactly as served.
    samples: BTreeMap<String, f64>,
}

impl Scrape {
    async fn fetch(address: SocketAddr) -> Scrape {
        let request = format!("GET /metrics HTTP/1.1\r\nHost: {address}\r\nConnection: close\r\n\r\n");
        let response = String::from_utf8(exchange(address, &request).await).unwrap();
        let (head, body) = response.split_once("\r\n\r\n").unwrap();
        assert!(head.starts_with("HTTP/1.1 200 OK\r\n"), "{head}");
        assert!(
            head.contains("Content-Type: text/plain; version=0.0.4; charset=utf-8; escaping=underscores\r\n"),
            "{head}"
        );
        let mut scrape = Scrape::default();
        for line in body.lines() {
            if let Some(family) = line.strip_prefix("# TYPE ") {
                let (name, kind) = family.split_once(' ').unwrap();
                assert_eq!(scrape.types.insert(name.to_owned(), kind.to_owned()), None, "{name} twice");
            } else if !line.starts_with('#') {
                let (sample, value) = line.rsplit_once(' ').unwrap();
                let value = value.parse().unwrap_or_else(|_| panic!("{line}"));
                assert_eq!(scrape.samples.insert(sample.to_owned(), value), None, "{sample} twice");
            }
        }
        scrape
    }

    /// The value of a sample, or 0 if it is missing.
    fn value(&self, sample: &str) -> f64 {
        self.samples.get(sample).copied().unwrap_or_default()
    }

    /// The name suffix and labels of each sample in a family.
    fn family(&self, name: &str) -> Vec<(String, BTreeMap<String, String>)> {
        let parts = self.samples.keys().filter_map(|sample| {
            let rest = sample.strip_prefix(name)?;
            let (suffix, labels) = rest.split_once('{').unwrap_or((rest, "}"));
            let known = ["", "_bucket", "_sum", "_count"].contains(&suffix);
            let labels = labels.trim_end_matches('}').split("\",").filter(|label| !label.is_empty());
            let labels = labels.map(|label| {
                let (name, value) = label.split_once("=\"").unwrap();
                (name.to_owned(), value.trim_end_matches('"').to_owned())
            });
            known.then(|| (suffix.to_owned(), labels.collect()))
        });
        parts.collect()
    }
}

/// Sleeps between scrapes. Metrics can only be polled, and a busy loop would starve the members.
async fn pause() {
    tokio::time::sleep(Duration::from_millis(50)).await;
}

/// Asserts that the served type, labels and buckets match a row of the reference.
fn check(scrape: &Scrape, row: &[&str]) {
    let (name, kind) = (row[0], row[1]);
    assert_eq!(scrape.types.get(name).map(String::as_str), Some(kind), "{name}");
    let wanted: BTreeSet<&str> = row[2].split(',').filter(|label| !label.is_empty()).collect();
    let mut bounds: BTreeMap<String, Vec<f64>> = BTreeMap::new();
    let samples = scrape.family(name);
    assert!(!samples.is_empty(), "{name}");
    for (suffix, mut labels) in samples {
        if suffix == "_bucket" {
            let bound = labels.remove("le").unwrap();
            let bound = if bound == "+Inf" { f64::INFINITY } else { bound.parse().unwrap() };
            bounds.entry(format!("{labels:?}")).or_default().push(bound);
        }
        assert_eq!(labels.keys().map(String::as_str).collect::<BTreeSet<_>>(), wanted, "{name}{suffix}");
    }
    assert_eq!(kind == "histogram", !bounds.is_empty(), "{name}");
    let mut buckets = match row[5].strip_prefix("exp(").and_then(|text| text.strip_suffix(')')) {
        Some(numbers) => {
            let numbers: Vec<f64> = numbers.split(',').map(|number| number.parse().unwrap()).collect();
            (0..numbers[2] as i32).map(|n| numbers[0] * numbers[1].powi(n)).collect()
        }
        None => vec![0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0],
    };
    buckets.push(f64::INFINITY);
    for mut served in bounds.into_values() {
        served.sort_by(f64::total_cmp);
        let equal = |(a, b): (&f64, &f64)| a == b || (a - b).abs() < a * 1e-9;
        assert!(
            served.len() == buckets.len() && served.iter().zip(&buckets).all(equal),
            "{name}: {served:?}"
        );
    }
}

fn rows() -> impl Iterator<Item = Vec<&'static str>> {
    let rows = ROWS.lines().skip(1).map(|row| row.split('\t').collect::<Vec<_>>());
    rows.filter(|row| row[6].split(',').any(|binary| binary == "server"))
}

const PUT: &str = "/etcdserverpb.KV/Put";

async fn refused_put(client: &Client) {
    let refused = client.try_call::<_, pb::PutResponse>(PUT, &pb::PutRequest::default()).await;
    assert_eq!(refused.unwrap_err(), "3 etcdserver: key is not provided");
}

/// Makes one request of each kind that a single member counts.
async fn use_everything(client: &Client) {
    use pb::request_op::Request as Op;
    for value in ["1", "22", "333"] {
        client.put("key", value).await;
    }
    refused_put(client).await;
    let get = pb::RangeRequest { key: "key".into(), ..Default::default() };
    let _: pb::RangeResponse = client.call("/etcdserverpb.KV/Range", &get).await;
    let put = pb::PutRequest { key: "other".into(), value: "v".into(), ..Default::default() };
    let ops = [Op::RequestPut(put), Op::RequestRange(get)];
    let success = ops.into_iter().map(|op| pb::RequestOp { request: Some(op) }).collect();
    let _: pb::TxnResponse =
        client.call("/etcdserverpb.KV/Txn", &pb::TxnRequest { success, ..Default::default() }).await;
    let delete = pb::DeleteRangeRequest { key: "other".into(), ..Default::default() };
    let _: pb::DeleteRangeResponse = client.call("/etcdserverpb.KV/DeleteRange", &delete).await;
    let id = 77;
    let grant = pb::LeaseGrantRequest { id, ttl: 60 };
    let _: pb::LeaseGrantResponse = client.call("/etcdserverpb.Lease/LeaseGrant", &grant).await;
    let keep = pb::LeaseKeepAliveRequest { id };
    let _: pb::LeaseKeepAliveResponse = client.call("/etcdserverpb.Lease/LeaseKeepAlive", &keep).await;
    const REVOKE: &str = "/etcdserverpb.Lease/LeaseRevoke";
    let revoke = pb::LeaseRevokeRequest { id };
    let _: pb::LeaseRevokeResponse = client.call(REVOKE, &revoke).await;
    client.try_call::<_, pb::LeaseRevokeResponse>(REVOKE, &revoke).await.unwrap_err();
    let compact = pb::CompactionRequest { revision: 4, physical: true };
    let _: pb::CompactionResponse = client.call("/etcdserverpb.KV/Compact", &compact).await;
    let _: pb::AuthStatusResponse =
        client.call("/etcdserverpb.Auth/AuthStatus", &pb::AuthStatusRequest {}).await;
    let _: pb::HashResponse = client.call("/etcdserverpb.Maintenance/Hash", &pb::HashRequest {}).await;
    let _: pb::HashKvResponse =
        client.call("/etcdserverpb.Maintenance/HashKV", &pb::HashKvRequest { revision: 0 }).await;
    let _: pb::DefragmentResponse =
        client.call("/etcdserverpb.Maintenance/Defragment", &pb::DefragmentRequest {}).await;
    let mut snapshot = client.open("/etcdserverpb.Maintenance/Snapshot", &pb::SnapshotRequest {}, true).await;
    while snapshot.next::<pb::SnapshotResponse>().await.is_ok() {}
    let alarm = pb::AlarmRequest { action: 1, member_id: 5, alarm: pb::AlarmType::Nospace as i32 };
    let _: pb::AlarmResponse = client.call("/etcdserverpb.Maintenance/Alarm", &alarm).await;
    let promote = pb::MemberPromoteRequest { id: 1 };
    let refused =
        client.try_call::<_, pb::MemberPromoteResponse>("/etcdserverpb.Cluster/MemberPromote", &promote);
    refused.await.unwrap_err();
}

/// The increments caused by `use_everything` and one watcher.
const INCREMENTS: &[(&str, f64)] = &[
    ("etcd_mvcc_put_total", 4.0),
    ("etcd_mvcc_range_total", 2.0),
    ("etcd_mvcc_delete_total", 1.0),
    ("etcd_mvcc_txn_total", 1.0),
    ("etcd_debugging_mvcc_total_put_size_in_bytes", 21.0),
    ("etcd_debugging_mvcc_current_revision", 5.0),
    ("etcd_debugging_mvcc_keys_total", 1.0),
    ("etcd_debugging_mvcc_events_total", 3.0),
    ("etcd_debugging_mvcc_watcher_total", 1.0),
    ("etcd_debugging_mvcc_watch_stream_total", 1.0),
    ("etcd_debugging_mvcc_compact_revision", 5.0),
    ("etcd_debugging_mvcc_db_compaction_keys_total", 2.0),
    ("etcd_debugging_mvcc_db_compaction_total_duration_milliseconds_count", 1.0),
    ("etcd_debugging_lease_granted_total", 1.0),
    ("etcd_debugging_lease_renewed_total", 1.0),
    ("etcd_debugging_lease_revoked_total", 1.0),
    ("etcd_debugging_lease_ttl_total_bucket{le=\"64\"}", 1.0),
    ("etcd_debugging_lease_ttl_total_bucket{le=\"32\"}", 0.0),
    ("etcd_debugging_server_alarms{alarm_type=\"NOSPACE\",server_id=\"5\"}", 1.0),
    ("etcd_disk_backend_defrag_duration_seconds_count", 1.0),
    ("etcd_disk_backend_snapshot_duration_seconds_count", 1.0),
    ("etcd_mvcc_hash_duration_seconds_count", 1.0),
    ("etcd_mvcc_hash_rev_duration_seconds_count", 1.0),
    ("etcd_server_apply_duration_seconds_count{op=\"Put\",success=\"true\",version=\"v3\"}", 3.0),
    ("etcd_server_request_duration_seconds_count{success=\"true\",type=\"Put\"}", 3.0),
    ("etcd_server_request_duration_seconds_count{success=\"true\",type=\"Range\"}", 1.0),
    ("etcd_server_request_duration_seconds_count{success=\"true\",type=\"AuthStatus\"}", 1.0),
    // The second revocation is committed too; it fails only when applied.
    ("etcd_server_request_duration_seconds_count{success=\"true\",type=\"LeaseRevoke\"}", 2.0),
    ("etcd_server_apply_duration_seconds_count{op=\"LeaseRevoke\",success=\"false\",version=\"v3\"}", 1.0),
    ("etcd_server_range_duration_seconds_count{success=\"true\"}", 1.0),
    ("etcd_server_client_requests_total{client_api_version=\"3.7\",type=\"unary\"}", 17.0),
    (
        "grpc_server_started_total{grpc_method=\"Put\",grpc_service=\"etcdserverpb.KV\",grpc_type=\"unary\"}",
        4.0,
    ),
    (
        "grpc_server_handled_total{grpc_code=\"OK\",grpc_method=\"Put\",\
         grpc_service=\"etcdserverpb.KV\",grpc_type=\"unary\"}",
        3.0,
    ),
    (
        "grpc_server_handled_total{grpc_code=\"InvalidArgument\",grpc_method=\"Put\",\
         grpc_service=\"etcdserverpb.KV\",grpc_type=\"unary\"}",
        1.0,
    ),
    (
        "grpc_server_msg_received_total{grpc_method=\"Put\",grpc_service=\"etcdserverpb.KV\",grpc_type=\"unary\"}",
        4.0,
    ),
    (
        "grpc_server_msg_sent_total{grpc_method=\"Put\",grpc_service=\"etcdserverpb.KV\",grpc_type=\"unary\"}",
        3.0,
    ),
    (
        "grpc_server_handling_seconds_count{grpc_method=\"Put\",grpc_service=\"etcdserverpb.KV\",grpc_type=\"unary\"}",
        4.0,
    ),
    (
        "grpc_server_msg_sent_total{grpc_method=\"Watch\",\
         grpc_service=\"etcdserverpb.Watch\",grpc_type=\"bidi_stream\"}",
        4.0,
    ),
];

/// Samples that must be positive after `use_everything`.
const POSITIVE: &[&str] = &[
    "etcd_disk_wal_fsync_duration_seconds_count",
    "etcd_disk_wal_write_bytes_total",
    "etcd_disk_backend_commit_duration_seconds_count",
    "etcd_mvcc_db_total_size_in_bytes",
    "etcd_mvcc_db_total_size_in_use_in_bytes",
    "etcd_network_client_grpc_received_bytes_total",
    "etcd_network_client_grpc_sent_bytes_total",
    "etcd_server_proposals_applied_total",
    "etcd_server_proposals_committed_total",
    "etcd_server_quota_backend_bytes",
    "etcd_server_leader_changes_seen_total",
    "process_cpu_seconds_total",
    "process_resident_memory_bytes",
    "process_start_time_seconds",
    "os_fd_used",
];

#[test]
fn every_metric_is_served_and_tracks_activity() {
    let dir = new_data_dir("metrics-rows");
    let member = start(&dir, &["--metrics=extensive", "--feature-gates=LeaseCheckpoint=true"]);
    let address = member.address;
    block_on(async {
        let client = Client::connect(address).await.with("client-api-version", "3.7");
        let watch = pb::WatchRequest {
            request_union: Some(pb::watch_request::RequestUnion::CreateRequest(pb::WatchCreateRequest {
                key: "key".into(),
                ..Default::default()
            })),
        };
        let before = Scrape::fetch(address).await;
        let mut watching = client.open("/etcdserverpb.Watch/Watch", &watch, false).await;
        // The watcher receives `created`, then three puts.
        watching.next::<pb::WatchResponse>().await.unwrap();
        use_everything(&client).await;
        for _ in 0..3 {
            watching.next::<pb::WatchResponse>().await.unwrap();
        }
        for path in ["/health", "/livez", "/readyz"] {
            fetch(address, "GET", path, &[], b"").await;
        }
        // The core reports WAL syncs and finished compactions with a delay.
        let fsyncs = "etcd_disk_wal_fsync_duration_seconds_count";
        let scrape = loop {
            let scrape = Scrape::fetch(address).await;
            let compacted = "etcd_debugging_mvcc_db_compaction_total_duration_milliseconds_count";
            if scrape.value(fsyncs) > before.value(fsyncs) && scrape.value(compacted) > 0.0 {
                break scrape;
            }
            pause().await;
        };
        for (sample, added) in INCREMENTS {
            assert_eq!(scrape.value(sample) - before.value(sample), *added, "{sample}");
        }
        for sample in POSITIVE {
            assert!(scrape.value(sample) > 0.0, "{sample}");
        }
        for (sample, value) in [
            ("etcd_server_has_leader", 1.0),
            ("etcd_server_is_leader", 1.0),
            ("etcd_server_is_learner", 0.0),
            ("etcd_server_id{server_id=\"8e9e05c52164694d\"}", 1.0),
            ("etcd_server_version{server_version=\"3.7.4\"}", 1.0),
            ("etcd_cluster_version{cluster_version=\"3.7\"}", 1.0),
            ("etcd_server_feature_enabled{name=\"LeaseCheckpoint\",stage=\"ALPHA\"}", 1.0),
            ("etcd_server_feature_enabled{name=\"FastLeaseKeepAlive\",stage=\"BETA\"}", 1.0),
            (
                "etcd_server_healthchecks_total{name=\"linearizable_read\",status=\"success\",type=\"readyz\"}",
                1.0,
            ),
            // The NOSPACE alarm is active.
            ("etcd_server_health_failures", 1.0),
            ("trilith_disk_full", 0.0),
        ] {
            assert_eq!(scrape.samples.get(sample), Some(&value), "{sample}");
        }
        for row in rows() {
            if NOT_SERVED.contains(&row[0]) || needs_peers(row[0]) {
                assert!(!scrape.types.contains_key(row[0]), "{}", row[0]);
            } else if row[0] != "etcd_network_server_stream_failures_total" {
                check(&scrape, &row);
            }
        }
        drop(watching);
        only_broken_requests_fail_streams(&client, address, &watch).await;
    });
    member.stop();
}

/// A canceled watch does not count as a stream failure; a malformed request does.
async fn only_broken_requests_fail_streams(client: &Client, address: SocketAddr, watch: &pb::WatchRequest) {
    let failed = "etcd_network_server_stream_failures_total";
    let ended = "grpc_server_handled_total{grpc_code=\"Canceled\",grpc_method=\"Watch\",\
                 grpc_service=\"etcdserverpb.Watch\",grpc_type=\"bidi_stream\"}";
    while Scrape::fetch(address).await.value(ended) == 0.0 {
        pause().await;
    }
    assert!(!Scrape::fetch(address).await.types.contains_key(failed));
    let mut watching = client.open("/etcdserverpb.Watch/Watch", watch, false).await;
    watching.next::<pb::WatchResponse>().await.unwrap();
    watching.send_bytes(Bytes::from_static(&[0, 0, 0, 0, 1, 0xff]), false);
    let refused = watching.next::<pb::WatchResponse>().await.unwrap_err();
    assert!(refused.starts_with("13 grpc: error unmarshalling request"), "{refused}");
    let scrape = Scrape::fetch(address).await;
    assert_eq!(scrape.value(&format!("{failed}{{API=\"watch\",Type=\"receive\"}}")), 1.0);
    check(&scrape, &rows().find(|row| row[0] == failed).unwrap());
}

/// Calls that are refused for lack of a leader are counted as failures.
async fn calls_without_a_leader_count(client: &Client, address: SocketAddr) {
    for (kind, service, method) in [("unary", "KV", "Put"), ("bidi_stream", "Watch", "Watch")] {
        let path = format!("/etcdserverpb.{service}/{method}");
        let request = frame(&pb::PutRequest::default());
        let refused = client.status_of(&path, request, &[("hasleader", b"true")]).await;
        assert_eq!(refused, "14 etcdserver: no leader", "{path}");
        let sample = format!(
            "grpc_server_handled_total{{grpc_code=\"Unavailable\",grpc_method=\"{method}\",\
             grpc_service=\"etcdserverpb.{service}\",grpc_type=\"{kind}\"}}"
        );
        assert_eq!(Scrape::fetch(address).await.value(&sample), 1.0, "{path}");
    }
}

#[test]
fn peer_and_snapshot_metrics_are_served() {
    let flags = ["--snapshot-count=10", "--snapshot-catchup-entries=1"];
    let mut cluster = Cluster::start("metrics-peers", 3, &flags);
    block_on(async {
        let (addresses, leader) = (cluster.addresses(), cluster.leader().await);
        assert_eq!(Scrape::fetch(addresses[leader]).await.value("etcd_server_is_leader"), 1.0);
        let lagging = (leader + 1) % 3;
        cluster.stop(lagging);
        let client = Client::connect(addresses[leader]).await;
        for n in 0..100 {
            client.put("key", n.to_string()).await;
        }
        cluster.restart(lagging, &flags);
        let sum = |scrape: &Scrape, name: &str| {
            let family = scrape.samples.iter().filter(|(sample, _)| sample.split('{').next() == Some(name));
            family.map(|(_, value)| value).sum::<f64>()
        };
        // Probes come every few seconds.
        let scrape = loop {
            let scrape = Scrape::fetch(addresses[leader]).await;
            let round_trips = sum(&scrape, "etcd_network_peer_round_trip_time_seconds_count");
            if sum(&scrape, "etcd_network_snapshot_send_success") > 0.0
                && sum(&scrape, "etcd_network_active_peers") == 2.0
                && round_trips >= 2.0
            {
                break scrape;
            }
            pause().await;
        };
        assert_eq!(sum(&scrape, "etcd_network_known_peers"), 3.0);
        assert!(sum(&scrape, "etcd_network_disconnected_peers_total") >= 1.0);
        assert!(sum(&scrape, "etcd_network_peer_sent_bytes_total") > 0.0);
        assert!(sum(&scrape, "etcd_network_peer_received_bytes_total") > 0.0);
        let receiver = Scrape::fetch(addresses[lagging]).await;
        assert!(sum(&receiver, "etcd_network_snapshot_receive_success") >= 1.0);
        assert!(receiver.value("etcd_snap_db_save_total_duration_seconds_count") >= 1.0);
        for row in rows().filter(|row| needs_peers(row[0])) {
            check(if row[0].contains("snapshot_receive") { &receiver } else { &scrape }, &row);
        }
        let published =
            "etcd_server_request_duration_seconds_count{success=\"true\",type=\"ClusterMemberAttrSet\"}";
        assert_eq!(scrape.value(published), 1.0);
        // The member publishes its attributes again if the snapshot covers the first attempt.
        assert!([1.0, 2.0].contains(&receiver.value(published)));
        for n in (0..3).filter(|n| *n != leader) {
            cluster.kill(n);
        }
        while Scrape::fetch(addresses[leader]).await.value("etcd_server_has_leader") == 1.0 {
            pause().await;
        }
        calls_without_a_leader_count(&client, addresses[leader]).await;
    });
}

/// The metric follows a certificate rotation.
#[test]
fn certificate_expiry_is_reported() {
    let files = Files::new("metrics-tls");
    let authority = Authority::new("the authority");
    let pair = |change| authority.pair("server", &["127.0.0.1"], 10, change);
    files.pair("server", &pair(|params| params.not_after = rcgen::date_time_ymd(2040, 1, 1)));
    let dir = new_data_dir("metrics-tls-data");
    let (address, monitoring) = (free_address(), free_address());
    let member = start(
        &dir,
        &[
            &format!("--listen-client-urls=https://{address}"),
            &format!("--advertise-client-urls=https://{address}"),
            &format!("--listen-metrics-urls=http://{monitoring}"),
            &format!("--cert-file={}", files.path("server.crt").display()),
            &format!("--key-file={}", files.path("server.key").display()),
        ],
    );
    let expiry = "trilith_certificate_expiry_timestamp_seconds{port=\"client\"}";
    block_on(async {
        assert_eq!(Scrape::fetch(monitoring).await.value(expiry), 2_208_988_800.0);
        files.pair("server", &pair(|params| params.not_after = rcgen::date_time_ymd(2050, 1, 1)));
        while Scrape::fetch(monitoring).await.value(expiry) != 2_524_608_000.0 {
            pause().await;
        }
    });
    member.stop();
}

#[test]
fn the_nearest_valid_disk_check_is_exported_beside_the_members_syncs() {
    let dir = TempDir::new("metrics-disk-check");
    let (data, wal) = (dir.join("data"), dir.join("wal"));
    std::fs::create_dir(&wal).unwrap();
    let nearest =
        "\u{feff}timestamp_seconds 7\r\nSync_Seconds/0.99 0.002\r\nputs_per_second/10 900\r\nnewer 1\r\n";
    std::fs::write(wal.join(RESULT_FILE), nearest).unwrap();
    std::fs::write(dir.join(RESULT_FILE), "timestamp_seconds 5\n").unwrap();
    let flag = format!("--wal-dir={}", wal.display());

    let member = start(&data, &[&flag]);
    let scrape = block_on(Scrape::fetch(member.address));
    member.stop();
    assert_eq!(scrape.value("trilith_disk_check_timestamp_seconds"), 7.0);
    assert_eq!(scrape.value("trilith_disk_check_sync_seconds{quantile=\"0.99\"}"), 0.002);
    assert_eq!(scrape.value("trilith_disk_check_puts_per_second{clients=\"10\"}"), 900.0);
    assert_eq!(scrape.samples.keys().filter(|name| name.starts_with("trilith_disk_check")).count(), 3);
    assert!(scrape.samples.contains_key("trilith_disk_sync_seconds_bucket{le=\"0.000128\"}"));
    for part in ["count", "sum", "bucket{le=\"0.001\"}"] {
        let etcds = scrape.value(&format!("etcd_disk_wal_fsync_duration_seconds_{part}"));
        assert_eq!(scrape.value(&format!("trilith_disk_sync_seconds_{part}")), etcds);
    }
    assert_eq!(std::fs::read_to_string(wal.join(RESULT_FILE)).unwrap(), nearest);

    std::fs::write(wal.join(RESULT_FILE), "timestamp_seconds 7\nstalls NaN\n").unwrap();
    let member = spawn(&data, &[&flag]);
    member.wait_for("line 2 is not a name and a non-negative number");
    member.wait_until_ready();
    assert_eq!(block_on(Scrape::fetch(member.address)).value("trilith_disk_check_timestamp_seconds"), 5.0);
    member.stop();
}
