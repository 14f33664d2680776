//! The proxy's own metrics, with etcd's names and types.

use prometheus::core::Collector;
use prometheus::proto::MetricFamily;
use prometheus::{IntCounter, IntGauge, Opts};

/// The `etcd_grpc_proxy_*` metrics.
#[derive(Debug)]
pub(crate) struct ProxyMetrics {
    /// Watchers that share another watcher's watch on the cluster.
    pub(crate) watchers_coalescing: IntGauge,
    /// Deliveries that the cluster was spared by shared watches.
    pub(crate) events_coalescing: IntCounter,
    /// Ranges in the cache.
    pub(crate) cache_keys: IntGauge,
    /// Ranges answered from the cache.
    pub(crate) cache_hits: IntGauge,
    /// Serializable ranges that the cluster had to answer.
    pub(crate) cache_misses: IntGauge,
}

impl Default for ProxyMetrics {
    fn default() -> ProxyMetrics {
        let opts = |name: &str, help: &str| Opts::new(name, help).namespace("etcd_grpc_proxy");
        let gauge = |name, help| IntGauge::with_opts(opts(name, help)).expect("the name is valid");
        let events = opts("events_coalescing_total", "Deliveries saved by shared watches.");
        ProxyMetrics {
            watchers_coalescing: gauge("watchers_coalescing_total", "Watchers that share another's watch."),
            events_coalescing: IntCounter::with_opts(events).expect("the name is valid"),
            cache_keys: gauge("cache_keys_total", "Ranges in the cache."),
            cache_hits: gauge("cache_hits_total", "Ranges answered from the cache."),
            cache_misses: gauge("cache_misses_total", "Serializable ranges not found in the cache."),
        }
    }
}

impl ProxyMetrics {
    /// The current values.
    pub(crate) fn families(&self) -> Vec<MetricFamily> {
        let gauges = [&self.cache_hits, &self.cache_keys, &self.cache_misses, &self.watchers_coalescing];
        gauges.into_iter().flat_map(Collector::collect).chain(self.events_coalescing.collect()).collect()
    }
}
