//! The signal that shuts a server down, and the time that its calls then have left.

use std::time::Duration;

use tokio::sync::watch;

/// How long calls in flight may continue after shutdown begins.
pub(super) const SHUTDOWN_GRACE: Duration = Duration::from_millis(900);

/// The shutdown signal for tasks on any thread.
#[derive(Debug, Clone)]
pub struct Stop(watch::Receiver<bool>);

impl Stop {
    /// Sending `true` or dropping the sender triggers the signal.
    pub fn new() -> (watch::Sender<bool>, Stop) {
        let (sender, receiver) = watch::channel(false);
        (sender, Stop(receiver))
    }

    /// Waits for the signal.
    pub async fn wait(&mut self) {
        // A dropped sender also means shutdown.
        let _ = self.0.wait_for(|&stopped| stopped).await;
    }

    /// Like [`Stop::wait`], without borrowing `self`.
    pub fn wait_owned(&self) -> impl Future<Output = ()> + use<> {
        let mut own = self.clone();
        async move { own.wait().await }
    }
}
