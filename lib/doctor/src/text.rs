//! Makes text from outside safe for a terminal and a shell.

use trilith_gocompat::escape;

/// A line that a shell ignores. It has no line break, since that is not printable.
pub(crate) fn comment(text: &str) -> String {
    format!("# {}", printable(text))
}

/// Escapes the characters that a terminal would interpret or hide. Escaped text stays as it is.
pub(crate) fn printable(text: &str) -> String {
    let shown = |c: char| if c.is_ascii_graphic() { c.into() } else { escape(c.to_string().as_bytes()) };
    text.chars().map(shown).collect()
}

/// Quotes text as one word for a POSIX shell.
pub(crate) fn shell_word(text: &str) -> String {
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "_./:@,+-=".contains(c);
    if !text.is_empty() && text.chars().all(is_plain) {
        return text.to_owned();
    }
    format!("'{}'", printable(text).replace('\'', r"'\''"))
}
