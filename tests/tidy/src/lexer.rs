//! Reads just enough of Rust's syntax for the rules: comments, literals, functions and paths.

/// The source with comments, strings and characters blanked out, so that braces and words in them do not count.
pub(crate) fn code_only(text: &str) -> String {
    let chars: Vec<char> = text.chars().collect();
    let mut out = String::with_capacity(text.len());
    let mut at = 0;
    while at < chars.len() {
        let end = match (chars[at], chars.get(at + 1)) {
            ('/', Some('/')) => find(&chars, at, |i| chars[i] == '\n'),
            ('/', Some('*')) => find(&chars, at + 2, |i| chars[i - 1] == '*' && chars[i] == '/') + 1,
            ('r', Some('#' | '"')) if at == 0 || !is_word_char(chars[at - 1]) => raw_string_end(&chars, at),
            ('"', _) => string_end(&chars, at),
            ('\'', Some('\\')) => find(&chars, at + 3, |i| chars[i] == '\'') + 1,
            ('\'', Some(_)) if chars.get(at + 2) == Some(&'\'') => at + 3,
            _ => at,
        };
        if end == at {
            out.push(chars[at]);
            at += 1;
        } else {
            let end = end.min(chars.len());
            out.extend(chars[at..end].iter().map(|c| if *c == '\n' { '\n' } else { ' ' }));
            at = end;
        }
    }
    out
}

pub(crate) fn is_word_char(c: char) -> bool {
    c.is_alphanumeric() || c == '_'
}

fn find(chars: &[char], from: usize, is: impl Fn(usize) -> bool) -> usize {
    (from..chars.len()).find(|i| is(*i)).unwrap_or(chars.len())
}

fn string_end(chars: &[char], begin: usize) -> usize {
    let mut at = begin + 1;
    while at < chars.len() && chars[at] != '"' {
        at += if chars[at] == '\\' { 2 } else { 1 };
    }
    at + 1
}

fn raw_string_end(chars: &[char], begin: usize) -> usize {
    let hashes = chars[begin + 1..].iter().take_while(|c| **c == '#').count();
    let open = begin + 1 + hashes;
    if chars.get(open) != Some(&'"') {
        return begin;
    }
    let closes = |i: usize| chars[i] == '"' && (1..=hashes).all(|h| chars.get(i + h) == Some(&'#'));
    find(chars, open + 1, closes) + 1 + hashes
}

/// Name, first line and number of lines of every function with a body.
pub(crate) fn functions(code: &str) -> Vec<(String, usize, usize)> {
    let mut found = Vec::new();
    for (at, _) in code.match_indices("fn ") {
        if code[..at].chars().next_back().is_some_and(is_word_char) {
            continue;
        }
        let name: String = code[at + 3..].chars().take_while(|c| is_word_char(*c)).collect();
        let rest = &code[at..];
        let body = rest.find(['{', ';']);
        if name.is_empty() || body.is_none_or(|open| rest.as_bytes()[open] == b';') {
            continue;
        }
        let mut depth = 0;
        let end = rest.find(|c| {
            depth += match c {
                '{' => 1,
                '}' => -1,
                _ => 0,
            };
            c == '}' && depth == 0
        });
        let lines = rest[..end.map_or(rest.len(), |end| end + 1)].lines().count();
        found.push((name, code[..at].lines().count(), lines));
    }
    found
}

/// Every path that begins with `crate` or `super`, in imports and elsewhere. Groups such as `a::{b, c}` are expanded.
pub(crate) fn paths_within_crate(code: &str) -> Vec<Vec<&str>> {
    let mut found = Vec::new();
    for (at, _) in code.match_indices("crate::").chain(code.match_indices("super::")) {
        if !code[..at].ends_with(|c| is_word_char(c) || c == ':' || c == '$') && !code[..at].ends_with("(in ")
        {
            expand_path(&code[at..], Vec::new(), &mut found);
        }
    }
    found
}

/// Adds the paths that `code` begins with to `found`, each after `prefix`. Returns the rest of the code.
pub(crate) fn expand_path<'c>(
    code: &'c str,
    mut prefix: Vec<&'c str>,
    found: &mut Vec<Vec<&'c str>>,
) -> &'c str {
    let mut rest = code.trim_start();
    if rest.starts_with('{') {
        while !rest.starts_with('}') {
            rest =
                expand_path(&rest[1..], prefix.clone(), found).trim_start_matches(|c| c != ',' && c != '}');
        }
        return &rest[1..];
    }
    let (segment, rest) = rest.split_at(rest.find(|c| !is_word_char(c)).unwrap_or(rest.len()));
    prefix.push(segment);
    if let Some(rest) = rest.strip_prefix("::") {
        return expand_path(rest, prefix, found);
    }
    // A group may end with a comma.
    if !(segment.is_empty() && rest.starts_with('}')) {
        found.push(prefix);
    }
    rest
}

#[test]
fn comments_and_literals_are_not_code() {
    let code = code_only(
        "fn a() { '{'; \"}\\\"{\"; r#\"{\"#; // {\n /* { */ 'x: loop {} }\nfn b();\nfn c() {\n\n}\n",
    );
    let found: Vec<(String, usize)> =
        functions(&code).into_iter().map(|(name, _, lines)| (name, lines)).collect();
    assert_eq!(found, [("a".to_owned(), 2), ("c".to_owned(), 3)]);
    assert!(!code_only("// unsafe\n\"unsafe\"").contains("unsafe"));
}

#[test]
fn groups_of_imports_are_expanded() {
    let paths = paths_within_crate("use crate::{a::{B, c as d,}, e}; fn f() { super::super::g::h(1) }");
    let paths: Vec<String> = paths.iter().map(|path| path.join("::")).collect();
    assert_eq!(paths, ["crate::a::B", "crate::a::c", "crate::e", "super::super::g::h"]);
}
