//! Users, roles and permissions: section 9 of `proto/reference/behaviours.md`, in its order.
//!
//! A4 and A21 concern the credentials of connections: see `api/membership.rs` and `tls.rs`. The key sets behind A13
//! have a model test in `apply/auth/intervals.rs`. A7 is in `server/tests/server/api/jwt.rs`.

use std::path::Path;
use std::time::Duration;

use trilith_disk::sim::SimDisk;
use trilith_disk::{Disk, Open};
use trilith_member::config::Config;
use trilith_member::service::cluster::{self, Peers, Promoting};
use trilith_member::service::{auth, downgrade, election, kv, lease, lock, maintenance, snapshot, watch};
use trilith_proto::authpb::permission::Type;
use trilith_proto::authpb::{Permission, UserAddOptions};
use trilith_proto::etcdserverpb::request_op::Request as Op;
use trilith_proto::{etcdserverpb as pb, v3electionpb, v3lockpb};
use trilith_rpc::response::Response;
use trilith_rpc::status::{self, Status};
use trilith_state::apply::command::Command;
use trilith_state::auth::{Caller, Options};

use crate::harness::{TestNode, config};
use crate::messages::{
    bytes, decode, delete, get, get_range, op, op_delete, op_get, op_put, op_txn, put, txn,
};

/// Calls a service as the given caller.
macro_rules! call_as {
    ($node:expr, $client:expr, $call:path, $request:expr) => {{
        let (handle, request) = ($node.handle.called_by($client.clone()), $request);
        $node.run(async move { $call(&handle, request).await })
    }};
}

/// Calls a service as the given caller, and drops the response.
macro_rules! try_as {
    ($node:expr, $client:expr, $call:path, $request:expr) => {
        call_as!($node, $client, $call, $request).map(drop)
    };
}

fn node() -> TestNode {
    let disk = SimDisk::new();
    let auth = Options { bcrypt_cost: 4, ..Options::default() };
    TestNode::with(Config { auth, ..config(&disk) }, disk).unwrap()
}

fn anonymous() -> Caller {
    Caller::default()
}

fn named(name: &str) -> Caller {
    Caller::new(None, Some(name.into()))
}

fn user(name: &str) -> pb::AuthUserAddRequest {
    pb::AuthUserAddRequest { name: name.into(), password: format!("pw-{name}"), ..Default::default() }
}

fn grant(user: &str, role: &str) -> pb::AuthUserGrantRoleRequest {
    pb::AuthUserGrantRoleRequest { user: user.into(), role: role.into() }
}

fn revoke(user: &str, role: &str) -> pb::AuthUserRevokeRoleRequest {
    pb::AuthUserRevokeRoleRequest { name: user.into(), role: role.into() }
}

fn role(name: &str) -> pb::AuthRoleAddRequest {
    pb::AuthRoleAddRequest { name: name.into() }
}

fn permission(perm_type: Type, key: &str, range_end: &str) -> Permission {
    Permission { perm_type: perm_type as i32, key: bytes(key), range_end: bytes(range_end) }
}

fn permit(role: &str, perm_type: Type, key: &str, range_end: &str) -> pb::AuthRoleGrantPermissionRequest {
    pb::AuthRoleGrantPermissionRequest {
        name: role.into(),
        perm: Some(permission(perm_type, key, range_end)),
    }
}

fn forbid(role: &str, key: &str, range_end: &str) -> pb::AuthRoleRevokePermissionRequest {
    pb::AuthRoleRevokePermissionRequest { role: role.into(), key: bytes(key), range_end: bytes(range_end) }
}

/// Adds a user with a role of the same name, which has these permissions.
fn add_user_with_role(node: &mut TestNode, name: &str, permissions: &[(Type, &str, &str)]) {
    let root = named("root");
    try_as!(node, root, auth::user_add, user(name)).unwrap();
    try_as!(node, root, auth::role_add, role(name)).unwrap();
    try_as!(node, root, auth::user_grant_role, grant(name, name)).unwrap();
    for (kind, key, end) in permissions {
        try_as!(node, root, auth::role_grant_permission, permit(name, *kind, key, end)).unwrap();
    }
}

/// Starts a member with authentication enabled. Also returns root.
fn with_auth() -> (TestNode, Caller) {
    let mut node = node();
    try_as!(node, anonymous(), auth::user_add, user("root")).unwrap();
    try_as!(node, anonymous(), auth::user_grant_role, grant("root", "root")).unwrap();
    try_as!(node, anonymous(), auth::enable, pb::AuthEnableRequest {}).unwrap();
    (node, named("root"))
}

fn revision(node: &mut TestNode) -> u64 {
    let response = call_as!(node, anonymous(), auth::status, pb::AuthStatusRequest {}).unwrap();
    decode::<pb::AuthStatusResponse>(response).auth_revision
}

fn login(node: &mut TestNode, name: &str, password: &str) -> Result<String, Status> {
    let request = pb::AuthenticateRequest { name: name.into(), password: password.into() };
    call_as!(node, anonymous(), auth::authenticate, request)
        .map(|response| decode::<pb::AuthenticateResponse>(response).token)
}

async fn read(handle: &trilith_member::core::Handle, request: pb::RangeRequest) -> Result<Response, Status> {
    kv::range(handle, request).await.map(crate::messages::whole)
}

/// The connections of a single member: none.
#[derive(Debug)]
struct NoPeers;

impl Peers for NoPeers {
    fn active_since(&self, _: u64) -> Option<Duration> {
        None
    }

    fn promote(&self, _: Vec<String>, _: u64, _: Option<String>) -> Promoting {
        Box::pin(std::future::ready(None))
    }
}

/// The content of all log files.
fn log_bytes(disk: &SimDisk) -> Vec<u8> {
    let mut bytes = Vec::new();
    for path in disk.list(Path::new("data/member/wal")).unwrap() {
        let file = disk.open(&path, Open::ReadOnly).unwrap();
        let begin = bytes.len();
        bytes.resize(begin + file.len().unwrap() as usize, 0);
        file.read_exact_at(&mut bytes[begin..], 0).unwrap();
    }
    bytes
}

#[test]
fn a1_the_auth_revision_counts_changes() {
    let mut node = node();
    assert_eq!(revision(&mut node), 1);
    let root = named("root");
    let mut expected = 1;
    let mut assert_bumped = |node: &mut TestNode, changes: u64| {
        expected += changes;
        assert_eq!(revision(node), expected);
    };
    try_as!(node, root, auth::user_add, user("root")).unwrap();
    assert_bumped(&mut node, 1);
    try_as!(node, root, auth::user_grant_role, grant("root", "root")).unwrap();
    assert_bumped(&mut node, 1);
    try_as!(node, root, auth::user_grant_role, grant("root", "root")).unwrap();
    assert_bumped(&mut node, 0);
    try_as!(node, root, auth::enable, pb::AuthEnableRequest {}).unwrap();
    assert_bumped(&mut node, 0);
    add_user_with_role(&mut node, "u", &[(Type::Read, "k", "")]);
    assert_bumped(&mut node, 4);
    try_as!(node, root, auth::role_revoke_permission, forbid("u", "k", "")).unwrap();
    assert_bumped(&mut node, 1);
    let passwd =
        pb::AuthUserChangePasswordRequest { name: "u".into(), password: "x".into(), ..Default::default() };
    try_as!(node, root, auth::user_change_password, passwd).unwrap();
    assert_bumped(&mut node, 1);
    try_as!(node, root, auth::user_revoke_role, revoke("u", "u")).unwrap();
    assert_bumped(&mut node, 1);
    try_as!(node, root, auth::role_delete, pb::AuthRoleDeleteRequest { role: "u".into() }).unwrap();
    assert_bumped(&mut node, 1);
    try_as!(node, root, auth::user_delete, pb::AuthUserDeleteRequest { name: "u".into() }).unwrap();
    assert_bumped(&mut node, 1);
    assert!(try_as!(node, root, auth::user_delete, pb::AuthUserDeleteRequest { name: "u".into() }).is_err());
    assert_bumped(&mut node, 0);
    try_as!(node, root, auth::disable, pb::AuthDisableRequest {}).unwrap();
    assert_bumped(&mut node, 1);
    let mut node = node.restart();
    assert_bumped(&mut node, 0);
}

#[test]
fn h7_responses_have_complete_headers() {
    let mut node = node();
    let added = call_as!(node, anonymous(), auth::user_add, user("root")).unwrap();
    let header = decode::<pb::AuthUserAddResponse>(added).header.unwrap();
    assert!(header.cluster_id != 0 && header.member_id != 0 && header.raft_term != 0, "{header:?}");
    assert_eq!(header.revision, node.revision());
}

#[test]
fn a2_enabling_needs_root() {
    let mut node = node();
    let enable = |node: &mut TestNode| try_as!(node, anonymous(), auth::enable, pb::AuthEnableRequest {});
    assert_eq!(enable(&mut node), Err(status::ROOT_USER_NOT_EXIST));
    try_as!(node, anonymous(), auth::user_add, user("root")).unwrap();
    assert_eq!(enable(&mut node), Err(status::ROOT_ROLE_NOT_EXIST));
    try_as!(node, anonymous(), auth::user_grant_role, grant("root", "root")).unwrap();
    assert_eq!(enable(&mut node), Ok(()));
    assert_eq!(enable(&mut node), Err(status::USER_EMPTY));
    assert_eq!(
        try_as!(node, named("root"), auth::enable, pb::AuthEnableRequest {}),
        Ok(()),
        "already enabled"
    );
}

#[test]
fn a3_root_stays_root_while_auth_is_on() {
    let (mut node, root) = with_auth();
    let delete_user = pb::AuthUserDeleteRequest { name: "root".into() };
    let delete_role = pb::AuthRoleDeleteRequest { role: "root".into() };
    let refused = Err(status::INVALID_AUTH_MGMT);
    assert_eq!(try_as!(node, root, auth::user_delete, delete_user.clone()), refused);
    assert_eq!(try_as!(node, root, auth::role_delete, delete_role.clone()), refused);
    assert_eq!(try_as!(node, root, auth::user_revoke_role, revoke("root", "root")), refused);
    try_as!(node, root, auth::disable, pb::AuthDisableRequest {}).unwrap();
    assert_eq!(try_as!(node, anonymous(), auth::role_delete, delete_role), Err(status::ROLE_NOT_FOUND));
    assert_eq!(try_as!(node, anonymous(), auth::user_revoke_role, revoke("root", "root")), Ok(()));
    assert_eq!(try_as!(node, anonymous(), auth::user_delete, delete_user), Ok(()));
}

#[test]
fn a5_without_a_token_the_user_name_is_empty() {
    let (mut node, _) = with_auth();
    assert_eq!(try_as!(node, anonymous(), read, get("k")), Err(status::USER_EMPTY));
    assert_eq!(try_as!(node, anonymous(), kv::put, put("k", "v")), Err(status::USER_EMPTY));
    let unknown = Caller::new(Some("abcdefghijklmnop.1"), None);
    assert_eq!(try_as!(node, unknown, read, get("k")), Err(status::INVALID_AUTH_TOKEN));
    assert_eq!(try_as!(node, unknown, kv::put, put("k", "v")), Err(status::INVALID_AUTH_TOKEN));
    assert_eq!(
        try_as!(node, unknown, auth::status, pb::AuthStatusRequest {}),
        Err(status::INVALID_AUTH_TOKEN)
    );
}

#[test]
fn a6_simple_tokens() {
    let (mut node, root) = with_auth();
    add_user_with_role(&mut node, "u", &[(Type::Readwrite, "k", "")]);
    let token = login(&mut node, "u", "pw-u").unwrap();
    let (letters, index) = token.split_once('.').unwrap();
    assert!(letters.len() == 16 && letters.bytes().all(|letter| letter.is_ascii_alphabetic()), "{token}");
    assert_eq!(index.parse(), Ok(node.handle.status().applied - 1), "the index before the login entry");
    let caller = Caller::new(Some(&token), None);
    let use_token = |node: &mut TestNode| try_as!(node, caller, kv::put, put("k", "v"));
    assert_eq!(use_token(&mut node), Ok(()));
    // Each use restarts its lifetime.
    for _ in 0..3 {
        node.advance(Duration::from_secs(200));
        assert_eq!(use_token(&mut node), Ok(()));
    }
    node.advance(Duration::from_secs(301));
    assert_eq!(use_token(&mut node), Err(status::INVALID_AUTH_TOKEN));

    let mut assert_invalidates_token = |change: &mut dyn FnMut(&mut TestNode)| {
        let token = login(&mut node, "u", "pw-u").unwrap();
        let caller = Caller::new(Some(&token), None);
        assert_eq!(try_as!(node, caller, kv::put, put("k", "v")), Ok(()));
        change(&mut node);
        assert_eq!(try_as!(node, caller, kv::put, put("k", "v")), Err(status::INVALID_AUTH_TOKEN));
    };
    assert_invalidates_token(&mut |node| {
        let password = "pw-u".to_owned();
        let request = pb::AuthUserChangePasswordRequest { name: "u".into(), password, ..Default::default() };
        try_as!(node, root, auth::user_change_password, request).unwrap();
    });
    assert_invalidates_token(&mut |node| {
        try_as!(node, root, auth::disable, pb::AuthDisableRequest {}).unwrap();
        try_as!(node, root, auth::enable, pb::AuthEnableRequest {}).unwrap();
    });
    assert_invalidates_token(&mut |node| {
        try_as!(node, root, auth::user_delete, pb::AuthUserDeleteRequest { name: "u".into() }).unwrap();
        try_as!(node, root, auth::user_add, user("u")).unwrap();
        try_as!(node, root, auth::user_grant_role, grant("u", "u")).unwrap();
    });
}

#[test]
fn a8_a9_logging_in() {
    let mut node = node();
    assert_eq!(login(&mut node, "root", "pw-root"), Err(status::AUTH_NOT_ENABLED));
    let (mut node, root) = with_auth();
    assert_eq!(login(&mut node, "root", "wrong"), Err(status::AUTH_FAILED));
    assert_eq!(login(&mut node, "who", "pw-who"), Err(status::AUTH_FAILED));
    assert!(login(&mut node, "root", "pw-root").is_ok());
    let options = Some(UserAddOptions { no_password: true });
    let passwordless = pb::AuthUserAddRequest { options, password: String::new(), ..user("cn") };
    try_as!(node, root, auth::user_add, passwordless).unwrap();
    assert_eq!(login(&mut node, "cn", ""), Err(status::NO_PASSWORD_USER));
    // The password was checked by the member that received the request, so the entry has none.
    let entry = Command::Authenticate(pb::InternalAuthenticateRequest {
        name: "cn".into(),
        simple_token: "x".into(),
        ..Default::default()
    });
    let handle = node.handle.clone();
    assert_eq!(node.run(handle.propose(&entry)).unwrap_err(), status::AUTH_FAILED);
}

/// A8: if the password changes between its check and the login's entry, it is checked again.
#[test]
fn a8_a_password_changed_during_login_is_checked_again() {
    let (mut node, root) = with_auth();
    add_user_with_role(&mut node, "u", &[]);
    let handle = node.handle.called_by(anonymous());
    let request = pb::AuthenticateRequest { name: "u".into(), password: "pw-u".into() };
    let mut pending_login = std::pin::pin!(async move { auth::authenticate(&handle, request).await });
    // The password is checked and the login proposed. The test does not step the member, so the entry is not applied
    // yet.
    let begin = std::time::Instant::now();
    while begin.elapsed() < Duration::from_millis(300) {
        assert!(node.poll(pending_login.as_mut()).is_none());
    }
    let password = "new".to_owned();
    let change = pb::AuthUserChangePasswordRequest { name: "u".into(), password, ..Default::default() };
    try_as!(node, root, auth::user_change_password, change).unwrap();
    assert_eq!(node.run(pending_login.as_mut()).map(drop), Err(status::AUTH_FAILED));
}

#[test]
fn a10_the_log_has_no_password() {
    let mut node = node();
    try_as!(node, anonymous(), auth::user_add, user("u")).unwrap();
    let root = node.handle.root();
    let stored = trilith_state::apply::auth::user(root.view(), "u").unwrap().unwrap();
    assert!(stored.password.starts_with(b"$2a$04$") && stored.password.len() == 60, "{stored:?}");
    assert_eq!(stored.options, Some(UserAddOptions { no_password: false }));
    let written = log_bytes(&node.disk);
    assert!(written.windows(7).any(|bytes| bytes == b"JDJhJDA"), "the hash in base64 is in the log");
    assert!(!written.windows(4).any(|bytes| bytes == b"pw-u"));
    let long = pb::AuthUserAddRequest { password: "x".repeat(73), ..user("v") };
    let refused = try_as!(node, anonymous(), auth::user_add, long).unwrap_err();
    assert_eq!(refused.message, "bcrypt: password length exceeds 72 bytes");
    // Entries of etcd before 3.5 contain the password itself.
    let old = Command::AuthUserAdd(user("old"));
    let handle = node.handle.clone();
    node.run(handle.propose(&old)).unwrap();
    let bad = Command::AuthUserAdd(pb::AuthUserAddRequest {
        password: String::new(),
        hashed_password: "no base64!".into(),
        ..user("bad")
    });
    assert_eq!(node.run(handle.propose(&bad)).unwrap_err(), status::NO_PASSWORD_USER);
    for (name, role) in [("root", "root"), ("old", "root")] {
        if name == "root" {
            try_as!(node, anonymous(), auth::user_add, user(name)).unwrap();
        }
        try_as!(node, anonymous(), auth::user_grant_role, grant(name, role)).unwrap();
    }
    try_as!(node, anonymous(), auth::enable, pb::AuthEnableRequest {}).unwrap();
    assert!(login(&mut node, "old", "pw-old").is_ok());
}

#[test]
fn a11_proposals_with_an_old_auth_revision_are_rejected() {
    let (mut node, root) = with_auth();
    add_user_with_role(&mut node, "u", &[(Type::Readwrite, "k", "")]);
    let caller = node.handle.called_by(named("u"));
    let write = kv::put(&caller, put("k", "v"));
    let role_change = auth::user_revoke_role(&node.handle.called_by(root), revoke("u", "u"));
    // Both are proposed. First the put is applied before the change, then after it.
    assert_eq!(node.run(write).map(drop), Ok(()));
    node.run(role_change).unwrap();
    assert_eq!(try_as!(node, named("u"), kv::put, put("k", "v")), Err(status::PERMISSION_DENIED));
    let role_change = auth::user_grant_role(&node.handle.called_by(named("root")), grant("u", "u"));
    let write = kv::put(&caller, put("k", "v"));
    node.run(role_change).unwrap();
    assert_eq!(node.run(write).map(drop), Err(status::AUTH_OLD_REVISION));
    assert_eq!(try_as!(node, named("u"), kv::put, put("k", "v")), Ok(()));
}

/// A12: a read is checked against the permissions of the same root that it reads, so it needs no check afterwards.
#[test]
fn a12_a_read_sees_one_state_of_keys_and_permissions() {
    let (mut node, root) = with_auth();
    add_user_with_role(&mut node, "u", &[(Type::Read, "k", "")]);
    let before = node.handle.root();
    try_as!(node, root, auth::role_revoke_permission, forbid("u", "k", "")).unwrap();
    try_as!(node, root, kv::put, put("k", "secret")).unwrap();
    let caller = node.handle.called_by(named("u"));
    let range = crate::messages::get("k");
    let check_read = |root| trilith_state::apply::auth::permit::range(&caller.guard(root).unwrap(), &range);
    assert_eq!(check_read(&before), Ok(()), "the old root has the permission, but not the key");
    assert_eq!(check_read(&node.handle.root()), Err(status::PERMISSION_DENIED));
}

#[test]
fn a13_permissions_of_all_roles_are_merged() {
    let (mut node, root) = with_auth();
    add_user_with_role(&mut node, "u", &[(Type::Read, "a", "c"), (Type::Readwrite, "x", "\0")]);
    try_as!(node, root, auth::role_add, role("more")).unwrap();
    try_as!(node, root, auth::user_grant_role, grant("u", "more")).unwrap();
    try_as!(node, root, auth::role_grant_permission, permit("more", Type::Readwrite, "c", "e")).unwrap();
    let denied = Err(status::PERMISSION_DENIED);
    for (from, end, expected) in [
        ("a", "e", Ok(())),
        ("b", "d", Ok(())),
        ("a", "e\0", denied.clone()),
        ("a", "", Ok(())),
        ("e", "", denied.clone()),
        ("x", "\0", Ok(())),
        ("x1", "y", Ok(())),
        ("w", "\0", denied.clone()),
        ("a", "\0", denied.clone()),
    ] {
        assert_eq!(try_as!(node, named("u"), read, get_range(from, end)), expected, "{from:?} {end:?}");
    }
    for (from, end, expected) in [("c", "e", Ok(())), ("b", "d", denied.clone()), ("x", "\0", Ok(()))] {
        assert_eq!(
            try_as!(node, named("u"), kv::delete_range, delete(from, end)),
            expected,
            "{from:?} {end:?}"
        );
    }
    // Any user with the role root needs no permissions.
    add_user_with_role(&mut node, "admin", &[]);
    try_as!(node, root, auth::user_grant_role, grant("admin", "root")).unwrap();
    assert_eq!(try_as!(node, named("admin"), kv::delete_range, delete("\0", "\0")), Ok(()));
}

#[test]
fn a14_a15_a16_permissions_of_a_role() {
    let mut node = node();
    let client = anonymous();
    try_as!(node, client, auth::role_add, role("r")).unwrap();
    let grant_to = |node: &mut TestNode, role: &str, kind, key: &str, end: &str| {
        try_as!(node, client, auth::role_grant_permission, permit(role, kind, key, end))
    };
    for (key, end) in [("", ""), ("", "a"), ("", "\0"), ("b", "a"), ("b", "b")] {
        assert_eq!(
            grant_to(&mut node, "r", Type::Read, key, end),
            Err(status::INVALID_AUTH_MGMT),
            "{key:?} {end:?}"
        );
    }
    let no_permission = pb::AuthRoleGrantPermissionRequest { name: "r".into(), perm: None };
    assert_eq!(
        try_as!(node, client, auth::role_grant_permission, no_permission),
        Err(status::PERMISSION_NOT_GIVEN)
    );
    assert_eq!(grant_to(&mut node, "none", Type::Read, "a", ""), Err(status::ROLE_NOT_FOUND));
    for (kind, key, end) in [
        (Type::Read, "b", "c"),
        (Type::Read, "a", "\0"),
        (Type::Write, "b", ""),
        (Type::Write, "b", "c"),
        (Type::Readwrite, "a", "\0"),
    ] {
        grant_to(&mut node, "r", kind, key, end).unwrap();
    }
    let list = |node: &mut TestNode, name: &str| {
        let response = call_as!(node, client, auth::role_get, pb::AuthRoleGetRequest { role: name.into() });
        response.map(|reply| decode::<pb::AuthRoleGetResponse>(reply).perm)
    };
    let permissions = list(&mut node, "r").unwrap();
    let all = [
        permission(Type::Readwrite, "a", "\0"),
        permission(Type::Write, "b", "c"),
        permission(Type::Write, "b", ""),
    ];
    assert_eq!(permissions, all);
    let revoke_from = |node: &mut TestNode, role: &str, key: &str, end: &str| {
        try_as!(node, client, auth::role_revoke_permission, forbid(role, key, end))
    };
    assert_eq!(revoke_from(&mut node, "none", "a", ""), Err(status::ROLE_NOT_FOUND));
    assert_eq!(revoke_from(&mut node, "r", "a", ""), Err(status::PERMISSION_NOT_GRANTED));
    assert_eq!(revoke_from(&mut node, "r", "b", "c"), Ok(()));
    assert_eq!(list(&mut node, "r").unwrap(), [all[0].clone(), all[2].clone()]);
    assert_eq!(list(&mut node, "root"), Err(status::ROLE_NOT_FOUND));
    try_as!(node, client, auth::role_add, role("root")).unwrap();
    assert_eq!(list(&mut node, "root").unwrap(), [permission(Type::Readwrite, "", "\0")]);
}

/// A17: each request alone, and in a transaction: in the branch taken, in the other branch, and nested. All need the
/// same permissions, so nesting, prev_kv and leases cannot circumvent them.
#[test]
fn a17_permissions_required_by_each_request() {
    let (mut node, root) = with_auth();
    add_user_with_role(
        &mut node,
        "u",
        &[(Type::Read, "r", ""), (Type::Write, "w", ""), (Type::Readwrite, "b", "")],
    );
    for (id, key) in [(1, "w"), (2, "r")] {
        try_as!(node, root, lease::grant, pb::LeaseGrantRequest { id, ttl: 1000 }).unwrap();
        try_as!(node, root, kv::put, pb::PutRequest { lease: id, ..put(key, "") }).unwrap();
    }
    let (ok, denied) = (Ok(()), Err(status::PERMISSION_DENIED));
    let previous = |key| pb::PutRequest { prev_kv: true, ..put(key, "") };
    let leased = |key, lease| pb::PutRequest { lease, ..put(key, "") };
    let deleted = |key| pb::DeleteRangeRequest { prev_kv: true, ..delete(key, "") };
    for (op, expected) in [
        (op_get("r"), &ok),
        (op_get("w"), &denied),
        (op_put("w", ""), &ok),
        (op_put("r", ""), &denied),
        (op(Op::RequestPut(previous("w"))), &denied),
        (op(Op::RequestPut(previous("b"))), &ok),
        (op(Op::RequestPut(leased("b", 1))), &ok),
        (op(Op::RequestPut(leased("b", 2))), &denied),
        (op_delete("w", ""), &ok),
        (op_delete("r", ""), &denied),
        (op(Op::RequestDeleteRange(deleted("w"))), &denied),
        (op(Op::RequestDeleteRange(deleted("b"))), &ok),
        (op_delete("b", "x"), &denied),
    ] {
        let alone = match op.request.clone().unwrap() {
            Op::RequestRange(request) => try_as!(node, named("u"), read, request),
            Op::RequestPut(request) => try_as!(node, named("u"), kv::put, request),
            Op::RequestDeleteRange(request) => try_as!(node, named("u"), kv::delete_range, request),
            Op::RequestTxn(_) => unreachable!("the list has no transaction"),
        };
        assert_eq!(&alone, expected, "{op:?}");
        for request in [
            txn(vec![op.clone()], vec![]),
            txn(vec![], vec![op.clone()]),
            txn(vec![op_txn(vec![op.clone()], vec![])], vec![]),
            txn(vec![], vec![op_txn(vec![op_txn(vec![], vec![op.clone()])], vec![])]),
        ] {
            assert_eq!(&try_as!(node, named("u"), kv::txn, request.clone()), expected, "{request:?}");
        }
    }
    let compare = |key: &str, end: &str| pb::TxnRequest {
        compare: vec![pb::Compare { key: bytes(key), range_end: bytes(end), ..Default::default() }],
        ..Default::default()
    };
    assert_eq!(&try_as!(node, named("u"), kv::txn, compare("r", "")), &ok);
    assert_eq!(&try_as!(node, named("u"), kv::txn, compare("w", "")), &denied);
    assert_eq!(&try_as!(node, named("u"), kv::txn, compare("r", "\0")), &denied);
}

/// C2, A18: requests that only root may make, from other callers.
#[test]
fn a18_root_only_requests() {
    let (mut node, root) = with_auth();
    add_user_with_role(&mut node, "u", &[(Type::Readwrite, "\0", "\0")]);
    let admin_calls = |node: &mut TestNode, client: &Caller| {
        let raise = |action| pb::AlarmRequest { action, member_id: 1, alarm: 1 };
        let member = || pb::MemberAddRequest { peer_ur_ls: vec!["http://a:1".into()], is_learner: true };
        let update = pb::MemberUpdateRequest { id: 9, peer_ur_ls: vec!["http://a:1".into()] };
        let peers = NoPeers;
        let passwd = pb::AuthUserChangePasswordRequest { name: "none".into(), ..Default::default() };
        let handle = node.handle.called_by(client.clone());
        vec![
            try_as!(node, client, kv::compact, pb::CompactionRequest { revision: 999, physical: false }),
            // A defragmentation takes time, which does not pass here.
            match client.common_name() {
                Some("root") => Ok(()),
                _ => try_as!(node, client, maintenance::defragment, pb::DefragmentRequest {}),
            },
            node.run(async { snapshot::begin(&handle, pb::SnapshotRequest {}) }).map(drop),
            try_as!(node, client, maintenance::hash, pb::HashRequest {}),
            try_as!(node, client, maintenance::hash_kv, pb::HashKvRequest { revision: 0 }),
            try_as!(node, client, maintenance::alarm, raise(1)),
            try_as!(node, client, maintenance::alarm, raise(2)),
            try_as!(node, client, maintenance::move_leader, pb::MoveLeaderRequest { target_id: 9 }),
            try_as!(
                node,
                client,
                downgrade::downgrade,
                pb::DowngradeRequest { action: 0, version: "3.x".into() }
            ),
            node.run(cluster::member_add(&handle, &peers, member())).map(drop),
            node.run(cluster::member_remove(&handle, &peers, pb::MemberRemoveRequest { id: 9 })).map(drop),
            try_as!(node, client, cluster::member_update, update),
            node.run(cluster::member_promote(&handle, &peers, pb::MemberPromoteRequest { id: 9 })).map(drop),
            try_as!(node, client, auth::enable, pb::AuthEnableRequest {}),
            try_as!(node, client, auth::user_add, user("")),
            try_as!(node, client, auth::user_delete, pb::AuthUserDeleteRequest { name: "none".into() }),
            try_as!(node, client, auth::user_change_password, passwd),
            try_as!(node, client, auth::user_grant_role, grant("none", "none")),
            try_as!(node, client, auth::user_revoke_role, revoke("none", "none")),
            try_as!(node, client, auth::user_list, pb::AuthUserListRequest {}),
            try_as!(node, client, auth::role_add, role("")),
            try_as!(node, client, auth::role_delete, pb::AuthRoleDeleteRequest { role: "none".into() }),
            try_as!(node, client, auth::role_grant_permission, permit("none", Type::Read, "a", "")),
            try_as!(node, client, auth::role_revoke_permission, forbid("none", "a", "")),
            try_as!(node, client, auth::role_list, pb::AuthRoleListRequest {}),
            try_as!(node, client, auth::disable, pb::AuthDisableRequest {}),
        ]
    };
    for (client, refused) in [
        (anonymous(), status::USER_EMPTY),
        (named("u"), status::PERMISSION_DENIED),
        (named("stranger"), status::USER_NOT_FOUND),
        (Caller::new(Some("none.1"), None), status::INVALID_AUTH_TOKEN),
    ] {
        for (number, response) in admin_calls(&mut node, &client).into_iter().enumerate() {
            assert_eq!(response, Err(refused.clone()), "call {number} of {client:?}");
        }
    }
    let by_root = admin_calls(&mut node, &root);
    let refusals =
        [status::USER_EMPTY, status::PERMISSION_DENIED, status::USER_NOT_FOUND, status::INVALID_AUTH_TOKEN];
    // These requests have missing or unknown names, which is the error that root gets.
    let [added, deleted, changed, granted, revoked] =
        [14, 15, 16, 17, 18].map(|call: usize| by_root[call].clone());
    assert_eq!(added, Err(status::USER_EMPTY));
    assert_eq!([deleted, changed, granted, revoked], [(); 4].map(|()| Err(status::USER_NOT_FOUND)));
    for (number, response) in by_root.into_iter().enumerate().filter(|(number, _)| !(14..19).contains(number))
    {
        assert!(
            response.as_ref().err().is_none_or(|error| !refusals.contains(error)),
            "call {number}: {response:?}"
        );
    }
}

#[test]
fn a19_requests_open_to_every_user() {
    let (mut node, root) = with_auth();
    add_user_with_role(&mut node, "u", &[(Type::Read, "r", "s"), (Type::Write, "w", "x")]);
    add_user_with_role(&mut node, "v", &[]);
    for (client, expected) in [(anonymous(), Err(status::USER_EMPTY)), (named("v"), Ok(()))] {
        let list = pb::AlarmRequest::default();
        let members = pb::MemberListRequest { linearizable: true };
        assert_eq!(try_as!(node, client, maintenance::status, pb::StatusRequest {}), expected);
        assert_eq!(try_as!(node, client, maintenance::alarm, list), expected);
        assert_eq!(try_as!(node, client, cluster::member_list, members), expected);
        assert_eq!(try_as!(node, client, lease::grant, pb::LeaseGrantRequest { id: 7, ttl: 1000 }), expected);
        let ttl_request = |keys| pb::LeaseTimeToLiveRequest { id: 7, keys };
        assert_eq!(try_as!(node, client, lease::time_to_live, ttl_request(false)), expected);
        assert_eq!(try_as!(node, client, lease::keep_alive, pb::LeaseKeepAliveRequest { id: 7 }), expected);
        assert_eq!(try_as!(node, client, lease::leases, pb::LeaseLeasesRequest {}), expected);
        assert_eq!(try_as!(node, client, lease::revoke, pb::LeaseRevokeRequest { id: 7 }), expected);
    }
    let get = |name: &str| pb::AuthUserGetRequest { name: name.into() };
    assert_eq!(try_as!(node, named("u"), auth::user_get, get("u")), Ok(()));
    assert_eq!(try_as!(node, named("u"), auth::user_get, get("v")), Err(status::PERMISSION_DENIED));
    let get = |name: &str| pb::AuthRoleGetRequest { role: name.into() };
    assert_eq!(try_as!(node, named("u"), auth::role_get, get("u")), Ok(()));
    assert_eq!(try_as!(node, named("u"), auth::role_get, get("v")), Err(status::PERMISSION_DENIED));

    // Permissions on the attached keys count: write for changes, read for queries.
    let denied = Err(status::PERMISSION_DENIED);
    for (id, keys, writes, reads) in [
        (1, &["w", "w1", "w2"][..], Ok(()), denied.clone()),
        (2, &["r", "r1"], denied.clone(), Ok(())),
        (3, &["w", "w1", "x"], denied.clone(), denied.clone()),
    ] {
        try_as!(node, root, lease::grant, pb::LeaseGrantRequest { id, ttl: 1000 }).unwrap();
        for key in keys {
            try_as!(node, root, kv::put, pb::PutRequest { lease: id, ..put(key, "") }).unwrap();
        }
        let u = named("u");
        assert_eq!(try_as!(node, u, lease::keep_alive, pb::LeaseKeepAliveRequest { id }), writes, "{id}");
        assert_eq!(
            try_as!(node, u, lease::time_to_live, pb::LeaseTimeToLiveRequest { id, keys: true }),
            reads
        );
        assert_eq!(
            try_as!(node, u, lease::time_to_live, pb::LeaseTimeToLiveRequest { id, keys: false }),
            Ok(())
        );
        assert_eq!(try_as!(node, u, lease::leases, pb::LeaseLeasesRequest {}), reads);
        assert_eq!(try_as!(node, u, lease::revoke, pb::LeaseRevokeRequest { id }), writes);
        try_as!(node, root, lease::keep_alive, pb::LeaseKeepAliveRequest { id }).unwrap();
        if writes.is_err() {
            try_as!(node, root, lease::revoke, pb::LeaseRevokeRequest { id }).unwrap();
        }
    }
}

/// L4: expired leases are revoked regardless of who put their keys.
#[test]
fn a19_leases_expire_with_auth_enabled() {
    let (mut node, root) = with_auth();
    try_as!(node, root, lease::grant, pb::LeaseGrantRequest { id: 1, ttl: 5 }).unwrap();
    try_as!(node, root, kv::put, pb::PutRequest { lease: 1, ..put("k", "") }).unwrap();
    node.advance(Duration::from_secs(8));
    let remaining: pb::RangeResponse = decode(call_as!(node, root, read, get("k")).unwrap());
    assert_eq!(remaining.count, 0);
}

#[test]
fn a20_anonymous_requests() {
    let (mut node, _) = with_auth();
    let response = call_as!(node, anonymous(), auth::status, pb::AuthStatusRequest {}).unwrap();
    let response: pb::AuthStatusResponse = decode(response);
    assert!(response.enabled && response.auth_revision == 3, "{response:?}");
    assert!(login(&mut node, "root", "pw-root").is_ok());
}

/// A22: locks and elections consist of keys, for which the caller needs permissions.
#[test]
fn a22_locks_and_elections_use_the_callers_permissions() {
    let (mut node, _) = with_auth();
    add_user_with_role(&mut node, "all", &[(Type::Readwrite, "n/", "n0")]);
    add_user_with_role(&mut node, "writes", &[(Type::Write, "n/", "n0")]);
    let lock_request = |name: &str| v3lockpb::LockRequest { name: bytes(name), lease: 0 };
    let refused = |status: Status| Err(status.message);
    for (client, name, expected) in [
        (named("all"), "n", Ok(())),
        (named("all"), "m", refused(status::PERMISSION_DENIED)),
        (named("writes"), "n", refused(status::PERMISSION_DENIED)),
        (anonymous(), "n", refused(status::USER_EMPTY)),
    ] {
        let response = try_as!(node, client, lock::lock, lock_request(name)).map_err(|status| status.message);
        assert_eq!(response, expected, "{client:?}, {name}");
        let leader = v3electionpb::LeaderRequest { name: bytes(name) };
        let response = try_as!(node, client, election::leader, leader).map_err(|status| status.message);
        assert_eq!(response, expected, "{client:?}, {name}");
    }
}

#[test]
fn a23_listing_and_deleting_users_and_roles() {
    let mut node = node();
    for name in ["b", "a", "B", "ab"] {
        add_user_with_role(&mut node, name, &[]);
    }
    try_as!(node, anonymous(), auth::user_grant_role, grant("a", "b")).unwrap();
    try_as!(node, anonymous(), auth::user_delete, pb::AuthUserDeleteRequest { name: "ab".into() }).unwrap();
    try_as!(node, anonymous(), auth::role_delete, pb::AuthRoleDeleteRequest { role: "b".into() }).unwrap();
    let users: pb::AuthUserListResponse =
        decode(call_as!(node, anonymous(), auth::user_list, pb::AuthUserListRequest {}).unwrap());
    assert_eq!(users.users, ["B", "a", "b"]);
    let roles: pb::AuthRoleListResponse =
        decode(call_as!(node, anonymous(), auth::role_list, pb::AuthRoleListRequest {}).unwrap());
    assert_eq!(roles.roles, ["B", "a", "ab"]);
    for (name, expected) in [("a", &["a"][..]), ("b", &[])] {
        let response =
            call_as!(node, anonymous(), auth::user_get, pb::AuthUserGetRequest { name: name.into() })
                .unwrap();
        let response: pb::AuthUserGetResponse = decode(response);
        assert_eq!(response.roles, expected);
        assert!(response.header.is_some_and(|header| header.member_id != 0 && header.raft_term > 0), "H7");
    }
    for (request, refused) in [(role(""), status::ROLE_EMPTY), (role("a"), status::ROLE_ALREADY_EXIST)] {
        assert_eq!(try_as!(node, anonymous(), auth::role_add, request), Err(refused));
    }
    for (request, refused) in [(user(""), status::USER_EMPTY), (user("a"), status::USER_ALREADY_EXIST)] {
        assert_eq!(try_as!(node, anonymous(), auth::user_add, request), Err(refused));
    }
    assert_eq!(
        try_as!(node, anonymous(), auth::user_grant_role, grant("a", "no")),
        Err(status::ROLE_NOT_FOUND)
    );
    assert_eq!(
        try_as!(node, anonymous(), auth::user_revoke_role, revoke("a", "b")),
        Err(status::ROLE_NOT_GRANTED)
    );
    let long = "x".repeat(40_000);
    assert_eq!(try_as!(node, anonymous(), auth::role_add, role(&long)), Err(status::REQUEST_TOO_LARGE));
}

/// W7: creating a watcher needs read permission on all its keys. Permission for one key does not include those after
/// it.
#[test]
fn w7_watchers_need_read_permission() {
    let (mut node, root) = with_auth();
    add_user_with_role(&mut node, "u", &[(Type::Read, "k", ""), (Type::Read, "p", "q")]);
    let refusal = |node: &TestNode, client: Caller, key: &str, end: &str| {
        let request = pb::WatchCreateRequest { key: bytes(key), range_end: bytes(end), ..Default::default() };
        watch::refusal(&node.handle.called_by(client), &request)
    };
    let denied = Some("rpc error: code = PermissionDenied desc = etcdserver: permission denied");
    for (key, end, expected) in [
        ("k", "", None),
        ("k", "\0", denied),
        ("k", "l", denied),
        ("", "", denied),
        ("p", "q", None),
        ("p", "\0", denied),
        ("p1", "", None),
    ] {
        assert_eq!(refusal(&node, named("u"), key, end), expected, "{key:?} {end:?}");
        assert_eq!(refusal(&node, root.clone(), key, end), None);
    }
    let empty = Some("rpc error: code = InvalidArgument desc = etcdserver: user name is empty");
    assert_eq!(refusal(&node, anonymous(), "k", ""), empty);
    let invalid = Some("rpc error: code = Unauthenticated desc = etcdserver: invalid auth token");
    assert_eq!(refusal(&node, Caller::new(Some("x.1"), None), "k", ""), invalid);
}

/// Users are included in snapshots and in the store's hash.
#[test]
fn users_are_part_of_the_store() {
    let (mut node, root) = with_auth();
    add_user_with_role(&mut node, "u", &[(Type::Read, "k", "")]);
    let hash = |node: &mut TestNode| {
        let response = call_as!(node, root, maintenance::hash, pb::HashRequest {}).unwrap();
        decode::<pb::HashResponse>(response).hash
    };
    let before = hash(&mut node);
    let mut node = node.kill();
    assert_eq!(hash(&mut node), before);
    assert_eq!(try_as!(node, named("u"), read, get("k")), Ok(()));
    assert_eq!(try_as!(node, named("u"), read, get("l")), Err(status::PERMISSION_DENIED));
    try_as!(node, root, auth::role_revoke_permission, forbid("u", "k", "")).unwrap();
    assert_ne!(hash(&mut node), before);
}
