//! Help for the users of `etcd` and its subcommands: wraps and prints `--help`, and suggests names for misspelt ones.
//!
//! Go has no counterpart of these functions. They are here because both syntaxes of command lines need them.

use std::fmt::Write as _;
use std::io::{self, Write as _};

/// Longest line of help, in columns. Only a single longer word exceeds it.
pub const LINE_COLUMNS_MAX: usize = 100;

/// Longest word that gets a suggestion. All names are shorter, and this bounds the work.
const WORD_BYTES_MAX: usize = 64;
/// Longer words tolerate more typos: the maximum edit distance is `1 + length / LETTERS_PER_EDIT`.
const LETTERS_PER_EDIT: usize = 6;

/// Appends `words` to `out` as lines of at most [`LINE_COLUMNS_MAX`] columns, indented by `indent`.
pub fn paragraph(out: &mut String, indent: usize, words: &str) {
    let mut line = String::new();
    for word in words.split(' ') {
        if !line.is_empty() && indent + line.len() + 1 + word.len() > LINE_COLUMNS_MAX {
            let _ = writeln!(out, "{:indent$}{line}", "");
            line.clear();
        }
        if !line.is_empty() {
            line.push(' ');
        }
        line += word;
    }
    let _ = writeln!(out, "{:indent$}{line}", "");
}

/// Prints help to standard output. Errors are ignored, because a reader such as `head` may stop early.
pub fn show(help: &str) {
    let _ = io::stdout().write_all(help.as_bytes());
}

/// The name that is most similar to a misspelt word, if one is similar enough.
///
/// An edit inserts, removes or replaces a letter, or swaps two adjacent ones. Case and `_` instead of `-` do not
/// count.
pub fn closest<'n>(word: &str, names: impl IntoIterator<Item = &'n str>) -> Option<&'n str> {
    if word.len() > WORD_BYTES_MAX {
        return None;
    }

    let word = normalize(word);
    let distances = names.into_iter().map(|name| (strsim::osa_distance(&word, &normalize(name)), name));
    let (distance, name) = distances.min_by_key(|(distance, _)| *distance)?;
    (distance <= 1 + word.len() / LETTERS_PER_EDIT).then_some(name)
}

fn normalize(word: &str) -> String {
    word.to_ascii_lowercase().replace('_', "-")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn longer_words_may_have_more_edits() {
        let names = ["name", "data-dir", "sitting"];
        for (word, expected) in [
            ("name", Some("name")),
            ("nmae", Some("name")),
            ("nam", Some("name")),
            ("nmea", None),
            ("DATA_DIRRR", Some("data-dir")),
            ("kitting", Some("sitting")),
            ("kitten", None),
            ("", None),
        ] {
            assert_eq!(closest(word, names), expected, "{word}");
        }
    }
}
