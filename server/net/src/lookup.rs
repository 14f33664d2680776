//! Resolves the host names of outgoing connections, and backs off while a name does not resolve.
//!
//! A member dials a missing peer thirty times a second, and each lookup sends two queries for each search domain. So
//! the last failure answers for a time that grows with the outage. A single failure delays nothing. A peer that
//! returns dials this member, and so needs no lookup here to take part in an election.
//!
//! A lookup can take longer than any dial may, as when the first name server is down. So all callers share one lookup
//! of a host, and it goes on when they give up. While it is slow, they get the addresses that the previous one has
//! found (RFC 8767).

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, SocketAddr, ToSocketAddrs};
use std::pin::pin;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::{Instant, timeout};

/// The longest time for which a failure replaces further lookups.
pub(crate) const BACKOFF_MAX: Duration = Duration::from_secs(2);
/// An outage is forgotten if no caller has repeated its lookup this long after the backoff.
const FORGET_AFTER: Duration = Duration::from_secs(2);
/// How long a caller waits for a lookup before it takes the previous addresses. The shortest dial may take a second.
const FRESH_WAIT_MAX: Duration = Duration::from_millis(500);
/// Older addresses are not used. The TCP gateway tries a failed endpoint again after a minute.
const STALE_AGE_MAX: Duration = Duration::from_secs(300);

/// The outcome of a lookup. The addresses have no port.
type Resolution = Result<Vec<SocketAddr>, String>;

/// The addresses of a host that is to be dialed.
pub(crate) async fn addresses(host: &str, port: u16) -> io::Result<Vec<SocketAddr>> {
    if let Ok(address) = host.parse::<IpAddr>() {
        return Ok(vec![SocketAddr::new(address, port)]);
    }

    outages().begin_lookup(host, Instant::now())?;
    let mut addresses = look_up(host, resolve).await.map_err(io::Error::other)?;
    for address in &mut addresses {
        address.set_port(port);
    }
    Ok(addresses)
}

/// Whether a name resolves to an address. No backoff applies: the name of a peer that connects may just have appeared.
pub(crate) async fn has_address(host: &str, address: IpAddr) -> bool {
    let found = look_up(host, resolve).await.unwrap_or_default();
    found.iter().any(|found| found.ip().to_canonical() == address)
}

fn resolve(host: &str) -> io::Result<Vec<SocketAddr>> {
    Ok((host, 0).to_socket_addrs()?.collect())
}

/// Joins the running lookup of a host, or starts one with `resolve`.
async fn look_up(
    host: &str,
    resolve: impl FnOnce(&str) -> io::Result<Vec<SocketAddr>> + Send + 'static,
) -> Resolution {
    let mut lookup = hosts().join_lookup(host, resolve);
    let mut fresh = pin!(async {
        let resolution = lookup.wait_for(Option::is_some).await.map_err(|error| error.to_string())?;
        resolution.clone().expect("the wait has ended with a resolution")
    });
    if let Ok(resolution) = timeout(FRESH_WAIT_MAX, &mut fresh).await {
        return resolution;
    }

    let stale = hosts().found.get(host).map(|(addresses, _)| addresses.clone());
    match stale {
        Some(addresses) => Ok(addresses),
        None => fresh.await,
    }
}

fn hosts() -> MutexGuard<'static, Hosts> {
    static HOSTS: Mutex<Hosts> = Mutex::new(Hosts { running: BTreeMap::new(), found: BTreeMap::new() });
    HOSTS.lock().unwrap_or_else(PoisonError::into_inner)
}

struct Hosts {
    /// Each lookup keeps a thread until the resolver gives up.
    running: BTreeMap<String, watch::Receiver<Option<Resolution>>>,
    /// The hosts whose last lookup has succeeded, with the time of that.
    found: BTreeMap<String, (Vec<SocketAddr>, Instant)>,
}

impl Hosts {
    fn join_lookup(
        &mut self,
        host: &str,
        resolve: impl FnOnce(&str) -> io::Result<Vec<SocketAddr>> + Send + 'static,
    ) -> watch::Receiver<Option<Resolution>> {
        // A runtime that shuts down drops the lookups that it has not begun.
        self.running.retain(|_, lookup| lookup.has_changed().is_ok());
        self.found.retain(|_, (_, found_at)| found_at.elapsed() < STALE_AGE_MAX);
        if let Some(lookup) = self.running.get(host) {
            return lookup.clone();
        }

        let (publish, lookup) = watch::channel(None);
        let host = host.to_owned();
        self.running.insert(host.clone(), lookup.clone());
        tokio::task::spawn_blocking(move || {
            let found = resolve(&host);
            outages().end_lookup(&host, Instant::now(), found.as_ref().err());

            let resolution = found.map_err(|error| error.to_string());
            hosts().end_lookup(host, &resolution);
            publish.send_replace(Some(resolution));
        });
        lookup
    }

    fn end_lookup(&mut self, host: String, resolution: &Resolution) {
        self.running.remove(&host);
        match resolution {
            Ok(addresses) => self.found.insert(host, (addresses.clone(), Instant::now())),
            Err(_) => self.found.remove(&host),
        };
    }
}

fn outages() -> MutexGuard<'static, Outages> {
    static OUTAGES: Mutex<Outages> = Mutex::new(Outages(BTreeMap::new()));
    OUTAGES.lock().unwrap_or_else(PoisonError::into_inner)
}

/// The hosts whose last lookup has failed.
#[derive(Default)]
struct Outages(BTreeMap<String, Outage>);

struct Outage {
    began: Instant,
    retry_at: Instant,
    error: String,
}

impl Outages {
    /// Fails with the last error unless a lookup is due.
    fn begin_lookup(&mut self, host: &str, now: Instant) -> io::Result<()> {
        self.0.retain(|_, outage| now < outage.retry_at + FORGET_AFTER);
        let Some(outage) = self.0.get_mut(host) else { return Ok(()) };
        if now < outage.retry_at {
            return Err(io::Error::other(outage.error.clone()));
        }

        // Set before the lookup, so that it also holds if the lookup is slow.
        outage.retry_at = now + ((now - outage.began) / 2).min(BACKOFF_MAX);
        Ok(())
    }

    fn end_lookup(&mut self, host: &str, now: Instant, error: Option<&io::Error>) {
        let Some(error) = error else {
            self.0.remove(host);
            return;
        };
        let new = Outage { began: now, retry_at: now, error: String::new() };
        self.0.entry(host.to_owned()).or_insert(new).error = error.to_string();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn address(last_byte: u8) -> Vec<SocketAddr> {
        vec![SocketAddr::from(([192, 0, 2, last_byte], 0))]
    }

    #[tokio::test]
    async fn a_lookup_that_outlasts_its_dial_serves_later_ones() {
        let (respond, response) = std::sync::mpsc::channel();
        let first = look_up("slow.test", move |_| Ok(response.recv().unwrap()));
        assert!(timeout(2 * FRESH_WAIT_MAX, first).await.is_err());

        let second = look_up("slow.test", |_| panic!("a second lookup"));
        let (second, ()) = tokio::join!(biased; second, async { respond.send(address(1)).unwrap() });
        assert_eq!(second, Ok(address(1)));

        let (respond, response) = std::sync::mpsc::channel();
        assert_eq!(look_up("slow.test", move |_| Ok(response.recv().unwrap())).await, Ok(address(1)));
        respond.send(address(2)).unwrap();
    }

    #[tokio::test(start_paused = true)]
    async fn a_fast_lookup_replaces_the_previous_addresses() {
        for last_byte in [1, 2] {
            assert_eq!(look_up("fast.test", move |_| Ok(address(last_byte))).await, Ok(address(last_byte)));
        }
        assert_eq!(look_up("fast.test", |_| Err(io::Error::other("gone"))).await, Err("gone".to_owned()));
        assert!(!hosts().found.contains_key("fast.test"));
    }

    #[test]
    fn a_failing_name_is_looked_up_less_and_less_often_until_it_resolves() {
        let mut outages = Outages::default();
        let start = Instant::now();
        let at = |millis| start + Duration::from_millis(millis);

        let mut lookups = Vec::new();
        for millis in (0..12_000).step_by(100) {
            match outages.begin_lookup("peer", at(millis)) {
                Ok(()) => {
                    lookups.push(millis);
                    outages.end_lookup("peer", at(millis), Some(&io::Error::other("no such host")));
                }
                Err(error) => assert_eq!(error.to_string(), "no such host"),
            }
            outages.begin_lookup("other", at(millis)).unwrap();
        }
        assert_eq!(lookups, [0, 100, 200, 300, 500, 800, 1200, 1800, 2700, 4100, 6100, 8100, 10_100]);

        outages.begin_lookup("peer", at(12_100)).unwrap();
        outages.end_lookup("peer", at(12_100), None);
        outages.begin_lookup("peer", at(12_100)).unwrap();
    }
}
