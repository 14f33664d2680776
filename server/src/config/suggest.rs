//! Suggestions for misspelt names, and for flags that etcd has removed.

use super::table::{Row, Support, flag, flags};
use super::value::parse_bool;

/// The subcommands of `etcd`.
const COMMANDS: [&str; 3] = ["gateway", "grpc-proxy", "help"];

/// Longest word that gets a suggestion. All names are shorter, and this bounds the work.
const WORD_BYTES_MAX: usize = 64;
/// A name is suggested if it differs from the word in at most one letter, plus one for each `LETTERS_PER_EDIT` letters
/// of the word.
const LETTERS_PER_EDIT: usize = 6;

/// The name that is most similar to a misspelt word, if one is similar enough. Case and `_` instead of `-` do not
/// count as differences.
pub(crate) fn closest<'n>(word: &str, names: impl IntoIterator<Item = &'n str>) -> Option<&'n str> {
    if word.len() > WORD_BYTES_MAX {
        return None;
    }
    let word = normalize(word);
    let distances = names.into_iter().map(|name| (edit_distance(&word, &normalize(name)), name));
    let (distance, name) = distances.min_by_key(|(distance, _)| *distance)?;
    (distance <= 1 + word.len() / LETTERS_PER_EDIT).then_some(name)
}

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
    if parse_bool(word).is_some() {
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

fn normalize(word: &str) -> Vec<u8> {
    word.bytes().map(|letter| if letter == b'_' { b'-' } else { letter.to_ascii_lowercase() }).collect()
}

/// The edit distance: how many letters must be inserted, removed, replaced or swapped with the next one to turn one
/// word into the other.
fn edit_distance(a: &[u8], b: &[u8]) -> usize {
    let mut distances = vec![vec![0; b.len() + 1]; a.len() + 1];
    for i in 0..=a.len() {
        for j in 0..=b.len() {
            distances[i][j] = if i == 0 || j == 0 {
                i + j
            } else {
                let replaced = distances[i - 1][j - 1] + usize::from(a[i - 1] != b[j - 1]);
                let swapped = match i > 1 && j > 1 && a[i - 1] == b[j - 2] && a[i - 2] == b[j - 1] {
                    true => distances[i - 2][j - 2] + 1,
                    false => usize::MAX,
                };
                replaced.min(swapped).min(distances[i - 1][j] + 1).min(distances[i][j - 1] + 1)
            };
        }
    }
    distances[a.len()][b.len()]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn edit_distance_counts_edits_in_both_directions() {
        for (a, b, count) in
            [("", "", 0), ("name", "name", 0), ("", "abc", 3), ("nmae", "name", 1), ("kitten", "sitting", 3)]
        {
            assert_eq!(edit_distance(a.as_bytes(), b.as_bytes()), count, "{a} {b}");
            assert_eq!(edit_distance(b.as_bytes(), a.as_bytes()), count, "{b} {a}");
        }
    }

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
            for_variable("ETCD_ENABLE_V2").unwrap(),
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
