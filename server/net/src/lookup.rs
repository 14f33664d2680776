//! Resolves the host names of outgoing connections, and backs off while a name does not resolve.
//!
//! A member dials a missing peer thirty times a second, and each lookup sends two queries for each search domain. So
//! the last failure answers for a time that grows with the outage. A single failure delays nothing. A peer that
//! returns dials this member, and so needs no lookup here to take part in an election.
//!
//! A lookup can take longer than any dial may, as when the first name server is down. So all callers share one lookup
//! of a host, and it goes on when they give up. Its result is kept for a short time, and serves the callers while the
//! next lookup is slow. The same goes for the names of an address. Only the check of a peer that connects starts
//! another lookup beside a slow one, which may have begun before that peer had its name.

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, SocketAddr, ToSocketAddrs};
use std::pin::pin;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::{Instant, timeout};
use trilith_dns::Resolver;

/// The longest time for which a failure replaces further lookups.
pub(crate) const BACKOFF_MAX: Duration = Duration::from_secs(2);
/// An outage is forgotten if no caller has repeated its lookup this long after the backoff.
const FORGET_AFTER: Duration = Duration::from_secs(2);
/// How long a caller waits for a lookup before it takes a kept result.
const FRESH_WAIT_MAX: Duration = Duration::from_millis(500);
/// The time to live that clusters of Kubernetes usually give their records. The system's resolver tells none.
const STALE_AGE_MAX: Duration = Duration::from_secs(30);

/// The addresses of hosts, without a port.
static ADDRESSES: Lookups<SocketAddr> = Lookups::new();
/// The names of addresses.
static NAMES: Lookups<String> = Lookups::new();

type Resolution<T> = Result<Vec<T>, String>;

/// Whether a caller may get a kept result.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Freshness {
    /// The caller has a time limit that a slow lookup would exceed.
    Recent,
    /// The same, for a record that may just have appeared.
    RecentOrNew,
    Current,
}

/// The addresses of a host that is to be dialed.
pub(crate) async fn addresses(host: &str, port: u16, freshness: Freshness) -> io::Result<Vec<SocketAddr>> {
    if let Ok(address) = host.parse::<IpAddr>() {
        return Ok(vec![SocketAddr::new(address, port)]);
    }

    outages().begin_lookup(host, Instant::now())?;
    let mut addresses = ADDRESSES.look_up(host, freshness, resolve).await.map_err(io::Error::other)?;
    for address in &mut addresses {
        address.set_port(port);
    }
    Ok(addresses)
}

/// Whether a name resolves to an address. No backoff applies: the name of a peer that connects may just have appeared.
pub(crate) async fn has_address(host: &str, address: IpAddr) -> bool {
    let found = ADDRESSES.look_up(host, Freshness::RecentOrNew, resolve).await.unwrap_or_default();
    found.iter().any(|found| found.ip().to_canonical() == address)
}

/// All names of an address, in lower case.
pub(crate) async fn names(address: IpAddr) -> Vec<String> {
    let resolve = move |_: &str| Resolver::system().names(address).map_err(|error| error.to_string());
    NAMES.look_up(&address.to_string(), Freshness::RecentOrNew, resolve).await.unwrap_or_default()
}

fn resolve(host: &str) -> Resolution<SocketAddr> {
    let found = (host, 0).to_socket_addrs();
    outages().end_lookup(host, Instant::now(), found.as_ref().err());
    found.map(Iterator::collect).map_err(|error| error.to_string())
}

/// The lookups of one kind.
struct Lookups<T>(Mutex<State<T>>);

struct State<T> {
    /// The oldest comes first.
    running: Vec<Running<T>>,
    /// The keys whose last lookup has succeeded, with the time of that.
    found: BTreeMap<String, (Vec<T>, Instant)>,
}

/// A lookup, which keeps a thread until the resolver gives up.
struct Running<T> {
    key: String,
    began: Instant,
    resolution: watch::Receiver<Option<Resolution<T>>>,
}

impl<T> Running<T> {
    fn has_ended(&self) -> bool {
        // A runtime that shuts down drops the lookups that it has not begun.
        self.resolution.borrow().is_some() || self.resolution.has_changed().is_err()
    }
}

impl<T: Clone + Send + Sync> Lookups<T> {
    const fn new() -> Lookups<T> {
        Lookups(Mutex::new(State { running: Vec::new(), found: BTreeMap::new() }))
    }

    fn lock(&self) -> MutexGuard<'_, State<T>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Joins the running lookup of a key, or starts one with `resolve`.
    async fn look_up(
        &'static self,
        key: &str,
        freshness: Freshness,
        resolve: impl FnOnce(&str) -> Resolution<T> + Send + 'static,
    ) -> Resolution<T> {
        let mut lookup = self.join(key, freshness, resolve);
        let mut fresh = pin!(async {
            let resolution = lookup.wait_for(Option::is_some).await.map_err(|error| error.to_string())?;
            resolution.clone().expect("the wait has ended with a resolution")
        });
        if let Ok(resolution) = timeout(FRESH_WAIT_MAX, &mut fresh).await {
            return resolution;
        }

        let stale = self.lock().found.get(key).map(|(found, _)| found.clone());
        match stale.filter(|_| freshness != Freshness::Current) {
            Some(found) => Ok(found),
            None => fresh.await,
        }
    }

    fn join(
        &'static self,
        key: &str,
        freshness: Freshness,
        resolve: impl FnOnce(&str) -> Resolution<T> + Send + 'static,
    ) -> watch::Receiver<Option<Resolution<T>>> {
        let mut state = self.lock();
        state.running.retain(|lookup| !lookup.has_ended());
        state.found.retain(|_, (_, found_at)| found_at.elapsed() < STALE_AGE_MAX);

        let running = Vec::from_iter(state.running.iter().filter(|lookup| lookup.key == key));
        if let Some(newest) = running.last() {
            // The interval doubles, so a name that hangs takes only a few threads.
            let interval = FRESH_WAIT_MAX * 2_u32.saturating_pow(running.len() as u32 - 1);
            if freshness != Freshness::RecentOrNew || newest.began.elapsed() < interval {
                return newest.resolution.clone();
            }
        }

        let (publish, lookup) = watch::channel(None);
        let key = key.to_owned();
        state.running.push(Running { key: key.clone(), began: Instant::now(), resolution: lookup.clone() });
        tokio::task::spawn_blocking(move || {
            let resolution = resolve(&key);
            self.finish(key, &resolution);
            publish.send_replace(Some(resolution));
        });
        lookup
    }

    fn finish(&self, key: String, resolution: &Resolution<T>) {
        let mut state = self.lock();
        match resolution {
            Ok(found) => state.found.insert(key, (found.clone(), Instant::now())),
            Err(_) => state.found.remove(&key),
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
    use std::sync::mpsc::{Sender, channel};

    use futures_util::FutureExt;

    use super::*;

    fn address(last_byte: u8) -> Vec<SocketAddr> {
        vec![SocketAddr::from(([192, 0, 2, last_byte], 0))]
    }

    /// A lookup that ends when its result is sent.
    fn delayed(
        key: &'static str,
        freshness: Freshness,
    ) -> (Sender<Vec<SocketAddr>>, impl Future<Output = Resolution<SocketAddr>>) {
        let (respond, response) = channel();
        (
            respond,
            ADDRESSES.look_up(key, freshness, move |_| response.recv().map_err(|error| error.to_string())),
        )
    }

    #[tokio::test]
    async fn a_lookup_that_outlasts_its_dial_serves_later_ones() {
        let (respond, first) = delayed("slow.test", Freshness::Recent);
        assert!(timeout(2 * FRESH_WAIT_MAX, first).await.is_err());

        let second = ADDRESSES.look_up("slow.test", Freshness::Recent, |_| panic!("a second lookup"));
        let (second, ()) = tokio::join!(biased; second, async { respond.send(address(1)).unwrap() });
        assert_eq!(second, Ok(address(1)));

        let (_respond, third) = delayed("slow.test", Freshness::Recent);
        assert_eq!(third.await, Ok(address(1)));
        assert!(timeout(2 * FRESH_WAIT_MAX, delayed("slow.test", Freshness::Current).1).await.is_err());
    }

    #[tokio::test]
    async fn a_returning_peer_does_not_wait_for_a_lookup_from_its_absence() {
        let (_respond, dial) = delayed("back.test", Freshness::Recent);
        assert!(timeout(2 * FRESH_WAIT_MAX, dial).await.is_err());

        let check = ADDRESSES.look_up("back.test", Freshness::RecentOrNew, |_| Ok(address(1)));
        assert_eq!(timeout(20 * FRESH_WAIT_MAX, check).await, Ok(Ok(address(1))));
        let dial = ADDRESSES.look_up("back.test", Freshness::Recent, |_| panic!("a third lookup"));
        assert_eq!(dial.await, Ok(address(1)));
    }

    #[tokio::test]
    async fn a_name_that_hangs_takes_few_threads() {
        tokio::time::pause();
        let mut resolvers = Vec::new();
        for _ in 0..40 {
            let (respond, check) = delayed("hangs.test", Freshness::RecentOrNew);
            assert_eq!(check.now_or_never(), None);
            resolvers.push(respond);
            tokio::time::advance(FRESH_WAIT_MAX).await;
        }

        let started = (0..resolvers.len()).filter(|step| resolvers[*step].send(address(1)).is_ok());
        assert_eq!(Vec::from_iter(started), [0, 1, 3, 7, 15, 31]);
    }

    /// With `options rotate`, only some lookups begin at a name server that is down.
    #[tokio::test]
    async fn a_fast_lookup_serves_the_callers_of_a_slow_one() {
        let fast = ADDRESSES.look_up("rotate.test", Freshness::Recent, |_| Ok(address(1)));
        assert_eq!(fast.await, Ok(address(1)));

        let (_respond, slow) = delayed("rotate.test", Freshness::Recent);
        assert_eq!(timeout(20 * FRESH_WAIT_MAX, slow).await, Ok(Ok(address(1))));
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
