//! Shared code of the harnesses, which test and measure servers from outside: load generators, checks and process
//! statistics. The testkit starts the servers.
//!
//! A harness treats a real etcd and Trilith alike. It knows only the protocol and the process, so this crate uses no
//! other crate of the server than the generated messages.
#![forbid(unsafe_code)]

pub mod agreement;
pub mod cgroup;
pub mod cluster_load;
pub mod host;
pub mod idle;
pub mod latency;
pub mod load;

use std::time::{Duration, Instant};

pub use trilith_testkit::grpc::{self as client, Error, Result};
pub use trilith_testkit::{cluster, http, member, namespaces, run_tool};

/// How long [`eventually`] waits.
const TIMEOUT: Duration = Duration::from_secs(60);

/// Runs a harness on a single thread, so that the client takes little CPU from the server that it measures.
pub fn block_on<T>(work: impl Future<Output = Result<T>>) -> Result<T> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    tokio::task::LocalSet::new().block_on(&runtime, work)
}

/// Runs a client on its own thread, so that its latencies exclude the queue of the load generator.
pub async fn on_own_thread<T: Send + 'static>(
    work: impl AsyncFnOnce() -> Result<T> + Send + 'static,
) -> Result<T> {
    tokio::task::spawn_blocking(move || block_on(work())).await?
}

/// Waits until a condition holds, with a timeout.
pub async fn eventually(what: &str, mut holds: impl AsyncFnMut() -> Result<bool>) -> Result<()> {
    let started = Instant::now();
    loop {
        let outcome = holds().await;
        if matches!(outcome, Ok(true)) {
            return Ok(());
        }
        if started.elapsed() > TIMEOUT {
            let why = outcome.err().map_or_else(String::new, |error| format!(": {error}"));
            return Err(Error::from(format!("timed out after {TIMEOUT:?} waiting until {what}{why}")));
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}
