//! Runs the process from its arguments to its exit: picks the subcommand, reads the configuration, runs the member.
//!
//! Every error ends the process with one log line and exit status 1, or 2 if the command line cannot be parsed.

mod cluster;
mod cluster_version;
mod config_log;
mod data_dir;
mod default_host;
mod failure;
mod join;
mod pinned_disk;
mod ports;
mod proxy;
mod retry;
mod serve;
mod stall;
mod start;
mod startup;
pub(crate) mod tls;
mod v2_history;
mod v2_ttl;

use std::ffi::OsString;
use std::process::ExitCode;
use std::sync::Arc;

use rustix::process::Signal;
use trilith_gocompat::help::show;
use trilith_process::logging;
use trilith_rpc::activity::Activity;

use self::default_host::default_host;
use self::failure::Failure;
use crate::config::{Config, EarlyExit, help};

/// How the process ends.
#[derive(Debug)]
pub enum End {
    /// The process exits with this status.
    Exit(ExitCode),
    /// The process ends itself with the signal that stopped it, so that supervisors and shells see the same as with
    /// etcd.
    Signal(Signal),
    /// The process executes its program again, with the same id and arguments. A repair needs the data directory to
    /// itself, and only this ends every thread and reader that may still use it.
    Restart,
}

/// Runs the process. `args` does not include the program's name.
pub fn main(
    args: impl IntoIterator<Item = OsString>,
    env: impl IntoIterator<Item = (OsString, OsString)>,
) -> End {
    trilith_process::open_files::raise_limit();
    let outcome = run(args, env);
    log::logger().flush();
    outcome.unwrap_or_else(End::Exit)
}

/// Runs the process. An error is the exit status of a failure.
fn run(
    args: impl IntoIterator<Item = OsString>,
    env: impl IntoIterator<Item = (OsString, OsString)>,
) -> Result<End, ExitCode> {
    let args: Vec<OsString> = args.into_iter().collect();
    let env: Vec<(OsString, OsString)> = env.into_iter().collect();
    if let Err(error) = set_failpoints(&env) {
        eprintln!("etcd: {error}");
        return Err(ExitCode::from(1));
    }

    match args.first().and_then(|arg| arg.to_str()) {
        Some("gateway") => return Err(trilith_proxy::tcp::main(&args[1..])),
        Some("grpc-proxy") => return trilith_proxy::grpc::main(&args[1..]).map(End::Signal),
        Some("help") => {
            show(&help::text());
            return Ok(End::Exit(ExitCode::SUCCESS));
        }
        _ => {}
    }

    let mut config = match Config::read(args, env, default_host) {
        Ok(config) => config,
        Err(EarlyExit::Print(text)) => {
            show(&text);
            return Ok(End::Exit(ExitCode::SUCCESS));
        }
        Err(EarlyExit::Usage(text)) => {
            eprint!("{text}");
            return Err(ExitCode::from(2));
        }
        Err(EarlyExit::Config(error)) => {
            return Err(config_error(&error));
        }
    };

    logging::init(&config.logging).map_err(|error| config_error(&error))?;
    config_log::log_config(&config, start::is_first_start(&config));

    let audit =
        config.audit.as_ref().map(logging::start_audit).transpose().map_err(|error| config_error(&error))?;
    let slow_threshold = config.member.slow_apply.min(config.warning_unary_request_duration);
    config.member.activity = Arc::new(Activity::new(slow_threshold, audit.clone()));

    let outcome = run_member_or_proxy(config);
    if let Some(audit) = audit {
        audit.flush(logging::FLUSH_TIMEOUT);
    }
    match outcome {
        Ok(signal) => {
            log::info!("closed etcd server");
            Ok(signal.map_or(End::Exit(ExitCode::SUCCESS), End::Signal))
        }
        Err(Failure { message: error, needs_restart: true, .. }) => {
            log::warn!(error; "restarting to repair the data directory");
            Ok(End::Restart)
        }
        Err(Failure { message: error, is_removed: true, .. }) => {
            log::error!("{error}");
            Ok(End::Exit(ExitCode::SUCCESS))
        }
        Err(Failure { message: error, .. }) => {
            log::error!(target: logging::FATAL, error; "etcd stopped because of an error");
            Err(ExitCode::from(1))
        }
    }
}

/// Runs a member. As in etcd, only a process without a member's data can be a proxy of the v2 API instead.
fn run_member_or_proxy(config: Config) -> Result<Option<Signal>, Failure> {
    let may_be_proxy = start::is_first_start(&config) && config.join.is_none();
    if may_be_proxy && (config.v2.is_proxy || proxy::has_run_before(&config)) {
        return Ok(Some(proxy::run(&config)?));
    }
    if config.v2.is_proxy {
        log::warn!("--proxy has no effect, because the data directory or --trilith-join makes this a member");
    }

    match start::run_member(config.clone()) {
        Err(Failure { message: error, needs_proxy: true, .. }) => {
            log::warn!(error; "discovery cluster is full, falling back to proxy");
            Ok(Some(proxy::run(&config)?))
        }
        outcome => outcome,
    }
}

/// Logs an error in the configuration.
fn config_error(error: &str) -> ExitCode {
    // The default options only fail if a logger is installed already, which then logs the error.
    let _ = logging::init(&logging::Options::default());
    log::error!(target: logging::FATAL, error; "failed to verify flags");
    ExitCode::from(1)
}

/// Sets the failpoints that the environment asks for, in builds that have failpoints.
fn set_failpoints(env: &[(OsString, OsString)]) -> Result<(), String> {
    let var = |name: &str| env.iter().find(|(other, _)| other == name).and_then(|(_, value)| value.to_str());
    trilith_failpoint::start(var("GOFAIL_HTTP"), var("GOFAIL_FAILPOINTS"))
}
