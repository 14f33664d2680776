//! Waits for the signals that stop the process.

use rustix::process::Signal;
use tokio::signal::unix::{SignalKind, signal};

/// Returns a future that waits for SIGTERM or SIGINT.
pub fn shutdown_signal() -> Result<impl Future<Output = Signal>, String> {
    let listen = |kind| signal(kind).map_err(|error| format!("failed to listen for signals: {error}"));
    let (mut terminate, mut interrupt) = (listen(SignalKind::terminate())?, listen(SignalKind::interrupt())?);
    Ok(async move {
        tokio::select! {
            _ = terminate.recv() => Signal::TERM,
            _ = interrupt.recv() => Signal::INT,
        }
    })
}

/// Logs the signal that stops the process, with its name in Go.
pub fn log_shutdown(signal: Signal) -> Signal {
    let name = if signal == Signal::INT { "interrupt" } else { "terminated" };
    log::info!(signal = name; "received signal; shutting down");
    signal
}
