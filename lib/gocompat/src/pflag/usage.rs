//! Formats the list of flags for `--help`, in pflag's layout.

use super::table::{Flag, HELP, Kind};

/// Formats one line per flag, sorted by name and with aligned descriptions.
pub fn describe(flags: &[Flag]) -> String {
    align(flags.iter().map(|flag| (flag, flag.help.to_owned())).collect())
}

/// Like [`describe`], with an additional `--help` flag for the command `name`.
pub fn describe_with_help<'a>(name: &str, flags: impl Iterator<Item = &'a Flag>) -> String {
    let mut all: Vec<_> = flags.map(|flag| (flag, flag.help.to_owned())).collect();
    all.push((&HELP, format!("help for {name}")));
    align(all)
}

fn align(mut flags: Vec<(&Flag, String)>) -> String {
    flags.sort_unstable_by_key(|(flag, _)| flag.name);
    let width = flags.iter().map(|(flag, _)| heading(flag).len()).max().unwrap_or(0);
    flags.iter().map(|(flag, help)| format!("{:width$}   {help}{}\n", heading(flag), default(flag))).collect()
}

fn heading(flag: &Flag) -> String {
    let short = flag.short.map_or("    ".to_owned(), |letter| format!("-{letter}, "));
    match flag.kind {
        Kind::Bool => format!("  {short}--{}", flag.name),
        Kind::List => format!("  {short}--{} strings", flag.name),
        kind => format!("  {short}--{} {}", flag.name, kind.name()),
    }
}

/// The note about the default. pflag omits it if the default is the zero value of its type.
fn default(flag: &Flag) -> String {
    match (flag.kind, flag.default) {
        (_, "" | "false") | (Kind::Int | Kind::Uint | Kind::Uint32, "0") | (Kind::Duration, "0" | "0s") => {
            String::new()
        }
        (Kind::Str, value) => format!(" (default {value:?})"),
        (Kind::List, value) => format!(" (default [{value}])"),
        (_, value) => format!(" (default {value})"),
    }
}
