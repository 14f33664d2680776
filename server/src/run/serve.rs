//! Runs an open member: its core, its periodic checks and its client ports.
//!
//! With I/O threads, the core has a thread of its own, and everything else here stays on the main thread.
//!
//! At shutdown the ports stop before the core, so that requests in flight still get their responses.

use std::future::pending;
use std::io;

use rustix::process::Signal;
use tokio::sync::oneshot;
use tokio::task::JoinHandle;
use tokio::time::{MissedTickBehavior, interval};
use trilith_member::core::{Core, Handle};
use trilith_member::error::Fatal;
use trilith_member::quarantine::Quarantine;
use trilith_member::service::overview::{SAMPLE_INTERVAL, take_sample};
use trilith_net::tls::Connector;
use trilith_process::runtime::spawn_thread;
use trilith_process::signals::log_shutdown;
use trilith_process::{memory, systemd};

use super::failure::Failure;
use super::join;
use super::ports::Ports;
use crate::api::{Doctor, Reporter};
use crate::config::Config;
use crate::config::budget::Budget;
use crate::corruption;
use crate::corruption::Monitor;
use crate::driver::backup::Backup;
use crate::driver::{self, Ended, disk_space, dispatch};
use crate::peer::Transport;

/// Runs the core until a signal arrives, and the client ports once the member is ready. Then stops them in order.
pub(super) async fn serve(
    config: &Config,
    core: Core,
    handle: Handle,
    ports: Ports,
    transport: &Transport,
    dialer: Connector,
    mut shutdown: impl Future<Output = Signal> + Unpin,
) -> Result<Option<Signal>, Failure> {
    let mut monitor = Monitor::new(handle.clone(), transport.clone(), config.member.clone(), config.checks);
    tokio::select! {
        checked = monitor.check_at_start() => checked.map_err(Fatal::from)?,
        signal = &mut shutdown => return Ok(Some(log_shutdown(signal))),
    }

    handle.set_peer_uptime(transport.peer_uptime());

    let (stop_core, stop_requested) = oneshot::channel::<()>();
    let core_task =
        tokio::task::spawn_local(run_core(config.clone(), core, transport.clone(), stop_requested));
    let mut core_ended = std::pin::pin!(end_of(core_task, tokio::task::spawn_local(monitor.run())));
    spawn_background_tasks(config, &handle, dialer);
    let failure = |error: io::Error| Failure::from(error.to_string());
    spawn_resizing(handle.clone(), config.budget).map_err(failure)?;

    // Clients are served only once the member is ready. Until then, only the monitoring ports respond.
    ports.monitor(&handle);
    ports.watch_for_stalls(&handle, transport).map_err(failure)?;
    let doctor = Doctor::start(Reporter::new(config, handle.clone(), ports.site(&handle)), transport.clone());
    let early_signal = tokio::select! {
        ended = &mut core_ended => return early_exit(ended?),
        _ready = handle.ready() => None,
        signal = &mut shutdown => Some(signal),
    };
    let ([mut clients, http], stop) =
        ports.serve_clients(config, handle, transport, doctor).map_err(failure)?;
    let signal = match early_signal {
        Some(signal) => signal,
        None => {
            log::info!("ready to serve client requests");
            systemd::ready();
            tokio::select! {
                ended = &mut core_ended => return early_exit(ended?),
                outcome = &mut clients => {
                    return Err(format!("the client port stopped unexpectedly: {outcome:?}").into());
                }
                signal = &mut shutdown => signal,
            }
        }
    };

    log_shutdown(signal);
    stop.send_replace(true);
    let mut served = Ok(());
    for port in [clients, http] {
        let ended = port.await.map_err(|panic| format!("a client port panicked: {panic}"))?;
        served = served.and(ended);
    }

    let _ = stop_core.send(());
    match core_ended.await? {
        Ended::Requested => served.map(|()| Some(signal)).map_err(failure),
        Ended::Removed => Ok(None),
    }
}

/// Runs the core and its backup until `stop` receives. Dropping the future stops them at once.
async fn run_core(
    config: Config,
    mut core: Core,
    transport: Transport,
    stop: oneshot::Receiver<()>,
) -> Result<Ended, Failure> {
    let has_own_thread = config.io_threads > 1;
    let run = move || async move {
        let (backup, handle) = (Backup::start(&config, &mut core)?, core.handle());
        let send = |outgoing| dispatch::to_peers(&transport, &handle, outgoing);
        let shutdown = async {
            // After a failure elsewhere the sender is dropped, and nothing more must be written.
            if stop.await.is_err() {
                pending().await
            }
            // The backup reads its last entries from the running core.
            if let Some(backup) = backup {
                handle.catch_up_with_followers().await;
                backup.stop().await;
            }
            transport.resign(&handle).await;
        };
        Ok(Box::pin(driver::run(core, send, shutdown)).await?)
    };
    if !has_own_thread {
        return run().await;
    }

    let (_alive, abandoned) = oneshot::channel::<()>();
    let until_abandoned = move || async move {
        tokio::select! {
            ended = run() => ended,
            _ = abandoned => Ok(Ended::Requested),
        }
    };
    let failed = |error: io::Error| format!("cannot start the core's thread: {error}");
    let ended = spawn_thread("core".to_owned(), until_abandoned).map_err(failed)?;
    ended.await.map_err(|_| "the core panicked".to_owned())?.map_err(failed)?
}

/// Starts the tasks that nothing waits for. They end with the runtime.
fn spawn_background_tasks(config: &Config, handle: &Handle, dialer: Connector) {
    if let Some(options) = &config.join {
        tokio::task::spawn_local(join::promote(config, options, dialer.clone(), handle.clone()));
    }
    tokio::task::spawn_local(join::warn_while_unreached(config, handle.clone()));
    tokio::task::spawn_local(corruption::run_checks(handle.clone(), dialer, config.checks));
    tokio::task::spawn_local(take_samples(handle.clone()));
    let dirs = config.member.wal_dir.iter().chain([&config.member.data_dir]).cloned().collect();
    tokio::task::spawn_local(disk_space::monitor(dirs));
    if config.defrag_threshold_bytes > 0 {
        let (handle, bytes) = (handle.clone(), config.defrag_threshold_bytes);
        tokio::task::spawn_local(async move { handle.defragment_if_it_frees(bytes).await });
    }
}

/// Records the member's load and size for the overview.
async fn take_samples(handle: Handle) {
    let mut ticks = interval(SAMPLE_INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        ticks.tick().await;
        take_sample(&handle, memory::resident().unwrap_or(0));
    }
}

/// Starts the thread that resizes the member. A task would queue behind the clients whose burst needs the memory, and
/// the thread that measures must not pause while the cache shrinks.
fn spawn_resizing(handle: Handle, budget: Budget) -> io::Result<()> {
    spawn_thread("resize".to_owned(), move || follow_memory_limit(handle, budget)).map(drop)
}

/// Resizes the member whenever its usable memory changes. That may have changed during the start, too.
async fn follow_memory_limit(handle: Handle, budget: Budget) {
    memory::add_store(handle.reader(), Box::new(move |memory| budget.sizes(memory).memory_budget));
    let mut memory = memory::changes();
    memory.mark_changed();
    while memory.changed().await.is_ok() {
        // The borrow must end first, since it blocks the next measurement.
        let usable = *memory.borrow_and_update();
        handle.resize(budget.sizes(usable));
    }
}

/// Waits until the core ends, or a comparison finds that this member must stop.
async fn end_of(
    core: JoinHandle<Result<Ended, Failure>>,
    comparisons: JoinHandle<Quarantine>,
) -> Result<Ended, Failure> {
    let outcome = tokio::select! {
        outcome = core => outcome,
        quarantine = comparisons => quarantine.map(|quarantine| Err(Fatal::from(quarantine).into())),
    };
    outcome.map_err(|panic| format!("the core panicked: {panic}"))?
}

/// The outcome of a core that ended before the server stopped it.
fn early_exit(ended: Ended) -> Result<Option<Signal>, Failure> {
    match ended {
        // The core has logged the removal.
        Ended::Removed => Ok(None),
        Ended::Requested => Err("the core stopped unexpectedly".to_owned().into()),
    }
}
