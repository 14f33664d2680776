//! Finds hosts as Go does. [`HttpProxy`] selects the proxy of a connection. [`Resolver`] is a DNS stub resolver: it
//! looks up SRV records, the addresses of host names, the names of addresses, and the endpoints of an etcd cluster.
//!
//! It queries the name servers of `/etc/resolv.conf` (or given ones) in turn. Queries use UDP, and TCP after a
//! truncated response. `/etc/hosts` also provides addresses and names. There is no cache.
//!
//! Lookups block the calling thread: for each server and name at most `attempts` times `timeout`, and twice as long
//! after truncated responses. Responses may be malformed in any way; they never cause a panic.
#![forbid(unsafe_code)]

mod endpoints;
mod exchange;
mod http_proxy;
mod resolver;
mod srv;
mod system;
#[cfg(feature = "testing")]
pub mod testing;
#[cfg(test)]
mod tests;

pub use endpoints::{Endpoint, NoEndpoints};
pub use http_proxy::{HttpProxy, Protocol};
pub use resolver::{LookupError, Resolver};
pub use srv::Srv;
