//! Lock and Election (K1 to K8 of `proto/reference/behaviours.md`), on a single member that the test steps.

use std::pin::pin;
use std::time::Duration;

use trilith_member::core::Handle;
use trilith_member::service::{election, lock};
use trilith_proto::v3electionpb::{
    CampaignRequest, CampaignResponse, LeaderKey, LeaderRequest, LeaderResponse, ProclaimRequest,
    ProclaimResponse, ResignRequest, ResignResponse,
};
use trilith_proto::v3lockpb::{LockRequest, LockResponse, UnlockRequest, UnlockResponse};
use trilith_rpc::lasting::LastingHolder;
use trilith_rpc::pool::Pool;
use trilith_rpc::response::Response;
use trilith_rpc::status::{self, Code, Status};
use trilith_watch::Stream;

use crate::harness::TestNode;
use crate::messages::{bytes, decode, delete, get_range, keys, put, revision_of, text};

type Outcome = Result<Response, Status>;

fn lock_call(handle: &Handle, name: &str, lease: i64) -> impl Future<Output = Outcome> + use<> {
    let (handle, request) = (handle.clone(), LockRequest { name: bytes(name), lease });
    async move { lock::lock(&handle, request).await }
}

fn unlock(node: &mut TestNode, key: &str) -> Result<UnlockResponse, Status> {
    let (handle, request) = (node.handle.clone(), UnlockRequest { key: bytes(key) });
    node.run(async move { lock::unlock(&handle, request).await }).map(decode)
}

fn campaign_call(
    handle: &Handle,
    name: &str,
    lease: i64,
    value: &str,
) -> impl Future<Output = Outcome> + use<> {
    let (handle, request) =
        (handle.clone(), CampaignRequest { name: bytes(name), lease, value: bytes(value) });
    async move { election::campaign(&handle, request).await }
}

fn proclaim(
    node: &mut TestNode,
    leader: Option<&LeaderKey>,
    value: &str,
) -> Result<ProclaimResponse, Status> {
    let request = ProclaimRequest { leader: leader.cloned(), value: bytes(value) };
    let handle = node.handle.clone();
    node.run(async move { election::proclaim(&handle, request).await }).map(decode)
}

fn resign(node: &mut TestNode, leader: Option<&LeaderKey>) -> Result<ResignResponse, Status> {
    let (handle, request) = (node.handle.clone(), ResignRequest { leader: leader.cloned() });
    node.run(async move { election::resign(&handle, request).await }).map(decode)
}

fn leader(node: &mut TestNode, name: &str) -> Result<LeaderResponse, Status> {
    let (handle, request) = (node.handle.clone(), LeaderRequest { name: bytes(name) });
    node.run(async move { election::leader(&handle, request).await }).map(decode)
}

/// Completes all running work, and asserts that the call still waits.
fn assert_pending<F: Future>(node: &mut TestNode, mut call: std::pin::Pin<&mut F>) {
    for _ in 0..20 {
        assert!(node.poll(call.as_mut()).is_none(), "the call must still be pending");
        node.step().unwrap();
    }
}

/// Simulates that the client of a call disconnects.
fn disconnect<F: Future>(node: &TestNode, call: std::pin::Pin<Box<F>>) {
    let _runtime = node.runtime.enter();
    drop(call);
}

fn keys_under(node: &mut TestNode, name: &str) -> String {
    keys(&node.range(get_range(&format!("{name}/"), &format!("{name}0"))).unwrap())
}

#[test]
fn abandoned_claims_are_charged_and_take_at_most_an_eighth_of_the_budget() {
    let mut node = TestNode::new();
    node.grant(1, 60).unwrap();
    let handle = node.handle.clone();
    let budget = handle.pools().budget();
    budget.set_limit(1 << 20);

    // The core takes no step, as if it had no quorum.
    for _ in 0..200 {
        let mut call = Box::pin(lock_call(&handle, "n", 1));
        assert!(node.poll(call.as_mut()).is_none());
        disconnect(&node, call);
    }
    assert!((120 << 10..=128 << 10).contains(&budget.used()), "{}", budget.used());
}

#[test]
fn a_burst_of_claims_takes_turns() {
    let mut node = TestNode::new();
    node.grant(1, 60).unwrap();
    let handle = node.handle.clone();
    let budget = handle.pools().budget();
    budget.set_limit(1 << 20);
    let lasting = Pool::new(1 << 30);
    let holder = LastingHolder::new(&lasting, None);

    let request = |number| LockRequest { name: format!("{number:01000}").into(), lease: 1 };
    let mut calls = Vec::from_iter((0..20).map(|n| Box::pin(lock::lock_for(&handle, &holder, request(n)))));
    for call in &mut calls {
        assert!(node.poll(call.as_mut()).is_none());
    }
    // Five claims fit into an eighth of the budget.
    assert_eq!([budget.used() / 24_192, lasting.used()], [5, 20 * 3000]);

    for call in calls {
        node.run(call).unwrap();
    }
    assert_eq!([budget.claims().used(), lasting.used()], [0, 0]);
}

#[test]
fn k1_k2_k3_an_uncontended_lock() {
    let mut node = TestNode::new();
    node.grant(0xab, 60).unwrap();
    let handle = node.handle.clone();
    let locked: LockResponse = decode(node.run(lock_call(&handle, "n", 0xab)).unwrap());
    assert_eq!((text(&locked.key), revision_of(&locked.header)), ("n/ab".into(), 2), "K1");
    let pair = node.range(get_range("n/ab", "")).unwrap().kvs[0].clone();
    assert_eq!((pair.lease, pair.value.len(), pair.create_revision), (0xab, 0, 2), "K1");
    node.put("other", "x");
    let again: LockResponse = decode(node.run(lock_call(&handle, "n", 0xab)).unwrap());
    assert_eq!(
        (again.key, revision_of(&again.header)),
        (locked.key, 3),
        "K2: the same lease owns it already"
    );
    // Similar names are different locks.
    node.grant(1, 60).unwrap();
    for name in ["", "n/", "n0", "N"] {
        let locked: LockResponse = decode(node.run(lock_call(&handle, name, 1)).unwrap());
        assert_eq!(text(&locked.key), format!("{name}/1"));
    }
    let own: LockResponse = decode(node.run(lock_call(&handle, "own", 0)).unwrap());
    let lease = i64::from_str_radix(text(&own.key).strip_prefix("own/").unwrap(), 16).unwrap();
    assert_eq!(node.time_to_live(lease).granted_ttl, 60, "K1: the server grants a lease");
    let missing = node.run(lock_call(&handle, "n", 0x99)).unwrap_err();
    assert_eq!((missing.code, &missing.message), (Code::Unknown, &status::LEASE_NOT_FOUND.message));
}

#[test]
fn k2_k3_k4_a_lock_passes_to_the_next_waiter() {
    let mut node = TestNode::new();
    for lease in 1..=4 {
        node.grant(lease, 3600).unwrap();
    }
    let handle = node.handle.clone();
    node.run(lock_call(&handle, "n", 1)).unwrap();
    let mut second = pin!(lock_call(&handle, "n", 2));
    assert_pending(&mut node, second.as_mut());
    let mut fourth = Box::pin(lock_call(&handle, "n", 4));
    assert_pending(&mut node, fourth.as_mut());
    let mut third = pin!(lock_call(&handle, "n", 3));
    assert_pending(&mut node, third.as_mut());
    assert_eq!(keys_under(&mut node, "n"), "n/1 n/2 n/3 n/4");

    disconnect(&node, fourth);
    assert_pending(&mut node, second.as_mut());
    assert_pending(&mut node, third.as_mut());
    assert_eq!(keys_under(&mut node, "n"), "n/1 n/2 n/3", "K3: a disconnected client leaves no key");
    node.put("other", "x");
    let unlocked = unlock(&mut node, "n/1").unwrap();
    let locked: LockResponse = decode(node.run(second).unwrap());
    assert_eq!(
        (text(&locked.key), locked.header),
        ("n/2".into(), unlocked.header),
        "K3: header of the last read"
    );
    assert_pending(&mut node, third.as_mut());
    assert_eq!(revision_of(&unlock(&mut node, "nothing").unwrap().header), node.revision(), "K4");
    let empty = unlock(&mut node, "").unwrap_err();
    assert_eq!((empty.code, empty.message), (Code::Unknown, status::EMPTY_KEY.message), "K4");
    // The third client's key is deleted, so it has none when its turn comes.
    node.delete(delete("n/3", "")).unwrap();
    assert_pending(&mut node, third.as_mut());
    unlock(&mut node, "n/2").unwrap();
    assert_eq!(node.run(third).unwrap_err(), status::SESSION_EXPIRED, "K3");
    assert_eq!(keys_under(&mut node, "n"), "");
}

#[test]
fn k2_a_waiter_survives_a_compaction_and_gets_the_lock_on_lease_expiry() {
    let mut node = TestNode::new();
    node.grant(1, 5).unwrap();
    node.grant(2, 3600).unwrap();
    let handle = node.handle.clone();
    node.run(lock_call(&handle, "n", 1)).unwrap();
    let mut second = pin!(lock_call(&handle, "n", 2));
    assert_pending(&mut node, second.as_mut());
    for _ in 0..5 {
        node.put("other", "x");
    }
    let now = node.revision();
    node.compact(now, true).unwrap();
    assert_pending(&mut node, second.as_mut());
    node.advance(Duration::from_secs(6));
    let locked: LockResponse = decode(node.run(second).unwrap());
    assert_eq!(text(&locked.key), "n/2");
    assert_eq!(keys_under(&mut node, "n"), "n/2");
}

#[test]
fn k5_k6_k7_an_election() {
    let mut node = TestNode::new();
    for lease in 1..=3 {
        node.grant(lease, 3600).unwrap();
    }
    let handle = node.handle.clone();
    assert_eq!(leader(&mut node, "e").unwrap_err(), status::ELECTION_NO_LEADER, "K7");
    let elected: CampaignResponse = decode(node.run(campaign_call(&handle, "e", 1, "a")).unwrap());
    let first = elected.leader.unwrap();
    assert_eq!(first, LeaderKey { name: bytes("e"), key: bytes("e/1"), rev: 2, lease: 1 }, "K5");
    let again: CampaignResponse = decode(node.run(campaign_call(&handle, "e", 1, "b")).unwrap());
    assert_eq!(
        (again.leader.as_ref(), revision_of(&again.header)),
        (Some(&first), 2),
        "K5: header of the txn"
    );
    let reported = leader(&mut node, "e").unwrap();
    assert_eq!(
        (text(&reported.kv.unwrap().value), revision_of(&reported.header)),
        ("b".into(), 3),
        "K5: proclaimed"
    );

    let mut second = pin!(campaign_call(&handle, "e", 2, "c"));
    assert_pending(&mut node, second.as_mut());
    let mut abandoned = Box::pin(campaign_call(&handle, "e", 3, "d"));
    assert_pending(&mut node, abandoned.as_mut());
    disconnect(&node, abandoned);
    assert_eq!(revision_of(&proclaim(&mut node, Some(&first), "a2").unwrap().header), node.revision(), "K6");
    assert_eq!(text(&leader(&mut node, "e").unwrap().kv.unwrap().value), "a2");
    let other = LeaderKey { rev: 9, ..first.clone() };
    assert_eq!(proclaim(&mut node, Some(&other), "x").unwrap_err(), status::ELECTION_NOT_LEADER, "K6");
    assert_eq!(proclaim(&mut node, None, "x").unwrap_err(), status::MISSING_LEADER_KEY, "K6");
    assert_eq!(resign(&mut node, None).unwrap_err(), status::MISSING_LEADER_KEY);
    resign(&mut node, Some(&other)).unwrap();
    assert_pending(&mut node, second.as_mut());
    resign(&mut node, Some(&first)).unwrap();
    let elected: CampaignResponse = decode(node.run(second).unwrap());
    assert_eq!(elected.leader.unwrap().key, "e/2", "K5");
    assert_eq!(keys_under(&mut node, "e"), "e/2");
    resign(&mut node, Some(&first)).unwrap();
    assert_eq!(text(&leader(&mut node, "e").unwrap().kv.unwrap().value), "c", "K7: no error, no effect");
}

#[test]
fn k8_an_observer_sees_each_value_and_each_leader() {
    let mut node = TestNode::new();
    for lease in 1..=2 {
        node.grant(lease, 3600).unwrap();
    }
    let handle = node.handle.clone();
    let mut observer = election::Observer::new(&handle, LeaderRequest { name: bytes("e") });
    {
        let mut next = pin!(observer.next());
        assert_pending(&mut node, next.as_mut());
    }
    let mut reported = |node: &mut TestNode| {
        let reported: LeaderResponse = decode(node.run(observer.next()).unwrap());
        let kv = reported.kv.unwrap();
        (text(&kv.key), text(&kv.value), kv.mod_revision, reported.header.unwrap().revision)
    };
    let first: CampaignResponse = decode(node.run(campaign_call(&handle, "e", 1, "a")).unwrap());
    assert_eq!(reported(&mut node), ("e/1".into(), "a".into(), 2, 2));
    let mut second = pin!(campaign_call(&handle, "e", 2, "b"));
    assert_pending(&mut node, second.as_mut());
    for value in ["a2", "a3"] {
        proclaim(&mut node, first.leader.as_ref(), value).unwrap();
    }
    assert_eq!(reported(&mut node), ("e/1".into(), "a2".into(), 4, 4));
    assert_eq!(reported(&mut node), ("e/1".into(), "a3".into(), 5, 5));
    resign(&mut node, first.leader.as_ref()).unwrap();
    node.run(second).unwrap();
    assert_eq!(reported(&mut node), ("e/2".into(), "b".into(), 3, 6));
    node.try_put(put("e/2", "by hand")).unwrap();
    assert_eq!(reported(&mut node), ("e/2".into(), "by hand".into(), 7, 7));
}

#[test]
fn a_waiters_client_pays_for_a_long_key_before_its_own() {
    let mut node = TestNode::new();
    node.put(&format!("l/{}", "k".repeat(20_000)), "");
    let handle = node.handle.clone();
    let lasting = Pool::new(1 << 20);
    let holder = LastingHolder::new(&lasting, None);

    let waiting = pin!(lock::lock_for(&handle, &holder, LockRequest { name: bytes("l"), lease: 0 }));
    assert_pending(&mut node, waiting);
    assert_eq!(lasting.used() / 20_000, 1);
}

#[test]
fn an_observers_client_pays_for_a_long_key() {
    let mut node = TestNode::new();
    node.put(&format!("e/{}", "k".repeat(20_000)), "");
    let handle = node.handle.clone();
    let lasting = Pool::new(100_000);
    let holder = LastingHolder::new(&lasting, None);
    let [mut first, mut second] = [(); 2].map(|()| {
        election::Observer::new(&handle, LeaderRequest { name: bytes("e") }).held_by(holder.clone())
    });

    node.run(first.next()).unwrap();
    assert_eq!((lasting.used() / 20_000, handle.pools().budget().used()), (3, 0));
    assert_eq!(node.run(second.next()).unwrap_err(), status::TOO_MANY_REQUESTS);
}

#[test]
fn observers_share_a_large_value() {
    let mut node = TestNode::new();
    node.grant(7, 3600).unwrap();
    let handle = node.handle.clone();
    node.run(campaign_call(&handle, "e", 7, &"v".repeat(10_000))).unwrap();

    let [first, second] = [(); 2].map(|()| {
        let mut observer = election::Observer::new(&handle, LeaderRequest { name: bytes("e") });
        node.run(observer.next_leader(&Stream::poll_deliveries)).unwrap()
    });
    assert_eq!(first.response.0[1].as_ptr(), second.response.0[1].as_ptr());
    assert_eq!(handle.pools().budget().used(), 10_000);
    assert_eq!(first.response.0.concat(), Response::of(&leader(&mut node, "e").unwrap()).0);
}
