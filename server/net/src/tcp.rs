//! Opens outgoing TCP connections. A silent address of a host does not hide its other ones (RFC 8305).

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use futures_util::stream::{FuturesUnordered, StreamExt};
use tokio::net::{TcpSocket, TcpStream};
use tokio::time::timeout;

use crate::lookup::{self, Freshness};

/// How long an attempt may take before the next one starts in parallel. RFC 8305 recommends this value.
pub(crate) const HEAD_START: Duration = Duration::from_millis(250);

/// How long after a name has begun to resolve its dials may still fail.
pub const LOOKUP_BACKOFF_MAX: Duration = lookup::BACKOFF_MAX;

/// Connects to the first address of a host that accepts. `from` is the source address. The caller limits the time.
///
/// # Errors
/// The name has no address, or all have failed. The error is that of the last one.
pub async fn connect((host, port): (&str, u16), from: Option<IpAddr>) -> io::Result<TcpStream> {
    connect_to_any(host, lookup::addresses(host, port, Freshness::Recent).await?, from).await
}

/// Like [`connect`], for a caller that does not try again soon. The `limit` begins after the lookup.
///
/// # Errors
/// As for [`connect`], or the time is up.
pub async fn connect_within((host, port): (&str, u16), limit: Duration) -> io::Result<TcpStream> {
    let addresses = lookup::addresses(host, port, Freshness::Current).await?;
    timeout(limit, connect_to_any(host, addresses, None)).await?
}

/// Waits for the lookup of a host. A slow name server then delays a dial to it by a second at most.
pub async fn look_up_ahead(host: &str) {
    let _ = lookup::addresses(host, 0, Freshness::Recent).await;
}

async fn connect_to_any(
    host: &str,
    mut addresses: Vec<SocketAddr>,
    from: Option<IpAddr>,
) -> io::Result<TcpStream> {
    addresses.retain(|to| from.is_none_or(|from| from.is_ipv4() == to.is_ipv4()));

    race(addresses, |to| connect_to(to, from)).await.unwrap_or_else(|| {
        let source = from.map_or_else(|| "this machine".to_owned(), |from| from.to_string());
        let text = format!("{host} has no address that can be reached from {source}");
        Err(io::Error::new(io::ErrorKind::AddrNotAvailable, text))
    })
}

async fn connect_to(to: SocketAddr, from: Option<IpAddr>) -> io::Result<TcpStream> {
    let socket = if to.is_ipv4() { TcpSocket::new_v4()? } else { TcpSocket::new_v6()? };
    if let Some(from) = from {
        socket.bind(SocketAddr::new(from, 0))?;
    }
    socket.set_nodelay(true)?;
    socket.connect(to).await
}

/// Starts another attempt after each failure and each head start, until one succeeds. None without addresses.
async fn race<T, F: Future<Output = io::Result<T>>>(
    mut addresses: Vec<SocketAddr>,
    attempt: impl Fn(SocketAddr) -> F,
) -> Option<io::Result<T>> {
    let (mut attempts, mut failure, mut was_ipv4) = (FuturesUnordered::new(), None, None);
    loop {
        if !addresses.is_empty() {
            // The families alternate, because a firewall often drops all of one.
            let other_family = addresses.iter().position(|to| Some(to.is_ipv4()) != was_ipv4);
            let to = addresses.remove(other_family.unwrap_or(0));
            was_ipv4 = Some(to.is_ipv4());
            attempts.push(attempt(to));
        }

        match timeout(HEAD_START, attempts.next()).await {
            Ok(Some(Ok(connection))) => return Some(Ok(connection)),
            Ok(Some(Err(error))) => failure = Some(Err(error)),
            Ok(None) => return failure,
            Err(_) => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;

    use super::*;

    /// Port 1 is silent, 2 refuses, 3 accepts, and 4 accepts late. Returns the winner's port, and those tried.
    async fn outcome(addresses: &str) -> (Option<u16>, Vec<u16>) {
        let tried = RefCell::new(Vec::new());
        let attempt = |to: SocketAddr| {
            tried.borrow_mut().push(to.port());
            async move {
                match to.port() {
                    1 => std::future::pending().await,
                    2 => return Err(io::ErrorKind::ConnectionRefused.into()),
                    3 => {}
                    _ => tokio::time::sleep(2 * HEAD_START).await,
                }
                Ok(to.port())
            }
        };
        let winner = race(addresses.split(' ').map(|to| to.parse().unwrap()).collect(), attempt).await;
        (winner.unwrap().ok(), tried.into_inner())
    }

    #[tokio::test]
    async fn the_first_address_that_accepts_wins() {
        assert_eq!(outcome("[::1]:3 127.0.0.1:3").await, (Some(3), vec![3]));
        assert_eq!(outcome("[::1]:1 [::1]:1 127.0.0.1:3").await, (Some(3), vec![1, 3]));
        assert_eq!(outcome("127.0.0.1:1 127.0.0.1:2 127.0.0.1:3").await, (Some(3), vec![1, 2, 3]));
        assert_eq!(outcome("[::1]:2 127.0.0.1:2").await, (None, vec![2, 2]));
        assert_eq!(outcome("[::1]:4 127.0.0.1:2").await.0, Some(4));
    }
}
