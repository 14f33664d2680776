//! Users, logins and permissions in a cluster. A change through one member applies to all, whichever leads, and so
//! does one that arrives in a snapshot.

use trilith_member::config::Config;
use trilith_member::service::{auth, kv};
use trilith_proto::authpb::Permission;
use trilith_proto::authpb::permission::Type;
use trilith_proto::etcdserverpb as pb;
use trilith_rpc::status::{self, Status};
use trilith_sim::{World as Sim, small_config};
use trilith_state::auth::{Caller, Options, tokens};

use crate::messages::{bytes, decode, get, put, whole};

/// Calls a service of one member as the given caller.
macro_rules! call_as {
    ($sim:expr, $member:expr, $caller:expr, $call:path, $request:expr) => {{
        let (handle, request) = ($sim.handle($member).called_by($caller.clone()), $request);
        $sim.run(async move { $call(&handle, request).await })
    }};
}

fn root() -> Caller {
    Caller::new(None, Some("root".into()))
}

/// Starts a cluster of three with authentication enabled, and a user `u` who may read and write `k`. Each step goes
/// through a different member.
fn with_auth(seed: u64) -> Sim {
    let mut sim = Sim::new(0, seed);
    for number in 1..=3 {
        let auth = Options { bcrypt_cost: 4, ..Options::default() };
        sim.add(number, Config { auth, ..small_config(number, 3, seed) });
    }
    sim.elect();
    for (member, name) in [(1, "root"), (2, "u")] {
        let request =
            pb::AuthUserAddRequest { name: name.into(), password: "pw".into(), ..Default::default() };
        call_as!(sim, member, root(), auth::user_add, request).unwrap();
    }
    call_as!(sim, 3, root(), auth::role_add, pb::AuthRoleAddRequest { name: "r".into() }).unwrap();
    let perm = Permission { perm_type: Type::Readwrite as i32, key: bytes("k"), range_end: bytes("") };
    let request = pb::AuthRoleGrantPermissionRequest { name: "r".into(), perm: Some(perm) };
    call_as!(sim, 1, root(), auth::role_grant_permission, request).unwrap();
    for (member, user, role) in [(2, "u", "r"), (3, "root", "root")] {
        let request = pb::AuthUserGrantRoleRequest { user: user.into(), role: role.into() };
        call_as!(sim, member, root(), auth::user_grant_role, request).unwrap();
    }
    call_as!(sim, 1, root(), auth::enable, pb::AuthEnableRequest {}).unwrap();
    sim.agree();
    sim
}

/// Logs in `u`, and waits until all members know the token.
fn log_in(sim: &mut Sim, member: u64) -> Caller {
    let request = pb::AuthenticateRequest { name: "u".into(), password: "pw".into() };
    let answer = call_as!(sim, member, Caller::default(), auth::authenticate, request).unwrap();
    sim.agree();
    Caller::new(Some(&decode::<pb::AuthenticateResponse>(answer).token), None)
}

/// The outcomes of reading and writing a key through a member.
fn read_and_write(sim: &mut Sim, member: u64, caller: &Caller, key: &str) -> [Result<(), Status>; 2] {
    let read = pb::RangeRequest { serializable: true, ..get(key) };
    let read = call_as!(sim, member, caller, kv::range, read).map(|answer| drop(whole(answer)));
    [read, call_as!(sim, member, caller, kv::put, put(key, "1")).map(drop)]
}

#[test]
fn a6_logins_and_permissions_hold_at_every_member() {
    let mut sim = with_auth(31);
    for login in 1..=3 {
        let user = log_in(&mut sim, login);
        for member in 1..=3 {
            assert_eq!(read_and_write(&mut sim, member, &user, "k"), [Ok(()), Ok(())], "{member}");
            let denied = Err(status::PERMISSION_DENIED);
            assert_eq!(read_and_write(&mut sim, member, &user, "l"), [denied.clone(), denied], "{member}");
            let empty = Err(status::USER_EMPTY);
            assert_eq!(
                read_and_write(&mut sim, member, &Caller::default(), "k"),
                [empty.clone(), empty],
                "{member}"
            );
        }
    }
    sim.agree();
    let hashes = sim.hashes();
    assert!(hashes.iter().all(|hash| *hash == hashes[0]), "{hashes:?}");
}

#[test]
fn a6_a_cluster_with_an_older_build_uses_its_form_of_tokens() {
    let mut sim = with_auth(33);
    let older = sim.handle(3).status().member_id;
    let index = |sim: &mut Sim| {
        let user = log_in(sim, 1);
        let login = sim.handle(1).status().applied;
        for member in 1..=3 {
            assert_eq!(read_and_write(sim, member, &user, "k"), [Ok(()), Ok(())], "{member}");
        }
        user.token().and_then(tokens::index_of).unwrap() as i64 - login as i64
    };
    assert_eq!(index(&mut sim), -1, "as in etcd, a token has the index before its login");
    sim.handle(1).logins().tokens.set_older_build(older, true);
    assert_eq!(index(&mut sim), 0, "an older build accepts only the login's own index");
    sim.handle(1).logins().tokens.set_older_build(older, false);
    sim.handle(1).logins().tokens.set_older_build(99, true);
    assert_eq!(index(&mut sim), -1, "the build of a non-member is ignored");
}

#[test]
fn a1_a_snapshot_carries_permissions() {
    let mut sim = with_auth(32);
    let leader = sim.elect();
    let lagging = (1..=3).find(|member| *member != leader).unwrap();
    let user = log_in(&mut sim, lagging);
    assert_eq!(read_and_write(&mut sim, lagging, &user, "k"), [Ok(()), Ok(())]);
    sim.isolated = vec![lagging];
    let request =
        pb::AuthRoleRevokePermissionRequest { role: "r".into(), key: bytes("k"), range_end: bytes("") };
    call_as!(sim, leader, root(), auth::role_revoke_permission, request).unwrap();
    for n in 0..120 {
        call_as!(sim, leader, root(), kv::put, put(&format!("n{}", n % 17), &"v".repeat(100))).unwrap();
    }
    // While disconnected, the member still answers from its old state.
    let read = pb::RangeRequest { serializable: true, ..get("k") };
    assert!(call_as!(sim, lagging, user, kv::range, read).is_ok());
    sim.isolated.clear();
    sim.agree();
    assert_eq!(sim.snapshots_installed, 1);
    let unknown = Err(status::INVALID_AUTH_TOKEN);
    assert_eq!(
        read_and_write(&mut sim, lagging, &user, "k"),
        [unknown.clone(), unknown],
        "a snapshot invalidates earlier tokens"
    );
    let user = log_in(&mut sim, lagging);
    let denied = Err(status::PERMISSION_DENIED);
    assert_eq!(read_and_write(&mut sim, lagging, &user, "k"), [denied.clone(), denied]);
    assert_eq!(read_and_write(&mut sim, lagging, &root(), "k"), [Ok(()), Ok(())]);
}
