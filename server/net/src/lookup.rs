//! Resolves the host names of outgoing connections, and backs off while a name does not resolve.
//!
//! A member dials a missing peer thirty times a second, and each lookup sends two queries for each search domain. So
//! the last failure answers for a time that grows with the outage. Addresses are never cached, and a single failure
//! delays nothing. A peer that returns dials this member, and so needs no lookup here to take part in an election.

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::Duration;

use tokio::sync::Semaphore;
use tokio::time::Instant;

/// The longest time for which a failure replaces further lookups.
const BACKOFF_MAX: Duration = Duration::from_secs(2);
/// An outage is forgotten if no caller has repeated its lookup this long after the backoff.
const FORGET_AFTER: Duration = Duration::from_secs(2);
/// A lookup keeps its thread until the resolver gives up, which can be long after its caller has.
const LOOKUPS_PER_HOST_MAX: usize = 4;

/// The addresses of a host.
pub(crate) async fn addresses(host: &str, port: u16) -> io::Result<Vec<SocketAddr>> {
    outages().begin_lookup(host, Instant::now())?;
    let turn = turns_of(host).acquire_owned().await.map_err(io::Error::other)?;

    let host = host.to_owned();
    let lookup = tokio::spawn(async move {
        let found = tokio::net::lookup_host((host.as_str(), port)).await;
        outages().end_lookup(&host, Instant::now(), found.as_ref().err());
        drop(turn);
        found.map(Iterator::collect)
    });
    lookup.await?
}

fn turns_of(host: &str) -> Arc<Semaphore> {
    static TURNS: Mutex<BTreeMap<String, Weak<Semaphore>>> = Mutex::new(BTreeMap::new());
    let mut all = TURNS.lock().unwrap_or_else(PoisonError::into_inner);
    all.retain(|_, turns| turns.strong_count() > 0);

    let known = all.get(host).and_then(Weak::upgrade);
    let turns = known.unwrap_or_else(|| Arc::new(Semaphore::new(LOOKUPS_PER_HOST_MAX)));
    all.insert(host.to_owned(), Arc::downgrade(&turns));
    turns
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

        // Set before the lookup, so that concurrent callers do not repeat it.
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
