//! The settings in a report. Times of raft are in milliseconds, and a retention is a duration or a count of revisions.

use trilith_gocompat::{format_duration, parse_bool, parse_duration};
use trilith_proto::trilithpb::member_report::Setting;

pub(crate) const HEARTBEAT: &str = "heartbeat-interval";
pub(crate) const ELECTION: &str = "election-timeout";
pub(crate) const RETENTION: &str = "auto-compaction-retention";
pub(crate) const V2: &str = "enable-v2";
pub(crate) const CLIENT_CERT_AUTH: &str = "client-cert-auth";
pub(crate) const MAX_REQUEST_BYTES: &str = "max-request-bytes";
pub(crate) const MAX_TXN_OPS: &str = "max-txn-ops";
/// Its value comes from a member's status.
pub(crate) const QUOTA: &str = "quota-backend-bytes";
/// All members of Trilith should share this flag too. It may be a path, so only root sees it.
pub const BACKUP_URL: &str = "trilith-backup-url";

/// The flags that all members should share, with etcd's defaults. None of them is a secret.
pub const SHARED: [(&str, &str); 7] = [
    (HEARTBEAT, "100"),
    (ELECTION, "1000"),
    (RETENTION, "0"),
    (V2, "false"),
    (CLIENT_CERT_AUTH, "false"),
    (MAX_REQUEST_BYTES, "1572864"),
    (MAX_TXN_OPS, "128"),
];

/// Dangerous while it is on.
pub const FORCE_NEW_CLUSTER: &str = "force-new-cluster";
/// Dangerous while it is on.
pub const NO_FSYNC: &str = "unsafe-no-fsync";
/// Dangerous while it is off.
pub const STRICT_RECONFIG_CHECK: &str = "strict-reconfig-check";

/// A value of a switch that can lose writes or the quorum.
pub(crate) struct Danger {
    pub(crate) flag: &'static str,
    pub(crate) value: bool,
    pub(crate) consequence: &'static str,
}

pub(crate) const DANGEROUS: [Danger; 3] = [
    Danger {
        flag: FORCE_NEW_CLUSTER,
        value: true,
        consequence: "Each start with this flag removes all other members, and loses the writes that only they have.",
    },
    Danger {
        flag: NO_FSYNC,
        value: true,
        consequence: "With this flag, a power failure loses acknowledged writes, and can damage the cluster.",
    },
    Danger {
        flag: STRICT_RECONFIG_CHECK,
        value: false,
        consequence: "With this flag, adding or removing a member can end the quorum.",
    },
];

/// The setting for a report, if this value of a switch is dangerous. A report leaves out the harmless values.
pub fn if_dangerous(flag: &str, value: bool) -> Option<Setting> {
    let is_dangerous = DANGEROUS.iter().any(|danger| danger.flag == flag && danger.value == value);
    is_dangerous.then(|| Setting { flag: flag.to_owned(), value: value.to_string() })
}

/// Reads the settings of etcd, which publishes its command line, but neither its variables nor its file.
pub fn from_command_line(arguments: &[&str]) -> Vec<Setting> {
    let given = |flag: &str| last_value(arguments, flag);
    if given("config-file").is_some() {
        return Vec::new();
    }

    // A member that gets even its addresses as flags is taken to get everything that way.
    let has_defaults = given("listen-client-urls").is_some();
    let shared = SHARED.into_iter().filter_map(|(flag, default)| {
        let value = given(flag).or(has_defaults.then_some(default))?;
        let value = match flag {
            V2 | CLIENT_CERT_AUTH => parse_bool(value).ok()?.to_string(),
            RETENTION if value != "0" && given("auto-compaction-mode") != Some("revision") => {
                // A bare number counts hours.
                let period = parse_duration(value).or_else(|_| parse_duration(&format!("{value}h")));
                format_duration(period.ok()?.clamped())
            }
            _ => value.to_owned(),
        };
        Some(Setting { flag: flag.to_owned(), value })
    });

    let dangerous = DANGEROUS
        .iter()
        .filter_map(|danger| if_dangerous(danger.flag, parse_bool(given(danger.flag)?).ok()?));
    shared.chain(dangerous).collect()
}

/// The value with which a flag is last given. That of a bare switch is `true`.
fn last_value<'a>(arguments: &[&'a str], flag: &str) -> Option<&'a str> {
    arguments.iter().enumerate().rev().find_map(|(at, argument)| {
        match argument.strip_prefix('-')?.trim_start_matches('-').strip_prefix(flag)? {
            "" => arguments.get(at + 1).copied().filter(|next| !next.starts_with('-')).or(Some("true")),
            rest => rest.strip_prefix('='),
        }
    })
}
