//! The rows of a command's table of flags.

/// The type of a flag's value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// True without a value; accepts `=true` and `=false`.
    Bool,
    /// A signed number of 64 bits.
    Int,
    /// An unsigned number of 64 bits.
    Uint,
    /// An unsigned number of 32 bits.
    Uint32,
    /// Any string.
    Str,
    /// Comma-separated strings, with optional double quotes. Repeating the flag adds more.
    List,
    /// A duration in Go's notation.
    Duration,
}

impl Kind {
    /// The type's name in pflag.
    pub fn name(self) -> &'static str {
        match self {
            Kind::Bool => "bool",
            Kind::Int => "int",
            Kind::Uint => "uint",
            Kind::Uint32 => "uint32",
            Kind::Str => "string",
            Kind::List => "stringSlice",
            Kind::Duration => "duration",
        }
    }

    /// The type that has this name in pflag.
    pub fn from_name(name: &str) -> Option<Kind> {
        let all = [Kind::Bool, Kind::Int, Kind::Uint, Kind::Uint32, Kind::Str, Kind::List, Kind::Duration];
        all.into_iter().find(|kind| kind.name() == name)
    }
}

/// The definition of a flag.
#[derive(Clone, Copy, Debug)]
pub struct Flag {
    /// The long name, without dashes.
    pub name: &'static str,
    /// The letter that may follow a single dash instead.
    pub short: Option<char>,
    /// The type against which values are checked.
    pub kind: Kind,
    /// The default, written as on the command line. It must be valid for `kind`.
    pub default: &'static str,
    /// The description that `--help` shows.
    pub help: &'static str,
}

/// `-h` and `--help`, which Cobra adds to every command.
pub const HELP: Flag = short('h', flag("help", Kind::Bool, "false", ""));

/// Creates a flag without a short form.
pub const fn flag(name: &'static str, kind: Kind, default: &'static str, help: &'static str) -> Flag {
    Flag { name, short: None, kind, default, help }
}

/// Adds a short form to a flag.
pub const fn short(short: char, flag: Flag) -> Flag {
    Flag { short: Some(short), ..flag }
}
