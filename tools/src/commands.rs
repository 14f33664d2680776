//! Finds the command of a command line, like Cobra, the library of etcd's tools: its words may be mixed with flags and
//! abbreviated. For unknown commands, it suggests similar ones.

use crate::exit::Failure;
use crate::flags::{Flag, first_positional};

/// The words of a command, such as `["snapshot", "save"]`.
pub(crate) type Path = &'static [&'static str];

/// The minimum width of the names in a list of commands.
const MIN_NAME_WIDTH: usize = 11;
/// The maximum edit distance between an unknown command and a suggested one.
const MAX_EDIT_DISTANCE: usize = 2;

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
) -> Result<(Vec<&'static str>, Vec<Vec<u8>>), Failure> {
    let mut path: Vec<&'static str> = Vec::new();
    let mut rest = args.to_vec();
    loop {
        if known.contains(&path.as_slice()) {
            return Ok((path, rest));
        }
        let Some(at) = first_positional(&rest, tables) else { return Ok((path, rest)) };
        let word = String::from_utf8_lossy(&rest[at]).into_owned();
        let below = known.iter().filter(|known| known.starts_with(&path));
        let mut words: Vec<&'static str> = below.filter_map(|known| known.get(path.len()).copied()).collect();
        words.dedup();
        let exact = words.iter().copied().find(|known| *known == word);
        let mut similar = words.iter().copied().filter(|known| known.starts_with(&word));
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

/// Formats a list of commands for a help text, each with its description.
pub(crate) fn listing(commands: &[(&str, String)]) -> String {
    let width = commands.iter().map(|(name, _)| name.len()).max().unwrap_or(0).max(MIN_NAME_WIDTH);
    commands.iter().map(|(name, help)| format!("  {name:width$} {help}\n")).collect()
}

/// The text that suggests commands similar to an unknown one. Empty if there are none.
fn suggestions(names: &[&str], word: &str) -> String {
    let word = word.to_lowercase();
    let mut similar: Vec<&str> = names.to_vec();
    similar.retain(|name| name.starts_with(&word) || distance(name, &word) <= MAX_EDIT_DISTANCE);
    similar.sort_unstable();
    if similar.is_empty() {
        return String::new();
    }
    let lines: String = similar.iter().map(|name| format!("\t{name}\n")).collect();
    format!("\n\nDid you mean this?\n{lines}")
}

/// The edit distance (Levenshtein) between two words.
fn distance(one: &str, other: &str) -> usize {
    let other: Vec<char> = other.chars().collect();
    let mut row: Vec<usize> = (0..=other.len()).collect();
    for (done, letter) in one.chars().enumerate() {
        let mut diagonal = row[0];
        row[0] = done + 1;
        for at in 0..other.len() {
            let replaced = diagonal + usize::from(other[at] != letter);
            diagonal = row[at + 1];
            row[at + 1] = replaced.min(diagonal + 1).min(row[at] + 1);
        }
    }
    row[other.len()]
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
