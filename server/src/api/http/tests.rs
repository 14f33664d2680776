//! Tests that a member's pages do not depend on its core.

use std::io::{Read, Write};
use std::time::Duration;

use tokio::task::LocalSet;
use trilith_disk::sim::SimDisk;
use trilith_member::config::Config;
use trilith_member::core::Core;
use trilith_net::grpc::server::{IDLE_TIMEOUT, Options, Server, Stop};
use trilith_net::http::Pages;
use trilith_rpc::url::Url;

use super::*;

/// Blocking reads stall the thread that serves calls, and the core never runs.
#[test]
fn health_and_metrics_wait_neither_for_calls_nor_for_the_core() {
    let config = Config::new("data".into(), Arc::new(SimDisk::new()), &Tokio);
    let (_core, handle) = Core::open(config).unwrap();
    let pages = Pages::for_monitoring(MemberSite::new(handle, Arc::default()));
    let options = Options {
        receive_limit: 100_000,
        slow_call: Duration::MAX,
        max_concurrent_streams: u32::MAX,
        keepalive_interval: Duration::from_secs(7200),
        keepalive_timeout: Duration::from_secs(20),
        ping_interval_min: Duration::from_secs(5),
        limits_pings_over_tls: true,
        idle_timeout: IDLE_TIMEOUT,
        max_connections: 1000,
        io_threads: 1,
        pools: trilith_process::memory::pools(),
    };

    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    LocalSet::new().block_on(&runtime, async {
        let server = Server::bind(vec![(Url::parse("http://127.0.0.1:0").unwrap(), None)], false).unwrap();
        let address = server.local_addrs().unwrap()[0];
        let (stop, stopped) = Stop::new();
        let running = server.start(pages, options, stopped).unwrap();

        for path in ["/livez", "/health?serializable=true", "/metrics"] {
            let mut socket = std::net::TcpStream::connect(address).unwrap();
            socket.set_read_timeout(Some(Duration::from_secs(60))).unwrap();
            write!(socket, "GET {path} HTTP/1.1\r\nHost: h\r\nConnection: close\r\n\r\n").unwrap();
            let mut answer = String::new();
            socket.read_to_string(&mut answer).unwrap();
            assert!(answer.starts_with("HTTP/1.1 200 OK\r\n"), "{path}: {answer}");
        }

        stop.send_replace(true);
        tokio::time::timeout(Duration::from_secs(10), running).await.unwrap().unwrap();
    });
}
