//! Parses the configuration file, which has the flags' settings as YAML or JSON.
//!
//! Keys and types are etcd's. The value of each key is converted to the text of its flag, so the same checks and
//! defaults apply as on the command line. Unknown keys have no effect, as in etcd, but they are logged.

use std::collections::BTreeSet;
use std::ffi::{OsStr, OsString};
use std::fs::File;
use std::io::{self, Read};
use std::time::Duration;

use trilith_member::log_value;

use super::parse::{self, Flags, Note, SECRET_FLAG};
use super::table::{Kind, ROWS, Row, Support, flag};
use super::yaml::{self, Diagnostic, Section, Value};
use super::{Refusal, encoding, suggest, value};

/// Common names that certificates of clients may have. It is the only key without a flag that has an effect.
pub(super) const CLIENT_CNS: &str = "client-transport-security.allowed-cn";

/// Largest configuration file.
const FILE_BYTES_MAX: u64 = 1 << 20;

/// Reads the configuration file. A setting with its default value counts as not given, since etcd treats them alike.
pub(super) fn read(path: &OsStr) -> Result<Flags, Refusal> {
    let shown = path.to_string_lossy();
    let bytes = load(path).map_err(|error| {
        Refusal::config(format!("failed to read the configuration file {shown}: {error}"))
    })?;
    let mut flags = Flags::default();
    flags.notes.push(Note::LoadedFile { path: shown.to_string() });
    fill(&mut flags, &bytes).map_err(|diagnostic| {
        Refusal::config(format!("{shown}, line {}: {}", diagnostic.line, diagnostic.text))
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

/// Adds to an error the file's name and the lines that cause it: those without which the configuration is valid.
pub(super) fn locate(flags: &Flags, error: &str, is_valid: impl Fn(Flags) -> bool) -> String {
    let causes = flags.lines.iter().filter(|(name, _)| {
        let mut without = flags.clone();
        without.unset(name);
        is_valid(without)
    });
    let lines: BTreeSet<usize> = causes.map(|(_, &line)| line).collect();
    let lines: Vec<String> = lines.iter().map(usize::to_string).collect();
    let location = if lines.is_empty() { String::new() } else { format!(", line {}", lines.join(" or ")) };
    format!("{}{location}: {error}", flags.text("config-file"))
}

fn fill(flags: &mut Flags, bytes: &[u8]) -> Result<(), Diagnostic> {
    let (root, warnings) = yaml::read(&encoding::decode(bytes)?)?;
    flags.notes.extend(warnings.into_iter().map(|Diagnostic { line, text }| Note::InFile { line, text }));
    match root.value {
        Value::Null => {}
        Value::Section(section) => fill_section(flags, &section, "")?,
        other => {
            let text = format!("the file must have lines such as 'name: node1', not {other}");
            return Err(Diagnostic { line: root.line, text });
        }
    }
    flags.notes.sort_by_key(|note| if let Note::InFile { line, .. } = note { *line } else { 0 });
    // In a file, these three have other defaults than on the command line.
    if flags.text("self-signed-cert-validity") == "0" {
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
        let inner = format!("{key}.");
        let diagnostic = |text| Diagnostic { line: node.line, text };
        // Feature gates share one key, which the row of --feature-gates has as well.
        let mut rows = ROWS.iter().filter(|row| row.kind != Kind::FeatureGate);
        if let Some(row) = rows.find(|row| row.key == key) {
            let text = text_of(row, &node.value).map_err(diagnostic)?;
            // An empty value counts as a value only if the flag may be any text.
            let is_set = !text.is_empty() || row.type_name == "string" && node.value != Value::Null;
            if !is_set || value::same(row.type_name, &text, row.default) {
                continue;
            }
            if row.kind == Kind::Flag || row.name == CLIENT_CNS {
                flags.set(row, text.into());
                flags.lines.insert(row.name, node.line);
            } else {
                flags.notes.push(Note::InFile { line: node.line, text: format!("{key} has no effect") });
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

/// Suggests a replacement for an unknown key in a section.
fn advice(name: &str, prefix: &str) -> Option<String> {
    let key = match flag(name) {
        Some(row) if row.support == Support::Removed => return Some(suggest::removal(row).replace("--", "")),
        // The name is that of a flag whose key has another name or is in a section.
        Some(row) if !row.key.is_empty() => row.key.to_owned(),
        _ => {
            let keys = ROWS.iter().map(|row| row.key).filter(|key| !key.is_empty());
            let names = keys.filter_map(|key| key.strip_prefix(prefix)?.split('.').next());
            format!("{prefix}{}", suggest::closest(name, names)?)
        }
    };
    Some(format!("did you mean {key}?"))
}

/// Converts a key's value to the text that its flag would have.
fn text_of(row: &Row, value: &Value) -> Result<String, String> {
    let text = match (row.type_name, value) {
        (_, Value::Null) => return Ok(String::new()),
        ("bool", Value::Bool(value)) => Some(value.to_string()),
        ("duration", Value::Integer(nanos)) => {
            u64::try_from(*nanos).ok().map(|nanos| log_value::duration(Duration::from_nanos(nanos)))
        }
        ("int" | "int64" | "uint" | "uint32" | "uint64" | "size", Value::Integer(number)) => {
            Some(number.to_string())
        }
        (_, Value::List(items)) if is_list(row) => {
            let items = items.iter().map(|item| match &item.value {
                Value::Null => Some(""),
                Value::Text(text) if !text.contains(',') => Some(text.as_str()),
                _ => None,
            });
            items.collect::<Option<Vec<_>>>().map(|items| items.join(","))
        }
        ("bool" | "duration" | "int" | "int64" | "uint" | "uint32" | "uint64", _) => None,
        (_, Value::Text(text)) if !is_list(row) => Some(text.clone()),
        _ => None,
    };
    let key = row.key;
    let Some(text) = text else { return Err(format!("{key} must be {}", allowed(row, value))) };
    match parse::check(row, &OsString::from(&text)) {
        Err(_) if text.is_empty() => Ok(text),
        Err(error) if matches!(value, Value::Text(_)) && row.type_name != "size" => {
            Err(format!("{key}: {error}"))
        }
        Err(_) => Err(format!("{key} must be {}", allowed(row, value))),
        Ok(()) => Ok(text),
    }
}

/// Whether the key's value is a YAML list. Other lists are one text with commas.
fn is_list(row: &Row) -> bool {
    ["string-list", "string-set", "list"].contains(&row.type_name) && row.name != "host-whitelist"
}

/// For an error: which values the key allows instead of the given one.
fn allowed(row: &Row, value: &Value) -> String {
    let text = match (row.type_name, value) {
        ("bool", _) => "true or false".to_owned(),
        ("duration", Value::Text(text)) => match value::parse_duration(text) {
            Some(time) => format!("a number of nanoseconds, which is {} for {text}", time.as_nanos()),
            None => "a number of nanoseconds, such as 5000000000 for 5s".to_owned(),
        },
        ("duration", _) => "a number of nanoseconds, such as 5000000000 for 5s".to_owned(),
        ("int" | "int64", _) => "a whole number".to_owned(),
        ("uint32", _) => format!("a whole number from 0 to {}", u32::MAX),
        ("uint" | "uint64", _) => "a whole number that is not negative".to_owned(),
        ("size", _) => "a number of bytes, or one of KiB, MiB or GiB".to_owned(),
        _ if is_list(row) => "a list of texts without commas, such as [a, b]".to_owned(),
        (_, Value::List(_) | Value::Section(_)) => "one text, with commas between its parts".to_owned(),
        _ => "text: write it in quotes".to_owned(),
    };
    // A secret is never logged.
    if row.name == SECRET_FLAG { text } else { format!("{text}, not {value}") }
}

#[cfg(test)]
mod tests;
