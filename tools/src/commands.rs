//! Finds the command of a command line, like Cobra, the library of etcd's tools: its words may be mixed with flags and
//! abbreviated. For unknown commands, it suggests similar ones. Also renders usage texts in Cobra's layout.

use trilith_gocompat::pflag::{Flag, HELP, describe, describe_with_help, first_positional};

use crate::exit::Failure;
use crate::terminal::print_err;

/// The words of a command, such as `["snapshot", "save"]`.
pub(crate) type Path = Vec<&'static str>;

/// The flag that every command has.
pub(crate) static HELP_FLAG: &[Flag] = &[HELP];

/// The minimum width of the names in a list of commands.
const MIN_NAME_WIDTH: usize = 11;
/// The maximum edit distance between an unknown command and a suggested one.
const MAX_EDIT_DISTANCE: usize = 2;
/// Commands that must be typed in full, because they would make an abbreviation of etcd ambiguous.
const UNABBREVIATED: [&str; 1] = ["salvage"];

/// A row of a tool's table of commands. `A` is the tool's type for the function that runs one.
pub(crate) struct Command<A> {
    /// The words of the command, separated by spaces.
    pub(crate) name: &'static str,
    /// The name, followed by the arguments.
    pub(crate) usage: &'static str,
    /// A one-line description.
    pub(crate) help: &'static str,
    /// The command's flags, without the global ones.
    pub(crate) flags: &'static [Flag],
    /// The flags that must be given. Only `etcdutl` has any.
    pub(crate) required: &'static [&'static str],
    pub(crate) action: A,
}

impl<A> Command<A> {
    /// The name is the part of `usage` before the first bracket.
    pub(crate) const fn new(
        usage: &'static str,
        help: &'static str,
        flags: &'static [Flag],
        action: A,
    ) -> Self {
        let mut end = 0;
        while end < usage.len() && !matches!(usage.as_bytes()[end], b'[' | b'<' | b'(') {
            end += 1;
        }
        Command { name: usage.split_at(end).0.trim_ascii_end(), usage, help, flags, required: &[], action }
    }

    pub(crate) fn path(&self) -> Path {
        self.name.split(' ').collect()
    }
}

/// Finds one of the `known` commands in `args`. Returns its path, and the remaining arguments.
///
/// Unique abbreviations of words are accepted. A returned path that is not in `known` is a group of commands, or empty
/// for the tool itself. `tables` has the flags that may appear between the words.
///
/// # Errors
/// The first word is not a command of `tool`. The text suggests similar commands.
pub(crate) fn find(
    tool: &str,
    known: &[Path],
    tables: &[&[Flag]],
    args: &[Vec<u8>],
) -> Result<(Path, Vec<Vec<u8>>), Failure> {
    let mut path: Vec<&'static str> = Vec::new();
    let mut rest = args.to_vec();
    loop {
        if known.contains(&path) {
            return Ok((path, rest));
        }
        let Some(at) = first_positional(&rest, tables) else { return Ok((path, rest)) };
        let word = String::from_utf8_lossy(&rest[at]).into_owned();

        let below = known.iter().filter(|known| known.starts_with(&path));
        let mut words: Vec<&'static str> = below.filter_map(|known| known.get(path.len()).copied()).collect();
        words.sort_unstable();
        words.dedup();

        let exact = words.iter().copied().find(|known| *known == word);
        let abbreviates = |known: &&str| known.starts_with(&word) && !UNABBREVIATED.contains(known);
        let mut similar = words.iter().copied().filter(abbreviates);
        match exact.or_else(|| similar.next().filter(|_| similar.next().is_none())) {
            Some(known) => path.push(known),
            None if path.is_empty() => {
                let suggestions = suggestions(&words, &word);
                return Err(Failure::error(format_args!(
                    "unknown command {word:?} for \"{tool}\"{suggestions}"
                )));
            }
            None => return Ok((path, rest)),
        }
        rest.remove(at);
    }
}

/// The error for a word that is none of the `known` commands in `group`.
pub(crate) fn unknown_subcommand(tool: &str, known: &[Path], group: &[&str], word: &[u8]) -> Failure {
    let below = known.iter().filter(|known| known.starts_with(group));
    let names: Vec<_> = below.filter_map(|known| known.get(group.len()).copied()).collect();
    let (group, word) = ([&[tool], group].concat().join(" "), String::from_utf8_lossy(word));
    let suggestions = suggestions(&names, &word);
    Failure::error(format_args!(
        "unknown command {word:?} for \"{group}\"{suggestions}\nRun '{group} --help' for usage."
    ))
}

/// Reports that the words after `help` are no command.
pub(crate) fn unknown_topic(words: &[Vec<u8>], usage: &str) {
    let words: Vec<_> = words.iter().map(|word| format!("`{}`", String::from_utf8_lossy(word))).collect();
    print_err(format_args!("Unknown help topic [{}]\n{}", words.join(" "), usage.trim_end()));
}

/// The usage text of a tool, a group of commands or a command. Empty parts are left out.
#[derive(Default)]
pub(crate) struct Usage<'a> {
    pub(crate) tool: &'a str,
    pub(crate) path: &'a [&'a str],
    /// The words and arguments of a command, such as `snapshot save <filename>`. None for a group or the tool.
    pub(crate) synopsis: Option<&'a str>,
    /// Indented lines.
    pub(crate) examples: &'a str,
    /// The commands below `path`: titles, such as `Available Commands:`, each with a [`listing`].
    pub(crate) sections: Vec<(&'a str, String)>,
    /// The flags besides `--help`. None hides `--help` too.
    pub(crate) flags: Option<Vec<&'a Flag>>,
    /// The flags inherited from the group or the tool.
    pub(crate) global_flags: &'a [Flag],
}

impl Usage<'_> {
    pub(crate) fn render(&self) -> String {
        let words = [&[self.tool], self.path].concat().join(" ");
        let mut out = match self.synopsis {
            Some(synopsis) if self.path == ["completion"] => format!("Usage:\n  {} {synopsis}\n", self.tool),
            Some(synopsis) => format!("Usage:\n  {} {synopsis} [flags]\n", self.tool),
            None => format!("Usage:\n  {words} [command]\n"),
        };

        let mut part = |title: &str, lines: &str| {
            if !lines.is_empty() {
                out += &format!("\n{title}\n{lines}");
            }
        };
        part("Examples:", self.examples);
        for (title, lines) in &self.sections {
            part(title, lines);
        }
        if let Some(flags) = &self.flags {
            let name = self.path.last().copied().unwrap_or(self.tool);
            part("Flags:", &describe_with_help(name, flags.iter().copied()));
        }
        part("Global Flags:", &describe(self.global_flags));

        if self.synopsis.is_none() {
            out += &format!("\nUse \"{words} [command] --help\" for more information about a command.\n");
        }
        out
    }
}

/// Formats a list of commands for a help text, each with its description.
pub(crate) fn listing(commands: &[(&str, String)]) -> String {
    let width = commands.iter().map(|(name, _)| name.len()).max().unwrap_or(0).max(MIN_NAME_WIDTH);
    commands.iter().map(|(name, help)| format!("  {name:width$} {help}\n")).collect()
}

/// The text that suggests commands similar to an unknown one. Empty if there are none.
pub(crate) fn suggestions(names: &[&str], word: &str) -> String {
    let word = word.to_lowercase();
    let mut similar: Vec<&str> = names.to_vec();
    similar.retain(|name| name.starts_with(&word) || strsim::levenshtein(name, &word) <= MAX_EDIT_DISTANCE);
    similar.sort_unstable();
    if similar.is_empty() {
        return String::new();
    }
    let lines: String = similar.iter().map(|name| format!("\t{name}\n")).collect();
    format!("\n\nDid you mean this?\n{lines}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn similar_commands_are_suggested() {
        let names = ["get", "compaction", "completion", "put"];
        assert_eq!(suggestions(&names, "gte"), "\n\nDid you mean this?\n\tget\n");
        assert_eq!(suggestions(&names, "COMP"), "\n\nDid you mean this?\n\tcompaction\n\tcompletion\n");
        assert_eq!(suggestions(&names, "nothing-like-it"), "");
    }
}
