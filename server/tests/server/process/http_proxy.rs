//! `HTTP_PROXY` and `HTTPS_PROXY` for peers, discovery and the gRPC proxy. Only the proxy knows the host names.

use std::process::Command;

use trilith_testkit::{MockHttpProxy, free_address};

use crate::support::cluster::{Launch, get, new_launch, put, until};
use crate::support::{Client, Member, block_on, new_data_dir, spawn_command, start};

/// Replicates a key between two members. Returns the proxy's requests, and a member's peer address.
fn replicate(scheme: &str, variable: &str) -> (Vec<String>, String) {
    let proxy = MockHttpProxy::start();
    let specs = ["a", "b"].map(|name| new_launch(&format!("{scheme}-proxy"), name));
    let address = |spec: &Launch| format!("{}.test:{}", spec.name, spec.peer.port());
    let cluster =
        specs.each_ref().map(|spec| format!("{}={scheme}://{}", spec.name, address(spec))).join(",");
    let members: [Member; 2] = specs.each_ref().map(|spec| {
        let mut command = spec.command();
        command.env(variable, proxy.url());
        command.arg(format!("--listen-peer-urls={scheme}://{}", spec.peer));
        command.arg(format!("--initial-advertise-peer-urls={scheme}://{}", address(spec)));
        command.args(["--initial-cluster", &cluster]).args((scheme == "https").then_some("--peer-auto-tls"));
        spawn_command(command, spec.client)
    });
    for member in &members {
        member.wait_until_ready();
    }

    block_on(async {
        until(async || put(members[0].address, "k", "v").await.ok()).await;
        assert_eq!(until(async || get(members[1].address, "k").await.ok()).await.as_deref(), Some("v"));
    });
    (proxy.take_requests(), address(&specs[0]))
}

#[test]
fn peers_without_tls_send_their_requests_to_http_proxy() {
    let (requests, address) = replicate("http", "HTTP_PROXY");
    let stream = format!("GET http://{address}/raft/stream/");
    assert!(requests.iter().any(|request| request.starts_with(&stream)), "{requests:?}");
}

#[test]
fn peers_with_tls_use_tunnels_of_https_proxy() {
    let (requests, address) = replicate("https", "HTTPS_PROXY");
    assert!(requests.contains(&format!("CONNECT {address}")), "{requests:?}");
}

#[test]
fn the_grpc_proxy_and_discovery_use_tunnels_of_https_proxy() {
    let (proxy, dir) = (MockHttpProxy::start(), new_data_dir("tunneled-service"));
    let service = start(&dir, &[]);
    let port = service.address.port();

    let listen = free_address();
    let mut command = Command::new(env!("CARGO_BIN_EXE_etcd"));
    command.env_clear().env("HTTPS_PROXY", proxy.url());
    command.args(["grpc-proxy", "start", &format!("--listen-addr={listen}")]);
    command.arg(format!("--endpoints=cluster.test:{port}"));
    let grpc_proxy = spawn_command(command, listen);
    grpc_proxy.wait_for("started gRPC proxy");
    block_on(async { Client::connect(listen).await.put("/_etcd/registry/t/_config/size", "1").await });

    let spec = new_launch("tunneled-discovery", "a");
    let mut command = spec.command();
    command.env("HTTPS_PROXY", proxy.url());
    command.args(["--discovery-token=t", &format!("--discovery-endpoints=http://discovery.test:{port}")]);
    spawn_command(command, spec.client).wait_until_ready();

    let requests = proxy.take_requests();
    for host in ["cluster.test", "discovery.test"] {
        assert!(requests.contains(&format!("CONNECT {host}:{port}")), "{requests:?}");
    }
}
