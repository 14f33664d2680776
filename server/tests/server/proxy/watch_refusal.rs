//! The proxy in front of a member that has no memory for a replay. A mock stands for that member, because a real one
//! makes room by evicting its largest client.

use std::time::Duration;

use trilith_net::grpc::server::{Call, IDLE_TIMEOUT, Options, Routes, Server, Stop};
use trilith_proto::etcdserverpb::watch_request::RequestUnion;
use trilith_proto::etcdserverpb::{ResponseHeader, WatchCreateRequest, WatchRequest, WatchResponse};
use trilith_rpc::response::Response;
use trilith_rpc::status;
use trilith_rpc::url::Url;

use super::support::ProxyProcess;
use super::watch_support::{WATCH, connect, create, next, prefix, watch};
use crate::support::{WAIT_TIMEOUT, block_on};

const REVISION: i64 = 10;

/// Creates the watchers that need no history, and refuses the others.
#[derive(Debug, Clone)]
struct RefusesReplays;

impl Routes for RefusesReplays {
    fn route(&self, path: &str, call: Call) {
        if path != WATCH {
            return call.refuse(status::TOO_MANY_REQUESTS);
        }

        call.streaming(async |requests, responses| {
            while let Some(WatchRequest { request_union: Some(request) }) = requests.next().await? {
                if responses.send(Response::of(&respond(request))).await.is_err() {
                    break;
                }
            }
            Ok(())
        });
    }
}

fn respond(request: RequestUnion) -> WatchResponse {
    let header = Some(ResponseHeader { revision: REVISION, ..Default::default() });
    let head = WatchResponse { header, watch_id: -1, ..Default::default() };
    match request {
        RequestUnion::CreateRequest(create) if (1..=REVISION).contains(&create.start_revision) => {
            let cancel_reason = status::TOO_MANY_REQUESTS.message.to_string();
            WatchResponse { created: true, canceled: true, cancel_reason, ..head }
        }
        RequestUnion::CreateRequest(create) => {
            WatchResponse { created: true, watch_id: create.watch_id, ..head }
        }
        RequestUnion::CancelRequest(cancel) => {
            WatchResponse { canceled: true, watch_id: cancel.watch_id, ..head }
        }
        RequestUnion::ProgressRequest(_) => head,
    }
}

#[test]
fn a_refused_replay_cancels_only_its_own_watcher() {
    let options = Options {
        receive_limit: 10_000,
        slow_call: Duration::MAX,
        max_concurrent_streams: u32::MAX,
        keepalive_interval: WAIT_TIMEOUT,
        keepalive_timeout: WAIT_TIMEOUT,
        ping_interval_min: Duration::ZERO,
        limits_pings_over_tls: false,
        idle_timeout: IDLE_TIMEOUT,
        max_connections: 1000,
        io_threads: 0,
        pools: trilith_process::memory::pools(),
    };

    block_on(async {
        let server = Server::bind(vec![(Url::parse("http://127.0.0.1:0").unwrap(), None)], false).unwrap();
        let proxy = ProxyProcess::start(&[server.local_addrs().unwrap()[0].to_string()], &[]);
        let (_stop, stopped) = Stop::new();
        tokio::task::spawn_local(server.run(RefusesReplays, options, stopped));

        let (mut stream, _) = watch(&connect(proxy.address()).await, prefix(b'a', 0)).await;

        stream.send(&create(WatchCreateRequest { watch_id: 7, ..prefix(b'a', 1) }));
        assert!(next(&mut stream).await.created);
        let refusal = next(&mut stream).await;
        assert_eq!((refusal.watch_id, refusal.canceled), (7, true));
        assert_eq!(refusal.cancel_reason, status::TOO_MANY_REQUESTS.to_string());

        // The stream is still open, and the id is free again.
        stream.send(&create(WatchCreateRequest { watch_id: 7, ..prefix(b'a', 0) }));
        let created = next(&mut stream).await;
        assert_eq!((created.watch_id, created.created, created.canceled), (7, true, false));
    });
}
