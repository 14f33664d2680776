//! The settings in a report. Times of raft are in milliseconds, and a retention is a duration or a count of revisions.

use trilith_gocompat::{format_duration, parse_duration};
use trilith_proto::trilithpb::member_report::Setting;

pub(crate) const HEARTBEAT: &str = "heartbeat-interval";
pub(crate) const ELECTION: &str = "election-timeout";
pub(crate) const RETENTION: &str = "auto-compaction-retention";
pub(crate) const V2: &str = "enable-v2";
/// All members of Trilith should share this flag too. It may be a path, so only root sees it.
pub const BACKUP_URL: &str = "trilith-backup-url";

/// The flags that all members should share, with etcd's defaults. None of them is a secret.
pub const SHARED: [(&str, &str); 7] = [
    (HEARTBEAT, "100"),
    (ELECTION, "1000"),
    (RETENTION, "0"),
    (V2, "false"),
    ("client-cert-auth", "false"),
    ("max-request-bytes", "1572864"),
    ("max-txn-ops", "128"),
];

/// Reads the settings of etcd, which publishes its command line, but neither its variables nor its file.
pub fn from_command_line(arguments: &[&str]) -> Vec<Setting> {
    let given = |flag: &str| {
        arguments.iter().enumerate().rev().find_map(|(at, argument)| {
            match argument.strip_prefix('-')?.trim_start_matches('-').strip_prefix(flag)? {
                "" => arguments.get(at + 1).copied().filter(|next| !next.starts_with('-')).or(Some("true")),
                rest => rest.strip_prefix('='),
            }
        })
    };
    if given("config-file").is_some() {
        return Vec::new();
    }

    // A member that gets even its addresses as flags is taken to get everything that way.
    let has_defaults = given("listen-client-urls").is_some();
    let setting = |(flag, default): (&str, &'static str)| {
        let mut value = given(flag).or(has_defaults.then_some(default))?.to_owned();
        if flag == RETENTION && value != "0" && given("auto-compaction-mode") != Some("revision") {
            let period = parse_duration(&value).or_else(|_| parse_duration(&format!("{value}h")));
            value = format_duration(period.ok()?.clamped());
        }
        Some(Setting { flag: flag.to_owned(), value })
    };
    SHARED.into_iter().filter_map(setting).collect()
}
