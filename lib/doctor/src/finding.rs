//! Builds findings, and makes text from outside safe for a terminal and a shell.

use trilith_gocompat::escape;
use trilith_proto::trilithpb::Finding;

/// The severity of a finding that makes requests fail now, or puts data at risk.
pub const CRITICAL: &str = "critical";
pub(crate) const WARNING: &str = "warning";
pub(crate) const NOTE: &str = "note";

/// A longer line of evidence is cut off. A key may have a megabyte.
const EVIDENCE_CHARS_MAX: usize = 400;

pub(crate) fn critical_if(is_critical: bool) -> &'static str {
    if is_critical { CRITICAL } else { WARNING }
}

/// Returns a finding, unless there is no evidence for it.
pub(crate) fn finding(
    severity: &str,
    check: &str,
    summary: &str,
    evidence: impl IntoIterator<Item = String>,
    fix: &[&str],
) -> Option<Finding> {
    let shortened = |line: String| printable(&String::from_iter(line.chars().take(EVIDENCE_CHARS_MAX)));
    let evidence: Vec<_> = evidence.into_iter().map(shortened).collect();
    (!evidence.is_empty()).then(|| Finding {
        severity: severity.to_owned(),
        check: check.to_owned(),
        summary: printable(summary),
        evidence,
        fix: fix.iter().map(|line| printable(line)).collect(),
    })
}

/// Escapes the characters that a terminal would interpret or hide. Escaped text stays as it is.
pub(crate) fn printable(text: &str) -> String {
    let shown = |c: char| if c.is_ascii_graphic() { c.into() } else { escape(c.to_string().as_bytes()) };
    text.chars().map(shown).collect()
}

/// Quotes any bytes as one word for a shell.
pub(crate) fn shell_word(bytes: &[u8]) -> String {
    let is_plain = |byte: &u8| byte.is_ascii_alphanumeric() || b"_./:@,+-".contains(byte);
    let spelled =
        |byte: &u8| if is_plain(byte) { char::from(*byte).into() } else { format!("\\x{byte:02x}") };
    let word: String = bytes.iter().map(spelled).collect();
    if !bytes.is_empty() && bytes.iter().all(is_plain) { word } else { format!("$'{word}'") }
}
