//! The holder of a call from the JSON gateway. Its clients share the gateway's pipes, and must not pay for each other.

use std::cell::OnceCell;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use trilith_rpc::lasting::LastingHolder;
use trilith_rpc::pool::Pool;
use trilith_rpc::status::{self, Status};

type Eviction = Pin<Box<dyn Future<Output = ()>>>;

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
    pub(super) fn eviction(&self) -> Option<Eviction> {
        let GatewayHolder::OfCall(holder) = self else { return None };
        let holder = holder.get()?.clone();
        Some(Box::pin(async move { holder.eviction().await }))
    }
}

/// Passes on the result of a poll of a handler. If the handler waits, fails once [`GatewayHolder::eviction`] is due.
pub(super) fn unless_evicted<T>(
    polled: Poll<Result<T, Status>>,
    eviction: &mut Option<Eviction>,
    cx: &mut Context<'_>,
) -> Poll<Result<T, Status>> {
    match eviction {
        Some(eviction) if polled.is_pending() => {
            eviction.as_mut().poll(cx).map(|()| Err(status::TOO_MANY_REQUESTS))
        }
        _ => polled,
    }
}
