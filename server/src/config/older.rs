//! Translates the flags of etcd 3.4 to 3.6 into their successors, and warns about each deprecated flag.
//!
//! `proto/reference/flags.tsv` names the successors. The tables below list the flags and values without a successor.

use trilith_gocompat::parse_bool;

use super::flags::{Flags, Note};
use super::table::{ROWS, Row, Support, flag};

/// Flags that Trilith cannot honour, and the reason.
const NOT_HONOURED: [(&str, &str); 3] = [
    ("experimental-enable-v2v3", "--enable-v2 serves the v2 API from v3 keys, but in another layout"),
    ("log-package-levels", "Trilith's log has one level; use --log-level"),
    ("next-cluster-version-compatible", "it only lets etcd 3.4 join a cluster of etcd 3.5"),
];

/// Values that etcd 3.7 refuses for a flag that it still has: flag, value, and why the default applies instead.
const RETIRED_VALUES: [[&str; 3]; 1] =
    [["logger", "capnslog", "Trilith logs like --logger=zap; --log-format=console gives plain text"]];

/// Flags that etcd 3.7 has deprecated, with its warning.
const DEPRECATED: [[&str; 2]; 2] = [
    ["max-snapshots", "is deprecated in 3.6 and will be decommissioned in 3.8."],
    [
        "v2-deprecation",
        "is deprecated and scheduled for removal in v3.8. The default value is enforced, ignoring user input.",
    ],
];

/// Whether setting the flag gets a warning even if the value is its default.
pub(super) fn is_deprecated(row: &Row) -> bool {
    row.support == Support::Older || DEPRECATED.iter().any(|[name, _]| *name == row.name)
}

/// Sets the successors of older flags, and adds one warning for each deprecated flag or value.
pub(super) fn translate(flags: &mut Flags) {
    let mut warnings = Vec::new();
    for row in ROWS.iter().filter(|row| row.support == Support::Older) {
        if flags.is_set(row.name) {
            let (name, release, effect) = (row.name, row.removed_in(), apply(flags, row));
            warnings.push(format!("--{name} is deprecated, and etcd {release} has removed it. {effect}"));
        }
    }

    for [name, value, reason] in RETIRED_VALUES {
        if flags.string(name) == value {
            flags.unset(name);
            warnings.push(format!("--{name}={value} is deprecated. It has no effect: {reason}."));
        }
    }

    let deprecated = DEPRECATED.iter().filter(|[name, _]| flags.is_set(name));
    warnings.extend(deprecated.map(|[name, warning]| format!("--{name} {warning}")));
    flags.notes.extend(warnings.into_iter().map(Note::Warning));
}

/// Sets the successor of an older flag, unless it is set already. Returns the last sentence of the warning.
fn apply(flags: &mut Flags, row: &Row) -> String {
    if let Some((_, reason)) = NOT_HONOURED.iter().find(|(name, _)| row.name == *name) {
        return format!("It has no effect: {reason}.");
    }

    // A successor is `--flag`, `--flag=value` or `--feature-gates=Gate=true`.
    let mut parts = row.successor().unwrap_or_default().trim_start_matches('-').split('=');
    let Some(successor) = parts.next().and_then(flag) else { return "It has no effect.".to_owned() };
    let (name, given) = (successor.name, flags.string(row.name).to_owned());
    let is_true = parse_bool(&given) == Ok(true);
    let (is_set, value, shown) = match parts.next() {
        Some(gate) if name == "feature-gates" => {
            let setting = format!("{gate}={is_true}");
            (flags.gate_setting(gate).is_some(), Some(setting.clone()), format!("--{name}={setting}"))
        }
        Some(fixed) => (flags.is_set(name), is_true.then(|| fixed.to_owned()), format!("--{name}={fixed}")),
        None => (flags.is_set(name), Some(given), format!("--{name}")),
    };

    // A configuration that is shared between releases may have both names. The successor then wins.
    if is_set {
        return format!("It has no effect, because its successor is set in --{name}.");
    }
    if let Some(value) = value {
        flags.set(successor, value.into());
    }
    format!("Use '{shown}' instead.")
}

#[cfg(test)]
mod tests;
