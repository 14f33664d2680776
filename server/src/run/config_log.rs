//! Logs the configuration at startup, in the form that etcd uses.

use log::kv::Value;
use trilith_member::log_value::List;
use trilith_proto::ETCD_VERSION;

use crate::config::{Config, Note, Setting, suggest};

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

/// Logs the remarks about the configuration, and then the configuration itself.
pub(super) fn log_config(config: &Config) {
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
