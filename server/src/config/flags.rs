//! The values of a member's flags, from the command line, the environment or the configuration file.
//!
//! A value is stored as it would be written on the command line. Each source checks it with `value::check` before
//! setting it, so the typed getters have no syntax errors to report. A flag that is not set has its default.

use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};
use std::time::Duration;

use trilith_gocompat::{SignedDuration, parse_bool, parse_duration, parse_int, parse_uint};

use super::table::{Row, Support, Type, flag};
use super::value;

/// The flag whose value is never shown, neither in logs nor in errors.
pub(super) const SECRET_FLAG: &str = "discovery-password";

/// A note about the configuration, to be logged as soon as the logger is set up.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Note {
    /// A variable has set a flag.
    UsedVariable { name: String, value: String },
    /// A variable begins with `ETCD_` but belongs to no flag.
    /// Its value is not kept: it may be a secret, like the `ETCD_ROOT_PASSWORD` of container images.
    UnknownVariable { name: String },
    /// A flag is ignored, as in etcd: always, or because there is a configuration file.
    Ignored { name: &'static str },
    /// A flag or feature gate has no effect in Trilith, for this reason.
    NoEffect { name: &'static str, reason: &'static str },
    /// A value is below the minimum, which is used instead.
    Raised { name: &'static str, to: &'static str },
    /// The memory budget exceeds the memory that the process may use. Both are in bytes.
    BudgetAboveLimit { budget: usize, limit: u64 },
    /// The flag's default was replaced by the machine's address.
    DefaultHost { flag: &'static str, host: String },
    /// The flag's default is used, because the machine has no address to advertise.
    NoDefaultHost { flag: &'static str, error: String },
    /// A configuration file was loaded, which replaces flags and variables.
    LoadedFile { path: String },
    /// A warning that needs no fields, such as that about a deprecated flag.
    Warning(String),
    /// A warning about a line of the configuration file.
    InFile { line: usize, text: String },
}

/// The settings from the command line, the environment or a file, by flag name.
#[derive(Debug, Clone, Default)]
pub(super) struct Flags {
    pub(super) values: BTreeMap<&'static str, OsString>,
    /// Lists whose items may contain commas.
    pub(super) lists: BTreeMap<&'static str, Vec<String>>,
    /// The settings' line numbers in the configuration file.
    pub(super) lines: BTreeMap<&'static str, usize>,
    pub(super) notes: Vec<Note>,
}

impl Flags {
    pub(super) fn is_set(&self, name: &str) -> bool {
        self.values.contains_key(name)
    }

    /// A flag's value, or its default if it is not set.
    pub(super) fn string(&self, name: &str) -> &str {
        let value = self.values.get(name).and_then(|value| value.to_str());
        value.or_else(|| flag(name).map(|row| row.default)).unwrap_or("")
    }

    /// The items of a list as they were given, including empty ones.
    pub(super) fn items(&self, name: &str) -> Vec<&str> {
        match self.lists.get(name) {
            Some(items) => items.iter().map(String::as_str).collect(),
            None => self.string(name).split(',').collect(),
        }
    }

    /// A path, which need not be UTF-8. None if it is empty or not set.
    pub(super) fn path(&self, name: &str) -> Option<&OsStr> {
        self.values.get(name).map(OsString::as_os_str).filter(|value| !value.is_empty())
    }

    /// The items of a list, trimmed and without empty ones.
    pub(super) fn list(&self, name: &str) -> Vec<String> {
        let items = self.items(name).into_iter().map(str::trim).filter(|item| !item.is_empty());
        items.map(str::to_owned).collect()
    }

    pub(super) fn bool(&self, name: &str) -> bool {
        parse_bool(self.string(name)) == Ok(true)
    }

    pub(super) fn int(&self, name: &str) -> i64 {
        parse_int(self.string(name), 0).unwrap_or_default()
    }

    /// An unsigned number. The error says that it does not fit into `T`.
    pub(super) fn uint<T: TryFrom<u64>>(&self, name: &str) -> Result<T, String> {
        let value = self.string(name);
        let number = parse_uint(value, 0).ok().and_then(|number| T::try_from(number).ok());
        number.ok_or_else(|| format!("--{name}={value} is out of range"))
    }

    pub(super) fn signed_duration(&self, name: &str) -> SignedDuration {
        parse_duration(self.string(name)).unwrap_or_default()
    }

    /// A duration for which etcd treats a negative value like zero.
    pub(super) fn duration(&self, name: &str) -> Duration {
        self.signed_duration(name).clamped()
    }

    /// A duration that must not be negative, because treating it like zero would silently disable its feature.
    pub(super) fn non_negative_duration(&self, name: &str) -> Result<Duration, String> {
        let duration = self.signed_duration(name);
        duration.non_negative().ok_or_else(|| format!("--{name} must be >=0 (set to {duration})"))
    }

    pub(super) fn unset(&mut self, name: &str) {
        self.values.remove(name);
        self.lists.remove(name);
    }

    /// Stores a checked value, and adds a note if the flag has no effect.
    pub(super) fn set(&mut self, row: &'static Row, value: OsString) {
        match row.support {
            Support::Ignored => self.notes.push(Note::Ignored { name: row.name }),
            Support::NoEffect if !value::same(row.value_type, &value.to_string_lossy(), row.default) => {
                self.notes.push(Note::NoEffect { name: row.name, reason: row.no_effect });
            }
            _ => {}
        }

        // Each value may be the content of a file, with commas in its comments.
        if row.name == "trilith-backup-recipient" {
            self.lists.entry(row.name).or_default().push(value.to_string_lossy().into_owned());
        }

        let value = match self.values.remove(row.name) {
            // Repeated uses of these flags add up; those of the first do so in etcd too.
            Some(mut all) if ["feature-gates", "trilith-backup-recipient"].contains(&row.name) => {
                all.push(",");
                all.push(value);
                all
            }
            // As in etcd, an empty list of URLs selects the default.
            _ if row.value_type == Type::UrlList && value.is_empty() => row.default.into(),
            _ => value,
        };
        self.values.insert(row.name, value);
    }
}
