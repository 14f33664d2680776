//! Clusters: writes at several members, changes of the membership, the proxy, and discovery.

use std::io::{self, Read, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::atomic::{AtomicBool, Ordering};

use trilith_proto::etcdserverpb as pb;
use trilith_testkit::MockHttpProxy;
use trilith_testkit::grpc::path;
use trilith_v2::stored::NEXT_EVENT_METHOD;

use super::auth;
use super::support::{V2, V3_EVENTS, eventually, rewrite, start_v2, summary, text, v3};
use crate::support::cluster::{Cluster, Launch, call, new_launch};
use crate::support::{Member, block_on};

const PROXY_IS_READY: &str = "v2 proxy started listening";

fn start_proxy(spec: &Launch, flags: &[&str]) -> (Member, V2) {
    let proxy = spec.spawn_with(flags);
    proxy.wait_for(PROXY_IS_READY);
    (proxy, V2::new(spec.client))
}

#[test]
fn a_follower_gets_its_writes_through_while_the_leader_is_busy_with_the_same_path() {
    // A request may take 5 seconds and two election timeouts.
    let flags = ["--enable-v2", "--unsafe-no-fsync", "--election-timeout=4000"];
    let cluster = Cluster::start("v2-contention", 2, &flags);
    let leader = block_on(cluster.leader());
    let (leader, follower) = (V2::new(cluster.client(leader)), V2::new(cluster.client(1 - leader)));
    leader.put("/k", "value=0").ok();

    for write in [|v2: &V2| v2.post("/queue", "value=1"), |v2: &V2| v2.put("/k", "prevExist=true&value=1")] {
        let is_done = AtomicBool::new(false);
        let statuses = std::thread::scope(|scope| {
            for _ in 0..3 {
                scope.spawn(|| {
                    while !is_done.load(Ordering::Relaxed) {
                        write(&leader).ok();
                    }
                });
            }
            let statuses = [(); 10].map(|()| write(&follower).status);
            is_done.store(true, Ordering::Relaxed);
            statuses
        });
        assert!(statuses.iter().all(|status| *status < 300), "{statuses:?}");
    }
    let queue = leader.get("/queue").ok();
    assert!(
        queue["node"]["nodes"].as_array().unwrap().is_sorted_by_key(|node| node["createdIndex"].as_u64())
    );
}

#[test]
fn members_are_added_updated_and_removed() {
    let cluster = Cluster::start("v2-members", 2, &["--enable-v2", "--strict-reconfig-check=false"]);
    let v2 = V2::new(cluster.client(0)).with_header("Content-Type", "application/json");
    let urls = |url: &str| format!(r#"{{"peerURLs":["{url}"]}}"#);
    let [first, second] = ["first", "second"].map(|name| new_launch("v2-members", name).peer_url());

    let added = v2.send("POST", "/v2/members", &urls(&first));
    let member = format!("/v2/members/{}", text(&added.ok()["id"]));
    assert_eq!((added.status, v2.send("PUT", &member, &urls(&second)).status), (201, 204));
    assert!(v2.send("GET", "/v2/members", "").body.contains(&second));

    let taken = urls(&cluster.launches[1].peer_url());
    assert_eq!(v2.send("PUT", &member, &taken).status, 409);
    assert_eq!(v2.send("PUT", &member, &urls("nonsense")).status, 400);
    assert_eq!(V2::new(v2.address).send("POST", "/v2/members", &taken).status, 415);
    assert_eq!([(); 2].map(|()| v2.send("DELETE", &member, "").status), [204, 404]);
}

#[test]
fn a_proxy_serves_a_cluster_without_the_v2_api_through_the_loss_of_any_member() {
    let mut cluster = Cluster::start("v2-proxy", 3, &["--bcrypt-cost=4"]);
    auth::enable(&V2::new(cluster.client(0)));
    let spec = new_launch("v2-proxy", "proxy");
    let (proxy, anonymous) =
        start_proxy(&spec, &["--proxy=on", "--initial-cluster", cluster.initial_cluster()]);
    let v2 = anonymous.as_user("foo:secret");
    assert_eq!(anonymous.put("/foo/k", "value=1").error(), (401, 110));
    assert_eq!(v2.send("GET", "/v2/machines", "").body, format!("http://{}", spec.client));
    assert_eq!(anonymous.send("GET", "/health", "").ok()["health"], "true");

    let mut events = v2.wait("/foo", "recursive=true&stream=true");
    for at in 0..3 {
        cluster.kill(at);
        // A write with an unknown outcome may have been applied.
        eventually(true, || {
            matches!(v2.put(&format!("/foo/{at}"), "value=1&prevExist=false").status, 201 | 412)
        });
        assert_eq!(summary(&events.event()), format!("create /foo/{at} 1 -"));
        cluster.restart(at, &[]);
    }
    proxy.stop();

    // The data directory remembers the cluster.
    let (_proxy, v2) = start_proxy(&spec, &["--proxy=readonly"]);
    let v2 = v2.as_user("foo:secret");
    assert_eq!(v2.get("/foo?quorum=true").listed(), ["/foo/0", "/foo/1", "/foo/2"]);
    assert_eq!(v2.delete("/foo/0").status, 501);
    assert!(!spec.data_dir().join("member").exists());
}

#[test]
fn a_proxy_skips_the_history_for_an_unchanged_node() {
    let cluster = Cluster::start("v2-proxy-index", 1, &["--unsafe-no-fsync"]);
    let spec = new_launch("v2-proxy-index", "proxy");
    let (_proxy, v2) = start_proxy(&spec, &["--proxy=on", "--initial-cluster", cluster.initial_cluster()]);
    let index = v2.put("/quiet", "value=1").index();
    rewrite(cluster.client(0), "/busy", "x", 150);

    let mut waiter = v2.wait("/quiet", &format!("waitIndex={}", index + 1));
    eventually(true, || v2.send("GET", "/v2/stats/store", "").ok()["watchers"] == 1);
    v2.put("/quiet", "value=2").ok();
    assert_eq!(summary(&waiter.event()), "set /quiet 2 1");
    assert!(V2::new(cluster.client(0)).metric(V3_EVENTS) < 100);
    assert_eq!(summary(&v2.wait("/quiet", &format!("waitIndex={index}")).event()), "set /quiet 1 -");
}

#[test]
fn a_proxy_skips_the_history_for_a_user_who_waits_for_a_directory_or_a_deleted_node() {
    let cluster = Cluster::start("v2-proxy-skip", 1, &["--unsafe-no-fsync", "--bcrypt-cost=4"]);
    let (spec, member) = (new_launch("v2-proxy-skip", "proxy"), V2::new(cluster.client(0)));
    let (_proxy, v2) = start_proxy(&spec, &["--proxy=on", "--initial-cluster", cluster.initial_cluster()]);
    let index = v2.put("/foo/gone", "value=1").index() + 1;
    rewrite(member.address, "/foo/busy", "x", 150);
    v2.put("/foo/d/k", "value=2").ok();
    v2.delete("/foo/gone").ok();
    auth::enable(&member);

    let (user, query) = (v2.as_user("foo:secret"), format!("recursive=true&waitIndex={index}"));
    assert_eq!(summary(&user.wait("/foo/d", &query).event()), "set /foo/d/k 2 -");
    assert_eq!(summary(&user.wait("/foo/gone", &query).event()), "delete /foo/gone - 1");
    assert!(member.metric(V3_EVENTS) < 100);

    let anonymous = crate::support::cluster::call::<_, i64>(member.address, NEXT_EVENT_METHOD, &());
    assert_eq!(block_on(anonymous).unwrap_err(), "3 etcdserver: user name is empty");
}

#[test]
fn a_ttl_continues_through_an_election_despite_skew_and_through_a_restart() {
    let flags = ["--enable-v2", "--bcrypt-cost=4"];
    let mut cluster = Cluster::start("v2-ttl", 3, &flags);
    let leader = block_on(cluster.leader());
    let (address, v2) = (cluster.client(leader), V2::new(cluster.client((leader + 1) % 3)));
    v2.put("/exact", "value=1&ttl=900").ok();
    // The writers' clocks are far off. The leases of `longer` and `shared` are a v3 client's.
    for (id, name, granted, ttl, time) in [
        (1, "longer", 900, 1, 1),
        (2, "shared", 900, 900, 1),
        (3, "behind", 900, 900, 1),
        (4, "ahead", 5, 5, i64::MAX),
    ] {
        v3::<()>(address, path::LEASE_GRANT, &pb::LeaseGrantRequest { id, ttl: granted });
        let value = format!("{{\"action\":\"set\",\"ttl\":{ttl},\"time\":{time}}}\n1").into();
        let key = format!("/v2/keys/{name}/").into();
        let put = pb::PutRequest { key, value, lease: id, ..Default::default() };
        // On a busy machine, the short lease may have expired.
        assert!(block_on(call::<_, ()>(address, path::PUT, &put)).is_ok() || name == "ahead");
    }
    v3::<()>(address, path::PUT, &pb::PutRequest { key: "v3".into(), lease: 2, ..Default::default() });
    let listed = |v2: &V2| {
        let reply = v2.get("/?quorum=true");
        if reply.status == 200 { reply.listed().concat() } else { reply.body }
    };

    cluster.kill(leader);
    eventually("/behind/exact/longer/shared".to_owned(), || {
        // The lease keeps starting again, as with further elections.
        let renewal = pb::LeaseKeepAliveRequest { id: 4 };
        let _ = block_on(call::<_, ()>(v2.address, "/etcdserverpb.Lease/LeaseKeepAlive", &renewal));
        listed(&v2)
    });
    auth::enable(&v2);

    // Now only the wall clock can tell how much time has passed.
    (1..3).for_each(|step| cluster.kill((leader + step) % 3));
    let _members = cluster.run_all(|_| flags.map(str::to_owned).to_vec());
    eventually("/exact/longer/shared".to_owned(), || listed(&v2.as_user("root:secret")));
}

/// Relays connections. A request that contains `marker` reaches the member, but its sender loses the connection.
fn start_lossy_relay(member: SocketAddr, marker: &'static str) -> SocketAddr {
    let relay = move |mut client: TcpStream| -> io::Result<()> {
        let mut server = TcpStream::connect(member)?;
        let (mut responses, mut to_client) = (server.try_clone()?, client.try_clone()?);
        std::thread::spawn(move || io::copy(&mut responses, &mut to_client));
        let mut buffer = vec![0; 64 << 10];
        while let len @ 1.. = client.read(&mut buffer)? {
            if String::from_utf8_lossy(&buffer[..len]).contains(marker) {
                client.shutdown(Shutdown::Both)?;
                server.write_all(&buffer[..len])?;
                // Closing this side would cancel the request.
                return io::copy(&mut server, &mut io::sink()).map(drop);
            }
            server.write_all(&buffer[..len])?;
        }
        server.shutdown(Shutdown::Both)
    };
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    std::thread::spawn(move || {
        for client in listener.incoming().flatten() {
            std::thread::spawn(move || relay(client));
        }
    });
    address
}

#[test]
fn a_write_whose_outcome_is_unknown_is_not_repeated() {
    let [member, proxy] = ["member", "proxy"].map(|name| new_launch("v2-unknown", name));
    let advertise = format!("--advertise-client-urls=http://{}", start_lossy_relay(member.client, "lost"));
    let cluster = Cluster::start_with(vec![member], &[&advertise]);
    let (_proxy, v2) = start_proxy(&proxy, &["--proxy=on", "--initial-cluster", cluster.initial_cluster()]);

    assert_eq!(v2.post("/queue", "value=lost").error(), (500, 300));
    eventually(200, || v2.get("/queue").status);
    v2.post("/queue", "value=next").ok();
    assert_eq!(v2.tree("/queue").len(), 2);
}

#[test]
fn three_members_find_each_other_and_a_fourth_exits_or_becomes_a_proxy() {
    let (_service, service, _dir) = start_v2("v2-discovery", &[]);
    let flag = format!("--discovery=http://{}/v2/keys/discovery/token", service.address);
    let specs = ["a", "b", "c", "d"].map(|name| new_launch("v2-discovery", name));
    let failure = |spec: &Launch| {
        let (code, lines) = spec.spawn_with(&[&flag]).wait();
        assert_eq!(code, Some(1));
        lines.concat()
    };
    assert!(failure(&specs[0]).contains("size key not found"));
    service.put("/discovery/token/_config/size", "value=3").ok();

    // A member may be restarted while it waits.
    specs[0].spawn_with(&[&flag]).wait_for("waiting for more");
    let http_proxy = MockHttpProxy::start();
    let through_proxy = format!("--discovery-proxy={}", http_proxy.url());
    let members = [(0, "--enable-v2"), (1, "--enable-v2"), (2, &through_proxy)];
    let members = members.map(|(at, other)| specs[at].spawn_with(&[&flag, "--enable-v2", other]));
    members.iter().for_each(|member| drop(member.wait_until_ready()));
    assert!(http_proxy.take_requests().iter().any(|request| request.starts_with("PUT http://")));

    assert!(failure(&specs[3]).contains("cluster is full"));
    let (_proxy, v2) = start_proxy(&specs[3], &[&flag, "--discovery-fallback=proxy"]);
    v2.put("/k", "value=1").ok();
    assert_eq!(V2::new(specs[1].client).get("/k?quorum=true").ok()["node"]["value"], "1");
    let mut urls: Vec<String> = specs[..3].iter().map(|spec| format!("http://{}", spec.client)).collect();
    urls.sort();
    eventually(urls.join(", "), || v2.send("GET", "/v2/machines", "").body);
}
