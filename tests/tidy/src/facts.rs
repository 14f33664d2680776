//! Every fact in `proto/reference/behaviours.md`, and every error in `proto/reference/errors.tsv` that a client can
//! provoke, has a test. `proto/reference/README.md` explains the codes of facts, and how a test names them. Every test
//! that `proto/reference/etcd-bugs.md` names exists.

use std::collections::{BTreeMap, BTreeSet};

use crate::tree::{SOURCES, Source, assert_none, read};

/// The file that defines a constant for each error.
const STATUS_TABLE: &str = "proto/src/status.rs";

/// Facts without a test, each with the reason.
const UNTESTED: &[(&str, &str)] = &[
    ("W19", "a client that cancels a stream does not receive its status"),
    ("X18", "no call is served before the cluster's version is known"),
    ("Z8", "durability comes from the log; there are no backend commits to wait for"),
];

/// Errors that no test provokes, each with the reason.
const NOT_PROVOKED: &[(&str, &str)] = &[
    ("ErrGRPCCanceled", "etcd does not send it either"),
    ("ErrGRPCDeadlineExceeded", "etcd does not send it either"),
    ("ErrGRPCClusterIDMismatch", "only the peer port reports this, in another form"),
    ("ErrGRPCClusterIdMismatch", "an alias of the previous error"),
    ("ErrGRPCClusterVersionUnavailable", "no call is served before the cluster's version is known"),
    ("ErrGRPCNoInflightDowngrade", "etcd only logs it"),
    ("raft.ErrProposalDropped", "occurs only during a leadership transfer, which is brief"),
    ("ErrGRPCNotCapable", "no call is served before the cluster's version is known"),
    ("ErrGRPCTimeoutWaitAppliedIndex", "a keep-alive waits for a read index, and times out like any request"),
    ("ErrGRPCWatchCanceled", "a client that cancels a stream does not receive its status"),
    ("concurrency.lostWatcher", "a lock that loses its watcher reads the keys again"),
    ("raft.ErrStopped", "a request that waits during shutdown gets `server stopped`"),
];

/// All sources except the house rules, whose lists of exceptions would count as tests.
fn sources() -> impl Iterator<Item = &'static Source> {
    SOURCES.iter().filter(|source| !source.path.starts_with("tests/tidy/"))
}

/// Parses a code such as `R12`, in either letter case.
fn code(word: &str) -> Option<(char, u32)> {
    let letter = word.chars().next()?.to_ascii_uppercase();
    let number = word.get(1..)?.parse().ok()?;
    letter.is_ascii_uppercase().then_some((letter, number))
}

/// The codes that a sequence of words begins with. `R1 to R3` is a range.
fn leading_codes<'w>(words: impl Iterator<Item = &'w str>) -> Vec<(char, u32)> {
    let mut found: Vec<(char, u32)> = Vec::new();
    let mut is_range = false;
    for word in words {
        match code(word) {
            Some((letter, number)) => {
                let first = match found.last() {
                    Some((_, before)) if is_range => before + 1,
                    _ => number,
                };
                found.extend((first..=number).map(|number| (letter, number)));
                is_range = false;
            }
            None if word == "to" && !found.is_empty() => is_range = true,
            None if word == "and" && !found.is_empty() => {}
            None => break,
        }
    }
    found
}

fn codes_of_text(text: &str) -> Vec<(char, u32)> {
    if !text.starts_with(|first: char| first.is_ascii_uppercase()) {
        return Vec::new();
    }
    leading_codes(text.trim_start().split([' ', ',', ':', '.', ';']).filter(|word| !word.is_empty()))
}

/// The first line of the comment, and the name, of each test in a file.
fn tests_of(text: &str) -> Vec<(&str, &str)> {
    let lines: Vec<&str> = text.lines().map(str::trim).collect();
    let test = |at: usize| {
        let comment = lines[..at].iter().rev().take_while(|line| line.starts_with("///")).last();
        let function = lines[at..].iter().find_map(|line| line.strip_prefix("fn ")?.split('(').next());
        (comment.map_or("", |line| line.trim_start_matches('/').trim()), function.unwrap_or_default())
    };
    (0..lines.len()).filter(|at| lines[*at] == "#[test]").map(test).collect()
}

/// The facts that the tests of a file name.
fn tested_facts(text: &str) -> BTreeSet<(char, u32)> {
    // Only assertions begin a string with a code.
    let strings = text.lines().flat_map(|line| line.split('"').skip(1).step_by(2));
    let mut found: BTreeSet<(char, u32)> = strings.flat_map(codes_of_text).collect();
    for (comment, name) in tests_of(text) {
        found.extend(codes_of_text(comment));
        found.extend(leading_codes(name.split('_')));
    }
    found
}

#[test]
fn every_behaviour_has_a_test() {
    let text = read("proto/reference/behaviours.md");
    let bullets = text.lines().filter_map(|line| line.strip_prefix("- ")?.split_once(". "));
    let bullets: BTreeMap<(char, u32), &str> =
        bullets.filter_map(|(name, text)| Some((code(name)?, text))).collect();
    assert!(bullets.len() > 150, "found only {} facts", bullets.len());
    let tested: BTreeSet<(char, u32)> = sources().flat_map(|source| tested_facts(&source.text)).collect();
    let untested: BTreeSet<(char, u32)> = UNTESTED.iter().filter_map(|(name, _)| code(name)).collect();
    let mut missing = Vec::new();
    for ((letter, number), text) in &bullets {
        let (has, excused) = (tested.contains(&(*letter, *number)), untested.contains(&(*letter, *number)));
        assert!(!(has && excused), "{letter}{number} has a test: take it off the list");
        if !has && !excused {
            missing.push(format!("{letter}{number}. {text}"));
        }
    }
    assert!(missing.is_empty(), "no test names {}:\n{}", missing.len(), missing.join("\n"));
}

#[test]
fn every_past_bug_has_existing_tests_or_a_reason() {
    let tests: BTreeSet<&str> =
        sources().flat_map(|source| tests_of(&source.text)).map(|(_, name)| name).collect();
    let text = read("proto/reference/etcd-bugs.md");
    let (_, tables) = text.split_once("\n## ").expect("the bugs follow the first heading");
    let is_row =
        |line: &&str| line.starts_with('|') && !line.starts_with("| source") && !line.starts_with("| ---");
    let rows: Vec<&str> = tables.lines().filter(is_row).collect();
    assert!(rows.len() > 70, "found only {} bugs", rows.len());

    let mut violations = Vec::new();
    for row in rows {
        let cells: Vec<&str> = row.split('|').map(str::trim).collect();
        let ["", source, _, named, reason, ""] = cells[..] else { panic!("not four columns: {row}") };
        if named.is_empty() && reason.is_empty() {
            violations.push(format!("{source}: neither a test nor a reason"));
        }
        let unknown = named.split([',', ' ', '`']).filter(|name| !name.is_empty() && !tests.contains(name));
        violations.extend(unknown.map(|name| format!("{source}: there is no test {name}")));
    }
    assert_none(violations);
}

#[test]
fn every_error_is_provoked_by_a_test() {
    let statuses = read(STATUS_TABLE);
    let tests: Vec<&str> = sources()
        .filter(|source| ["/tests", "server/"].iter().any(|part| source.path.contains(part)))
        .filter(|source| source.path != STATUS_TABLE)
        .map(|source| source.text.split_once("#[test]").map_or("", |(_, tests)| tests))
        .collect();
    let constants: BTreeMap<&str, &str> = statuses
        .lines()
        .filter_map(|line| line.trim().split_once(" = \""))
        .filter_map(|(constant, rest)| Some((rest.split_once('"')?.0, constant)))
        .collect();
    let mut missing = Vec::new();
    for row in read("proto/reference/errors.tsv").lines().skip(1) {
        let columns: Vec<&str> = row.split('\t').collect();
        let (name, text) = (columns[0], columns[3]);
        // A test may use the error's name, its constant, or the code and text that a client receives.
        let mut spellings = vec![format!("\"{name}\""), format!("{} {text}", columns[5])];
        spellings.extend(constants.get(name).map(|constant| format!("status::{constant}")));
        if columns[4] == "(cancel_reason)" {
            spellings.push(format!("\"{text}\""));
        }
        let tested = tests.iter().any(|test| spellings.iter().any(|spelling| test.contains(spelling)));
        let excused = NOT_PROVOKED.iter().any(|(excused, _)| *excused == name);
        assert!(!(tested && excused), "{name} has a test: take it off the list");
        if !tested && !excused {
            missing.push(format!("{name}: {text}"));
        }
    }
    assert!(missing.is_empty(), "no test provokes {}:\n{}", missing.len(), missing.join("\n"));
}

#[test]
fn codes_of_facts_are_unique() {
    let text = ["behaviours", "rafthttp", "backend_layout"]
        .map(|name| read(&format!("proto/reference/{name}.md")))
        .concat();
    let labels = text.lines().filter_map(|line| line.strip_prefix("- ")?.split(['.', ' ']).next());
    let codes = labels.filter(|label| label.rsplit('-').next().and_then(code).is_some());
    let mut seen = BTreeSet::new();
    assert_none(codes.filter(|code| !seen.insert(*code)).map(|code| format!("{code} is defined twice")));
    assert!(seen.len() > 250, "found only {} codes", seen.len());
}
