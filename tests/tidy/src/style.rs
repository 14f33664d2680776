//! Rules for the shape of files and functions.

use crate::lexer::{functions, is_word_char};
use crate::tree::{SOURCES, assert_none, paths, read};

const MAX_FILE_LINES: usize = 800;
const MAX_FUNCTION_LINES: usize = 80;
const MAX_LINE_CHARS: usize = 119;

/// The only files that may contain unsafe code.
const UNSAFE_FILES: &[&str] = &[
    "benches/engine/src/lmdb.rs",
    "engine/src/file/map.rs",
    "engine/src/shrink/fast_cover.rs",
    "lib/disk/src/reads/uring.rs",
    "lib/disk/src/seccomp.rs",
    "server/src/bin/etcd.rs",
    "wal/src/uring.rs",
];

#[test]
fn files_and_functions_are_short() {
    let mut violations = Vec::new();
    for source in SOURCES.iter() {
        let (path, lines) = (&source.path, source.text.lines().count());
        if lines > MAX_FILE_LINES {
            violations.push(format!("{path} has {lines} lines; the limit is {MAX_FILE_LINES}"));
        }
        for (name, line, lines) in functions(&source.code) {
            if lines > MAX_FUNCTION_LINES {
                violations.push(format!(
                    "{path}:{line}: {name} has {lines} lines; the limit is {MAX_FUNCTION_LINES}"
                ));
            }
        }
    }
    assert_none(violations);
}

#[test]
fn lines_are_short_except_in_tables() {
    let mut violations = Vec::new();
    for path in [".rs", ".md", ".sh", ".py", ".proto", ".toml"].into_iter().flat_map(paths) {
        for (number, line) in (1..).zip(read(&path).lines()) {
            let is_table_row =
                line.trim_start_matches([' ', '/', '!']).starts_with("| ") && line.ends_with('|');
            if line.chars().count() > MAX_LINE_CHARS && !is_table_row {
                violations.push(format!("{path}:{number} is longer than {MAX_LINE_CHARS} characters"));
            }
        }
    }
    assert_none(violations);
}

#[test]
fn every_file_begins_with_a_module_comment() {
    let undocumented = SOURCES.iter().filter(|source| !source.text.starts_with("//!"));
    assert_none(undocumented.map(|source| format!("{} does not begin with //!", source.path)));
}

#[test]
fn only_the_listed_files_have_unsafe_code() {
    let has_unsafe = |code: &str| code.split(|c| !is_word_char(c)).any(|word| word == "unsafe");
    let files = SOURCES.iter().filter(|source| has_unsafe(&source.code)).map(|source| &source.path);
    assert_eq!(files.collect::<Vec<_>>(), UNSAFE_FILES);
}

#[test]
fn nothing_is_left_for_later() {
    for name in ["todo!", "unimplemented!", "dbg!"] {
        let unfinished = SOURCES.iter().filter(|source| source.code.contains(name));
        assert_none(unfinished.map(|source| format!("{} uses {name}", source.path)));
    }
}

#[test]
fn bugs_are_planted_only_at_the_start_of_a_function() {
    let mut violations = Vec::new();
    for source in SOURCES.iter() {
        for (at, _) in source.code.match_indices("plant!(") {
            let function = source.code[..at].rsplit("fn ").next().unwrap_or_default();
            let before = function.split_once('{').map(|(_signature, body)| body.trim());
            if !matches!(before, Some("" | "trilith_failpoint::")) {
                violations.push(format!("{} plants a bug in the middle of a function", source.path));
            }
        }
    }
    assert_none(violations);
}
