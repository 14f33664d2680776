//! Inspect's methods about a member's clients and its cluster: Activity, SlowRequests, Watchers and Overview.

use std::net::SocketAddr;
use std::time::Duration;

use prost::Message;
use rustix::process::Signal;
use trilith_proto::etcdserverpb::watch_request::RequestUnion;
use trilith_proto::etcdserverpb::{self as pb, WatchCreateRequest, WatchRequest, WatchResponse};
use trilith_proto::trilithpb::{
    ActivityResponse, OverviewResponse, SlowRequest, SlowRequestsResponse, WatchersRequest, WatchersResponse,
};
use trilith_testkit::grpc::path;
use trilith_wal::disk_check::RESULT_FILE;

use crate::support::cluster::{Cluster, until};
use crate::support::peers::{exchange, wait_for_a_proposal};
use crate::support::{Client, Stream, block_on, new_data_dir, start};

async fn inspect<R: Message + Default>(client: &Client, method: &str) -> R {
    client.call(&format!("/trilithpb.Inspect/{method}"), &()).await
}

/// Sends one HTTP/1.1 request, and returns the whole response.
pub(super) async fn http(address: SocketAddr, path: &str, headers: &str, body: &str) -> String {
    let head = format!("POST {path} HTTP/1.1\r\nHost: x\r\nConnection: close\r\n{headers}");
    let request = format!("{head}Content-Length: {}\r\n\r\n{body}", body.len());
    String::from_utf8(exchange(address, &request).await).unwrap()
}

pub(super) async fn watch(client: &Client, key: &'static str, range_end: &'static str) -> Stream {
    let create = WatchCreateRequest { key: key.into(), range_end: range_end.into(), ..Default::default() };
    let request = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
    let mut stream = client.open("/etcdserverpb.Watch/Watch", &request, false).await;
    assert!(stream.next::<WatchResponse>().await.unwrap().created);
    stream
}

pub(super) async fn log_in(client: &Client, name: &str, password: &str) -> Result<String, String> {
    let request = pb::AuthenticateRequest { name: name.into(), password: password.into() };
    let response: pb::AuthenticateResponse =
        client.try_call("/etcdserverpb.Auth/Authenticate", &request).await?;
    Ok(response.token)
}

/// Enables authentication with the users root and alice, who has no permissions. Returns their tokens.
pub(super) async fn enable_auth(client: &Client) -> [String; 2] {
    for name in ["root", "alice"] {
        let add =
            pb::AuthUserAddRequest { name: name.into(), password: "s3cret".into(), ..Default::default() };
        let () = client.call("/etcdserverpb.Auth/UserAdd", &add).await;
    }
    let grant = pb::AuthUserGrantRoleRequest { user: "root".into(), role: "root".into() };
    let () = client.call("/etcdserverpb.Auth/UserGrantRole", &grant).await;
    let () = client.call("/etcdserverpb.Auth/AuthEnable", &()).await;
    [log_in(client, "root", "s3cret").await.unwrap(), log_in(client, "alice", "s3cret").await.unwrap()]
}

/// Waits until a slow request with this method and key is listed.
async fn slow(client: &Client, method: &str, key: &str) -> SlowRequest {
    let found = until(async || {
        let response: SlowRequestsResponse = inspect(client, "SlowRequests").await;
        response.requests.into_iter().find(|request| request.method == method && request.key == key)
    });
    let found = found.await;
    let SlowRequest { queue_micros, log_micros, quorum_micros, apply_micros, .. } = found;
    let sum =
        queue_micros + log_micros + quorum_micros + apply_micros + found.disk_read_micros + found.send_micros;
    assert_eq!(sum, found.total_micros);
    found
}

#[test]
fn the_busiest_caller_prefix_and_key_of_all_threads_are_on_top() {
    let dir = new_data_dir("activity-top");
    let member = start(&dir, &["--trilith-io-threads=4"]);
    block_on(async {
        let mut clients = Vec::new();
        for _ in 0..4 {
            clients.push(Client::connect(member.address).await);
        }

        // Each connection has a busy caller, and others with one request each.
        let top = until(async || {
            for (n, client) in clients.iter().cycle().take(12).enumerate() {
                client.with("user-agent", "busy").put("/registry/leases/node/a", "x".repeat(100)).await;
                client.with("user-agent", &format!("other{n}")).put(&format!("/other/{n}/b"), "").await;
            }
            let top: ActivityResponse = inspect(&clients[0], "Activity").await;
            let total = top.total.as_ref().unwrap().writes_per_second;
            (top.keys.len() > 4 && top.keys[0].writes_per_second > total * 0.4).then_some(top)
        });
        let ActivityResponse { callers, prefixes, keys, .. } = top.await;
        let caller = callers[0].caller.as_ref().unwrap();
        assert!(caller.agent == "busy" && caller.address.parse::<std::net::IpAddr>().is_ok(), "{caller:?}");
        assert_eq!(
            (&*prefixes[0].name, &*keys[0].name),
            (&b"/registry/leases/"[..], &b"/registry/leases/node/a"[..])
        );
        assert_eq!(callers[0].writes_per_second, keys[0].writes_per_second);
        assert_eq!((keys[0].received_bytes_per_second / keys[0].writes_per_second).round(), 127.0);
    });
}

#[test]
fn a_client_that_does_not_read_is_slow_in_sending_and_its_watcher_is_behind() {
    let dir = new_data_dir("activity-stalled");
    let member = start(&dir, &[]);
    block_on(async {
        let client = Client::connect(member.address).await;
        let _current = watch(&client.with("user-agent", "current"), "quiet", "").await;
        let stalled = Client::connect(member.address).await.with("user-agent", "stalled");
        let _stalled = watch(&stalled, "big/", "big0").await;
        for n in 0..20 {
            client.put(&format!("big/{n}"), vec![n; 200 << 10]).await;
        }

        let WatchersResponse { watchers, count, .. } = inspect(&client, "Watchers").await;
        let listed =
            watchers.iter().map(|one| (&*one.caller.as_ref().unwrap().agent, &*one.key, &*one.range_end));
        assert_eq!(
            Vec::from_iter(listed),
            [("stalled", &b"big/"[..], &b"big0"[..]), ("current", b"quiet", b"")]
        );
        assert!((10..=20).contains(&watchers[0].revisions_behind), "{watchers:?}");
        assert_eq!((watchers[1].revisions_behind, count), (0, 2));
        let first: WatchersResponse =
            client.call("/trilithpb.Inspect/Watchers", &WatchersRequest { limit: 1 }).await;
        assert_eq!((first.watchers.len(), &first.watchers[0].key, first.count), (1, &watchers[0].key, 2));

        let list = pb::RangeRequest { key: "big/".into(), range_end: "big0".into(), ..Default::default() };
        let reader = Client::connect(member.address).await.with("user-agent", "reader");
        let mut response = reader.open(path::RANGE, &list, true).await;
        // This pause is what makes the request slow.
        tokio::time::sleep(Duration::from_millis(300)).await;
        response.next::<pb::RangeResponse>().await.unwrap();
        let found = slow(&client, "KV/Range", "big/").await;
        assert!(found.send_micros > 200_000 && found.sent_bytes > 4_000_000, "{found:?}");
        assert_eq!(
            (&*found.range_end, &*found.outcome, &*found.caller.unwrap().agent),
            (&b"big0"[..], "OK", "reader")
        );
    });
}

#[test]
fn reads_of_a_cold_store_and_syncs_of_the_log_are_phases() {
    let dir = new_data_dir("activity-phases");
    let member = start(&dir, &["--trilith-compress-values=false"]);
    block_on(async {
        let client = Client::connect(member.address).await;
        for n in 0..20 {
            client.put(&format!("big/{n}"), vec![n; 200 << 10]).await;
        }
    });
    member.stop();
    // A read from the operating system's cache is no wait for the disk.
    let store = std::fs::File::open(dir.join("member/snap/db")).unwrap();
    rustix::fs::fadvise(store, 0, None, rustix::fs::Advice::DontNeed).unwrap();

    std::fs::write(dir.join(RESULT_FILE), "timestamp_seconds 7\nsync_seconds/0.99 0.002\n").unwrap();
    let member = start(&dir, &["--warning-apply-duration=1us"]);
    block_on(async {
        let client = Client::connect(member.address).await;
        let list = pb::RangeRequest { key: "big/".into(), range_end: "big0".into(), ..Default::default() };
        let _: pb::RangeResponse = client.call(path::RANGE, &list).await;
        let found = slow(&client, "KV/Range", "big/").await;
        assert!(found.disk_read_micros > 0 && found.apply_micros > 0 && found.log_micros == 0, "{found:?}");

        // Syncs that follow each other closely are recorded as one, so not every put shows its own.
        until(async || {
            client.put("key", "value").await;
            (slow(&client, "KV/Put", "key").await.log_micros > 0).then_some(())
        })
        .await;

        let overview = until(async || {
            client.put("key", "value").await;
            let overview: OverviewResponse = inspect(&client, "Overview").await;
            overview.samples.last().is_some_and(|last| last.writes_per_second > 0.0).then_some(overview)
        });
        let overview = overview.await;
        let last = overview.samples.last().unwrap();
        assert!(last.p99_micros >= last.p50_micros && last.p50_micros > 0, "{last:?}");
        assert!(last.db_bytes > 0 && last.resident_bytes > 0, "{last:?}");
        assert_eq!(overview.disk_check, r#"{"timestamp_seconds":7,"sync_seconds/0.99":0.002}"#);
        assert!(overview.syncs.iter().all(|syncs| syncs.counts.len() == syncs.bounds_micros.len() + 1));
        assert!(overview.syncs[0].file == "log" && overview.syncs[0].counts.iter().sum::<u64>() > 0);
        assert_eq!([overview.backup, overview.repair].map(|task| task.unwrap().state), ["off", "ok"]);
    });
}

#[test]
fn failures_show_in_the_overview_and_all_answers_need_no_quorum() {
    let mut cluster = Cluster::start("activity-quorum", 3, &["--election-timeout=3000"]);
    block_on(async {
        let leader = cluster.leader().await;
        let (address, others) = (cluster.client(leader), [(leader + 1) % 3, (leader + 2) % 3]);
        let client = Client::connect(address).await;
        let tolerates = async |failures: i32| {
            let found = until(async || {
                let overview: OverviewResponse = inspect(&client, "Overview").await;
                (overview.failures_tolerated == failures).then_some(overview)
            });
            let (overview, metrics) = (found.await, http(address, "/metrics", "", "").await);
            assert!(metrics.contains(&format!("\ntrilith_failures_tolerated {failures}\n")));
            overview
        };
        assert!(tolerates(1).await.members.iter().all(|member| member.reachable));

        cluster.kill(others[0]);
        client.put("key", "value").await;
        let members = tolerates(0).await.members;
        let lost = members.iter().find(|member| !member.reachable).unwrap();
        assert!(
            lost.name == cluster.launches[others[0]].name && lost.entries_behind > Some(0),
            "{members:?}"
        );

        // The pause of the last follower is what makes the put slow.
        let last = cluster.members[others[1]].as_ref().unwrap();
        last.signal(Signal::STOP);
        tokio::join!(client.put("paused", "value"), async {
            wait_for_a_proposal(address).await;
            tokio::time::sleep(Duration::from_millis(600)).await;
            last.signal(Signal::CONT);
        });
        let found = slow(&client, "KV/Put", "paused").await;
        assert!(found.quorum_micros > 0 && found.log_micros + found.quorum_micros > 100_000, "{found:?}");

        cluster.kill(others[1]);
        tolerates(-1).await;
        let get = pb::RangeRequest { key: "lost".into(), ..Default::default() };
        client.with("grpc-timeout", "1S").try_call::<_, ()>(path::RANGE, &get).await.unwrap_err();
        let found = slow(&client, "KV/Range", "lost").await;
        assert!(found.quorum_micros > 0 && found.outcome != "OK", "{found:?}");
        assert!(inspect::<ActivityResponse>(&client, "Activity").await.total.is_some());
        assert_eq!(inspect::<WatchersResponse>(&client, "Watchers").await.count, 0);
    });
}

#[test]
fn only_root_sees_clients_and_every_user_the_overview() {
    let dir = new_data_dir("activity-auth");
    let member = start(&dir, &["--bcrypt-cost=4"]);
    block_on(async {
        let nobody = Client::connect(member.address).await;
        let [root, alice] = enable_auth(&nobody).await.map(|token| nobody.with("token", &token));
        for method in ["Activity", "SlowRequests", "Watchers", "Overview"] {
            let path = format!("/trilithpb.Inspect/{method}");
            let error = async |client: &Client| client.try_call::<(), ()>(&path, &()).await.err();
            assert_eq!(error(&nobody).await.as_deref(), Some("3 etcdserver: user name is empty"));
            let denied = (method != "Overview").then_some("7 etcdserver: permission denied");
            assert_eq!(error(&alice).await.as_deref(), denied);
            assert_eq!(error(&root).await, None);
        }

        let _stream = watch(&root, "key", "").await;
        let listed: WatchersResponse = inspect(&root, "Watchers").await;
        assert_eq!(listed.watchers[0].caller.as_ref().unwrap().user, "root");
    });
}
