//! Parses the configuration file, which has the flags' settings as YAML or JSON.
//!
//! The value of each key is converted to the notation of its flag, so the same checks and defaults apply as on the
//! command line. A key accepts etcd's type for it, and every other spelling that has only one meaning. Unknown keys
//! have no effect, as in etcd, but they are logged.

use std::collections::BTreeSet;
use std::ffi::{OsStr, OsString};
use std::fs::File;
use std::io::{self, Read};
use std::time::Duration;

use trilith_gocompat::help::closest;
use trilith_gocompat::{SignedDuration, parse_duration, size};

use super::flags::{Flags, Note};
use super::table::{Kind, ROWS, Row, Support, Type, flag};
use super::yaml::{self, Diagnostic, Node, Section, Value};
use super::{EarlyExit, encoding, older, suggest, value};

/// Common names that certificates of clients may have. It is the only key without a flag that has an effect.
pub(super) const CLIENT_CNS: &str = "client-transport-security.allowed-cn";

/// A key of etcd 3.5 and 3.6 that is spelled differently from its flag.
const CATCH_UP_KEY: [&str; 2] =
    ["experimental-snapshot-catch-up-entries", "experimental-snapshot-catchup-entries"];

/// Keys that take a number of these units of time. The file also accepts a duration such as `1s` for them.
const TIME_UNITS: [(&str, Duration); 3] = [
    ("heartbeat-interval", Duration::from_millis(1)),
    ("election-timeout", Duration::from_millis(1)),
    ("auth-token-ttl", Duration::from_secs(1)),
];

/// Largest configuration file.
const FILE_BYTES_MAX: u64 = 1 << 20;

/// Reads the configuration file. A setting with its default value counts as not given, since etcd treats them alike.
pub(super) fn read(path: &OsStr) -> Result<Flags, EarlyExit> {
    let shown = path.to_string_lossy();
    let bytes = load(path).map_err(|error| {
        EarlyExit::Config(format!("failed to read the configuration file {shown}: {error}"))
    })?;

    let mut flags = Flags::default();
    flags.notes.push(Note::LoadedFile { path: shown.to_string() });
    fill(&mut flags, &bytes).map_err(|diagnostic| {
        EarlyExit::Config(format!("{shown}, line {}: {}", diagnostic.line, diagnostic.text))
    })?;

    if let Some(row) = flag("config-file") {
        flags.set(row, path.to_owned());
    }
    Ok(flags)
}

fn load(path: &OsStr) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    File::open(path)?.take(FILE_BYTES_MAX + 1).read_to_end(&mut bytes)?;
    if bytes.len() as u64 > FILE_BYTES_MAX {
        return Err(io::Error::other("it is larger than 1 MiB"));
    }
    Ok(bytes)
}

/// Prefixes an error with the file name and the offending lines. A line offends if removing it makes the configuration
/// valid.
pub(super) fn locate(flags: &Flags, error: &str, is_valid: impl Fn(Flags) -> bool) -> String {
    let causes = flags.lines.iter().filter(|(name, _)| {
        let mut without = flags.clone();
        without.unset(name);
        is_valid(without)
    });
    let lines: BTreeSet<usize> = causes.map(|(_, &line)| line).collect();

    let lines: Vec<String> = lines.iter().map(usize::to_string).collect();
    let location = if lines.is_empty() { String::new() } else { format!(", line {}", lines.join(" or ")) };
    format!("{}{location}: {error}", flags.string("config-file"))
}

/// Sets the flags from the content of a file, and adds its warnings in the order of their lines.
fn fill(flags: &mut Flags, bytes: &[u8]) -> Result<(), Diagnostic> {
    let (root, warnings) = yaml::read(&encoding::decode(bytes)?)?;
    flags.notes.extend(warnings.into_iter().map(|Diagnostic { line, text }| Note::InFile { line, text }));
    match root.value {
        Value::Section(section) if !section.is_empty() => fill_section(flags, &section, "")?,
        Value::Null | Value::Section(_) => {
            let text = "it has no settings, so the member starts with the defaults".to_owned();
            flags.notes.push(Note::InFile { line: 1, text });
        }
        other => {
            let text = format!("the file must have lines such as 'name: node1', not {other}");
            return Err(Diagnostic { line: root.line, text });
        }
    }
    flags.notes.sort_by_key(|note| if let Note::InFile { line, .. } = note { *line } else { 0 });

    // etcd gives these three settings other defaults in a file than on the command line.
    if flags.string("self-signed-cert-validity") == "0" {
        flags.unset("self-signed-cert-validity");
    }
    if !flags.is_set("discovery-srv") {
        flags.unset("discovery-srv-name");
    }
    if let Some(row) = flag("advertise-client-urls").filter(|row| !flags.is_set(row.name)) {
        flags.set(row, row.default.into());
    }
    Ok(())
}

/// Adds the settings of a section, whose keys begin with `prefix`. Keys are not case-sensitive, as in etcd.
fn fill_section(flags: &mut Flags, section: &Section, prefix: &str) -> Result<(), Diagnostic> {
    for (name, node) in section {
        let key = format!("{prefix}{}", name.to_ascii_lowercase());
        let key = if key == CATCH_UP_KEY[0] { CATCH_UP_KEY[1].to_owned() } else { key };
        let inner = format!("{key}.");
        let diagnostic = |text| Diagnostic { line: node.line, text };

        // Feature gates share one key, which the row of --feature-gates has as well.
        let mut rows = ROWS.iter().filter(|row| row.kind != Kind::FeatureGate);
        if let Some(row) = rows.find(|row| row.key == key) {
            match fill_key(flags, row, node) {
                // etcd 3.7 starts with any value of a key that it no longer has.
                Err(error) if row.has_older_key() => {
                    flags
                        .notes
                        .push(Note::InFile { line: node.line, text: format!("{error}; it has no effect") });
                }
                outcome => outcome.map_err(diagnostic)?,
            }
        } else if ROWS.iter().any(|row| row.key.starts_with(&inner)) {
            match &node.value {
                Value::Null => {}
                Value::Section(section) => fill_section(flags, section, &inner)?,
                other => {
                    return Err(diagnostic(format!(
                        "{key} must be a section with keys of its own, not {other}"
                    )));
                }
            }
        } else {
            let advice = advice(name, prefix).map(|text| format!(": {text}")).unwrap_or_default();
            let text = format!("unknown key {prefix}{name} has no effect{advice}");
            flags.notes.push(Note::InFile { line: node.line, text });
        }
    }
    Ok(())
}

/// Sets the flag of a key.
fn fill_key(flags: &mut Flags, row: &'static Row, node: &Node) -> Result<(), String> {
    let string = flag_value(row, &node.value)?;
    // An empty value counts as a value only if the flag takes any string.
    let is_string =
        row.value_type == Type::String && matches!(node.value, Value::Scalar(_)) && !row.has_older_key();
    let is_default = value::same(row.value_type, &string, row.default) && !older::is_deprecated(row);
    if (string.is_empty() && !is_string) || is_default {
        return Ok(());
    }
    if row.kind != Kind::Flag && row.name != CLIENT_CNS {
        flags.notes.push(Note::InFile { line: node.line, text: format!("{} has no effect", row.key) });
        return Ok(());
    }

    flags.set(row, string.into());
    flags.lines.insert(row.name, node.line);

    // Only common names, file names and comments can contain commas. In other lists, a comma separates items.
    if let Value::List(items) = &node.value
        && (row.key.ends_with("allowed-cn")
            || ["log-outputs", "trilith-backup-recipient"].contains(&row.name))
    {
        flags.lists.insert(row.name, items_of(items).unwrap_or_default());
    }
    Ok(())
}

/// Suggests a replacement for an unknown key in a section.
fn advice(name: &str, prefix: &str) -> Option<String> {
    let key = match flag(name) {
        Some(row) if row.support == Support::Removed => return Some(suggest::removal(row).replace("--", "")),
        // The name is that of a flag whose key has another name or is in a section.
        Some(row) if !row.key.is_empty() => row.key.to_owned(),
        _ => {
            let keys = ROWS
                .iter()
                .filter(|row| !row.has_older_key())
                .map(|row| row.key)
                .filter(|key| !key.is_empty());
            let names = keys.filter_map(|key| key.strip_prefix(prefix)?.split('.').next());
            format!("{prefix}{}", closest(name, names)?)
        }
    };
    Some(format!("did you mean {key}?"))
}

/// Converts a key's value to the string that its flag would have on the command line.
fn flag_value(row: &Row, value: &Value) -> Result<String, String> {
    let key = row.key;
    let mismatch = || format!("{key} must be {}, not {value}", allowed(row).unwrap_or("a string"));
    let string = match value {
        Value::Null => String::new(),
        Value::Scalar(string) => convert_scalar(row, string).unwrap_or_else(|| string.clone()),
        Value::List(items) if is_list(row) => items_of(items).ok_or_else(mismatch)?.join(","),
        Value::List(_) | Value::Section(_) => return Err(mismatch()),
    };

    match value::check(row, &OsString::from(&string)) {
        Err(_) if string.is_empty() => Ok(string),
        Err(error) if is_list(row) || allowed(row).is_none() => Err(format!("{key}: {error}")),
        Err(_) => Err(mismatch()),
        Ok(()) => Ok(string),
    }
}

/// Converts a spelling that Go's flags lack, such as `yes` or `8GiB`. None if the string needs no conversion.
fn convert_scalar(row: &Row, string: &str) -> Option<String> {
    let string = string.trim();
    match row.value_type {
        Type::Bool => yaml::boolean(string).map(|value| value.to_string()),
        Type::Duration => Some(SignedDuration(yaml::integer(string)?.try_into().ok()?).to_string()),
        _ if size::is_flag(row.name) => size::parse(string).map(|bytes| bytes.to_string()),
        Type::Int | Type::Uint | Type::Uint32 => {
            yaml::integer(string).or_else(|| with_unit(row, string)).map(|number| number.to_string())
        }
        _ => None,
    }
}

/// Converts a duration to a whole number of the key's unit.
fn with_unit(row: &Row, string: &str) -> Option<i128> {
    let (_, unit) = TIME_UNITS.iter().find(|(name, _)| *name == row.name)?;
    let (nanos, unit) = (parse_duration(string).ok()?.non_negative()?.as_nanos(), unit.as_nanos());
    i128::try_from(nanos / unit).ok().filter(|_| nanos.is_multiple_of(unit))
}

/// The items of a list, if all are scalars.
fn items_of(items: &[Node]) -> Option<Vec<String>> {
    let item = |node: &Node| match &node.value {
        Value::Null => Some(String::new()),
        Value::Scalar(string) => Some(string.clone()),
        Value::List(_) | Value::Section(_) => None,
    };
    items.iter().map(item).collect()
}

/// Whether the key's value is a list, which may be written as a YAML list or as a comma-separated string.
fn is_list(row: &Row) -> bool {
    matches!(row.value_type, Type::List | Type::UrlList | Type::FeatureGates) || row.name == "initial-cluster"
}

/// Describes the values that the key allows, for an error message. None if it takes a string.
fn allowed(row: &Row) -> Option<&'static str> {
    Some(match row.value_type {
        Type::Bool => "true or false",
        Type::Duration => "a duration such as 5s or 1h30m, or a number of nanoseconds",
        _ if size::is_flag(row.name) => "a whole number of bytes, KiB, MiB or GiB, such as 8GiB",
        Type::Int => "a whole number",
        Type::Uint32 => "a whole number from 0 to 4294967295",
        Type::Uint => "a whole number that is not negative",
        _ if is_list(row) => "a list of strings, such as [a, b]",
        _ => return None,
    })
}

#[cfg(test)]
mod tests;
