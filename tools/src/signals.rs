//! Runs a command, and catches signals so that it can clean up. A caught signal never again ends the process by
//! itself.

use std::future::poll_fn;
use std::task::Poll;

use tokio::signal::unix::{Signal, SignalKind};
use trilith_process::signals::{is_ignored, listen};

use crate::exit::Failure;

/// Signals that arrive before `recv` is called are not lost.
pub(crate) struct Signals(Vec<(SignalKind, Signal)>);

impl Signals {
    /// Listens for SIGINT and SIGTERM.
    pub(crate) fn new() -> Result<Signals, Failure> {
        Signals::interrupt()?.with(SignalKind::terminate())
    }

    /// Listens for SIGINT alone.
    pub(crate) fn interrupt() -> Result<Signals, Failure> {
        Signals(Vec::new()).with(SignalKind::interrupt())
    }

    /// Also listens for SIGHUP, unless the process ignores it, as it does under `nohup`.
    pub(crate) fn with_hangup(self) -> Result<Signals, Failure> {
        if is_ignored(rustix::process::Signal::HUP) { Ok(self) } else { self.with(SignalKind::hangup()) }
    }

    pub(crate) fn with(mut self, kind: SignalKind) -> Result<Signals, Failure> {
        let failed = |error| Failure::error(format_args!("cannot listen for signals: {error}"));
        self.0.push((kind, listen(kind).map_err(failed)?));
        Ok(self)
    }

    pub(crate) async fn recv(&mut self) -> SignalKind {
        poll_fn(|context| {
            let arrived = self
                .0
                .iter_mut()
                .find_map(|(kind, signal)| signal.poll_recv(context).is_ready().then_some(*kind));
            arrived.map_or(Poll::Pending, Poll::Ready)
        })
        .await
    }
}

/// Runs a command on a new runtime. Does not wait for blocking threads, which may still read standard input.
pub(crate) fn block_on<T>(command: impl Future<Output = Result<T, Failure>>) -> Result<T, Failure> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let runtime =
        runtime.map_err(|error| Failure::error(format_args!("cannot start the runtime: {error}")))?;
    let outcome = runtime.block_on(command);
    runtime.shutdown_background();
    outcome
}
