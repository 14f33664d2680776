//! Lists the values in effect, under the names that they have in etcd's log line `starting an etcd server`.

use std::time::Duration;

use trilith_gocompat::format_duration;
use trilith_member::config::Retention;
use trilith_rpc::url::{self, Url};

use super::Config;
use super::discovery::Discovery;
use super::flags::{Flags, SECRET_FLAG};
use super::table::{Kind, ROWS, Row, Support, Type};

/// A value in effect, with the type that it has in the log.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Setting {
    /// A JSON boolean.
    Bool(bool),
    /// A JSON number.
    Number(i128),
    /// A JSON string.
    Text(String),
    /// A JSON array of strings.
    List(Vec<String>),
}

impl Config {
    /// --trilith-leader-priority.
    pub(crate) fn leader_priority(&self) -> u32 {
        match self.effective.iter().find(|(name, _)| *name == "trilith-leader-priority") {
            Some((_, Setting::Number(priority))) => u32::try_from(*priority).unwrap_or(u32::MAX),
            _ => 0,
        }
    }

    /// --trilith-fast-quorum.
    pub(crate) fn has_fast_quorum(&self) -> bool {
        !self.effective.contains(&("trilith-fast-quorum", Setting::Bool(false)))
    }
}

/// Lists every flag that is not secret, and the other fields of etcd's log line.
pub(super) fn settings(flags: &Flags, config: &Config) -> Vec<(&'static str, Setting)> {
    // The key `logger` has another meaning in log lines: the part of the program that logs.
    // The two URLs may contain passwords.
    let hidden = ["version", "logger", SECRET_FLAG, "discovery", "discovery-proxy"];
    let is_shown = |row: &&Row| {
        let is_current = matches!(row.support, Support::Works | Support::V2 | Support::NoEffect);
        row.kind == Kind::Flag && is_current && !hidden.contains(&row.name)
    };
    let mut settings: Vec<_> =
        ROWS.iter().filter(is_shown).map(|row| (row.name, given(flags, row))).collect();

    for (name, setting) in addresses(flags, config).into_iter().chain(derived(flags, config)) {
        match settings.iter_mut().find(|(other, _)| *other == name) {
            Some((_, given)) => *given = setting,
            None => settings.push((name, setting)),
        }
    }
    settings
}

/// A flag's value in the usual spelling of its type.
fn given(flags: &Flags, row: &Row) -> Setting {
    match row.value_type {
        Type::Bool => Setting::Bool(flags.bool(row.name)),
        Type::Int => Setting::Number(flags.int(row.name).into()),
        Type::Uint | Type::Uint32 => Setting::Number(flags.uint::<u64>(row.name).unwrap_or_default().into()),
        Type::Duration => Setting::Text(flags.signed_duration(row.name).to_string()),
        _ => string(flags.string(row.name)),
    }
}

fn addresses(flags: &Flags, config: &Config) -> Vec<(&'static str, Setting)> {
    let urls = |urls: &[Url]| Setting::List(urls.iter().map(Url::to_string).collect());
    let origins = url::parse_list(flags.string("cors"));
    let mut hosts = flags.list("host-whitelist");
    hosts.sort();
    hosts.dedup();
    // The URL of --discovery is a token too, and is logged once it is known to have no password.
    let is_url = matches!(config.discovery, Discovery::Directory(_));
    let token = if is_url { "" } else { &config.member.initial_cluster_token };
    vec![
        ("initial-advertise-peer-urls", urls(&config.advertise_peer_urls)),
        ("listen-peer-urls", urls(&config.listen_peer_urls)),
        ("advertise-client-urls", Setting::List(config.member.client_urls.clone())),
        ("listen-client-urls", urls(&config.listen_client_urls)),
        ("listen-metrics-urls", urls(&config.web.metrics_urls)),
        ("local-address", string(config.local_address().map(|ip| ip.to_string()).unwrap_or_default())),
        ("cors", origins.map_or_else(|_| Setting::List(vec!["*".to_owned()]), |origins| urls(&origins))),
        ("host-whitelist", Setting::List(hosts)),
        ("initial-cluster", string(config.format_initial_cluster())),
        ("initial-cluster-token", string(token)),
    ]
}

/// Values that differ from their flags, such as those that 0 selects, and values that etcd logs under other names.
fn derived(flags: &Flags, config: &Config) -> Vec<(&'static str, Setting)> {
    let member = &config.member;
    let ticks = member.election.as_millis() / member.heartbeat.as_millis().max(1);
    // etcd keeps a number of revisions as that many nanoseconds.
    let retention = match member.retention {
        Retention::All => Duration::ZERO,
        Retention::Period(period) => period,
        Retention::Revisions(count) => Duration::from_nanos(count.unsigned_abs()),
    };
    vec![
        ("data-dir", string(member.data_dir.display())),
        ("wal-dir-dedicated", string(member.wal_dir.clone().unwrap_or_default().display())),
        ("member-dir", string(member.data_dir.join("member").display())),
        ("heartbeat-interval", time(member.heartbeat)),
        ("election-timeout", time(member.heartbeat * ticks as u32)),
        ("snapshot-count", Setting::Number(member.snapshot_count.into())),
        ("snapshot-catchup-entries", Setting::Number(member.catchup_entries.into())),
        ("quota-backend-bytes", Setting::Number(member.quota.bytes().into())),
        ("feature-gates", string(flags.gate_settings())),
        ("initial-corrupt-check", Setting::Bool(config.initial_corrupt_check)),
        ("corrupt-check-time-interval", time(config.checks.periodic)),
        ("compact-check-time-interval", time(flags.duration("compact-hash-check-time"))),
        ("auto-compaction-retention", time(retention)),
        ("auto-compaction-interval", time(retention)),
        ("downgrade-check-interval", time(member.downgrade_check_interval)),
        ("v2-deprecation", string("write-only")),
        ("watch-progress-notify-interval", time(config.watch_progress_interval)),
        ("warning-unary-request-duration", time(config.warning_unary_request_duration)),
        ("raft-read-timeout", time(config.system.peer_read_timeout)),
        ("raft-write-timeout", time(config.system.peer_write_timeout)),
        ("enable-pprof", Setting::Bool(config.pprof)),
        ("trilith-io-threads", Setting::Number(config.io_threads as i128)),
        ("trilith-memory-budget", string(member.memory_budget)),
    ]
}

fn string(value: impl ToString) -> Setting {
    Setting::Text(value.to_string())
}

fn time(value: Duration) -> Setting {
    Setting::Text(format_duration(value))
}
