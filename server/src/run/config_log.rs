//! Logs the configuration at startup, in the form that etcd uses.

use log::kv::Value;
use trilith_proto::ETCD_VERSION;
use trilith_telemetry::log_value::List;

use crate::config::{Config, Note, Setting, go_arch, suggest};
use crate::release::{BACKUP_FORMAT, GIT_SHA, LOG_FORMAT, RELEASE, STORE_FORMAT};

/// Settings that only a first start uses. Later starts log them as empty strings, like etcd.
const FIRST_START_ONLY: [&str; 2] = ["initial-cluster", "initial-cluster-token"];

/// Logs the build and its configuration as the first line, and then the remarks about the configuration.
pub(super) fn log_config(config: &Config, is_first_start: bool) {
    log_settings(config, is_first_start);
    for note in &config.notes {
        match note {
            Note::UsedVariable { name, value } => {
                log::info!("variable-name" = name.as_str(), "variable-value" = value.as_str();
                    "recognized and used environment variable");
            }
            Note::UnknownVariable { name } => {
                let variable = format!("{name}=***");
                match suggest::for_variable(name) {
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
            Note::BudgetAboveLimit { budget, limit } => {
                log::warn!("budget-bytes" = budget, "limit-bytes" = limit;
                    "--trilith-memory-budget exceeds the memory limit, so the process may be killed; \
                     set it to at most half of the limit");
            }
            Note::DefaultHost { flag, host } => {
                log::info!(flag, host = host.as_str(); "detected default host for advertise");
            }
            Note::NoDefaultHost { flag, error } => {
                log::info!(flag, error = error.as_str(); "failed to detect default host");
            }
            Note::LoadedFile { path } => log::info!(path = path.as_str();
                "loaded server configuration, other configuration command line flags and environment variables will \
                 be ignored if provided"),
            Note::Warning(text) => log::warn!("{text}"),
            Note::InFile { line, text } => log::warn!(line; "configuration file: {text}"),
        }
    }
}

fn log_settings(config: &Config, is_first_start: bool) {
    let cpus = std::thread::available_parallelism().map_or(1, |cores| cores.get());
    let mut settings: Vec<(&str, Value<'_>)> = vec![
        ("etcd-version", ETCD_VERSION.into()),
        ("trilith-version", RELEASE.into()),
        ("git-sha", GIT_SHA.into()),
        ("store-format", STORE_FORMAT.into()),
        // "log-format" is the flag of that name.
        ("wal-format", LOG_FORMAT.into()),
        ("backup-format", BACKUP_FORMAT.into()),
        ("go-version", "none".into()),
        ("go-os", std::env::consts::OS.into()),
        ("go-arch", go_arch().into()),
        ("max-cpu-set", cpus.into()),
        ("max-cpu-available", cpus.into()),
        ("member-initialized", (!is_first_start).into()),
    ];

    // A log value only borrows its list.
    let lists = config.effective.iter().map(|(_, setting)| match setting {
        Setting::List(items) => List(items),
        _ => List(&[]),
    });
    let lists: Vec<List<'_>> = lists.collect();
    for ((name, setting), list) in config.effective.iter().zip(&lists) {
        let value = match setting {
            _ if !is_first_start && FIRST_START_ONLY.contains(name) => Value::from(""),
            Setting::Bool(value) => Value::from(*value),
            Setting::Number(number) => Value::from(*number),
            Setting::Text(text) => Value::from(text.as_str()),
            Setting::List(_) => Value::from_display(list),
        };
        settings.push((name, value));
    }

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
