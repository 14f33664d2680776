//! Resolves the host names of outgoing connections, and backs off while a name does not resolve.
//!
//! A member dials a missing peer thirty times a second, and each lookup sends two queries for each search domain. So
//! the last failure answers for a time that grows with the outage. A single failure delays nothing. A peer that
//! returns dials this member, and so needs no lookup here to take part in an election.
//!
//! A lookup can take longer than any dial may, as when the first name server is down. So all dials to a host share one
//! lookup, and its addresses stay valid for as long as it has taken.

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, SocketAddr, ToSocketAddrs};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::Instant;

/// The longest time for which a failure replaces further lookups.
const BACKOFF_MAX: Duration = Duration::from_secs(2);
/// An outage is forgotten if no caller has repeated its lookup this long after the backoff.
const FORGET_AFTER: Duration = Duration::from_secs(2);

/// The addresses of a host.
pub(crate) async fn addresses(host: &str, port: u16) -> io::Result<Vec<SocketAddr>> {
    if let Ok(address) = host.parse::<IpAddr>() {
        return Ok(vec![SocketAddr::new(address, port)]);
    }

    let resolve = |host: &str| Ok((host, 0).to_socket_addrs()?.collect());
    let mut addresses = join_lookup(host, resolve)?.finish().await?;
    for address in &mut addresses {
        address.set_port(port);
    }
    Ok(addresses)
}

/// A lookup that runs on its own thread, or has ended.
#[derive(Clone)]
struct Lookup(watch::Receiver<Option<Resolution>>);

struct Resolution {
    addresses: Result<Vec<SocketAddr>, String>,
    valid_until: Instant,
}

impl Lookup {
    fn start(
        host: String,
        resolve: impl FnOnce(&str) -> io::Result<Vec<SocketAddr>> + Send + 'static,
    ) -> Lookup {
        let (publish, resolution) = watch::channel(None);
        let began = Instant::now();
        tokio::task::spawn_blocking(move || {
            let found = resolve(&host);
            let ended = Instant::now();
            outages().end_lookup(&host, ended, found.as_ref().err());

            let valid_until = if found.is_ok() { ended + (ended - began) } else { ended };
            let addresses = found.map_err(|error| error.to_string());
            publish.send_replace(Some(Resolution { addresses, valid_until }));
        });
        Lookup(resolution)
    }

    fn is_current(&self, now: Instant) -> bool {
        match &*self.0.borrow() {
            Some(resolution) => now < resolution.valid_until,
            // A runtime that shuts down drops the lookups that it has not begun.
            None => self.0.has_changed().is_ok(),
        }
    }

    async fn finish(mut self) -> io::Result<Vec<SocketAddr>> {
        let resolution = self.0.wait_for(Option::is_some).await.map_err(io::Error::other)?;
        let resolution = resolution.as_ref().expect("the wait has ended with a resolution");
        resolution.addresses.clone().map_err(io::Error::other)
    }
}

/// Returns the current lookup of a host, or starts one. Fails during a backoff.
fn join_lookup(
    host: &str,
    resolve: impl FnOnce(&str) -> io::Result<Vec<SocketAddr>> + Send + 'static,
) -> io::Result<Lookup> {
    static LOOKUPS: Mutex<BTreeMap<String, Lookup>> = Mutex::new(BTreeMap::new());
    let mut lookups = LOOKUPS.lock().unwrap_or_else(PoisonError::into_inner);
    let now = Instant::now();
    lookups.retain(|_, lookup| lookup.is_current(now));
    if let Some(lookup) = lookups.get(host) {
        return Ok(lookup.clone());
    }

    outages().begin_lookup(host, now)?;
    let lookup = Lookup::start(host.to_owned(), resolve);
    lookups.insert(host.to_owned(), lookup.clone());
    Ok(lookup)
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

    #[tokio::test]
    async fn a_lookup_that_outlasts_its_dial_serves_later_ones() {
        const DIAL_TIMEOUT: Duration = Duration::from_secs(1);
        let address = SocketAddr::from(([192, 0, 2, 1], 0));
        let (respond, response) = std::sync::mpsc::channel();
        let first = join_lookup("slow.test", move |_| Ok(response.recv().unwrap())).unwrap();
        assert!(tokio::time::timeout(DIAL_TIMEOUT, first.finish()).await.is_err());

        let join = || join_lookup("slow.test", |_| panic!("a second lookup")).unwrap();
        let during = join();
        respond.send(vec![address]).unwrap();
        assert_eq!(during.finish().await.unwrap(), [address]);
        assert_eq!(join().finish().await.unwrap(), [address]);
    }

    #[tokio::test(start_paused = true)]
    async fn the_addresses_of_a_fast_lookup_are_not_kept() {
        for last_byte in [1, 2] {
            let address = SocketAddr::from(([192, 0, 2, last_byte], 0));
            let lookup = join_lookup("fast.test", move |_| Ok(vec![address])).unwrap();
            assert_eq!(lookup.finish().await.unwrap(), [address]);
        }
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
