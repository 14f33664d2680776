//! Routes the proxy's calls. Those without a handler of their own pass through to the cluster.

use std::sync::Arc;

use trilith_member::reply::Reply;
use trilith_proto::etcdserverpb::MemberListRequest;

use super::forward::forward;
use super::keep_alive::KeepAlives;
use super::kv::{self, Kv};
use super::leader::Leader;
use super::metrics::ProxyMetrics;
use super::namespace::Namespace;
use super::registry::Registry;
use super::seen::Seen;
use super::upstream::Upstream;
use super::watch::{Context, Watches};
use crate::metrics::CallMetrics;
use crate::rpc::{Call, PlainHttp, Routes};

/// All services of the proxy's port. Clones share them.
#[derive(Debug, Clone)]
pub struct Proxy {
    upstream: Upstream,
    seen: Seen,
    kv: Option<Arc<Kv>>,
    calls: Arc<CallMetrics>,
    pages: Option<Arc<dyn PlainHttp>>,
    registry: Option<Arc<Registry>>,
    sharing: Option<(Watches, KeepAlives)>,
    logs_calls: bool,
}

impl Proxy {
    /// Creates the services.
    pub fn new(upstream: Upstream, calls: Arc<CallMetrics>) -> Proxy {
        Proxy {
            upstream,
            seen: Seen::default(),
            kv: None,
            calls,
            pages: None,
            registry: None,
            sharing: None,
            logs_calls: false,
        }
    }

    /// Also serves plain HTTP on the same port.
    #[must_use]
    pub fn with_pages(self, pages: Arc<dyn PlainHttp>) -> Proxy {
        Proxy { pages: Some(pages), ..self }
    }

    /// Adds the cache, and what the flags about keys ask for.
    pub(super) fn with_kv(self, metrics: Arc<ProxyMetrics>, options: kv::Options) -> Proxy {
        let kv = Kv::new(self.upstream.clone(), self.seen.clone(), metrics, options);
        Proxy { kv: Some(Arc::new(kv)), ..self }
    }

    /// Answers MemberList with the proxies instead of the cluster's members.
    pub(super) fn with_registry(self, registry: Arc<Registry>) -> Proxy {
        Proxy { registry: Some(registry), ..self }
    }

    /// Shares watches and lease renewals between clients.
    pub(super) fn with_sharing(self, namespace: Namespace, metrics: Arc<ProxyMetrics>) -> Proxy {
        let (upstream, seen) = (self.upstream.clone(), self.seen.clone());
        let leader = Leader::new(upstream.clone());
        let keep_alives = KeepAlives::new(upstream.clone(), seen.clone(), leader.clone());
        let watches = Watches::new(Context { upstream, seen, leader, namespace, metrics });
        Proxy { sharing: Some((watches, keep_alives)), ..self }
    }

    /// Logs every call, without its metadata and the contents of its messages, which may be secret.
    #[must_use]
    pub fn with_call_logging(self) -> Proxy {
        Proxy { logs_calls: true, ..self }
    }
}

impl Routes for Proxy {
    fn route(&self, path: &str, mut call: Call) {
        call.count(&self.calls, path);
        if self.logs_calls {
            call.log();
        }
        match (path, &self.sharing) {
            ("/etcdserverpb.Watch/Watch", Some((watches, _))) => return watches.serve(call),
            ("/etcdserverpb.Lease/LeaseKeepAlive", Some((_, keep_alives))) => return keep_alives.serve(call),
            _ => {}
        }
        if path == "/etcdserverpb.Cluster/MemberList"
            && let Some(registry) = self.registry.clone()
        {
            return call
                .unary(async move |_: MemberListRequest| Ok(Reply::of(&registry.member_list().await)));
        }
        match &self.kv {
            Some(kv) => kv.route(path, call),
            None => forward(&self.upstream, &self.seen, path, call),
        }
    }

    fn pages(&self) -> Option<&dyn PlainHttp> {
        self.pages.as_deref()
    }
}
