//! The table of flags and feature gates: etcd's (`proto/reference/flags.tsv`), Trilith's own, and their help texts
//! (`help.tsv`).

use std::collections::HashMap;
use std::sync::LazyLock;

const TABLE: &str = include_str!("../../../proto/reference/flags.tsv");
/// In the order of the help: a name, its purpose, and, if it has no effect in Trilith, the reason.
const HELP: &str = include_str!("help.tsv");

/// Trilith's own flags: name, variable, type and default.
const TRILITH_FLAGS: [(&str, &str, Type, &str); 18] = [
    ("trilith-wal-io", "ETCD_TRILITH_WAL_IO", Type::Choice("auto|uring|sync"), "auto"),
    ("trilith-io-threads", "ETCD_TRILITH_IO_THREADS", Type::Uint, "0"),
    ("trilith-memory-budget", "ETCD_TRILITH_MEMORY_BUDGET", Type::Size, "0"),
    ("trilith-compress-values", "ETCD_TRILITH_COMPRESS_VALUES", Type::Bool, "true"),
    ("trilith-fast-quorum", "ETCD_TRILITH_FAST_QUORUM", Type::Bool, "true"),
    ("trilith-leader-priority", "ETCD_TRILITH_LEADER_PRIORITY", Type::Uint32, "0"),
    ("trilith-console", "ETCD_TRILITH_CONSOLE", Type::Bool, "true"),
    ("trilith-scrub-interval", "ETCD_TRILITH_SCRUB_INTERVAL", Type::Duration, "24h0m0s"),
    ("trilith-audit-log", "ETCD_TRILITH_AUDIT_LOG", Type::String, ""),
    ("trilith-audit-reads", "ETCD_TRILITH_AUDIT_READS", Type::Bool, "false"),
    ("trilith-join", "ETCD_TRILITH_JOIN", Type::String, ""),
    ("trilith-bootstrap", "ETCD_TRILITH_BOOTSTRAP", Type::Bool, "false"),
    ("trilith-discard-v2-store", "ETCD_TRILITH_DISCARD_V2_STORE", Type::Bool, "false"),
    ("trilith-backup-url", "ETCD_TRILITH_BACKUP_URL", Type::String, ""),
    ("trilith-backup-base-interval", "ETCD_TRILITH_BACKUP_BASE_INTERVAL", Type::Duration, "6h0m0s"),
    ("trilith-backup-max-age", "ETCD_TRILITH_BACKUP_MAX_AGE", Type::Duration, "168h0m0s"),
    ("trilith-backup-max-bases", "ETCD_TRILITH_BACKUP_MAX_BASES", Type::Uint, "0"),
    ("trilith-backup-recipient", "ETCD_TRILITH_BACKUP_RECIPIENT", Type::List, ""),
];

/// The flags of the v2 API, apart from those that begin with `proxy-`.
const V2_FLAGS: [&str; 4] = ["enable-v2", "discovery", "discovery-proxy", "proxy"];

/// What a row of the table describes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    /// A command-line flag with its variable.
    Flag,
    /// A name inside `--feature-gates`.
    FeatureGate,
    /// A variable without a flag.
    EnvOnly,
    /// A key of the configuration file without a flag.
    ConfigKey,
}

/// The type of a flag's value.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Type {
    Bool,
    Int,
    Uint,
    Uint32,
    /// A number of bytes, KiB, MiB or GiB. Only Trilith's own flags have this type.
    Size,
    Duration,
    String,
    /// Comma-separated strings.
    List,
    /// Comma-separated URLs, or `*`.
    UrlList,
    LogLevel,
    /// Comma-separated settings such as `LeaseCheckpoint=true`.
    FeatureGates,
    /// One of these `|`-separated words.
    Choice(&'static str),
    /// Any value, or none: etcd ignores the flag.
    Ignored,
}

impl Type {
    /// Parses the column `type` of etcd's table.
    fn from_name(name: &'static str) -> Option<Type> {
        Some(match name {
            "bool" => Type::Bool,
            "int" | "int64" => Type::Int,
            "uint" | "uint64" => Type::Uint,
            "uint32" => Type::Uint32,
            "duration" => Type::Duration,
            "string" => Type::String,
            "list" | "string-list" | "string-set" => Type::List,
            "url-list" => Type::UrlList,
            "level" => Type::LogLevel,
            "ignored" => Type::Ignored,
            _ if name.starts_with("map[string]bool") => Type::FeatureGates,
            _ => Type::Choice(name.strip_prefix("enum(")?.strip_suffix(')')?),
        })
    }
}

/// What a flag does in Trilith.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Support {
    /// The flag does what its help text says.
    Works,
    /// No effect: the flag tunes a part of etcd that Trilith builds differently. Any valid value is accepted.
    NoEffect,
    /// No effect in etcd either, which warns and accepts any value.
    Ignored,
    /// etcd 3.7 lacks the flag, but a release from 3.4 to 3.6 has it. Trilith sets its successor instead, if there is
    /// one.
    Older,
    /// etcd 3.7 lacks the flag, because it belongs to the v2 API. In Trilith it does what its help text says.
    V2,
    /// etcd has removed the flag before 3.4.
    Removed,
}

/// A row of the table.
#[derive(Debug, Clone, Copy)]
pub(super) struct Row {
    /// Name without dashes.
    pub name: &'static str,
    pub kind: Kind,
    /// The variable's name; empty if it has none.
    pub env: &'static str,
    pub value_type: Type,
    /// The default, written as on the command line.
    pub default: &'static str,
    /// Path in the configuration file; empty if it has none there.
    pub key: &'static str,
    /// Heading in the help.
    pub group: &'static str,
    pub support: Support,
    /// `active`, `accepted-and-ignored`, or `removed-in-` with a version of etcd.
    pub status: &'static str,
    /// A free-form note. For a removed flag, it names the successor.
    pub note: &'static str,
    /// Help text; empty for flags that etcd ignores or has removed.
    pub purpose: &'static str,
    /// Why the flag has no effect in Trilith; empty if it has one.
    pub no_effect: &'static str,
}

impl Row {
    /// The release of etcd that has removed the flag.
    pub(super) fn removed_in(&self) -> &'static str {
        self.status.trim_start_matches("removed-in-")
    }

    /// The flags that replace a removed flag, as a phrase for messages.
    pub(super) fn successor(&self) -> Option<&'static str> {
        self.note.split("; ").find_map(|part| part.strip_prefix("use "))
    }

    /// Whether etcd 3.7 lacks the flag, and so starts with any value of its variable.
    pub(super) fn is_of_older_release(&self) -> bool {
        matches!(self.support, Support::Older | Support::V2)
    }

    /// Whether the flag has a key in the configuration file only in releases before 3.7.
    pub(super) fn has_older_key(&self) -> bool {
        self.is_of_older_release() || self.name == "discovery-fallback"
    }
}

/// All rows, etcd's first.
pub(super) static ROWS: LazyLock<Vec<Row>> = LazyLock::new(|| {
    let help: HashMap<&str, [&'static str; 2]> = help_lines().collect();
    let own = TRILITH_FLAGS.iter().map(|&(name, env, value_type, default)| Row {
        name,
        kind: Kind::Flag,
        env,
        value_type,
        default,
        key: name,
        group: "Trilith",
        support: Support::Works,
        status: "active",
        note: "",
        purpose: "",
        no_effect: "",
    });

    let with_help = |row: Row| {
        let [purpose, no_effect] = help.get(row.name).copied().unwrap_or_default();
        let support = match row.support {
            Support::Works if !no_effect.is_empty() => Support::NoEffect,
            support => support,
        };
        Row { purpose, no_effect, support, ..row }
    };
    TABLE.lines().skip(1).map(row).chain(own).map(with_help).collect()
});

/// The flag with this name, even if it is removed or has no effect.
pub(super) fn flag(name: &str) -> Option<&'static Row> {
    ROWS.iter().find(|row| row.kind == Kind::Flag && row.name == name)
}

/// The flags that can be set.
pub(super) fn flags() -> impl Iterator<Item = &'static Row> {
    ROWS.iter().filter(|row| row.kind == Kind::Flag && row.support != Support::Removed)
}

/// The feature gates.
pub(super) fn gates() -> impl Iterator<Item = &'static Row> {
    ROWS.iter().filter(|row| row.kind == Kind::FeatureGate)
}

/// The flags and gates that the help describes, in its order.
pub(super) fn described() -> impl Iterator<Item = &'static Row> {
    help_lines().filter_map(|(name, _)| ROWS.iter().find(|row| row.name == name))
}

fn help_lines() -> impl Iterator<Item = (&'static str, [&'static str; 2])> {
    HELP.lines().skip(1).map(|line| {
        let mut columns = line.split('\t');
        let mut column = || columns.next().unwrap_or("");
        (column(), [column(), column()])
    })
}

/// Parses a line of etcd's table. The caller adds the help.
fn row(line: &'static str) -> Row {
    let mut columns = line.split('\t');
    let mut column = || columns.next().unwrap_or("");
    let (name, kind, env, type_name, default) = (column(), column(), column(), column(), column());
    let (group, _in_file, key, _in_2017, status) = (column(), column(), column(), column(), column());
    let (_since, note) = (column(), column());

    let kind = match kind {
        "flag" => Kind::Flag,
        "feature-gate" => Kind::FeatureGate,
        "env-only" => Kind::EnvOnly,
        _ => Kind::ConfigKey,
    };
    let support = match status {
        "accepted-and-ignored" => Support::Ignored,
        "removed-in-3.4" => Support::Removed,
        _ if V2_FLAGS.contains(&name) || name.starts_with("proxy-") => Support::V2,
        _ if status.starts_with("removed") => Support::Older,
        _ => Support::Works,
    };
    let group = if support == Support::V2 { "The v2 API" } else { group };

    let value_type =
        Type::from_name(type_name).expect("the table has only known types: tests read every row");
    let (purpose, no_effect) = ("", "");
    let row =
        Row { name, kind, env, value_type, default, key, group, support, status, note, purpose, no_effect };
    if row.has_older_key() { Row { key: name, ..row } } else { row }
}
