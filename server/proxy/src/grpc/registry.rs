//! Registers the proxy in the cluster, and lists the registered proxies as members.
//!
//! Clients that refresh their endpoints from the member list therefore stay with the proxies. Keys and values have the
//! format of etcd's naming package, so both kinds of proxy can share a prefix.

use std::convert::Infallible;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use http::HeaderMap;
use prost::Message;
use serde_json::{Value, json};
use tokio::time::{sleep, timeout};
use trilith_net::grpc::server::Stop;
use trilith_proto::etcdserverpb as pb;
use trilith_rpc::status::{self, Status};

use super::upstream::Upstream;

const RETRY_DELAY: Duration = Duration::from_secs(1);
/// Time limit for a step of the registration.
const CALL_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a member list or a shutdown waits for the cluster.
const OPTIONAL_CALL_TIMEOUT: Duration = Duration::from_secs(1);

/// This proxy's entry, and those of the others.
#[derive(Debug)]
pub(crate) struct Registry {
    upstream: Upstream,
    host_name: String,
    address: String,
    /// Includes the namespace. None if the proxy does not register.
    prefix: Option<String>,
    /// The list from the last successful read. It is served while the cluster cannot be read.
    last_list: Mutex<Vec<pb::Member>>,
}

impl Registry {
    pub(super) fn new(upstream: Upstream, address: String, prefix: Option<String>) -> Registry {
        let host_name = std::fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default();
        Registry {
            upstream,
            host_name: host_name.trim().to_owned(),
            address,
            prefix,
            last_list: Mutex::default(),
        }
    }

    /// Lists the registered proxies, or only this one if there are none.
    pub(super) async fn member_list(&self) -> pb::MemberListResponse {
        let current = self.read().await;
        let mut last = self.last_list.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(current) = current {
            *last = current;
        }
        let members =
            if last.is_empty() { vec![member(&self.host_name, &self.address)] } else { last.clone() };
        pb::MemberListResponse { header: None, members }
    }

    async fn read(&self) -> Option<Vec<pb::Member>> {
        let prefix = self.prefix.as_ref()?;
        // '0' follows '/'.
        let (key, range_end) = (format!("{prefix}/").into(), format!("{prefix}0").into());
        let request = pb::RangeRequest { key, range_end, ..Default::default() };
        let found: pb::RangeResponse = self.call("KV/Range", &request, OPTIONAL_CALL_TIMEOUT).await.ok()?;
        Some(found.kvs.iter().filter_map(|entry| decode(&entry.value)).collect())
    }

    /// Keeps the proxy registered until `stop`, and then removes its entry. `ttl` is in seconds.
    pub(super) async fn register(&self, ttl: i64, mut stop: Stop) {
        let Some(prefix) = &self.prefix else { return };

        let mut lease = None;
        let sessions = async {
            loop {
                let Err(error) = self.session(prefix, ttl, &mut lease).await;
                log::warn!(error = &*error.message; "failed to keep the proxy registered; registering again");
                sleep(RETRY_DELAY).await;
            }
        };
        tokio::select! {
            () = sessions => {}
            () = stop.wait() => {}
        }

        if let Some(id) = lease {
            // If this fails, the lease expires.
            let _: Result<pb::LeaseRevokeResponse, _> =
                self.call("Lease/LeaseRevoke", &pb::LeaseRevokeRequest { id }, OPTIONAL_CALL_TIMEOUT).await;
        }
    }

    /// Writes the entry and renews its lease until a step fails. Reuses `lease` if it still exists.
    async fn session(&self, prefix: &str, ttl: i64, lease: &mut Option<i64>) -> Result<Infallible, Status> {
        let id = match *lease {
            Some(id) if self.renew(id).await? => id,
            _ => {
                let request = pb::LeaseGrantRequest { ttl, id: 0 };
                let granted: pb::LeaseGrantResponse =
                    self.call("Lease/LeaseGrant", &request, CALL_TIMEOUT).await?;
                *lease.insert(granted.id)
            }
        };

        let metadata = json!({ "name": self.host_name }).to_string();
        let request = pb::PutRequest {
            key: format!("{prefix}/{}", self.address).into(),
            value: json!({ "Op": 0, "Addr": self.address, "Metadata": metadata }).to_string().into(),
            lease: id,
            ..Default::default()
        };
        let _: pb::PutResponse = self.call("KV/Put", &request, CALL_TIMEOUT).await?;
        log::info!(addr = self.address.as_str(), "lease-ttl" = ttl; "registered session with lease");

        while self.renew(id).await? {
            sleep(Duration::from_secs(ttl.unsigned_abs()) / 3).await;
        }
        Err(status::LEASE_NOT_FOUND)
    }

    /// Renews a lease, and returns whether it exists.
    async fn renew(&self, id: i64) -> Result<bool, Status> {
        let request = pb::LeaseKeepAliveRequest { id };
        let renewed: pb::LeaseKeepAliveResponse =
            self.call("Lease/LeaseKeepAlive", &request, CALL_TIMEOUT).await?;
        Ok(renewed.ttl > 0)
    }

    async fn call<R: Message + Default>(
        &self,
        method: &str,
        request: &impl Message,
        limit: Duration,
    ) -> Result<R, Status> {
        let (path, metadata) = (format!("/etcdserverpb.{method}"), HeaderMap::new());
        timeout(limit, self.upstream.unary(&path, &metadata, request))
            .await
            .unwrap_or(Err(status::DEADLINE_EXCEEDED))
    }
}

fn member(name: &str, address: &str) -> pb::Member {
    pb::Member { name: name.to_owned(), client_ur_ls: vec![address.to_owned()], ..Default::default() }
}

/// Decodes an entry. Returns None for other values under the prefix.
fn decode(value: &[u8]) -> Option<pb::Member> {
    let entry: Value = serde_json::from_slice(value).ok()?;
    let metadata: Value = serde_json::from_str(entry["Metadata"].as_str()?).ok()?;
    Some(member(metadata["name"].as_str()?, entry["Addr"].as_str()?))
}
