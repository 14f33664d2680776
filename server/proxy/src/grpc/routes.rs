//! Routes the proxy's calls. Those without a handler of their own pass through to the cluster.

use std::sync::Arc;

use trilith_net::grpc::metrics::CallMetrics;
use trilith_net::grpc::server::{Call, PlainHttp, Routes};
use trilith_proto::etcdserverpb::MemberListRequest;
use trilith_rpc::pool::Pool;
use trilith_rpc::response::Response;

use super::flags::Flags;
use super::keep_alive::KeepAlives;
use super::kv::{self, Kv};
use super::leader::Leader;
use super::metrics::ProxyMetrics;
use super::namespace::Namespace;
use super::registry::Registry;
use super::upstream::Upstream;
use super::watch::{Context, Watches, catch_up_turns};
use super::watermark::Watermark;

/// All services of the proxy's port. Clones share them.
#[derive(Debug, Clone)]
pub(super) struct Proxy {
    kv: Arc<Kv>,
    watches: Watches,
    keep_alives: KeepAlives,
    /// Answers MemberList with the proxies. Without it, clients get the cluster's members.
    registry: Option<Arc<Registry>>,
    calls: Arc<CallMetrics>,
    logs_calls: bool,
    pages: Option<Arc<dyn PlainHttp>>,
}

impl Proxy {
    pub(super) fn new(
        flags: &Flags,
        upstream: Upstream,
        registry: &Arc<Registry>,
        calls: Arc<CallMetrics>,
        metrics: Arc<ProxyMetrics>,
        budget: &Arc<Pool>,
    ) -> Proxy {
        let (watermark, leader) = (Watermark::default(), Leader::new(upstream.clone()));
        let namespace = Namespace::new(&flags.namespace);
        let keys = kv::Options {
            namespace: namespace.clone(),
            ordering: flags.serializable_ordering,
            leasing_prefix: Namespace::new(&flags.leasing_prefix),
        };
        Proxy {
            kv: Arc::new(Kv::new(upstream.clone(), watermark.clone(), Arc::clone(&metrics), keys, budget)),
            keep_alives: KeepAlives::new(
                upstream.clone(),
                watermark.clone(),
                leader.clone(),
                Arc::clone(budget),
            ),
            watches: Watches::new(Context {
                upstream,
                watermark,
                leader,
                namespace,
                metrics,
                budget: Arc::clone(budget),
                catch_up_turns: catch_up_turns(budget),
            }),
            registry: (!flags.advertise.is_empty()).then(|| Arc::clone(registry)),
            calls,
            logs_calls: flags.grpc_logging,
            pages: None,
        }
    }

    /// Also serves plain HTTP on the same port.
    pub(super) fn with_pages(self, pages: Arc<dyn PlainHttp>) -> Proxy {
        Proxy { pages: Some(pages), ..self }
    }
}

impl Routes for Proxy {
    fn route(&self, path: &str, mut call: Call) {
        call.count(&self.calls, path);
        if self.logs_calls {
            call.log();
        }
        match (path, &self.registry) {
            ("/etcdserverpb.Watch/Watch", _) => self.watches.serve(call),
            ("/etcdserverpb.Lease/LeaseKeepAlive", _) => self.keep_alives.serve(call),
            ("/etcdserverpb.Cluster/MemberList", Some(registry)) => {
                let registry = Arc::clone(registry);
                call.unary(async move |_: MemberListRequest| Ok(Response::of(&registry.member_list().await)));
            }
            _ => self.kv.route(path, call),
        }
    }

    fn pages(&self) -> Option<&dyn PlainHttp> {
        self.pages.as_deref()
    }
}
