//! Starts a member: binds the ports, locks the data directory, finds the cluster, and opens core and transport.
//!
//! The ports are bound before the log and the store are created, so that a wrong address leaves no files behind.

use std::sync::Arc;
use std::time::Duration;

use rustix::process::Signal;
use tokio::task::LocalSet;
use trilith_member::core::Handle;
use trilith_member::decision::{self, Case};
use trilith_member::error::Fatal;
use trilith_member::incarnation::Incarnation;
use trilith_net::grpc::tracing::Exporter;
use trilith_net::tls::Connector;
use trilith_process::profiles;
use trilith_process::runtime::{disable_io_uring, single_threaded};
use trilith_process::signals::{log_shutdown, shutdown_signal};
use trilith_wal::IoChoice;

use super::failure::Failure;
use super::pinned_disk::PinnedDisk;
use super::ports::Ports;
use super::serve::serve;
use super::startup::{self, Started, to_strings};
use super::{cluster, data_dir, tls};
use crate::api::Phase;
use crate::config::Config;
use crate::config::discovery::Discovery;
use crate::peer::{self, Transport};
use crate::{auth, corruption};

/// How long the process waits for its threads at the end.
const THREAD_SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(1);

/// Starts the member, serves until a signal arrives, and stops in order. Returns the signal, or None if the member has
/// been removed from its cluster.
pub(super) fn run_member(mut config: Config) -> Result<Option<Signal>, Failure> {
    config.member.auth = auth::open(&config.auth_token, config.auth_token_ttl, config.bcrypt_cost)?;
    if is_first_start(&config) {
        cluster::prepare_first_start(&mut config)?;
    } else if matches!(config.discovery, Discovery::Service(_) | Discovery::Directory(_)) {
        let dir = config.wal_dir().display().to_string();
        log::warn!("wal-dir" = dir.as_str();
            "discovery token is ignored since cluster already initialized; valid logs are found");
    }

    data_dir::create(&config.member.data_dir)?;
    if let Some(dir) = &config.member.wal_dir {
        data_dir::create(dir)?;
    }

    if config.member.wal_io == IoChoice::Sync {
        disable_io_uring();
    }
    let runtime = single_threaded().map_err(|error| format!("failed to start the runtime: {error}"))?;
    let outcome = LocalSet::new().block_on(&runtime, bind_and_serve(config));
    // The remaining threads only read or look up names. All writes are complete.
    runtime.shutdown_timeout(THREAD_SHUTDOWN_TIMEOUT);
    outcome
}

async fn bind_and_serve(config: Config) -> Result<Option<Signal>, Failure> {
    let shutdown = std::pin::pin!(shutdown_signal()?);
    let tls = tls::Ports::open(&config)?;
    let (ports, monitoring) = Ports::bind(&config, &tls).map_err(|error| error.to_string())?;
    let outcome = Box::pin(open_and_serve(config, tls, ports, shutdown)).await;

    // Also after a failure, so that the monitoring ports remove their unix sockets.
    let monitored = monitoring.await.map_err(|panic| format!("a monitoring port panicked: {panic}"));
    let signal = outcome?;
    monitored?.map_err(|error| error.to_string())?;
    Ok(signal)
}

async fn open_and_serve(
    mut config: Config,
    tls: tls::Ports,
    ports: Ports,
    mut shutdown: impl Future<Output = Signal> + Unpin,
) -> Result<Option<Signal>, Failure> {
    let reuse_port = config.system.reuse_port;
    let listener = peer::Listener::bind(&config.listen_peer_urls, tls.peer.as_ref(), reuse_port);
    let listener = listener.map_err(|error| error.to_string())?;

    // The ports are bound before the directory is locked. So a second process that was started by mistake fails
    // because its addresses are in use, instead of waiting for the lock.
    let lock = tokio::select! {
        lock = data_dir::lock(&config.member.data_dir) => lock?,
        signal = &mut shutdown => return Ok(Some(log_shutdown(signal))),
    };
    // The store stays open until the process ends. A successor that got the directory earlier would fail on its lock.
    std::mem::forget(lock);
    let disk = Arc::new(PinnedDisk::default());
    disk.pin_directories(&config.member);
    config.member.disk = disk.clone();

    // Another process may have created the log while this one waited for the lock.
    let first_start = is_first_start(&config);
    log_opening(&config, first_start);

    let Started { mut core, handle, case, remotes } = tokio::select! {
        biased;
        started = Box::pin(startup::open(&mut config, &tls.dialer, &listener, &ports)) => started?,
        error = disk.lost() => return Err(error.to_string().into()),
        signal = &mut shutdown => return Ok(Some(log_shutdown(signal))),
    };
    if !config.has_fast_quorum() {
        core.disable_fast_quorum();
    }
    disk.pin_files(&config.member);
    let incarnation = Incarnation::open(&config.member, &handle, case == Case::FirstStart);
    log_opened(&handle, &incarnation);

    ports.set_phase(Phase::Comparing);
    if !first_start && config.initial_corrupt_check {
        tokio::select! {
            checked = corruption::check_at_start(&handle, &tls.dialer) => checked?,
            signal = &mut shutdown => return Ok(Some(log_shutdown(signal))),
        }
    }

    if config.pprof {
        profiles::enable();
    }
    let exporter = config.tracing.take().map(Exporter::start);

    let options = peer_options(&config, &handle, &tls.dialer);
    let transport =
        Transport::start_with_incarnation(options, listener, handle.clone(), Some(incarnation.clone()));
    transport.add_remotes(remotes);
    let outcome = tokio::select! {
        outcome = Box::pin(serve(&config, core, handle, ports, &transport, tls.dialer, shutdown)) => Some(outcome),
        error = disk.lost() => Some(Err(error.to_string().into())),
        () = superseded(&incarnation) => None,
    };

    transport.stop().await;
    let outcome = outcome.unwrap_or_else(|| Err(Fatal::from(incarnation.give_way()).into()));
    if let Some(exporter) = exporter {
        exporter.stop().await;
    }
    outcome
}

/// Completes if this member has founded a cluster in the place of one that has data.
async fn superseded(incarnation: &Arc<Incarnation>) {
    tokio::select! {
        () = incarnation.check_founding() => incarnation.superseded().await,
        () = incarnation.superseded() => {}
    }
}

fn log_opening(config: &Config, first_start: bool) {
    log::info!(
        name = config.member.name.as_str(),
        "data-dir" = config.member.data_dir.display().to_string().as_str(),
        "wal-dir" = config.wal_dir().display().to_string().as_str(),
        "first-start" = first_start;
        "opening the data directory"
    );
}

fn log_opened(handle: &Handle, incarnation: &Incarnation) {
    let status = handle.status();
    log::info!(
        "member-id" = format!("{:x}", status.member_id).as_str(),
        "cluster-id" = format!("{:x}", status.cluster_id).as_str(),
        "applied-index" = status.applied,
        incarnation:% = incarnation.greeting();
        "opened the data directory"
    );
}

fn peer_options(config: &Config, handle: &Handle, dialer: &Connector) -> peer::Options {
    let status = handle.status();
    peer::Options {
        member_id: status.member_id,
        cluster_id: status.cluster_id,
        advertise_urls: to_strings(&config.advertise_peer_urls),
        election: config.member.election,
        read_timeout: config.system.peer_read_timeout.max(config.member.election),
        write_timeout: config.system.peer_write_timeout.max(config.member.election),
        snap_dir: config.member.snap_dir(),
        disk: Arc::clone(&config.member.disk),
        dialer: dialer.clone(),
        metrics: Arc::clone(handle.metrics()),
    }
}

pub(super) fn is_first_start(config: &Config) -> bool {
    !decision::has_files(&config.member)
}
