//! Bootstrap through a discovery service. The service is Trilith or, under `tests/real`, a real etcd.

use std::collections::BTreeMap;
use std::net::{SocketAddr, TcpListener};
use std::time::Duration;

use bytes::Bytes;
use trilith_proto::etcdserverpb::{RangeRequest, RangeResponse};
use trilith_proto::ids;
use trilith_rpc::url;
use trilith_server::config::discovery::Service;
use trilith_server::discovery::{Members, join};
use trilith_testkit::{free_address, real_etcd};
use trilith_tls::Settings;

use crate::support::{Client, block_on, new_data_dir, spawn, start, start_real_etcd};

fn service(address: SocketAddr, token: &str) -> Service {
    Service {
        token: token.to_owned(),
        endpoints: vec![address.to_string()],
        secure: false,
        tls: Settings::default(),
        dial_timeout: Duration::from_secs(2),
        request_timeout: Duration::from_secs(5),
        keepalive_time: Duration::from_secs(2),
        keepalive_timeout: Duration::from_secs(6),
        user: None,
        backoff: Duration::from_millis(10),
    }
}

fn url_of(name: &str) -> String {
    format!("http://{name}.example.com:2380")
}

async fn join_as(service: &Service, name: &str) -> Result<Members, String> {
    let urls = url::parse_list(&url_of(name)).unwrap();
    join(service, name, &urls).await.map_err(|error| error.to_string())
}

/// Each member's URLs as a comma-separated list.
fn urls_by_name(members: &Members) -> BTreeMap<String, String> {
    members.iter().map(|(name, urls)| (name.clone(), url::join(urls))).collect()
}

fn expected(names: &[&str]) -> BTreeMap<String, String> {
    names.iter().map(|name| ((*name).to_owned(), url_of(name))).collect()
}

async fn set_size(client: &Client, token: &str, size: &str) {
    client
        .put(&format!("/_etcd/registry/{token}/_config/size"), Bytes::copy_from_slice(size.as_bytes()))
        .await;
}

/// The registered members of a token: keys and values.
async fn registered(client: &Client, token: &str) -> BTreeMap<String, String> {
    let key = format!("/_etcd/registry/{token}/members/");
    let range_end = format!("/_etcd/registry/{token}/members0");
    let request = RangeRequest { key: key.into(), range_end: range_end.into(), ..Default::default() };
    let response: RangeResponse = client.call("/etcdserverpb.KV/Range", &request).await;
    let text = |bytes: &Bytes| String::from_utf8(bytes.to_vec()).unwrap();
    response.kvs.iter().map(|kv| (text(&kv.key), text(&kv.value))).collect()
}

/// Runs the discovery protocol against the service at `address`.
async fn exercise(address: SocketAddr) {
    let client = Client::connect(address).await;

    // Clusters of one, two and three members, and the keys that they register.
    for (token, names) in [("one", &["a"][..]), ("two", &["a", "b"]), ("three", &["a", "b", "c"])] {
        set_size(&client, token, &names.len().to_string()).await;
        let service = service(address, token);
        let joins: Vec<_> = names
            .iter()
            .map(|name| {
                let (service, name) = (service.clone(), (*name).to_owned());
                tokio::task::spawn_local(async move { join_as(&service, &name).await })
            })
            .collect();
        for join in joins {
            assert_eq!(urls_by_name(&join.await.unwrap().unwrap()), expected(names), "{token}");
        }
        let keys = names.iter().map(|name| {
            let id = ids::member_id(&[url_of(name)], token, None);
            (format!("/_etcd/registry/{token}/members/{id:x}"), format!("{name}={}", url_of(name)))
        });
        assert_eq!(registered(&client, token).await, keys.collect());
        // A surplus member is refused and leaves no key; a registered one may join again.
        let late = join_as(&service, "late").await.unwrap_err();
        assert_eq!(late, "failed to join discovery cluster (discovery: cluster is full)");
        assert_eq!(registered(&client, token).await.len(), names.len());
        assert_eq!(urls_by_name(&join_as(&service, "a").await.unwrap()), expected(names), "{token}");
    }

    // Five members race for three slots: the three oldest keys win, and all winners agree.
    set_size(&client, "race", "3").await;
    let race = service(address, "race");
    let joins: Vec<_> = ["a", "b", "c", "d", "e"]
        .map(|name| {
            let race = race.clone();
            tokio::task::spawn_local(async move { (name, join_as(&race, name).await) })
        })
        .into_iter()
        .collect();
    let mut won = BTreeMap::new();
    for join in joins {
        match join.await.unwrap() {
            (name, Ok(members)) => drop(won.insert(name, urls_by_name(&members))),
            (_, Err(error)) => {
                assert_eq!(error, "failed to join discovery cluster (discovery: cluster is full)")
            }
        }
    }
    let winners: Vec<&str> = won.keys().copied().collect();
    assert_eq!(winners.len(), 3);
    assert!(won.values().all(|members| *members == expected(&winners)), "{won:?}");

    refusals(&client, address).await;
}

async fn refusals(client: &Client, address: SocketAddr) {
    let error_for =
        |token: &'static str| async move { join_as(&service(address, token), "me").await.unwrap_err() };
    assert_eq!(
        error_for("unknown").await,
        "failed to join discovery cluster (discovery: size key not found)"
    );
    for size in ["", "many", "0", "-1", "1.5", " 3", "99999999999999999999"] {
        set_size(client, "bad", size).await;
        assert_eq!(
            error_for("bad").await,
            "failed to join discovery cluster (discovery: size key is bad)",
            "{size:?}"
        );
    }
    for (token, value, error) in [
        ("scheme", "x=ftp://x:1", "failed to join discovery cluster (discovery: invalid peer URL)"),
        (
            "url",
            "x=http://me.example.com:2380",
            "discovery cluster me=http://me.example.com:2380,x=http://me.example.com:2380 has duplicate url",
        ),
        (
            "name",
            "me=http://x:1",
            "discovery cluster me=http://me.example.com:2380,me=http://x:1 has several members with the same name",
        ),
    ] {
        set_size(client, token, "2").await;
        client.put(&format!("/_etcd/registry/{token}/members/1"), value).await;
        assert_eq!(error_for(token).await, error);
    }
    // A malformed registration does not occupy a slot.
    set_size(client, "noise", "1").await;
    client.put("/_etcd/registry/noise/members/1", "nonsense").await;
    assert_eq!(urls_by_name(&join_as(&service(address, "noise"), "me").await.unwrap()), expected(&["me"]));
}

#[test]
fn our_server_is_the_service() {
    let dir = new_data_dir("discovery-service");
    let member = start(&dir, &[]);
    block_on(exercise(member.address));
    member.stop();
}

#[test]
fn a_member_tries_each_endpoint_and_waits_for_late_peers() {
    let dir = new_data_dir("discovery-late");
    let member = start(&dir, &[]);
    let dead = free_address();
    // Accepts connections but never responds.
    let silent = TcpListener::bind("127.0.0.1:0").unwrap();
    block_on(async {
        let client = Client::connect(member.address).await;
        set_size(&client, "t", "2").await;
        let endpoints =
            [dead, silent.local_addr().unwrap(), member.address].map(|address| format!("http://{address}"));
        let service = Service {
            endpoints: endpoints.to_vec(),
            dial_timeout: Duration::from_millis(500),
            request_timeout: Duration::from_millis(500),
            ..service(member.address, "t")
        };
        let first = service.clone();
        let first = tokio::task::spawn_local(async move { join_as(&first, "a").await });
        while registered(&client, "t").await.is_empty() {
            tokio::task::yield_now().await;
        }
        assert!(!first.is_finished(), "a waits for b");
        assert_eq!(urls_by_name(&join_as(&service, "b").await.unwrap()), expected(&["a", "b"]));
        assert_eq!(urls_by_name(&first.await.unwrap().unwrap()), expected(&["a", "b"]));
    });
    member.stop();
}

#[test]
fn a_member_waits_for_a_service_that_is_down_and_outlives_its_restart() {
    let dir = new_data_dir("discovery-down");
    let member = start(&dir, &[]);
    let address = member.address;
    block_on(async {
        let client = Client::connect(address).await;
        set_size(&client, "t", "2").await;
    });
    member.stop();
    let service = service(address, "t");
    let restart = |url: &str| start(&dir, &["--listen-client-urls", url, "--advertise-client-urls", url]);
    let url = format!("http://{address}");
    block_on(async {
        let first = service.clone();
        let first = tokio::task::spawn_local(async move { join_as(&first, "a").await });
        tokio::task::yield_now().await;
        let member = restart(&url);
        let client = Client::connect(address).await;
        while registered(&client, "t").await.is_empty() {
            tokio::task::yield_now().await;
        }
        // The watch breaks and must resume.
        member.signal(rustix::process::Signal::KILL);
        member.wait();
        let member = restart(&url);
        assert_eq!(urls_by_name(&join_as(&service, "b").await.unwrap()), expected(&["a", "b"]));
        assert_eq!(urls_by_name(&first.await.unwrap().unwrap()), expected(&["a", "b"]));
        member.stop();
    });
}

#[test]
fn a_process_joins_and_ignores_the_token_later() {
    let dir = new_data_dir("discovery-registry");
    let registry = start(&dir, &[]);
    let endpoints = format!("--discovery-endpoints=http://{}", registry.address);
    block_on(async {
        let client = Client::connect(registry.address).await;
        set_size(&client, "lone", "1").await;
    });

    // A token without a size: one clear line, exit code 1, and no WAL in the data directory.
    let new = new_data_dir("discovery-new");
    let (code, lines) = spawn(&new, &[&endpoints, "--discovery-token=none"]).wait();
    assert_eq!(code, Some(1), "{lines:#?}");
    let has = |lines: &[String], text: &str| lines.iter().any(|line| line.contains(text));
    assert!(has(&lines, "failed to join discovery cluster (discovery: size key not found)"), "{lines:#?}");
    assert!(has(&lines, "do not reuse discovery token; generate a new one to bootstrap a cluster"));
    assert!(!new.join("member/wal").exists());
    let (code, lines) =
        spawn(&new, &[&endpoints, "--discovery-token=none", "--initial-cluster-state=existing"]).wait();
    assert_eq!(code, Some(1), "{lines:#?}");
    assert!(
        has(&lines, "discovery URL should not be set when joining existing initial cluster"),
        "{lines:#?}"
    );

    // A cluster of one. The member's id depends on the token.
    let peer = free_address();
    let peer = format!("http://{peer}");
    let advertise = format!("--initial-advertise-peer-urls={peer}");
    let listen = format!("--listen-peer-urls={peer}");
    let flags = [&endpoints, "--discovery-token=lone", "--name=m", &advertise, &listen];
    let member = spawn(&new, &flags);
    let lines = member.wait_until_ready();
    assert!(has(&lines, "discovery joined cluster successfully"), "{lines:#?}");
    let id = ids::member_id(std::slice::from_ref(&peer), "lone", None);
    assert!(has(&lines, &format!("\"member-id\":\"{id:x}\"")), "{lines:#?}");
    block_on(async {
        let client = Client::connect(registry.address).await;
        let found = registered(&client, "lone").await;
        let expected = (format!("/_etcd/registry/lone/members/{id:x}"), format!("m={peer}"));
        assert_eq!(found, BTreeMap::from([expected]));
    });
    member.stop();

    // A member with data does not need the discovery service.
    registry.stop();
    let member = spawn(&new, &flags);
    let lines = member.wait_until_ready();
    assert!(
        has(&lines, "discovery token is ignored since cluster already initialized; valid logs are found"),
        "{lines:#?}"
    );
    member.stop();
}

/// A real etcd as the service, with and without authentication.
mod with_etcd {
    use std::process::Command;

    use super::*;

    fn etcdctl(address: SocketAddr, args: &[&str]) {
        let output = Command::new(real_etcd("etcdctl").unwrap())
            .args(["--endpoints", &address.to_string()])
            .args(args)
            .output()
            .unwrap();
        assert!(output.status.success(), "{args:?}: {output:?}");
    }

    /// O6: the keys are etcd's.
    #[test]
    #[ignore = "needs a real etcd"]
    fn a_real_etcd_is_the_service() {
        let dir = new_data_dir("discovery-real");
        let etcd = start_real_etcd(&dir, &[]);
        let address = etcd.address;
        block_on(exercise(address));
    }

    #[test]
    #[ignore = "needs a real etcd"]
    fn a_real_etcd_asks_for_credentials() {
        let dir = new_data_dir("discovery-auth");
        let etcd = start_real_etcd(&dir, &[]);
        let address = etcd.address;
        let with = |user: &str, password: &str| Service {
            user: Some((user.to_owned(), password.to_owned())),
            ..service(address, "t")
        };
        etcdctl(address, &["put", "/_etcd/registry/t/_config/size", "1"]);
        // Credentials are harmless while authentication is disabled.
        block_on(async {
            assert_eq!(urls_by_name(&join_as(&with("root", "pw"), "a").await.unwrap()), expected(&["a"]));
        });
        etcdctl(address, &["user", "add", "root:pw"]);
        etcdctl(address, &["auth", "enable"]);
        block_on(async {
            assert_eq!(urls_by_name(&join_as(&with("root", "pw"), "a").await.unwrap()), expected(&["a"]));
            assert_eq!(
                join_as(&with("root", "wrong"), "a").await.unwrap_err(),
                "failed to join discovery cluster (etcdserver: authentication failed, invalid user ID or password)"
            );
        });
    }
}
