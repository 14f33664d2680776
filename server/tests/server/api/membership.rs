//! Membership calls and auth tokens against one in-process member: results, error codes and texts.

use std::sync::Arc;
use std::time::Duration;

use prost::Message;
use tokio::sync::oneshot;
use trilith_disk::RealDisk;
use trilith_member::config::Config;
use trilith_member::core::Core;
use trilith_member::service::cluster::{Peers, Promoting};
use trilith_net::grpc::server::{Options, Server, Stop};
use trilith_process::runtime::Tokio;
use trilith_proto::etcdserverpb as pb;
use trilith_rpc::url::Url;
use trilith_server::api::Api;
use trilith_server::driver;

use crate::support::{Client, block_on, new_data_dir};

/// A peer transport that reaches no other member.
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

/// Runs a single member and its client port in this process for the duration of `test`.
fn with_member<F: Future<Output = ()>>(name: &str, test: impl FnOnce(Client) -> F) {
    let dir = new_data_dir(name);
    let config =
        Config { unix_ms: 1_700_000_000_000, ..Config::new(dir.to_path_buf(), Arc::new(RealDisk), &Tokio) };
    block_on(async {
        let (core, handle) = Core::open(config).unwrap();
        let (end, ends) = oneshot::channel::<()>();
        let core = tokio::task::spawn_local(driver::run(core, |_| {}, async {
            let _ = ends.await;
        }));
        assert!(handle.ready().await);
        let server = Server::bind(vec![(Url::parse("http://127.0.0.1:0").unwrap(), None)], false).unwrap();
        let address = server.local_addrs().unwrap()[0];
        let (stop, stopped) = Stop::new();
        let api = Api::new(handle, Arc::new(NoPeers), Arc::default(), 1 << 20, Duration::from_secs(600));
        let options = Options {
            receive_limit: 2 << 20,
            slow_call: Duration::MAX,
            max_concurrent_streams: 1000,
            keepalive_interval: Duration::from_secs(7200),
            keepalive_timeout: Duration::from_secs(20),
            ping_interval_min: Duration::from_secs(5),
            limits_pings_over_tls: true,
            idle_timeout: trilith_net::grpc::server::IDLE_TIMEOUT,
            max_connections: 1000,
            io_threads: 1,
            pools: trilith_process::memory::pools(),
        };
        let serving = tokio::task::spawn_local(server.run(api, options, stopped));
        test(Client::connect(address).await).await;
        stop.send_replace(true);
        serving.await.unwrap().unwrap();
        drop(end);
        core.await.unwrap().unwrap();
    });
}

async fn refused<M: Message>(client: &Client, path: &str, request: &M) -> String {
    client.try_call::<M, pb::MemberListResponse>(path, request).await.unwrap_err()
}

const ADD: &str = "/etcdserverpb.Cluster/MemberAdd";
const REMOVE: &str = "/etcdserverpb.Cluster/MemberRemove";
const UPDATE: &str = "/etcdserverpb.Cluster/MemberUpdate";
const PROMOTE: &str = "/etcdserverpb.Cluster/MemberPromote";
const LIST: &str = "/etcdserverpb.Cluster/MemberList";
const MOVE: &str = "/etcdserverpb.Maintenance/MoveLeader";

fn to_add(url: &str, is_learner: bool) -> pb::MemberAddRequest {
    pb::MemberAddRequest { peer_ur_ls: vec![url.into()], is_learner }
}

const NOT_ENOUGH_MEMBERS: &str = "2 etcdserver: re-configuration failed due to not enough started members";

/// M4 to M9: each invalid request has etcd's code and text.
#[test]
fn invalid_membership_changes_are_refused() {
    with_member("member-calls-refused", async |client| {
        let listed: pb::MemberListResponse =
            client.call(LIST, &pb::MemberListRequest { linearizable: true }).await;
        let own = listed.members[0].id;
        assert_eq!(own, 0x8e9e_05c5_2164_694d);

        let bad = "3 etcdserver: given member URLs are invalid";
        assert_eq!(refused(&client, ADD, &pb::MemberAddRequest::default()).await, bad);
        assert_eq!(refused(&client, ADD, &to_add("http://a:1/path", false)).await, bad);
        let update = |id, url: &str| pb::MemberUpdateRequest { id, peer_ur_ls: vec![url.into()] };
        assert_eq!(refused(&client, UPDATE, &update(own, "a:1")).await, bad);
        let taken = "9 etcdserver: Peer URLs already exists";
        assert_eq!(refused(&client, ADD, &to_add("http://localhost:2380", true)).await, taken);
        let unknown = "5 etcdserver: member not found";
        assert_eq!(refused(&client, UPDATE, &update(1, "http://a:1")).await, unknown);
        assert_eq!(refused(&client, PROMOTE, &pb::MemberPromoteRequest { id: 1 }).await, unknown);
        let no_learner = "9 etcdserver: can only promote a learner member";
        assert_eq!(refused(&client, PROMOTE, &pb::MemberPromoteRequest { id: own }).await, no_learner);
        assert_eq!(refused(&client, REMOVE, &pb::MemberRemoveRequest { id: own }).await, NOT_ENOUGH_MEMBERS);
        let bad_transferee = "9 etcdserver: bad leader transferee";
        assert_eq!(refused(&client, MOVE, &pb::MoveLeaderRequest { target_id: 1 }).await, bad_transferee);
        let moved: pb::MoveLeaderResponse =
            client.call(MOVE, &pb::MoveLeaderRequest { target_id: own }).await;
        assert_eq!(moved.header, None);
        let after: pb::MemberListResponse =
            client.call(LIST, &pb::MemberListRequest { linearizable: false }).await;
        assert_eq!(after.members, listed.members, "the membership is unchanged");
    });
}

/// A single voter keeps serving with a learner that never starts.
#[test]
fn a_learner_is_added_updated_and_removed() {
    with_member("member-calls-learner", async |client| {
        let added: pb::MemberAddResponse = client.call(ADD, &to_add("http://b:1", true)).await;
        let id = added.member.unwrap().id;
        let many = "9 etcdserver: too many learner members in cluster";
        assert_eq!(refused(&client, ADD, &to_add("http://c:1", true)).await, many);
        let not_in_sync = "9 etcdserver: can only promote a learner member which is in sync with leader";
        assert_eq!(refused(&client, PROMOTE, &pb::MemberPromoteRequest { id }).await, not_in_sync);
        let update = pb::MemberUpdateRequest { id, peer_ur_ls: vec!["http://d:1".into()] };
        let moved: pb::MemberUpdateResponse = client.call(UPDATE, &update).await;
        let found = moved.members.iter().find(|member| member.id == id).unwrap();
        assert_eq!((&found.peer_ur_ls[..], found.is_learner), (&["http://d:1".to_owned()][..], true));
        assert_eq!(client.put("k", "v").await, 2);
        let bad_transferee = "9 etcdserver: bad leader transferee";
        assert_eq!(refused(&client, MOVE, &pb::MoveLeaderRequest { target_id: id }).await, bad_transferee);
        let left: pb::MemberRemoveResponse = client.call(REMOVE, &pb::MemberRemoveRequest { id }).await;
        assert_eq!(left.members.len(), 1);
        let gone = "5 etcdserver: member not found";
        assert_eq!(refused(&client, REMOVE, &pb::MemberRemoveRequest { id }).await, gone);
        assert_eq!(refused(&client, UPDATE, &pb::MemberUpdateRequest { id, ..update }).await, gone);
    });
}

/// A4, A21: a token in the `token` or `authorization` metadata identifies the caller.
#[test]
fn a4_tokens_in_the_metadata() {
    with_member("member-calls-auth", async |client| {
        let auth = |method: &str| format!("/etcdserverpb.Auth/{method}");
        let root = || "root".to_owned();
        let user = pb::AuthUserAddRequest { name: root(), password: root(), ..Default::default() };
        let _: pb::AuthUserAddResponse = client.call(&auth("UserAdd"), &user).await;
        let grant = pb::AuthUserGrantRoleRequest { user: root(), role: root() };
        let _: pb::AuthUserGrantRoleResponse = client.call(&auth("UserGrantRole"), &grant).await;
        let _: pb::AuthEnableResponse = client.call(&auth("AuthEnable"), &pb::AuthEnableRequest {}).await;
        let login = pb::AuthenticateRequest { name: root(), password: root() };
        let response: pb::AuthenticateResponse = client.call(&auth("Authenticate"), &login).await;
        let token = response.token;

        let put = |client: Client| async move {
            let request = pb::PutRequest { key: "k".into(), ..Default::default() };
            client.try_call::<_, pb::PutResponse>("/etcdserverpb.KV/Put", &request).await.map(drop)
        };
        let empty = Err("3 etcdserver: user name is empty".to_owned());
        let invalid = Err("16 etcdserver: invalid auth token".to_owned());
        let bearer = format!("Bearer {token}");
        assert_eq!(put(client.clone()).await, empty);
        assert_eq!(put(client.with("token", &token)).await, Ok(()));
        assert_eq!(put(client.with("token", &bearer)).await, Ok(()));
        assert_eq!(put(client.with("authorization", &token)).await, Ok(()));
        assert_eq!(put(client.with("authorization", &bearer)).await, Ok(()));
        assert_eq!(put(client.with("token", "x").with("authorization", &token)).await, invalid);
        assert_eq!(put(client.with("token", "x").with("token", &token)).await, invalid, "the first counts");
        // The member waits for the token's index to be applied, then gives up.
        assert_eq!(put(client.with("token", "abcdefghijklmnop.999999999")).await, invalid);

        // W7: an unauthenticated watcher is canceled with the rendered status.
        let create = pb::WatchCreateRequest { key: "k".into(), ..Default::default() };
        let request = Some(pb::watch_request::RequestUnion::CreateRequest(create));
        let watch = pb::WatchRequest { request_union: request };
        let mut stream = client.open("/etcdserverpb.Watch/Watch", &watch, false).await;
        let response: pb::WatchResponse = stream.next().await.unwrap();
        assert_eq!((response.created, response.canceled, response.watch_id), (true, true, -1));
        assert_eq!(
            response.cancel_reason,
            "rpc error: code = InvalidArgument desc = etcdserver: user name is empty"
        );
        let mut stream = client.with("token", &token).open("/etcdserverpb.Watch/Watch", &watch, false).await;
        let response: pb::WatchResponse = stream.next().await.unwrap();
        assert!(response.created && !response.canceled, "{response:?}");
    });
}
