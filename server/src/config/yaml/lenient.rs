//! Rewrites the forms that etcd's parser accepts and YAML 1.2 forbids, at the place where our parser refuses them.
//!
//! A rewrite only changes white space that has no meaning, so values and line numbers stay the same.

use saphyr_parser::{Event, Parser, ScanError};

/// Limits the bytes that all attempts parse together, since each rewrite is followed by a new attempt.
const PARSED_BYTES_MAX: usize = 8 << 20;
/// Added to a line that is indented too little. If that is not enough, the next attempt adds it again.
const INDENT: &str = "        ";
/// The parser's errors for a line between brackets that is indented too little.
const INDENTATION_ERRORS: [&str; 2] = ["invalid indentation", "invalid indentation in flow construct"];

/// Returns the text with all rewrites that its first document needs.
pub(super) fn rewrite(text: &str) -> String {
    // The parser counts each of these as a line break.
    let mut text = text.replace("\r\n", "\n").replace('\r', "\n");
    let mut parsed = 0;
    while parsed < PARSED_BYTES_MAX {
        let Some(rewritten) = first_error(&text).and_then(|error| rewrite_at(&text, &error)) else { break };
        parsed += text.len();
        text = rewritten;
    }
    text
}

/// The length of the JSON object at the beginning of a file, if more than white space and comments follow it.
pub(super) fn json_before_text(text: &str) -> Option<usize> {
    let mut values = serde_json::Deserializer::from_str(text).into_iter::<serde::de::IgnoredAny>();
    let is_object = text.trim_start().starts_with('{') && values.next()?.is_ok();
    let end = values.byte_offset();
    let is_blank = |line: &str| line.trim().is_empty() || line.trim().starts_with('#');
    (is_object && !text[end..].lines().all(is_blank)).then_some(end)
}

fn first_error(text: &str) -> Option<ScanError> {
    let mut parser = Parser::new_from_str(text);
    loop {
        match parser.next_event()? {
            Ok((Event::DocumentEnd | Event::StreamEnd, _)) => return None,
            Ok(_) => {}
            Err(error) => return Some(error),
        }
    }
}

/// Rewrites the place of one error. None if etcd's parser refuses that form too, or no rewrite is known.
fn rewrite_at(text: &str, error: &ScanError) -> Option<String> {
    let lines = text.split_inclusive('\n').take(error.marker().line().saturating_sub(1));
    let line: usize = lines.map(str::len).sum();
    let at = line + text[line..].char_indices().nth(error.marker().col())?.0;
    let (before, rest) = text.split_at(at);

    match error.info() {
        "comments must be separated from other tokens by whitespace" if rest.starts_with('#') => {
            Some(format!("{before} {rest}"))
        }
        info if INDENTATION_ERRORS.contains(&info) => {
            Some(format!("{}{INDENT}{}", &text[..line], &text[line..]))
        }
        // Indentation has no meaning between brackets. Only there is a line at column 0 indented too little.
        "tabs disallowed within this context (block indentation)" => {
            let unindented = format!("{}{rest}", &text[..line]);
            let next = first_error(&unindented)?;
            let is_same_line = next.marker().line() == error.marker().line();
            (is_same_line && INDENTATION_ERRORS.contains(&next.info())).then_some(unindented)
        }
        "invalid indentation in quoted scalar" => {
            let (quoted, after) = rest.split_at(quoted_length(rest)?);
            // Anything else after the quote shows that it opens another string, so this one was never closed.
            let next = after.trim_start_matches([' ', '\t']).chars().next();
            let is_closed = next.is_none_or(|next| "\n#,]}".contains(next));
            is_closed.then(|| format!("{before}{}{after}", quoted.replace('\n', &format!("\n{INDENT}"))))
        }
        _ => None,
    }
}

/// The length of the quoted string at the beginning of `text`, with its quotes.
fn quoted_length(text: &str) -> Option<usize> {
    let bytes = text.as_bytes();
    let quote = *bytes.first().filter(|first| b"'\"".contains(first))?;
    let mut at = 1;
    loop {
        match (quote, *bytes.get(at)?, bytes.get(at + 1)) {
            (b'"', b'\\', _) | (b'\'', b'\'', Some(b'\'')) => at += 2,
            (_, byte, _) if byte == quote => return Some(at + 1),
            _ => at += 1,
        }
    }
}
