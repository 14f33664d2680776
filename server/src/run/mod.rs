//! Runs the process of a member from its arguments to its exit: configuration, data directory, ports, and an orderly
//! stop.
//!
//! Every error ends the process with one log line and exit status 1, or 2 if the command line cannot be parsed. The
//! ports are bound before the log and the store are created, so that a wrong address leaves no files behind.

use std::ffi::OsString;
use std::hash::{BuildHasher, RandomState};
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::ExitCode;
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use log::kv::Value;
use rustix::fd::OwnedFd;
use rustix::fs::{FlockOperation, Mode, OFlags};
use rustix::process::Signal;
use tokio::runtime;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::oneshot;
use tokio::task::LocalSet;
use trilith_disk::{Disk, RealDisk};
use trilith_member::apply::quota::Quota;
use trilith_member::auth::Options as AuthOptions;
use trilith_member::config::{Config as MemberConfig, Join, Peer};
use trilith_member::core::{Core, Handle};
use trilith_member::error::Fatal;
use trilith_member::log_value::List;
use trilith_member::url::Url;
use trilith_proto::ETCD_VERSION;
use trilith_wal::Wal;

use crate::config::discovery::Discovery;
use crate::config::{Config, Note, Refusal, Setting, help, suggest};
use crate::default_host::default_host;
use crate::discovery::{self, JoinError};
use crate::dispatch::carry_out;
use crate::driver::{self, Ended};
use crate::peer::{self, Remote, Transport};
use crate::ports::Ports;
use crate::rpc::Stop;
use crate::runtime::{Tokio, give_way};
use crate::tls::{self, Connector};
use crate::tracing::Exporter;
use crate::{auth, bootstrap, corruption, debug, disk_space, gateway, logging, memory, systemd};

/// How long the process waits for its threads at the end.
const END_MAX: Duration = Duration::from_secs(1);
/// Pause between attempts to lock a data directory that another process is using.
const LOCK_INTERVAL: Duration = Duration::from_millis(50);
/// Attempts after which the member logs etcd's line about a locked database: 10 seconds.
const LOCK_ATTEMPTS_QUIET: u32 = 200;

/// Settings that are arrays in the log line with the configuration.
const LISTS: [&str; 7] = [
    "advertise-client-urls",
    "cors",
    "host-whitelist",
    "initial-advertise-peer-urls",
    "listen-client-urls",
    "listen-metrics-urls",
    "listen-peer-urls",
];

/// How the process ends.
#[derive(Debug)]
pub enum End {
    /// The process exits with this status.
    Exit(ExitCode),
    /// The process ends itself with the signal that stopped it, so that supervisors and shells see the same as with
    /// etcd.
    Signal(Signal),
}

/// Runs the process. `args` does not include the program's name.
pub fn main(
    args: impl IntoIterator<Item = OsString>,
    env: impl IntoIterator<Item = (OsString, OsString)>,
) -> End {
    let outcome = run(args, env);
    log::logger().flush();
    match outcome {
        Ok(None) => End::Exit(ExitCode::SUCCESS),
        Ok(Some(signal)) => End::Signal(signal),
        Err(code) => End::Exit(code),
    }
}

/// Runs the process. Returns the signal that stopped it, if there was one. An error is the exit status of a failure.
fn run(
    args: impl IntoIterator<Item = OsString>,
    env: impl IntoIterator<Item = (OsString, OsString)>,
) -> Result<Option<Signal>, ExitCode> {
    let args: Vec<OsString> = args.into_iter().collect();
    let env: Vec<(OsString, OsString)> = env.into_iter().collect();
    if let Err(error) = set_failpoints(&env) {
        eprintln!("etcd: {error}");
        return Err(ExitCode::from(1));
    }
    match args.first().and_then(|arg| arg.to_str()) {
        Some("gateway") => return Err(gateway::main(&args[1..])),
        Some("grpc-proxy") => return grpc_proxy(&args[1..]),
        Some("help") => {
            help::show(&help::text());
            return Ok(None);
        }
        _ => {}
    }
    let config = match Config::read(args, env, default_host) {
        Ok(config) => config,
        Err(Refusal::Print(text)) => {
            help::show(&text);
            return Ok(None);
        }
        Err(Refusal::Usage(text)) => {
            eprint!("{text}");
            return Err(ExitCode::from(2));
        }
        Err(Refusal::Config(error)) => {
            return Err(refuse(&error));
        }
    };
    logging::init(&config.logging).map_err(|error| refuse(&error))?;
    announce(&config);
    match serve(config) {
        Ok(signal) => {
            log::info!("closed etcd server");
            Ok(signal)
        }
        Err(error) => {
            log::error!(error; "etcd stopped because of an error");
            Err(ExitCode::from(1))
        }
    }
}

/// Logs an error in the configuration.
fn refuse(error: &str) -> ExitCode {
    // The default options only fail if a logger is installed already, which then logs the error.
    let _ = logging::init(&logging::Options::default());
    log::error!(error; "failed to verify flags");
    ExitCode::from(1)
}

/// Runs `etcd grpc-proxy`, which only has a help text.
fn grpc_proxy(args: &[OsString]) -> Result<Option<Signal>, ExitCode> {
    if args.is_empty() || args.iter().any(|arg| arg == "-h" || arg == "--help") {
        help::show(help::GRPC_PROXY);
        return Ok(None);
    }
    eprintln!("etcd grpc-proxy is not in this version of Trilith: see 'etcd grpc-proxy --help'");
    Err(ExitCode::from(1))
}

/// Sets the failpoints that the environment asks for, in builds that have failpoints.
fn set_failpoints(env: &[(OsString, OsString)]) -> Result<(), String> {
    let of = |name: &str| env.iter().find(|(other, _)| other == name).and_then(|(_, value)| value.to_str());
    trilith_failpoint::start(of("GOFAIL_HTTP"), of("GOFAIL_FAILPOINTS"))
}

/// Logs the remarks about the configuration, and then the configuration itself.
fn announce(config: &Config) {
    for note in &config.notes {
        match note {
            Note::UsedVariable { name, value } => {
                log::info!("variable-name" = name.as_str(), "variable-value" = value.as_str();
                    "recognized and used environment variable");
            }
            Note::UnknownVariable { name, value } => {
                let variable = format!("{name}={value}");
                match suggest::after_variable(name) {
                    Some(hint) => {
                        log::warn!("environment-variable" = variable.as_str(), hint = hint.as_str();
                        "unrecognized environment variable")
                    }
                    None => log::warn!("environment-variable" = variable.as_str();
                        "unrecognized environment variable"),
                }
            }
            Note::Ignored { name } => log::warn!(flag = name; "this flag is ignored"),
            Note::NoEffect { name, reason } => {
                log::info!(flag = name, reason = reason; "this flag has no effect in Trilith");
            }
            Note::Raised { name, to } => log::info!("{name} increased to minimum value: {to}"),
            Note::DefaultHost { flag, host } => {
                log::info!(flag, host = host.as_str(); "detected default host for advertise");
            }
            Note::NoDefaultHost { flag, error } => {
                log::info!(flag, error = error.as_str(); "failed to detect default host");
            }
            Note::LoadedFile { path } => log::info!(path = path.as_str();
                "loaded server configuration, other configuration command line flags and environment variables will \
                 be ignored if provided"),
            Note::InFile { line, text } => log::warn!(line; "configuration file: {text}"),
        }
    }
    let cpus = std::thread::available_parallelism().map_or(1, |cores| cores.get());
    let lists: Vec<Vec<String>> = config.effective.iter().map(|setting| items(&setting.text)).collect();
    let lists: Vec<List<'_>> = lists.iter().map(|items| List(items)).collect();
    let mut settings: Vec<(&str, Value<'_>)> = vec![
        ("etcd-version", ETCD_VERSION.into()),
        ("trilith-version", env!("CARGO_PKG_VERSION").into()),
        ("go-os", std::env::consts::OS.into()),
        ("go-arch", std::env::consts::ARCH.into()),
        ("max-cpu-available", cpus.into()),
    ];
    // The key `logger` has another meaning in log lines: the part of the program that logs.
    let shown = config.effective.iter().zip(&lists).filter(|(one, _)| one.name != "logger");
    settings.extend(shown.map(|(one, list)| setting(one, list)));
    log::logger().log(
        &log::Record::builder()
            .level(log::Level::Info)
            .target(module_path!())
            .file(Some(file!()))
            .line(Some(line!()))
            .args(format_args!("starting an etcd server"))
            .key_values(&settings)
            .build(),
    );
}

fn items(text: &str) -> Vec<String> {
    text.split(',').filter(|item| !item.is_empty()).map(str::to_owned).collect()
}

/// Converts a setting to a log value of the type that it has in etcd's line.
fn setting<'a>(setting: &'a Setting, list: &'a List<'a>) -> (&'a str, Value<'a>) {
    let text = setting.text.as_str();
    let plain = match (text, text.parse::<i64>()) {
        _ if LISTS.contains(&setting.name) => Some(Value::from_display(list)),
        _ if setting.quoted => None,
        ("true", _) => Some(Value::from(true)),
        ("false", _) => Some(Value::from(false)),
        (_, Ok(number)) => Some(Value::from(number)),
        _ => None,
    };
    (setting.name, plain.unwrap_or_else(|| Value::from(text)))
}

/// Starts the member, serves until a signal arrives, and stops in order. Returns the signal, or None if the member has
/// been removed from its cluster.
fn serve(mut config: Config) -> Result<Option<Signal>, String> {
    let disk: Arc<dyn Disk> = Arc::new(RealDisk);
    let auth = auth::open(&config.auth_token, config.auth_token_ttl, config.bcrypt_cost)?;
    let first_start = !Wal::exists(disk.as_ref(), &config.wal_folder());
    if first_start {
        look_up_members(&mut config)?;
        config.verify_bootstrap()?;
    } else if matches!(config.discovery, Discovery::Service(_)) {
        let dir = config.wal_folder().display().to_string();
        log::warn!("wal-dir" = dir.as_str();
            "discovery token is ignored since cluster already initialized; valid logs are found");
    }
    make_dir(&config.data_dir)?;
    if let Some(dir) = &config.wal_dir {
        make_dir(dir)?;
    }
    let runtime = runtime::Builder::new_current_thread()
        .enable_all()
        .on_thread_start(give_way)
        .build()
        .map_err(|error| format!("failed to start the runtime: {error}"))?;
    let outcome = LocalSet::new().block_on(&runtime, member(config, auth, disk));
    // The remaining threads only read or look up names. All writes are complete.
    runtime.shutdown_timeout(END_MAX);
    outcome
}

/// Looks up the initial cluster in DNS, if --discovery-srv asks for that.
fn look_up_members(config: &mut Config) -> Result<(), String> {
    let srv = match &config.discovery {
        Discovery::Srv(srv) => srv,
        Discovery::Service(_) if config.initial_cluster_existing => {
            return Err("discovery URL should not be set when joining existing initial cluster".to_owned());
        }
        Discovery::Service(_) | Discovery::Off => return Ok(()),
    };
    let resolver = trilith_dns::Resolver::system();
    let found = discovery::cluster_of_srv(&resolver, srv, &config.name, &config.advertise_peer_urls);
    config.initial_cluster = found.map_err(|error| error.to_string())?;
    Ok(())
}

/// Finds the initial cluster through the discovery service, if there is one.
async fn join_members(config: &mut Config) -> Result<(), String> {
    let Discovery::Service(service) = &config.discovery else { return Ok(()) };
    let found = discovery::join(service, &config.name, &config.advertise_peer_urls).await;
    if let Err(error) = &found {
        let (token, refused) = (service.token.as_str(), matches!(error, JoinError::Refused(_)));
        let error = error.to_string();
        if !refused {
            log::warn!("discovery-token" = token, error = error.as_str();
                "failed to bootstrap; discovery token was already used");
            log::warn!("do not reuse discovery token; generate a new one to bootstrap a cluster");
        }
    }
    config.initial_cluster = found.map_err(|error| error.to_string())?;
    config.verify_bootstrap()
}

async fn member(
    mut config: Config,
    auth: AuthOptions,
    disk: Arc<dyn Disk>,
) -> Result<Option<Signal>, String> {
    let mut signalled = std::pin::pin!(signalled()?);
    let tls = tls::Ports::open(&config)?;
    let ports = Ports::bind(&config, &tls).map_err(|error| error.to_string())?;
    let reuse_port = config.system.reuse_port;
    let listener = peer::Listener::bind(&config.listen_peer_urls, tls.peer.as_ref(), reuse_port);
    let listener = listener.map_err(|error| error.to_string())?;
    // The ports are bound before the directory is locked. So a second process that was started by mistake fails
    // because its addresses are in use, instead of waiting for the lock.
    let _lock = tokio::select! {
        lock = lock(&config.data_dir) => lock?,
        signal = &mut signalled => return Ok(Some(shut_down(signal))),
    };
    // Another process may have created the log while this one waited for the lock.
    let first_start = !Wal::exists(disk.as_ref(), &config.wal_folder());
    log::info!(
        name = config.name.as_str(),
        "data-dir" = config.data_dir.display().to_string().as_str(),
        "wal-dir" = config.wal_folder().display().to_string().as_str(),
        "first-start" = first_start;
        "opening the data directory"
    );
    let asked = tokio::select! {
        asked = ask_others(&mut config, &tls.dialer, first_start) => asked?,
        signal = &mut signalled => return Ok(Some(shut_down(signal))),
    };
    let (join, remotes) = asked.unzip();
    let core_config = MemberConfig { join, auth, ..core_config(&config, Arc::clone(&disk)) };
    let snap_dir = core_config.snap_dir();
    let (core, handle) = Core::open(core_config).map_err(|error| error.to_string())?;
    let facts = handle.facts();
    log::info!(
        "member-id" = format!("{:x}", facts.member_id).as_str(),
        "cluster-id" = format!("{:x}", facts.cluster_id).as_str(),
        "applied-index" = facts.applied;
        "opened the data directory"
    );
    if !first_start && config.initial_corrupt_check {
        tokio::select! {
            checked = corruption::check_at_start(&handle, &tls.dialer) => checked?,
            signal = &mut signalled => return Ok(Some(shut_down(signal))),
        }
    }
    let options = peer::Options {
        member_id: facts.member_id,
        cluster_id: facts.cluster_id,
        advertise_urls: texts(&config.advertise_peer_urls),
        election: config.election_timeout,
        read_timeout: config.system.peer_read_timeout,
        write_timeout: config.system.peer_write_timeout,
        snap_dir,
        disk,
        dialer: tls.dialer.clone(),
        metrics: Arc::clone(handle.metrics()),
    };
    if config.pprof {
        debug::enable();
    }
    let exporter = config.tracing.take().map(Exporter::start);
    let transport = Transport::start(options, listener, handle.clone());
    transport.add_remotes(remotes.unwrap_or_default());
    let outcome = with_peers(&config, core, handle, ports, &transport, tls.dialer, signalled).await;
    transport.stop().await;
    if let Some(exporter) = exporter {
        exporter.stop().await;
    }
    outcome
}

/// Checks a first start with the other members. Returns this member's ids and the others if it joins a running
/// cluster.
async fn ask_others(
    config: &mut Config,
    dialer: &Connector,
    first_start: bool,
) -> Result<Option<(Join, Vec<Remote>)>, String> {
    if first_start {
        join_members(config).await?;
    }
    match (first_start, config.initial_cluster_existing) {
        (false, _) => Ok(None),
        (true, true) => bootstrap::join(config, dialer).await.map(Some),
        (true, false) => bootstrap::check_new(config, dialer).await.map(|()| None),
    }
}

/// Returns a future that waits for SIGTERM or SIGINT.
fn signalled() -> Result<impl Future<Output = Signal>, String> {
    let listen = |kind| signal(kind).map_err(|error| format!("failed to listen for signals: {error}"));
    let (mut terminate, mut interrupt) = (listen(SignalKind::terminate())?, listen(SignalKind::interrupt())?);
    Ok(async move {
        tokio::select! {
            _ = terminate.recv() => Signal::TERM,
            _ = interrupt.recv() => Signal::INT,
        }
    })
}

/// Logs the signal that stops the member, with its name in Go.
fn shut_down(signal: Signal) -> Signal {
    let name = if signal == Signal::INT { "interrupt" } else { "terminated" };
    log::info!(signal = name; "received signal; shutting down");
    signal
}

fn core_outcome(
    outcome: Result<Result<Ended, Fatal>, tokio::task::JoinError>,
) -> Result<Option<Signal>, String> {
    match outcome {
        // The core has logged the removal.
        Ok(Ok(Ended::Removed)) => Ok(None),
        Ok(Ok(Ended::Asked)) => Err("the core ended by itself".to_owned()),
        Ok(Err(fatal)) => Err(fatal.to_string()),
        Err(panic) => Err(format!("the core panicked: {panic}")),
    }
}

/// Runs the core until a signal arrives, and the client ports once the member is ready. Then stops them in order.
async fn with_peers(
    config: &Config,
    core: Core,
    handle: Handle,
    mut ports: Ports,
    transport: &Transport,
    dialer: Connector,
    mut signalled: impl Future<Output = Signal> + Unpin,
) -> Result<Option<Signal>, String> {
    let contact = transport.clone();
    handle.set_contact(move |id| contact.active_since(id));
    let (end_core, core_ends) = oneshot::channel::<()>();
    let outlet = {
        let (transport, handle) = (transport.clone(), handle.clone());
        move |outgoing| carry_out(&transport, &handle, outgoing)
    };
    let running = driver::run(core, outlet, async {
        // A dropped sender also asks the core to stop.
        let _ = core_ends.await;
    });
    let mut core_task = tokio::task::spawn_local(running);
    tokio::task::spawn_local(corruption::watch(handle.clone(), dialer, config.checks));
    let folders = config.wal_dir.iter().chain([&config.data_dir]).cloned().collect();
    tokio::task::spawn_local(disk_space::watch(folders));
    if config.upkeep.defragment_to_free > 0 {
        let (handle, bytes) = (handle.clone(), config.upkeep.defragment_to_free);
        tokio::task::spawn_local(async move { handle.defragment_if_it_frees(bytes).await });
    }
    let (stop, stopped) = Stop::new();
    let text = |error: io::Error| error.to_string();
    let monitoring = ports.serve_monitoring(config, &handle, &stopped).map_err(text)?;
    let why = tokio::select! {
        outcome = &mut core_task => return core_outcome(outcome),
        _ready = handle.ready() => None,
        signal = &mut signalled => Some(signal),
    };
    let [mut clients, http] = ports.serve_clients(config, handle, transport, &stopped).map_err(text)?;
    let why = match why {
        Some(signal) => signal,
        None => {
            log::info!("ready to serve client requests");
            systemd::ready();
            tokio::select! {
                outcome = &mut core_task => return core_outcome(outcome),
                outcome = &mut clients => {
                    return Err(format!("the client port ended by itself: {outcome:?}"));
                }
                signal = &mut signalled => signal,
            }
        }
    };
    let signal = shut_down(why);
    stop.send_replace(true);
    let mut served = Ok(());
    for port in [Some(clients), Some(http), monitoring].into_iter().flatten() {
        let ended = port.await.map_err(|panic| format!("a port for clients panicked: {panic}"))?;
        served = served.and(ended);
    }
    drop(end_core);
    match core_task.await {
        Ok(Ok(Ended::Asked)) => served.map(|()| Some(signal)).map_err(text),
        other => core_outcome(other),
    }
}

fn texts(urls: &[Url]) -> Vec<String> {
    urls.iter().map(ToString::to_string).collect()
}

fn core_config(config: &Config, disk: Arc<dyn Disk>) -> MemberConfig {
    let members = config.initial_cluster.iter();
    MemberConfig {
        spares_disk: true,
        wal_dir: config.wal_dir.clone(),
        wal_io: config.wal_io,
        compress_values: config.compress_values,
        fsync: config.fsync,
        lock_memory: config.system.lock_memory,
        max_wals: config.max_wals,
        name: config.name.clone(),
        client_urls: texts(&config.advertise_client_urls),
        initial_cluster: members
            .map(|(name, urls)| Peer { name: name.clone(), peer_urls: texts(urls) })
            .collect(),
        initial_cluster_token: config.initial_cluster_token.clone(),
        existing: config.initial_cluster_existing,
        force_new_cluster: config.force_new_cluster,
        snapshot_count: config.snapshot_count,
        catchup_entries: config.catchup_entries,
        heartbeat: config.heartbeat_interval,
        election: config.election_timeout,
        pre_vote: config.pre_vote,
        fast_first_election: config.system.fast_first_election,
        downgrade_check_interval: config.system.downgrade_check_interval,
        max_learners: config.max_learners,
        strict_reconfig_check: config.strict_reconfig_check,
        max_request_bytes: config.max_request_bytes,
        max_txn_ops: config.max_txn_ops,
        slow_apply: config.warning_apply_duration,
        quota: Quota::new(config.quota_backend_bytes),
        retention: config.retention,
        compaction_batch: config.upkeep.compaction_batch,
        compaction_pause: config.upkeep.compaction_pause,
        lease_checkpoints: config.lease_checkpoints,
        lease_checkpoint_persist: config.lease_checkpoint_persist,
        memory_budget: config.memory_budget.unwrap_or_else(|| memory::default_budget() as usize),
        seed: RandomState::new().hash_one(std::process::id()),
        unix_ms: SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_millis() as u64),
        ..MemberConfig::new(config.data_dir.clone(), disk, &Tokio)
    }
}

/// Creates a directory with mode 0700. Warns if it exists and other users can access it.
fn make_dir(dir: &Path) -> Result<(), String> {
    let failed = |error: io::Error| format!("cannot use directory {}: {error}", dir.display());
    match std::fs::metadata(dir) {
        Ok(found) if !found.is_dir() => Err(failed(io::ErrorKind::NotADirectory.into())),
        Ok(found) => {
            let mode = found.permissions().mode() & 0o777;
            if mode & 0o077 != 0 {
                let (path, mode) = (dir.display().to_string(), format!("{mode:o}"));
                log::warn!(path = path.as_str(), mode = mode.as_str();
                    "data directory is accessible to other users: mode 700 is recommended");
            }
            Ok(())
        }
        Err(error) if error.kind() == io::ErrorKind::NotFound => RealDisk.create_dir_all(dir).map_err(failed),
        Err(error) => Err(failed(error)),
    }
}

/// Locks the data directory, so that only one process uses it. Waits while another process has the lock. The lock is
/// released when the returned file descriptor is closed.
async fn lock(dir: &Path) -> Result<OwnedFd, String> {
    let open = rustix::fs::open(dir, OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC, Mode::empty());
    let fd = open.map_err(|error| format!("cannot open data directory {}: {error}", dir.display()))?;
    for attempt in 0u32.. {
        match rustix::fs::flock(&fd, FlockOperation::NonBlockingLockExclusive) {
            Ok(()) => break,
            Err(rustix::io::Errno::WOULDBLOCK) => {}
            Err(error) => return Err(format!("cannot lock data directory {}: {error}", dir.display())),
        }
        let path = dir.display().to_string();
        match attempt {
            0 => log::warn!(path = path.as_str();
                "the data directory is in use by another process; this member starts when that process has ended"),
            LOCK_ATTEMPTS_QUIET => log::info!(path = path.as_str(), took = "10s";
                "db file is flocked by another process, or taking too long"),
            _ => {}
        }
        tokio::time::sleep(LOCK_INTERVAL).await;
    }
    Ok(fd)
}
