//! Compares random requests by several users, about users, roles, permissions and keys. All answers and the final
//! state of the store must be equal, except for values that belong to each member.

use bytes::Bytes;
use trilith_proto::authpb::{Permission, UserAddOptions};
use trilith_proto::etcdserverpb::request_op::Request as Inner;
use trilith_proto::etcdserverpb::*;
use trilith_system::Result;
use trilith_system::client::path;
use trilith_testkit::Rng;

use crate::actor::{Actor, Call, call};
use crate::run::{Pair, Setup};

/// Users who can log in, root first.
const LOGIN_USERS: [&str; 4] = ["root", "ann", "bob", "cid"];
/// Users without a password, and an invalid name.
const PASSWORDLESS_USERS: [&str; 4] = ["dan", "eve", "nobody", ""];
const ROLES: [&str; 5] = ["root", "r1", "r2", "r3", ""];
/// The number of different permissions. Their keys are all different, because etcd leaves the order of permissions
/// with equal keys to chance, and that order decides which one a later grant replaces.
const PERMISSIONS: usize = 12;
/// After how many steps all users log in again. Until then, deleted users and those with a new password are refused.
const STEPS_PER_LOGIN: usize = 50;

/// Sends `steps` requests. Returns how many were refused.
pub(crate) async fn compare(setup: &Setup, seed: u64, steps: usize) -> Result<usize> {
    let mut pair = Pair::start(setup, "auth").await?;
    let mut program = Program { rng: Rng::new(seed), permissions: Vec::new() };
    while program.permissions.len() < PERMISSIONS {
        let (key, range_end) = program.interval();
        if program.permissions.iter().all(|(other, _)| *other != key) {
            program.permissions.push((key, range_end));
        }
    }
    let mut anonymous = Actor::anonymous(&pair);
    for name in LOGIN_USERS {
        anonymous.compare(&user_add(name, false)).await?;
    }
    anonymous.compare(&call("/etcdserverpb.Auth/UserGrantRole", grant("root", "root"))).await?;
    anonymous.compare(&call("/etcdserverpb.Auth/AuthEnable", AuthEnableRequest {})).await?;
    let (mut actors, mut refused) = (Vec::new(), 0);
    for step in 0..steps {
        if step % STEPS_PER_LOGIN == 0 {
            actors = log_in(&mut pair).await?;
        }
        let chosen = if program.rng.chance(45) { 0 } else { program.rng.below(actors.len() + 1) };
        let actor = actors.get_mut(chosen).unwrap_or(&mut anonymous);
        match program.rng.below(100) {
            0..3 => actor.watch(program.watch()).await?,
            3..6 => actor.compare_stream(program.range()).await?,
            6..8 => actor.compare_status(&program.time_to_live()).await?,
            _ => refused += usize::from(actor.compare(&program.next()).await?.code != 0),
        }
    }
    let root = &mut log_in(&mut pair).await?[0];
    let mut hashes = Vec::new();
    for client in [&mut root.etcd, &mut root.ours] {
        let answer = client.unary("/etcdserverpb.Maintenance/HashKV", &HashKvRequest { revision: 0 }).await?;
        hashes.push(answer.decode::<HashKvResponse>()?.hash);
    }
    if hashes[0] != hashes[1] {
        return Err(format!("hashes differ after the requests of several users: {hashes:x?}").into());
    }
    Ok(refused)
}

/// Logs in all users who can: root always, others unless they were deleted or their password was changed.
async fn log_in(pair: &mut Pair) -> Result<Vec<Actor>> {
    let mut actors = Vec::new();
    for name in LOGIN_USERS {
        let request = AuthenticateRequest { name: name.to_owned(), password: name.to_owned() };
        let mut tokens = Vec::new();
        for client in [&mut pair.etcd.client, &mut pair.ours.client] {
            let answer = client.unary("/etcdserverpb.Auth/Authenticate", &request).await?;
            tokens.push((answer.code, answer.message.clone(), answer.decode::<AuthenticateResponse>().ok()));
        }
        let (Some(ours), Some(etcd)) = (tokens.pop(), tokens.pop()) else { continue };
        if (etcd.0, &etcd.1) != (ours.0, &ours.1) {
            return Err(format!("the login of {name} differs: etcd {etcd:?}, Trilith {ours:?}").into());
        }
        if let (Some(etcd), Some(ours)) = (etcd.2, ours.2) {
            let etcd = pair.etcd.client.with_token(&etcd.token);
            actors.push(Actor { name, etcd, ours: pair.ours.client.with_token(&ours.token) });
        }
    }
    Ok(actors)
}

fn user_add(name: &str, no_password: bool) -> Call {
    let password = if no_password { String::new() } else { name.to_owned() };
    let options = Some(UserAddOptions { no_password });
    let request = AuthUserAddRequest { name: name.to_owned(), password, options, ..Default::default() };
    call("/etcdserverpb.Auth/UserAdd", request)
}

fn grant(user: &str, role: &str) -> AuthUserGrantRoleRequest {
    AuthUserGrantRoleRequest { user: user.to_owned(), role: role.to_owned() }
}

struct Program {
    rng: Rng,
    /// The key ranges that are granted and revoked.
    permissions: Vec<(Bytes, Bytes)>,
}

impl Program {
    fn next(&mut self) -> Call {
        match self.rng.below(100) {
            0..45 => self.manage(),
            45..60 => call("/etcdserverpb.KV/Put", self.put()),
            60..75 => call("/etcdserverpb.KV/Range", self.range()),
            75..82 => call("/etcdserverpb.KV/DeleteRange", self.delete()),
            82..92 => call("/etcdserverpb.KV/Txn", self.txn(1)),
            92 => call("/etcdserverpb.KV/Compact", CompactionRequest { revision: 1, physical: true }),
            93 => call("/etcdserverpb.Maintenance/HashKV", HashKvRequest { revision: 0 }),
            94 => call("/etcdserverpb.Auth/AuthStatus", AuthStatusRequest {}),
            _ => self.lease_request(),
        }
    }

    fn lease_request(&mut self) -> Call {
        let id = self.rng.between(1, 3);
        match self.rng.below(4) {
            0 => call(path::LEASE_GRANT, LeaseGrantRequest { id, ttl: 3600 }),
            1 => call(path::LEASE_REVOKE, LeaseRevokeRequest { id }),
            2 => call(path::LEASE_KEEP_ALIVE, LeaseKeepAliveRequest { id }),
            _ => call(path::LEASE_LEASES, LeaseLeasesRequest {}),
        }
    }

    /// A request whose answer contains the time left, which two servers measure at different moments.
    fn time_to_live(&mut self) -> Call {
        let request = LeaseTimeToLiveRequest { id: self.rng.between(1, 4), keys: self.rng.chance(70) };
        call(path::LEASE_TIME_TO_LIVE, request)
    }

    fn watch(&mut self) -> WatchCreateRequest {
        let (key, range_end) = self.interval();
        WatchCreateRequest { key, range_end, start_revision: self.rng.between(-1, 1), ..Default::default() }
    }

    fn manage(&mut self) -> Call {
        let users: Vec<&str> = LOGIN_USERS.iter().chain(&PASSWORDLESS_USERS).copied().collect();
        let name = self.rng.pick(&users).to_owned();
        let role = self.rng.pick(&ROLES).to_owned();
        match self.rng.below(100) {
            0..12 => user_add(&name, PASSWORDLESS_USERS.contains(&&*name)),
            12..15 => call("/etcdserverpb.Auth/UserDelete", AuthUserDeleteRequest { name }),
            15..32 => call("/etcdserverpb.Auth/UserGrantRole", grant(&name, &role)),
            32..37 => call("/etcdserverpb.Auth/UserRevokeRole", AuthUserRevokeRoleRequest { name, role }),
            37..42 => call("/etcdserverpb.Auth/UserGet", AuthUserGetRequest { name }),
            42..45 => call("/etcdserverpb.Auth/UserList", AuthUserListRequest {}),
            45..47 => {
                let password = name.clone();
                let request = AuthUserChangePasswordRequest { name, password, ..Default::default() };
                call("/etcdserverpb.Auth/UserChangePassword", request)
            }
            47..56 => call("/etcdserverpb.Auth/RoleAdd", AuthRoleAddRequest { name: role }),
            56..59 => call("/etcdserverpb.Auth/RoleDelete", AuthRoleDeleteRequest { role }),
            59..65 => call("/etcdserverpb.Auth/RoleGet", AuthRoleGetRequest { role }),
            65..68 => call("/etcdserverpb.Auth/RoleList", AuthRoleListRequest {}),
            68..92 => {
                let (key, range_end) = self.rng.pick_ref(&self.permissions).clone();
                let perm = Permission { perm_type: self.rng.below(3) as i32, key, range_end };
                let perm = match self.rng.below(30) {
                    0 => None,
                    1 => Some(Permission { key: Bytes::new(), ..perm }),
                    2 => Some(Permission { range_end: perm.key.clone(), ..perm }),
                    _ => Some(perm),
                };
                let request = AuthRoleGrantPermissionRequest { name: role, perm };
                call("/etcdserverpb.Auth/RoleGrantPermission", request)
            }
            _ => {
                let (key, range_end) = self.rng.pick_ref(&self.permissions).clone();
                let request = AuthRoleRevokePermissionRequest { role, key, range_end };
                call("/etcdserverpb.Auth/RoleRevokePermission", request)
            }
        }
    }

    fn key(&mut self) -> Bytes {
        let len = 1 + self.rng.below(2);
        (0..len).map(|_| self.rng.pick(b"abcd")).collect()
    }

    /// A single key, a non-empty range, or all keys from one on.
    fn interval(&mut self) -> (Bytes, Bytes) {
        let (key, other) = (self.key(), self.key());
        match self.rng.below(10) {
            0..4 => (key, Bytes::new()),
            4 => (key, Bytes::from_static(&[0])),
            _ if key < other => (key, other),
            _ if other < key => (other, key),
            _ => (key, Bytes::new()),
        }
    }

    fn range(&mut self) -> RangeRequest {
        let (key, range_end) = self.interval();
        RangeRequest { key, range_end, serializable: self.rng.chance(30), ..Default::default() }
    }

    fn put(&mut self) -> PutRequest {
        let prev_kv = self.rng.chance(30);
        let lease = if self.rng.chance(20) { self.rng.between(1, 3) } else { 0 };
        PutRequest { key: self.key(), value: self.key(), prev_kv, lease, ..Default::default() }
    }

    fn delete(&mut self) -> DeleteRangeRequest {
        let (key, range_end) = self.interval();
        DeleteRangeRequest { key, range_end, prev_kv: self.rng.chance(40) }
    }

    fn txn(&mut self, depth: u32) -> TxnRequest {
        let compare = (0..self.rng.below(2))
            .map(|_| {
                let (key, range_end) = self.interval();
                Compare { key, range_end, ..Default::default() }
            })
            .collect();
        let branch = |program: &mut Program| {
            let ops = (0..program.rng.below(3)).map(|_| match program.rng.below(10) {
                0..4 => Inner::RequestRange(program.range()),
                4..7 => Inner::RequestDeleteRange(program.delete()),
                7..9 if depth > 0 => Inner::RequestTxn(program.txn(depth - 1)),
                _ => Inner::RequestPut(program.put()),
            });
            ops.map(|request| RequestOp { request: Some(request) }).collect()
        };
        TxnRequest { compare, success: branch(self), failure: branch(self) }
    }
}
