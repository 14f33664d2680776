//! Reads, writes and TTLs on one member. `differential` compares far more of them with etcd's.

use std::collections::BTreeSet;

use trilith_proto::etcdserverpb as pb;
use trilith_testkit::grpc::path;

use super::support::{V2, eventually, start_v2, stored, summary, text, v3};
use crate::support::start;

#[test]
fn responses_have_the_bodies_and_headers_of_etcd() {
    let (_member, v2, _dir) = start_v2("v2-bodies", &[]);
    let created = v2.put("/a/b", "value=%3C1");
    let first = r#"{"key":"/a/b","value":"\u003c1","modifiedIndex":2,"createdIndex":2}"#;
    assert_eq!(
        (created.status, &*created.body),
        (201, &*format!("{{\"action\":\"set\",\"node\":{first}}}\n"))
    );
    let headers = ["X-Etcd-Index", "X-Etcd-Cluster-Id", "Content-Type", "Access-Control-Allow-Origin"];
    assert_eq!(
        headers.map(|name| created.header(name).unwrap()),
        ["2", "cdf818194e3a8c32", "application/json", "*"]
    );

    let swapped = v2.put("/a/b?prevIndex=2", "value=2");
    let second = r#"{"key":"/a/b","value":"2","modifiedIndex":3,"createdIndex":2}"#;
    assert_eq!(
        swapped.body.trim_end(),
        format!(r#"{{"action":"compareAndSwap","node":{second},"prevNode":{first}}}"#)
    );
    let directory =
        format!(r#"{{"key":"/a","dir":true,"nodes":[{second}],"modifiedIndex":2,"createdIndex":2}}"#);
    let root = format!(r#"{{"action":"get","node":{{"dir":true,"nodes":[{directory}]}}}}"#);
    assert_eq!(v2.get("?recursive=true").body.trim_end(), root);

    let failed = v2.delete("/a/b?prevValue=x&prevIndex=2");
    let error = r#"{"errorCode":101,"message":"Compare failed","cause":"[x != 2] [2 != 3]","index":3}"#;
    assert_eq!((failed.status, failed.body.trim_end()), (412, error));
    for (reply, error) in [
        (v2.get("/x/y"), (404, 100)),
        (v2.put("/a", "value=1"), (403, 102)),
        (v2.put("/a/b/c", "value=1"), (400, 104)),
        (v2.put("/a/b", "prevExist=false"), (412, 105)),
        (v2.delete("/"), (400, 107)),
        (v2.delete("/a?dir=true"), (403, 108)),
        (v2.put("/a/b", "ttl=x"), (400, 202)),
        (v2.put("/a/b", "value=%zz"), (400, 210)),
    ] {
        assert_eq!(reply.error(), error, "{reply:?}");
    }
}

#[test]
fn the_other_endpoints_describe_the_member() {
    let (_member, v2, _dir) = start_v2("v2-endpoints", &["--host-whitelist=127.0.0.1"]);
    let (get, url) = (|target| v2.send("GET", target, ""), format!("http://{}", v2.address));
    assert_eq!(get("/v2/machines").body, url);
    let member = get("/v2/members/leader").ok();
    assert_eq!((text(&member["name"]), text(&member["clientURLs"][0])), ("default", &*url));
    assert_eq!(get("/v2/members").ok()["members"][0], member);
    assert_eq!(get("/v2/stats/self").ok()["leaderInfo"]["leader"], member["id"]);
    assert_eq!(get("/v2/stats/leader").ok()["leader"], member["id"]);
    assert_eq!((v2.get("/missing").status, &get("/v2/stats/store").ok()["getsFail"]), (404, &1.into()));

    assert!(get("/v2/auth/users").status == 501 && get("/v2/auth").body.contains("etcdctl user"));
    assert_eq!((get("/v2/other").status, v2.send("PATCH", "/v2/keys/a", "").status), (404, 405));
    assert_eq!(v2.with_header("Host", "rebound.example.com").get("/").status, 421);
}

#[test]
fn lists_are_sorted_and_hide_names_with_an_underscore() {
    let (_member, v2, _dir) = start_v2("v2-lists", &[]);
    for path in ["/d/a-b", "/d/a/z", "/d/a/_y", "/d/_h/x", "/d/a0", "/d-"] {
        v2.put(path, "value=1").ok();
    }
    assert_eq!(v2.tree("/d"), ["/d/a/", "/d/a/z", "/d/a-b", "/d/a0"]);
    assert_eq!(v2.get("/d").listed(), ["/d/a/", "/d/a-b", "/d/a0"]);
    assert_eq!(v2.tree("/d/_h"), ["/d/_h/x"]);

    v2.delete("/d/a/z").ok();
    assert_eq!(v2.delete("/d/a?dir=true").error(), (403, 108), "a hidden child counts");
}

#[test]
fn a_list_of_many_pages_reads_only_the_values_of_children() {
    let (_member, v2, _dir) = start_v2("v2-pages", &["--max-txn-ops=2000"]);
    let put = |path: String, value: &str| {
        let put = pb::PutRequest {
            key: format!("/v2/keys{path}/").into(),
            value: value.to_owned().into(),
            ..Default::default()
        };
        pb::RequestOp { request: Some(pb::request_op::Request::RequestPut(put)) }
    };
    let files = (0..600).map(|n| put(format!("/d/f{n:03}"), "v"));
    let directories = (0..150).map(|n| put(format!("/d/s{n:03}/x"), "v"));
    let large = (0..1200).map(|n| put(format!("/d/large/{n}"), &"v".repeat(1000)));
    let success = files.chain(directories).chain(large).collect();
    let _: pb::TxnResponse = v3(v2.address, path::TXN, &pb::TxnRequest { success, ..Default::default() });

    let sent = || v2.metric("etcd_network_client_grpc_sent_bytes_total");
    let (before, list) = (sent(), v2.get("/d"));
    assert!(sent() - before < 200_000, "{} bytes", sent() - before);
    let files = (0..600).map(|n| format!("/d/f{n:03}")).chain(["/d/large/".to_owned()]);
    assert_eq!(list.listed(), files.chain((0..150).map(|n| format!("/d/s{n:03}/"))).collect::<Vec<_>>());
    assert_eq!(list.ok()["node"]["nodes"][599]["value"], "v");
    assert_eq!(v2.tree("/d").len(), 600 + 1201 + 300);
}

#[test]
fn replaced_failed_and_deleted_writes_leave_no_keys_or_leases() {
    let (_member, v2, _dir) = start_v2("v2-leases", &["--max-request-bytes=100000"]);
    for form in ["value=1&ttl=900", "value=2&ttl=900", "refresh=true&ttl=800", "prevValue=2&value=3&ttl=700"]
    {
        v2.put("/d/k", form).ok();
    }
    assert_eq!(v2.put("/d/k", "prevValue=2&ttl=900").error(), (412, 101));
    assert_eq!(v2.put("/d/k", &format!("ttl=900&value={}", "v".repeat(200_000))).error(), (400, 210));
    let node = &v2.get("/d/k").ok()["node"];
    assert!(node["value"] == "3" && (600..=700).contains(&node["ttl"].as_u64().unwrap()), "{node}");
    eventually(1, || stored(v2.address).1);

    v2.put("/d/plain", "value=1").ok();
    for target in ["/d/k", "/d/plain?prevValue=1", "/d?dir=true"] {
        v2.delete(target).ok();
    }
    eventually((Vec::new(), 0), || stored(v2.address));
}

#[test]
fn a_directory_takes_its_children_with_it_when_it_expires() {
    let (_member, v2, _dir) = start_v2("v2-directory-ttl", &[]);
    for (path, form) in
        [("/d/plain", "value=1"), ("/d/sub/own", "value=2&ttl=900"), ("/kept/child", "value=3")]
    {
        v2.put(path, form).ok();
    }
    v2.put("/kept", "dir=true&prevExist=true&ttl=900").ok();
    assert!(v2.put("/kept", "dir=true&prevExist=true").ok()["node"]["ttl"].is_null());

    let index = v2.put("/d", "dir=true&prevExist=true&ttl=1").index() + 1;
    let since = format!("waitIndex={index}&recursive=true&stream=true");
    let (mut below, mut all) = (v2.wait("/d/sub/own", &since), v2.wait("/", &since));
    for waiter in [&mut below, &mut all] {
        let event = waiter.event();
        assert!(summary(&event) == "expire /d - -" && event["prevNode"]["dir"] == true, "{event}");
    }
    assert_eq!(v2.get("/d/plain").error(), (404, 100));

    let kept = ["/v2/keys/kept/", "/v2/keys/kept/\0directory", "/v2/keys/kept/child/"];
    eventually(kept.map(str::to_owned).to_vec(), || stored(v2.address).0);
    v2.put("/end", "value=1").ok();
    assert_eq!(summary(&all.event()), "set /end 1 -", "the purge is no event");
}

#[test]
fn the_children_of_a_directory_that_expired_without_its_timer_never_return() {
    let (member, v2, dir) = start_v2("v2-no-timer", &[]);
    for path in ["/written", "/listed"] {
        v2.put(path, "dir=true&ttl=900").ok();
        v2.put(&format!("{path}/child"), "value=1&ttl=900").ok();
    }
    member.stop();
    let member = start(&dir, &["--enable-v2"]);
    let v2 = V2::new(member.address);

    let mut all = v2.wait("/", "recursive=true&stream=true");
    for path in ["written", "written/child", "listed"] {
        let request = pb::RangeRequest { key: format!("/v2/keys/{path}/").into(), ..Default::default() };
        let id = v3::<pb::RangeResponse>(v2.address, path::RANGE, &request).kvs[0].lease;
        let _: pb::LeaseRevokeResponse = v3(v2.address, path::LEASE_REVOKE, &pb::LeaseRevokeRequest { id });
    }
    v2.put("/written/old", "value=1").ok();
    let events = [(); 3].map(|()| summary(&all.event()));
    assert_eq!(events, ["expire /written - -", "expire /listed - -", "set /written/old 1 -"]);

    assert_eq!(v2.tree("/"), ["/written/", "/written/old"]);
    eventually(3, || stored(v2.address).0.len());
}

#[test]
fn a_short_ttl_is_not_raised_to_the_minimum_of_leases() {
    // With this election timeout, a lease lasts at least 75 seconds.
    let (_member, v2, _dir) = start_v2("v2-short-ttl", &["--election-timeout=50000"]);
    let index = v2.put("/k", "value=1&ttl=1").index() + 1;
    assert_eq!(summary(&v2.wait("/k", &format!("waitIndex={index}")).event()), "expire /k - 1");
}

#[test]
fn concurrent_writes_to_one_path_all_succeed() {
    let (_member, v2, _dir) = start_v2("v2-hot", &[]);
    v2.put("/hot/updated", "value=0").ok();
    let client = || {
        let mut indexes = Vec::new();
        for _ in 0..8 {
            indexes.push(v2.put("/hot/set", "value=1&ttl=900").index());
            indexes.push(v2.put("/hot/updated", "prevExist=true&value=1").index());
            indexes.push(v2.post("/hot/queue", "value=1").index());
        }
        indexes
    };
    let indexes: BTreeSet<u64> = std::thread::scope(|scope| {
        let clients = [(); 12].map(|()| scope.spawn(client));
        clients.into_iter().flat_map(|client| client.join().unwrap()).collect()
    });
    assert_eq!(indexes.len(), 12 * 8 * 3);

    let queue = v2.get("/hot/queue").ok();
    let queue = queue["node"]["nodes"].as_array().unwrap();
    assert!(queue.len() == 12 * 8 && queue.is_sorted_by_key(|node| node["createdIndex"].as_u64()));
    eventually(1, || stored(v2.address).1);
}

#[test]
fn keys_of_v3_clients_are_files_or_ignored() {
    let (_member, v2, _dir) = start_v2("v2-foreign", &[]);
    let mut all = v2.wait("/", "recursive=true&stream=true");
    for key in ["/v2/keys/junk", "/v2/keys//", "/v2/keys/", "/v2/keys/a/b/", "/v2/keys/a/c/"] {
        let request = pb::PutRequest { key: key.into(), value: "{}\nx".into(), ..Default::default() };
        let _: pb::PutResponse = v3(v2.address, path::PUT, &request);
    }
    assert_eq!(v2.tree("/"), ["/a/", "/a/b", "/a/c"]);
    assert_eq!(v2.put("/a", "value=1").error(), (403, 102));

    let request = pb::DeleteRangeRequest { key: "/v2/".into(), range_end: "/v20".into(), prev_kv: false };
    let _: pb::DeleteRangeResponse = v3(v2.address, path::DELETE_RANGE, &request);
    let events = [(); 3].map(|()| summary(&all.event()));
    assert_eq!(events, ["set /a/b {}\nx -", "set /a/c {}\nx -", "delete /a - -"]);
}
