//! Forwards connections to endpoints, and chooses the endpoint of each connection.
//!
//! An endpoint that cannot be dialed is skipped until it can be dialed again. The endpoints with the best priority
//! take turns by weight; a weight of zero beside others counts as a hundredth of the smallest. The proxy never looks
//! at the data.

use std::cell::Cell;
use std::io;
use std::rc::Rc;
use std::time::Duration;

use tokio::io::copy_bidirectional;
use tokio::net::{TcpListener, TcpStream};
use tokio::task::spawn_local;
use tokio::time::interval;
use trilith_dns::Srv;
use trilith_net::tcp;

/// Time limit for connecting to an endpoint.
const DIAL_TIMEOUT: Duration = Duration::from_secs(5);
/// The value that --retry-delay=0 selects.
const RETRY_DELAY_DEFAULT: Duration = Duration::from_secs(5 * 60);
/// Delay after a failed accept, for example when the process has run out of file descriptors.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

/// One of the endpoints.
#[derive(Debug)]
struct Remote {
    srv: Srv,
    active: Cell<bool>,
    /// The current weight in smooth weighted round-robin.
    credit: Cell<i64>,
}

impl Remote {
    fn address(&self) -> String {
        let Srv { target, port, .. } = &self.srv;
        if target.contains(':') { format!("[{target}]:{port}") } else { format!("{target}:{port}") }
    }

    fn scaled_weight(&self) -> i64 {
        (i64::from(self.srv.weight) * 100).max(1)
    }

    async fn dial(&self) -> io::Result<TcpStream> {
        tcp::connect_within((&self.srv.target, self.srv.port), DIAL_TIMEOUT).await
    }
}

/// All endpoints.
#[derive(Debug)]
struct Remotes {
    all: Vec<Remote>,
    retry_delay: Duration,
}

impl Remotes {
    /// Picks the next endpoint; None if all are inactive.
    fn pick(&self) -> Option<&Remote> {
        let active = || self.all.iter().filter(|remote| remote.active.get());
        let best = active().map(|remote| remote.srv.priority).min()?;
        let candidates = || active().filter(|remote| remote.srv.priority == best);

        // Smooth weighted round-robin: each candidate gains its weight, and the winner pays the sum of all weights.
        for remote in candidates() {
            remote.credit.set(remote.credit.get() + remote.scaled_weight());
        }
        // On a tie, the first endpoint wins.
        let picked = candidates().rev().max_by_key(|remote| remote.credit.get())?;
        picked.credit.set(picked.credit.get() - candidates().map(Remote::scaled_weight).sum::<i64>());
        Some(picked)
    }

    /// Connects to the next reachable endpoint, and deactivates those that fail.
    async fn dial(&self) -> Option<TcpStream> {
        while let Some(remote) = self.pick() {
            match remote.dial().await {
                Ok(stream) => return Some(stream),
                Err(error) => {
                    remote.active.set(false);
                    log::warn!(address = remote.address().as_str(), interval:? = self.retry_delay, error:%;
                        "deactivated endpoint");
                }
            }
        }
        None
    }

    /// Probes the inactive endpoints, and reactivates those that accept a connection.
    async fn probe_inactive(&self) {
        for remote in self.all.iter().filter(|remote| !remote.active.get()) {
            let address = remote.address();
            match remote.dial().await {
                Ok(_) => {
                    remote.active.set(true);
                    log::info!(address = address.as_str(); "activated");
                }
                Err(error) => log::warn!(address = address.as_str(), interval:? = self.retry_delay, error:%;
                    "failed to activate endpoint (stay inactive for another interval)"),
            }
        }
    }
}

/// Accepts connections and never returns. Must run inside a `LocalSet`.
pub(super) async fn run(listener: TcpListener, endpoints: Vec<Srv>, retry_delay: Duration) {
    let remote = |srv| Remote { srv, active: Cell::new(true), credit: Cell::new(0) };
    let retry_delay = if retry_delay.is_zero() { RETRY_DELAY_DEFAULT } else { retry_delay };
    let remotes = Rc::new(Remotes { all: endpoints.into_iter().map(remote).collect(), retry_delay });
    let addresses: Vec<String> = remotes.all.iter().map(Remote::address).collect();
    log::info!(endpoints = addresses.join(",").as_str(); "ready to proxy client requests");

    let monitored = remotes.clone();
    spawn_local(async move {
        let mut ticker = interval(retry_delay);
        // The first tick is immediate.
        ticker.tick().await;

        loop {
            ticker.tick().await;
            monitored.probe_inactive().await;
        }
    });

    loop {
        match listener.accept().await {
            Ok((client, _)) => {
                spawn_local(serve(client, remotes.clone()));
            }
            Err(error) => {
                log::warn!(error:%; "failed to accept a client connection");
                tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
            }
        }
    }
}

/// Forwards a connection until both sides have closed it, or one fails.
async fn serve(mut client: TcpStream, remotes: Rc<Remotes>) {
    let Some(mut endpoint) = remotes.dial().await else { return };
    // Fails only on a socket that is gone already.
    let _ = client.set_nodelay(true);
    // After an error, the other side sees the connection close.
    let _ = copy_bidirectional(&mut client, &mut endpoint).await;
}
