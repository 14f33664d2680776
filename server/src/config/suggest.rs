//! Suggestions for misspelt names, and for flags that etcd has removed.

use trilith_gocompat::help::closest;
use trilith_gocompat::parse_bool;

use super::table::{Row, Support, flag, flags};

/// The subcommands of `etcd`.
const COMMANDS: [&str; 3] = ["gateway", "grpc-proxy", "help"];

/// A suggestion for an unknown flag, which begins with a line break; empty if there is none.
pub(super) fn for_flag(name: &str) -> String {
    let removed = flag(name).filter(|row| row.support == Support::Removed);
    let hint = match removed {
        Some(row) => Some(removal(row)),
        None => closest_flag(name).map(|row| format!("Did you mean --{}?", row.name)),
    };
    hint.map(|hint| format!("\n{hint}")).unwrap_or_default()
}

/// A suggestion for an argument that is not a flag; empty if there is none.
pub(super) fn for_argument(word: &str) -> String {
    if parse_bool(word).is_ok() {
        return format!(": a flag that is true or false takes its value after '=', as in --pre-vote={word}");
    }
    closest(word, COMMANDS).map(|command| format!(": did you mean 'etcd {command}'?")).unwrap_or_default()
}

/// A suggestion for an unknown environment variable.
pub(crate) fn for_variable(name: &str) -> Option<String> {
    let name = name.strip_prefix("ETCD_")?.to_ascii_lowercase().replace('_', "-");
    match flag(&name).filter(|row| matches!(row.support, Support::Removed | Support::Older)) {
        Some(row) => Some(removal(row)),
        None => closest_flag(&name)
            .filter(|row| !row.env.is_empty())
            .map(|row| format!("did you mean {}?", row.env)),
    }
}

fn closest_flag(name: &str) -> Option<&'static Row> {
    closest(name, flags().filter(|row| !row.purpose.is_empty()).map(|row| row.name)).and_then(flag)
}

pub(super) fn removal(row: &Row) -> String {
    let version = row.removed_in();
    match row.successor() {
        Some(successor) => format!("etcd {version} has removed it: use {successor}."),
        None => format!("etcd {version} has removed it, and nothing takes its place."),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn misspelt_flags_get_a_suggestion() {
        for (word, name) in [
            ("listen-client-url", "listen-client-urls"),
            ("initial-clutser", "initial-cluster"),
            ("data_dir", "data-dir"),
            ("Name", "name"),
            ("trilith-wal_IO", "trilith-wal-io"),
        ] {
            assert_eq!(for_flag(word), format!("\nDid you mean --{name}?"));
        }
        for word in ["", "x", "service-host", &"name".repeat(1 << 20)] {
            assert_eq!(for_flag(word), "");
        }
        assert_eq!(for_variable("ETCD_DATADIR").unwrap(), "did you mean ETCD_DATA_DIR?");
        // Kubernetes sets these in the containers of every namespace that has a service called etcd.
        for name in ["ETCD_PORT", "ETCD_SERVICE_HOST", "ETCD_SERVICE_PORT", "ETCD_PORT_2379_TCP_ADDR"] {
            assert_eq!(for_variable(name), None, "{name}");
        }
    }

    #[test]
    fn words_without_dashes_get_a_suggestion() {
        assert_eq!(for_argument("gatway"), ": did you mean 'etcd gateway'?");
        assert_eq!(for_argument("grpc_proxy"), ": did you mean 'etcd grpc-proxy'?");
        assert!(for_argument("false").ends_with("as in --pre-vote=false"));
        assert_eq!(for_argument("start"), "");
    }

    #[test]
    fn removed_flags_name_their_successor() {
        let (removed, successor) = (for_flag("ca-file"), "use --trusted-ca-file and --client-cert-auth.");
        assert_eq!(removed, format!("\netcd 3.4 has removed it: {successor}"));
        let removed = for_variable("ETCD_EXPERIMENTAL_INITIAL_CORRUPT_CHECK").unwrap();
        assert_eq!(removed, "etcd 3.7 has removed it: use --feature-gates=InitialCorruptCheck=true.");
        assert_eq!(
            for_variable("ETCD_EXPERIMENTAL_ENABLE_V2V3").unwrap(),
            "etcd 3.6 has removed it, and nothing takes its place."
        );
        // All suggested flags exist.
        for row in super::super::table::ROWS.iter().filter(|row| row.status.starts_with("removed")) {
            let text = removal(row);
            let names = text.split(' ').filter_map(|word| word.strip_prefix("--"));
            for name in names.map(|name| name.trim_end_matches('.').split('=').next().unwrap()) {
                assert!(flags().any(|row| row.name == name && row.support != Support::Older), "{text}");
            }
        }
    }
}
