//! Leases on a single member (L1 to L11, H6 and disk-V3 of `proto/reference/`). The lessor has its own tests in
//! `lease.rs`.

use std::pin::pin;
use std::time::Duration;

use trilith_disk::sim::SimDisk;
use trilith_member::config::{Config, Peer};
use trilith_member::core::Core;
use trilith_member::service;
use trilith_proto::etcdserverpb::{
    LeaseKeepAliveRequest, LeaseLeasesRequest, LeaseLeasesResponse, PutRequest,
};
use trilith_rpc::pool::Pools;
use trilith_rpc::status;

use crate::harness::{TestNode, config};
use crate::messages::{decode, delete, get_range, keys, put, revision_of, text};

const SECOND: Duration = Duration::from_secs(1);

fn attach(node: &mut TestNode, key: &str, lease: i64) {
    node.try_put(PutRequest { lease, ..put(key, "v") }).unwrap();
}

#[test]
fn l1_l2_l3_grants() {
    let mut node = TestNode::new();
    for ttl in [-1, 0, 1, 2] {
        let granted = node.grant(0, ttl).unwrap();
        assert_eq!((granted.ttl, granted.error.as_str()), (2, ""), "L1: {ttl}");
        assert!(granted.id > 0, "L3");
    }
    assert_eq!(node.grant(5, 60).unwrap().id, 5);
    assert_eq!(node.grant(5, 60), Err(status::LEASE_EXIST), "L3");
    assert_eq!(node.grant(6, 9_000_000_001), Err(status::LEASE_TTL_TOO_LARGE), "L2");
    let granted = node.grant(6, 9_000_000_000).unwrap();
    assert_eq!((granted.ttl, revision_of(&granted.header)), (9_000_000_000, 1), "H1");
}

#[test]
fn grants_are_refused_while_leases_fill_their_memory() {
    let disk = SimDisk::new();
    let config = Config { pools: Pools::new(1 << 10), ..config(&disk) };
    let mut node = TestNode::with(config, disk).unwrap();
    for id in 1..=3 {
        node.grant(id, 60).unwrap();
    }
    assert_eq!(node.grant(4, 60), Err(status::TOO_MANY_REQUESTS));
    node.revoke(1).unwrap();
    node.grant(4, 60).unwrap();
    assert_eq!(node.leases(), [2, 3, 4]);
}

#[test]
fn a_long_list_of_leases_waits_for_all_its_memory() {
    let mut node = TestNode::new();
    for id in 1..=2000 {
        node.grant(id, 3600).unwrap();
    }
    let handle = node.handle.clone();
    let budget = handle.pools().budget();
    budget.set_limit(60_000);

    let other_list = budget.charge(20_000);
    assert!(node.poll(pin!(service::lease::leases(&handle, LeaseLeasesRequest {}))).is_none());
    drop(other_list);
    assert_eq!(node.leases().len(), 2000);

    // No eviction would free this memory, since the budget is not short.
    let _stalled_list = budget.charge(20_000);
    let listed = node.runtime.block_on(service::lease::leases(&handle, LeaseLeasesRequest {}));
    assert_eq!(decode::<LeaseLeasesResponse>(listed.unwrap()).leases.len(), 2000);
}

#[test]
fn l4_leases_expire() {
    let mut node = TestNode::new();
    node.grant(1, 5).unwrap();
    node.grant(2, 60).unwrap();
    attach(&mut node, "b", 1);
    attach(&mut node, "a", 1);
    attach(&mut node, "c", 2);
    node.advance(SECOND * 4);
    assert_eq!(node.time_to_live(1).keys, ["a", "b"]);
    node.advance(SECOND * 2);
    assert_eq!(node.leases(), [2]);
    assert_eq!(keys(&node.range(get_range("\0", "\0")).unwrap()), "c");
    assert_eq!(node.revision(), 5, "L11: one revision for all keys");
    let root = node.handle.root();
    let order: Vec<_> = root.view().changes(5, 5).unwrap().map(|c| text(&c.unwrap().key)).collect();
    assert_eq!(order, ["a", "b"], "L11: in byte order");
}

#[test]
fn l4_many_leases_expire() {
    let mut node = TestNode::new();
    for id in 1..=700 {
        node.grant(id, 2).unwrap();
    }
    node.advance(SECOND * 4);
    assert_eq!(node.leases(), [0_i64; 0]);
}

#[test]
fn l6_keep_alives() {
    let mut node = TestNode::new();
    node.grant(1, 5).unwrap();
    attach(&mut node, "a", 1);
    for _ in 0..5 {
        node.advance(SECOND * 4);
        let response = node.keep_alive(1);
        assert_eq!((response.ttl, response.id, revision_of(&response.header)), (5, 1, 2), "H6");
    }
    assert_eq!(node.keep_alive(99).ttl, 0, "L6: missing");

    // The lease has expired but is not revoked yet: the response waits for the revocation.
    node.now += SECOND * 5;
    let handle = node.handle.clone();
    let request = LeaseKeepAliveRequest { id: 1 };
    let mut call = pin!(async move { service::lease::keep_alive(&handle, request).await });
    node.core.step(node.now).unwrap();
    let first = node.poll(call.as_mut());
    let response = match first {
        Some(response) => response,
        None => node.run(call),
    };
    let response: trilith_proto::etcdserverpb::LeaseKeepAliveResponse = decode(response.unwrap());
    assert_eq!(response.ttl, 0, "L6: expired");
    assert_eq!(node.get("a"), None);
}

#[test]
fn l8_l10_time_to_live_and_listing() {
    let mut node = TestNode::new();
    node.grant(1, 30).unwrap();
    node.grant(2, 10).unwrap();
    assert_eq!(node.time_to_live(2).ttl, 9, "the remaining TTL is rounded down");
    attach(&mut node, "a", 2);
    node.advance(Duration::from_millis(1500));
    let response = node.time_to_live(2);
    assert_eq!((response.id, response.granted_ttl, response.ttl), (2, 10, 8), "L8: whole seconds");
    assert_eq!(response.keys, ["a"]);
    let missing = node.time_to_live(3);
    assert_eq!((missing.id, missing.granted_ttl, missing.ttl, missing.keys.len()), (3, 0, -1, 0), "L8");
    assert_eq!(node.leases(), [2, 1], "L10");
}

#[test]
fn l11_revocations() {
    let mut node = TestNode::new();
    assert_eq!(node.revoke(1), Err(status::LEASE_NOT_FOUND));
    node.grant(1, 60).unwrap();
    let revoked = node.revoke(1).unwrap();
    assert_eq!(revision_of(&revoked.header), 1, "L11: no keys, no revision");
    node.grant(1, 60).unwrap();
    for key in ["c", "a", "b"] {
        attach(&mut node, key, 1);
    }
    node.delete(delete("b", "")).unwrap();
    let revoked = node.revoke(1).unwrap();
    assert_eq!(revision_of(&revoked.header), 6);
    assert_eq!(node.range(get_range("\0", "\0")).unwrap().count, 0);
    assert_eq!(node.revoke(1), Err(status::LEASE_NOT_FOUND));
}

/// L13: the keys attached to leases are recomputed from the store.
#[test]
fn disk_v3_a_restart_resets_lease_ttls() {
    let mut node = TestNode::new();
    node.grant(1, 10).unwrap();
    attach(&mut node, "a", 1);
    node.advance(SECOND * 8);
    for kill in [false, true] {
        node = if kill { node.kill() } else { node.restart() };
        let response = node.time_to_live(1);
        assert_eq!((response.granted_ttl, response.keys.len()), (10, 1));
        assert!(response.ttl >= 10, "L5: the whole TTL and an election timeout: {}", response.ttl);
        node.advance(SECOND * 8);
        assert!(node.get("a").is_some());
    }
    node.advance(SECOND * 4);
    assert_eq!(node.get("a"), None);
}

#[test]
fn g6_nothing_is_renewed_before_the_first_entry_of_the_term_is_applied() {
    let mut node = TestNode::new();
    node.grant(1, 60).unwrap();
    let disk = node.disk.fork();
    drop(node);
    let (core, handle) = Core::open(config(&disk)).unwrap();
    let mut context = std::task::Context::from_waker(std::task::Waker::noop());
    let renewed = pin!(handle.keep_alive_local(1)).poll(&mut context);
    assert_eq!(renewed, std::task::Poll::Ready(Err(status::NOT_PRIMARY)));
    drop(core);
    assert_eq!(TestNode::on(disk).keep_alive(1).ttl, 60);
}

#[test]
fn a_pause_of_the_member_expires_no_lease_but_prolongs_none_for_long() {
    let mut node = TestNode::new();
    for (id, ttl) in [(1, 5), (2, 5), (3, 60)] {
        node.grant(id, ttl).unwrap();
    }
    node.now += SECOND * 11;
    node.core.step_in_real_time(node.now).unwrap();

    node.advance(SECOND);
    assert_eq!(node.keep_alive(1).ttl, 5);
    assert_eq!(node.time_to_live(3).ttl, 47);
    node.advance(SECOND * 2);
    assert_eq!(node.leases(), [1, 3]);
}

#[test]
fn a_renewal_that_arrives_during_a_pause_waits_for_a_leader_for_its_whole_timeout() {
    let disk = SimDisk::new();
    let mut config = config(&disk);
    config.initial_cluster.push(Peer { name: "b".into(), peer_urls: vec!["http://b:2380".into()] });
    let mut node = TestNode::unready(config, disk);
    let handle = node.handle.clone();
    let mut renewal = pin!(service::lease::keep_alive(&handle, LeaseKeepAliveRequest { id: 1 }));
    assert!(node.poll(renewal.as_mut()).is_none());

    node.now += SECOND * 11;
    let resumed_at = node.now;
    node.core.step_in_real_time(resumed_at).unwrap();
    assert!(node.poll(renewal.as_mut()).is_none());

    // Each of these steps follows another pause.
    let response = loop {
        node.now += SECOND;
        assert!(node.now - resumed_at <= handle.request_timeout(), "the renewal outlives its timeout");
        node.core.step_in_real_time(node.now).unwrap();
        if let Some(response) = node.poll(renewal.as_mut()) {
            break response;
        }
    };
    assert_eq!(response.unwrap_err(), status::NO_LEADER);
    assert_eq!(node.now - resumed_at, handle.request_timeout());
}

#[test]
fn a_write_that_arrives_during_a_pause_gets_its_whole_timeout() {
    let mut node = TestNode::new();
    let handle = node.handle.clone();
    let mut write = pin!(service::kv::put(&handle, put("a", "1")));
    assert!(write.as_mut().poll(&mut std::task::Context::from_waker(std::task::Waker::noop())).is_pending());

    node.now += SECOND * 11;
    node.core.step_in_real_time(node.now).unwrap();
    node.run(write).unwrap();
    assert_eq!(node.get("a").as_deref(), Some("1"));
}
