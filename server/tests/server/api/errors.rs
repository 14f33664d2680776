//! Errors have etcd's codes and texts. One test compares the table of statuses with `proto/reference/errors.tsv`, the
//! other provokes all errors that a client of a single member can cause.

use std::collections::HashMap;

use bytes::Bytes;
use prost::Message;
use trilith_proto::etcdserverpb::request_op::Request as Op;
use trilith_proto::etcdserverpb::{PutRequest, RangeRequest};
use trilith_proto::{etcdserverpb as pb, healthpb, v3electionpb, v3lockpb};
use trilith_rpc::status;

use crate::support::{Client, block_on, frame, new_data_dir, start};

/// The rows of the table, by name.
fn rows() -> HashMap<&'static str, Vec<&'static str>> {
    let table = include_str!("../../../../proto/reference/errors.tsv");
    let rows = table.lines().skip(1).map(|line| line.split('\t').collect::<Vec<_>>());
    rows.map(|columns| (columns[0], columns)).collect()
}

#[test]
fn codes_and_texts_are_etcds() {
    let rows = rows();
    for (name, status) in status::ALL {
        let row = rows.get(name).unwrap_or_else(|| panic!("{name} is not in the table"));
        assert_eq!(status.message, row[3], "{name}");
        assert_eq!((status.code as u8).to_string(), row[5], "{name}: number of {}", row[4]);
        assert_eq!(format!("{:?}", status.code), row[4], "{name}");
    }
    assert!(status::ALL.len() >= 33);
}

/// The name of a row, and the path and request of a call that causes this error.
type Provoked = (&'static str, &'static str, Bytes);

fn call<M: Message>(name: &'static str, path: &'static str, request: M) -> Provoked {
    (name, path, frame(&request))
}

const RANGE: &str = "/etcdserverpb.KV/Range";
const RANGE_STREAM: &str = "/etcdserverpb.KV/RangeStream";
const PUT: &str = "/etcdserverpb.KV/Put";
const TXN: &str = "/etcdserverpb.KV/Txn";
const GRANT: &str = "/etcdserverpb.Lease/LeaseGrant";
const REVOKE: &str = "/etcdserverpb.Lease/LeaseRevoke";
const DOWNGRADE: &str = "/etcdserverpb.Maintenance/Downgrade";
const ALARM: &str = "/etcdserverpb.Maintenance/Alarm";

fn get(key: &str) -> RangeRequest {
    RangeRequest { key: Bytes::copy_from_slice(key.as_bytes()), ..RangeRequest::default() }
}

fn put(key: &str) -> PutRequest {
    PutRequest { key: Bytes::copy_from_slice(key.as_bytes()), ..PutRequest::default() }
}

/// Requires that `k` has the revisions 2 to 5, that 4 is compacted, and that lease 5 exists.
fn key_and_lease_errors() -> Vec<Provoked> {
    let puts = |count: usize| pb::TxnRequest {
        success: vec![pb::RequestOp { request: Some(Op::RequestPut(put("k"))) }; count],
        ..pb::TxnRequest::default()
    };
    let large = |bytes: usize| PutRequest { value: vec![0; bytes].into(), ..put("k") };
    vec![
        call("ErrGRPCEmptyKey", RANGE, get("")),
        call("ErrGRPCInvalidSortOption", RANGE, RangeRequest { sort_order: 9, ..get("k") }),
        call("ErrGRPCCompacted", RANGE, RangeRequest { revision: 3, ..get("k") }),
        call("ErrGRPCFutureRev", RANGE, RangeRequest { revision: 99, ..get("k") }),
        call("status(RangeStream sort)", RANGE_STREAM, RangeRequest { sort_order: 2, ..get("k") }),
        call("status(RangeStream filter)", RANGE_STREAM, RangeRequest { min_mod_revision: 2, ..get("k") }),
        call("ErrGRPCValueProvided", PUT, PutRequest { ignore_value: true, value: "v".into(), ..put("k") }),
        call("ErrGRPCLeaseProvided", PUT, PutRequest { ignore_lease: true, lease: 5, ..put("k") }),
        call("ErrGRPCKeyNotFound", PUT, PutRequest { ignore_value: true, ..put("none") }),
        call("ErrGRPCRequestTooLarge", PUT, large(1_572_864)),
        call("grpc.recvLimit", PUT, large(2_200_000)),
        call("ErrGRPCDuplicateKey", TXN, puts(2)),
        call("ErrGRPCTooManyOps", TXN, puts(129)),
        call("ErrGRPCLeaseExist", GRANT, pb::LeaseGrantRequest { id: 5, ttl: 60 }),
        call("ErrGRPCLeaseTTLTooLarge", GRANT, pb::LeaseGrantRequest { id: 6, ttl: 9_000_000_001 }),
        call("ErrGRPCLeaseNotFound", REVOKE, pb::LeaseRevokeRequest { id: 6 }),
    ]
}

fn other_service_errors() -> Vec<Provoked> {
    let downgrade = |action, version: &str| pb::DowngradeRequest { action, version: version.into() };
    let leader = v3electionpb::LeaderKey { name: "e".into(), key: "e/5".into(), rev: 9, lease: 5 };
    let proclaim = |leader| v3electionpb::ProclaimRequest { leader, value: Bytes::new() };
    let unknown = healthpb::HealthCheckRequest { service: "etcdserverpb.KV".into() };
    vec![
        call("ErrGRPCWrongDowngradeVersionFormat", DOWNGRADE, downgrade(0, "x")),
        call("ErrGRPCInvalidDowngradeTargetVersion", DOWNGRADE, downgrade(0, "3.1")),
        call("errors.ErrUnknownMethod", DOWNGRADE, downgrade(9, "3.6")),
        call(
            "ErrGRPCBadLeaderTransferee",
            "/etcdserverpb.Maintenance/MoveLeader",
            pb::MoveLeaderRequest { target_id: 1 },
        ),
        call(
            "ErrGRPCMemberNotFound",
            "/etcdserverpb.Cluster/MemberPromote",
            pb::MemberPromoteRequest { id: 1 },
        ),
        call("ErrGRPCMemberBadURLs", "/etcdserverpb.Cluster/MemberAdd", pb::MemberAddRequest::default()),
        call("health.unknownService", "/grpc.health.v1.Health/Check", unknown),
        call(
            "concurrency.ErrElectionNoLeader",
            "/v3electionpb.Election/Leader",
            v3electionpb::LeaderRequest { name: "e".into() },
        ),
        call("concurrency.ErrElectionNotLeader", "/v3electionpb.Election/Proclaim", proclaim(Some(leader))),
        call("v3election.ErrMissingLeaderKey", "/v3electionpb.Election/Proclaim", proclaim(None)),
    ]
}

async fn provoke(client: &Client, provoked: Vec<Provoked>) {
    let rows = rows();
    for (name, path, request) in provoked {
        let seen = client.status_of(path, request, &[]).await;
        // Numbers in the text depend on the implementation.
        let (text, exact) = match rows[name][3].split_once('%') {
            Some((before, _)) => (before, false),
            None => (rows[name][3], true),
        };
        let expected = format!("{} {text}", rows[name][5]);
        assert!(seen == expected || (!exact && seen.starts_with(&expected)), "{name}: {seen}");
    }
}

#[test]
fn errors_on_the_wire() {
    let dir = new_data_dir("errors");
    let member = start(&dir, &["--unsafe-no-fsync"]);
    block_on(async {
        let client = Client::connect(member.address).await;
        for _ in 0..4 {
            client.put("k", "v").await;
        }
        let compact = pb::CompactionRequest { revision: 4, physical: true };
        let _: pb::CompactionResponse = client.call("/etcdserverpb.KV/Compact", &compact).await;
        let _: pb::LeaseGrantResponse = client.call(GRANT, &pb::LeaseGrantRequest { id: 5, ttl: 3600 }).await;
        provoke(&client, key_and_lease_errors()).await;
        provoke(&client, other_service_errors()).await;
        // Errors of requests that a lock makes internally lose their code, as in etcd.
        let lock = frame(&v3lockpb::LockRequest { name: "n".into(), lease: 77 });
        let refused = client.status_of("/v3lockpb.Lock/Lock", lock, &[]).await;
        assert_eq!(refused, "2 etcdserver: requested lease not found");

        let enable = pb::DowngradeRequest { action: 1, version: "3.6".into() };
        let _: pb::DowngradeResponse = client.call(DOWNGRADE, &enable).await;
        provoke(&client, vec![call("ErrGRPCDowngradeInProcess", DOWNGRADE, enable)]).await;
        for (alarm, name) in [(1, "ErrGRPCNoSpace"), (2, "ErrGRPCCorrupt")] {
            for action in [1, 2] {
                let alarm = pb::AlarmRequest { action, member_id: 7, alarm };
                let _: pb::AlarmResponse = client.call(ALARM, &alarm).await;
                if action == 1 {
                    provoke(&client, vec![call(name, PUT, put("k"))]).await;
                }
            }
        }
        client.put("k", "v").await;
        // Z7: the client's API version must be UTF-8.
        let version: &[(&str, &[u8])] = &[("client-api-version", b"3.\xff")];
        let seen = client.status_of(PUT, frame(&put("k")), version).await;
        let row = &rows()["ErrGRPCInvalidClientAPIVersion"];
        assert_eq!(seen, format!("{} {}", row[5], row[3]), "Z7");
    });
    member.stop();
}
