//! Pings a client: rarely to detect a dead connection, and on request to learn whether the client is busy.
//!
//! Flow control shows a busy client only once its window is full, which can take seconds of small responses. But it
//! answers pings later than usual at once.

use std::cell::Cell;
use std::future::pending;
use std::time::Duration;

use h2::{Ping, PingPong};
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, timeout};

use super::Options;

/// The longest wait for a busy client.
const PAUSE_MAX: Duration = Duration::from_millis(200);

/// The server's pings on one connection.
#[derive(Debug, Default)]
pub(super) struct RoundTrips {
    wanted: Notify,
    answered: Notify,
    shortest: Cell<Option<Duration>>,
    /// The last round trip took over twice as long as the shortest, so distance does not explain it.
    is_busy: Cell<bool>,
}

impl RoundTrips {
    /// Pings the client, and waits for its answer if it was busy at the last ping.
    pub(super) async fn pace(&self) {
        self.wanted.notify_waiters();
        if self.is_busy.get() {
            let _ = timeout(PAUSE_MAX, self.answered.notified()).await;
        }
    }

    /// Sends the pings. Completes when the client has not answered for the keepalive interval and its timeout.
    pub(super) async fn run(&self, mut pings: PingPong, options: &Options) {
        loop {
            let limit = tokio::select! {
                () = sleep(options.keepalive_interval) => options.keepalive_timeout,
                () = self.wanted.notified() => options.keepalive_interval.saturating_add(options.keepalive_timeout),
            };

            let sent = Instant::now();
            match timeout(limit, pings.ping(Ping::opaque())).await {
                Ok(Ok(_)) => self.record(sent.elapsed()),
                // The connection has closed, which its own task handles.
                Ok(Err(_)) => pending().await,
                Err(_) => return,
            }
        }
    }

    fn record(&self, round_trip: Duration) {
        let shortest = self.shortest.get().unwrap_or(round_trip).min(round_trip);
        self.shortest.set(Some(shortest));
        self.is_busy.set(round_trip > 2 * shortest);
        self.answered.notify_waiters();
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    #[tokio::test]
    async fn a_stream_waits_for_a_busy_client_but_not_for_a_distant_one() {
        let trips = RoundTrips::default();
        for (waits, answer_ms) in [(false, 30), (false, 40), (false, 70), (true, 30), (false, 70)] {
            let mut pause = Box::pin(trips.pace());
            assert_eq!((&mut pause).now_or_never().is_none(), waits);
            trips.record(Duration::from_millis(answer_ms));
            assert!(!waits || pause.now_or_never().is_some(), "the answer ends the pause");
        }
        // Ends without an answer too.
        trips.pace().await;
    }
}
