//! A scenario in which a deposed leader gets a follower's retry of a read, and then the follower's acknowledgement of
//! the heartbeat for the first attempt. Links only delay messages, and keep their order.

use std::pin::Pin;
use std::time::Duration;

use trilith_member::service;
use trilith_proto::etcdserverpb::{LeaseGrantRequest, LeaseRevokeRequest};
use trilith_rpc::status::{self, Status};
use trilith_sim::World;

const LEASE: i64 = 7;
const TTL_SECONDS: i64 = 60;

/// The deposed leader's responses to calls that began after its successor had revoked a lease. Each is whether the
/// lease still exists.
#[derive(Debug, PartialEq)]
pub(crate) struct Responses {
    read: Result<bool, Status>,
    renewal: Result<bool, Status>,
    forwarded_renewal: Result<bool, Status>,
    time_to_live: Result<bool, Status>,
    forwarded_time_to_live: Result<bool, Status>,
}

/// The member repeats its reads under the new leader, and passes its own client's renewal on.
pub(crate) const CORRECT: Responses = Responses {
    read: Ok(false),
    renewal: Ok(false),
    forwarded_renewal: Err(status::NOT_PRIMARY),
    time_to_live: Ok(false),
    forwarded_time_to_live: Ok(false),
};

#[allow(dead_code, reason = "only planted bugs lead to these responses")]
pub(crate) const STALE: Responses = Responses {
    read: Ok(true),
    renewal: Ok(true),
    forwarded_renewal: Ok(true),
    time_to_live: Ok(true),
    forwarded_time_to_live: Ok(true),
};

type Call<'c> = Pin<Box<dyn Future<Output = Result<bool, Status>> + 'c>>;

pub(crate) fn run(seed: u64) -> Responses {
    let mut world = World::new(3, seed);
    let leader = world.elect();
    let (reader, other) = (leader % 3 + 1, (leader + 1) % 3 + 1);
    // Otherwise its request would cause no heartbeat.
    world.disable_fast_quorum(reader);
    let handle = world.handle(leader);
    world.run(service::lease::grant(&handle, LeaseGrantRequest { id: LEASE, ttl: TTL_SECONDS })).unwrap();
    world.agree();
    let start = world.now;
    let at = |ms| start + Duration::from_millis(ms);

    // The other follower confirms the read. The reader hears nothing until it has retried, after 500 to 600 ms.
    world.net.stall(leader, reader, at(650));
    let reader_handle = world.handle(reader);
    let mut first_read = Box::pin(reader_handle.read_point());
    assert!(world.poll(first_read.as_mut()).is_none());
    world.run_until(at(50));
    world.net.stall(reader, leader, at(8000));
    world.run_until(at(640));

    // The followers replace the leader, and revoke the lease.
    for (from, to) in [(leader, reader), (leader, other), (other, leader)] {
        world.net.stall(from, to, at(9000));
    }
    world.pause(leader, at(7900) - world.now);
    world.run_until(at(7000));
    let successor = world.leader().filter(|successor| *successor != leader).expect("there is a new leader");
    world.run(service::lease::revoke(&world.handle(successor), LeaseRevokeRequest { id: LEASE })).unwrap();

    world.run_until(at(7950));
    let mut calls: [Call<'_>; 5] = [
        Box::pin(async { handle.read_point().await.map(|()| handle.leases().contains(&LEASE)) }),
        Box::pin(async { handle.keep_alive(LEASE).await.map(|ttl| ttl > 0) }),
        Box::pin(async { handle.keep_alive_local(LEASE).await.map(|ttl| ttl > 0) }),
        Box::pin(async { handle.time_to_live(LEASE, false).await.map(|ttl| ttl.is_some()) }),
        Box::pin(async { handle.time_to_live_local(LEASE, false).await.map(|ttl| ttl.is_some()) }),
    ];
    assert!(calls.iter_mut().all(|call| world.poll(call.as_mut()).is_none()));
    world.run_until(at(8000));

    // The backlog arrives, and the old leader learns of the new term within a few messages. So poll all calls often.
    let mut responses = [const { None }; 5];
    while responses.iter().any(Option::is_none) {
        assert!(world.now < at(20_000), "seed {seed}: {responses:?}");
        world.run_for(Duration::from_micros(if world.now < at(8250) { 200 } else { 10_000 }));
        for (call, response) in calls.iter_mut().zip(&mut responses).filter(|(_, done)| done.is_none()) {
            *response = world.poll(call.as_mut());
        }
    }
    let [read, renewal, forwarded_renewal, time_to_live, forwarded_time_to_live] =
        responses.map(Option::unwrap);
    Responses { read, renewal, forwarded_renewal, time_to_live, forwarded_time_to_live }
}
