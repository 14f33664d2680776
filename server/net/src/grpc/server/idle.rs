//! Decides when a connection that waits for a request is closed.
//!
//! As in etcd, it stays open for any time, because clients keep such connections in pools. But a port has a limit of
//! connections, and forgotten ones must not keep probes out. So they are closed once the port is full.

use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use hyper::rt::{Sleep, Timer};
use tokio::sync::watch;

/// The timeout of idle connections, which expires only while their port is full. It is also hyper's timer for the
/// headers of a request.
#[derive(Debug, Clone)]
pub struct IdleTimer {
    timeout: Duration,
    /// The number of listeners that wait for room.
    full_listeners: watch::Sender<usize>,
}

impl IdleTimer {
    pub(super) fn new(timeout: Duration) -> IdleTimer {
        IdleTimer { timeout, full_listeners: watch::Sender::new(0) }
    }

    /// Lets idle connections expire until `room` completes. Only a shutdown may cancel this.
    pub(super) async fn make_room<T>(&self, room: impl Future<Output = T>) -> T {
        self.full_listeners.send_modify(|count| *count += 1);
        let room = room.await;
        self.full_listeners.send_modify(|count| *count -= 1);
        room
    }

    /// Waits for a client's input. None if the connection expires first.
    pub(super) async fn wait_for<T>(&self, input: impl Future<Output = T>) -> Option<T> {
        tokio::select! {
            biased;
            input = input => Some(input),
            () = self.sleep(self.timeout) => None,
        }
    }
}

impl Timer for IdleTimer {
    fn sleep(&self, duration: Duration) -> Pin<Box<dyn Sleep>> {
        self.sleep_until(Instant::now() + duration)
    }

    fn sleep_until(&self, deadline: Instant) -> Pin<Box<dyn Sleep>> {
        let mut full_listeners = self.full_listeners.subscribe();
        Box::pin(Expiry(Box::pin(async move {
            tokio::time::sleep_until(deadline.into()).await;
            // Fails only after a shutdown.
            let _ = full_listeners.wait_for(|count| *count > 0).await;
        })))
    }
}

struct Expiry(Pin<Box<dyn Future<Output = ()> + Send + Sync>>);

impl Future for Expiry {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<()> {
        self.0.as_mut().poll(cx)
    }
}

impl Sleep for Expiry {}
