//! Parses command lines like the Go libraries pflag and Cobra: `--flag=value`, `--flag value`, `-f value` and
//! `-fvalue`. Flags and arguments may be mixed, `--` ends the flags, and the last of several values wins.
//!
//! A [`Flag`] is a row of a command's table, and a [`FlagSet`] holds the values. A value is checked when it is set, so
//! reading it cannot fail. Reading a flag that the command does not have, or as the wrong type, is a bug and panics.

mod syntax;
mod table;
mod usage;
mod value;

use std::time::Duration;

pub use syntax::{Error, Positional, first_positional, split};
pub use table::{Flag, HELP, Kind, flag, short};
pub use usage::{describe, describe_with_help};

use value::Value;

/// The flags of one command, with their values.
#[derive(Clone, Debug)]
pub struct FlagSet {
    entries: Vec<Entry>,
}

#[derive(Clone, Debug)]
struct Entry {
    flag: Flag,
    value: Value,
    /// Whether the default has been replaced.
    changed: bool,
    /// The unparsed value of each use.
    inputs: Vec<String>,
}

impl FlagSet {
    /// Creates all flags of `tables` with their default values.
    pub fn new(tables: &[&[Flag]]) -> FlagSet {
        let entry = |flag: &Flag| {
            let value = Value::parse(flag.kind, flag.default)
                .expect("the defaults are valid: tests read every table");
            Entry { flag: *flag, value, changed: false, inputs: Vec::new() }
        };
        FlagSet { entries: tables.iter().copied().flatten().map(entry).collect() }
    }

    /// Sets the flags in `args`, and returns the other arguments.
    ///
    /// # Errors
    /// A flag is unknown, or its value is missing or invalid.
    pub fn parse(&mut self, args: &[Vec<u8>]) -> Result<Positional, Error> {
        split(&self.flags(), args, |flag, value| self.set(flag.name, value))
    }

    /// Replaces the value of a flag. For a list, only the first call replaces the default, and later ones append.
    ///
    /// # Errors
    /// The reason why the value is invalid. The flag then keeps its value.
    pub fn set(&mut self, name: &str, value: &[u8]) -> Result<(), String> {
        let at = self.index(name);
        let entry = &mut self.entries[at];
        let value = std::str::from_utf8(value).map_err(|_| "not valid UTF-8")?;

        match (&mut entry.value, Value::parse_for(&entry.flag, value)?) {
            (Value::List(old), Value::List(new)) if entry.changed => old.extend(new),
            (old, new) => *old = new,
        }
        entry.changed = true;
        entry.inputs.push(value.to_owned());
        Ok(())
    }

    /// All flags, in the order of their tables.
    pub fn flags(&self) -> Vec<Flag> {
        self.entries.iter().map(|entry| entry.flag).collect()
    }

    /// Whether the command has the flag.
    pub fn has(&self, name: &str) -> bool {
        self.entries.iter().any(|entry| entry.flag.name == name)
    }

    /// Whether the flag has been set, even if to its default. False if the command does not have it.
    pub fn changed(&self, name: &str) -> bool {
        self.entries.iter().any(|entry| entry.flag.name == name && entry.changed)
    }

    /// Formats the value of a flag of any type, as pflag does.
    pub fn display(&self, name: &str) -> String {
        self.value(name).to_string()
    }

    /// The value of a [`Kind::Bool`].
    pub fn bool(&self, name: &str) -> bool {
        match self.value(name) {
            Value::Bool(value) => *value,
            other => panic!("--{name} holds {other:?}, not a boolean"),
        }
    }

    /// The value of a flag of any integer type. Unsigned values saturate at `i64::MAX`.
    pub fn int(&self, name: &str) -> i64 {
        match self.value(name) {
            Value::Int(value) => *value,
            other => panic!("--{name} holds {other:?}, not a number"),
        }
    }

    /// An integer as a size. Negative numbers count as 0.
    pub fn size(&self, name: &str) -> usize {
        usize::try_from(self.int(name)).unwrap_or(0)
    }

    /// An integer, saturated to 32 bits. Negative numbers count as 0.
    pub fn uint32(&self, name: &str) -> u32 {
        u32::try_from(self.int(name).max(0)).unwrap_or(u32::MAX)
    }

    /// The value of a [`Kind::Str`].
    pub fn string(&self, name: &str) -> &str {
        match self.value(name) {
            Value::Str(value) => value,
            other => panic!("--{name} holds {other:?}, not a string"),
        }
    }

    /// The items of a [`Kind::List`]. None of them is empty.
    pub fn list(&self, name: &str) -> &[String] {
        match self.value(name) {
            Value::List(value) => value,
            other => panic!("--{name} holds {other:?}, not a list"),
        }
    }

    /// The unparsed value of each use of a flag. Unlike [`FlagSet::list`], it has the lines after the first.
    pub fn inputs(&self, name: &str) -> &[String] {
        &self.entries[self.index(name)].inputs
    }

    /// The value of a [`Kind::Duration`]. A negative one counts as zero.
    pub fn duration(&self, name: &str) -> Duration {
        match self.value(name) {
            Value::Duration(value) => value.clamped(),
            other => panic!("--{name} holds {other:?}, not a duration"),
        }
    }

    fn value(&self, name: &str) -> &Value {
        &self.entries[self.index(name)].value
    }

    fn index(&self, name: &str) -> usize {
        let at = self.entries.iter().position(|entry| entry.flag.name == name);
        at.unwrap_or_else(|| panic!("the command has no flag --{name}"))
    }
}

#[cfg(test)]
mod tests;
