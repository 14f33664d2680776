//! Basic authentication, and v3's permissions for v2 directories.

use std::net::SocketAddr;

use prost::Message;
use trilith_proto::authpb::Permission;
use trilith_proto::authpb::permission::Type;
use trilith_proto::etcdserverpb as pb;
use trilith_testkit::grpc::path;

use super::support::{V2, start_v2, summary, v3};
use crate::support::{Client, block_on};

const DENIED: (u16, u64) = (401, 110);

fn admin(address: SocketAddr, method: &str, request: &impl Message) {
    v3::<()>(address, &format!("/etcdserverpb.Auth/{method}"), request);
}

/// Adds a user whose password is `secret`, with a role of the same name that has one prefix permission.
fn add_user(address: SocketAddr, name: &str, kind: Type, directory: &str) {
    let (user, role) = (name.to_owned(), name.to_owned());
    let password = "secret".to_owned();
    admin(address, "UserAdd", &pb::AuthUserAddRequest { name: user.clone(), password, ..Default::default() });
    admin(address, "RoleAdd", &pb::AuthRoleAddRequest { name: role.clone() });
    let [key, range_end] = ['/', '0'].map(|end| format!("/v2/keys{directory}{end}").into());
    let perm = Some(Permission { perm_type: kind.into(), key, range_end });
    admin(address, "RoleGrantPermission", &pb::AuthRoleGrantPermissionRequest { name: role.clone(), perm });
    admin(address, "UserGrantRole", &pb::AuthUserGrantRoleRequest { user, role });
}

/// Enables authentication with the users root, reader (everything), foo (`/foo`) and deep (`/service/pg`).
pub(super) fn enable(v2: &V2) {
    add_user(v2.address, "root", Type::Readwrite, "");
    add_user(v2.address, "reader", Type::Read, "");
    add_user(v2.address, "foo", Type::Readwrite, "/foo");
    add_user(v2.address, "deep", Type::Readwrite, "/service/pg");
    admin(v2.address, "AuthEnable", &pb::AuthEnableRequest {});
}

#[test]
fn one_prefix_permission_covers_a_directory() {
    let (_member, v2, _dir) = start_v2("v2-permissions", &["--bcrypt-cost=4"]);
    enable(&v2);
    let root = v2.as_user("root:secret");
    for (name, directory) in [("foo", "/foo"), ("deep", "/service/pg")] {
        let (user, key) = (v2.as_user(&format!("{name}:secret")), format!("{directory}/a/k"));
        let mut own = user.wait(directory, "recursive=true&stream=true");
        let events = [
            user.put(&key, "value=1&ttl=900").ok(),
            user.post(directory, "value=2").ok(),
            user.delete(&format!("{key}?prevValue=1")).ok(),
            user.put(directory, "dir=true&prevExist=true&ttl=900").ok(),
        ];
        assert_eq!([(); 4].map(|()| own.event()), events);
        assert_eq!(user.tree(directory), root.tree(directory));
        assert_eq!(root.tree("/").last(), user.tree(directory).last());

        let sibling = format!("{directory}2");
        for reply in [user.get("/"), user.get(&sibling), user.put(&sibling, ""), user.get("/?wait=true")] {
            assert_eq!(reply.error(), DENIED, "{reply:?}");
        }
        assert_eq!(user.delete(&format!("{directory}?recursive=true")).ok(), own.event());
    }

    let reader = v2.as_user("reader:secret");
    assert_eq!((reader.get("/").status, reader.put("/a/b", "value=1").error()), (200, DENIED));
    assert_eq!(reader.send("DELETE", "/v2/members/1", "").status, 401);
}

#[test]
fn a_directory_that_its_user_could_not_create_behaves_like_any_other() {
    let (_member, v2, _dir) = start_v2("v2-implicit", &["--bcrypt-cost=4"]);
    enable(&v2);
    let (root, deep) = (v2.as_user("root:secret"), v2.as_user("deep:secret"));
    deep.put("/service/pg/leader", "value=1").ok();
    assert_eq!(root.get("/").listed(), ["/service/"]);
    assert_eq!(root.put("/service", "value=1").error(), (403, 102));
    assert_eq!(root.delete("/service?dir=true").error(), (403, 108));

    let (mut all, mut own) = (root.wait("/", "recursive=true"), deep.wait("/service/pg/leader", ""));
    root.delete("/service?recursive=true").ok();
    assert_eq!(
        [all.event(), own.event()].map(|event| summary(&event)),
        ["delete /service - -", "delete /service/pg - -"]
    );
}

#[test]
fn a_login_is_shared_by_equal_credentials_only_and_ends_with_its_password() {
    let (_member, v2, _dir) = start_v2("v2-logins", &["--bcrypt-cost=4"]);
    let (root, foo) = (v2.as_user("root:secret"), v2.as_user("foo:secret"));
    foo.put("/foo/k", "value=1").ok();
    let _anonymous_watch = v2.wait("/", "recursive=true");
    enable(&v2);

    let _watch_of_root = root.wait("/", "recursive=true");
    root.put("/other", "value=1").ok();
    for client in [&v2, &foo, &v2.as_user("root:wrong"), &v2.with_header("Authorization", "Basic ?")] {
        assert_eq!(client.get("/other").error(), DENIED);
        assert_eq!(client.get("/other?wait=true&waitIndex=1").error(), DENIED);
    }

    foo.get("/foo/k").ok();
    let entries = v2.metric("etcd_server_proposals_applied_total");
    (0..20).for_each(|_| drop(foo.get("/foo/k").ok()));
    assert_eq!(v2.metric("etcd_server_proposals_applied_total"), entries, "each login is an entry");

    block_on(async {
        let client = Client::connect(v2.address).await;
        let login = pb::AuthenticateRequest { name: "root".into(), password: "secret".into() };
        let login: pb::AuthenticateResponse = client.call(path::AUTHENTICATE, &login).await;
        let change = pb::AuthUserChangePasswordRequest {
            name: "foo".into(),
            password: "new".into(),
            ..Default::default()
        };
        client
            .with("token", &login.token)
            .call::<_, ()>("/etcdserverpb.Auth/UserChangePassword", &change)
            .await;
    });
    assert_eq!((foo.get("/foo/k").error(), v2.as_user("foo:new").get("/foo/k").status), (DENIED, 200));
}
