//! The holder of a call from the JSON gateway. Its clients share the gateway's pipes, and must not pay for each other.

use std::cell::OnceCell;
use std::net::SocketAddr;
use std::sync::Arc;

use trilith_rpc::lasting::LastingHolder;
use trilith_rpc::pool::Pool;

#[derive(Debug)]
pub(super) enum GatewayHolder {
    /// The call stands for its client. Most calls keep nothing, and never create the holder.
    OfCall(OnceCell<LastingHolder>),
    /// The holder of the client's HTTP/2 connection, which an eviction closes.
    OfConnection(LastingHolder),
}

impl GatewayHolder {
    pub(super) fn new() -> GatewayHolder {
        GatewayHolder::OfCall(OnceCell::new())
    }

    pub(super) fn get(&self, pool: &Arc<Pool>, remote: Option<SocketAddr>) -> LastingHolder {
        match self {
            GatewayHolder::OfCall(holder) => holder.get_or_init(|| LastingHolder::new(pool, remote)).clone(),
            GatewayHolder::OfConnection(holder) => holder.clone(),
        }
    }

    /// Returns a future that completes when the call must end, if it has a holder of its own.
    pub(super) fn eviction(self) -> Option<impl Future<Output = ()>> {
        let GatewayHolder::OfCall(holder) = self else { return None };
        let holder = holder.into_inner()?;
        Some(async move { holder.eviction().await })
    }
}
