//! Handles the signals that stop the process.
//!
//! The rule: such a signal ends the process at once, until some code [listens](listen) for it in order to clean up.
//! The kernel does that by default, except for the first process of a container, to which it delivers only signals
//! that have a handler. So every program begins with [`exit_on_signals_if_first_process`], and all code listens
//! through this module.

use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, LazyLock};

use rustix::process::{Signal, getpid};
use tokio::signal::unix::{self, SignalKind};

/// The signals that end a Go program, each with its exit code as a container's first process.
const EXIT_CODES: [(Signal, i32); 4] =
    [(Signal::HUP, 129), (Signal::INT, 130), (Signal::QUIT, 2), (Signal::TERM, 143)];

/// For each row of [`EXIT_CODES`], whether no code has listened for the signal yet.
static IS_UNCLAIMED: LazyLock<[Arc<AtomicBool>; EXIT_CODES.len()]> =
    LazyLock::new(|| EXIT_CODES.map(|_| Arc::new(AtomicBool::new(true))));

/// Lets the usual signals end the process although it is the first of its container. Does nothing in other processes.
///
/// # Errors
/// A handler cannot be installed.
pub fn exit_on_signals_if_first_process() -> Result<(), String> {
    if !getpid().is_init() {
        return Ok(());
    }

    for ((signal, code), is_unclaimed) in EXIT_CODES.into_iter().zip(&*IS_UNCLAIMED) {
        if !is_ignored(signal) {
            signal_hook::flag::register_conditional_shutdown(signal.as_raw(), code, Arc::clone(is_unclaimed))
                .map_err(|error| format!("failed to listen for signals: {error}"))?;
        }
    }
    Ok(())
}

/// Whether the process ignores a signal, as it does SIGHUP under `nohup`.
pub fn is_ignored(signal: Signal) -> bool {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let mask = status.lines().find_map(|line| u64::from_str_radix(line.strip_prefix("SigIgn:\t")?, 16).ok());
    mask.unwrap_or(0) & (1 << (signal.as_raw() - 1)) != 0
}

/// Listens for a signal, which from now on never ends the process by itself. Needs a runtime.
///
/// # Errors
/// The handler cannot be installed.
pub fn listen(kind: SignalKind) -> io::Result<unix::Signal> {
    // The listener comes first, so that no signal is lost in between.
    let listener = unix::signal(kind)?;
    if let Some(at) = EXIT_CODES.iter().position(|(signal, _)| signal.as_raw() == kind.as_raw_value()) {
        IS_UNCLAIMED[at].store(false, Ordering::SeqCst);
    }
    Ok(listener)
}

/// Returns a future that waits for SIGTERM or SIGINT.
pub fn shutdown_signal() -> Result<impl Future<Output = Signal>, String> {
    let failed = |error| format!("failed to listen for signals: {error}");
    let mut terminate = listen(SignalKind::terminate()).map_err(failed)?;
    let mut interrupt = listen(SignalKind::interrupt()).map_err(failed)?;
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
