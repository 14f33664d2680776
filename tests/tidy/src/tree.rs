//! Reads the files of the repository.

use std::path::{Path, PathBuf};
use std::sync::LazyLock;

use crate::lexer::code_only;

/// A Rust source file.
pub(crate) struct Source {
    /// Relative to the root of the repository.
    pub(crate) path: String,
    pub(crate) text: String,
    /// The text without comments and literals.
    pub(crate) code: String,
}

impl Source {
    /// The code that is compiled outside tests; empty for a file of tests.
    pub(crate) fn production_code(&self) -> &str {
        if !self.path.contains("/src/") || self.path.ends_with("tests.rs") || self.path.contains("/tests/") {
            return "";
        }
        self.code.split("#[cfg(test)]\nmod tests {").next().unwrap_or_default()
    }
}

/// All Rust files, sorted by path.
pub(crate) static SOURCES: LazyLock<Vec<Source>> = LazyLock::new(|| {
    let source = |path: String| {
        let text = read(&path);
        Source { code: code_only(&text), path, text }
    };
    let sources: Vec<Source> = paths(".rs").into_iter().map(source).collect();
    assert!(sources.len() > 20, "found only {} source files", sources.len());
    sources
});

fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../..")
}

pub(crate) fn read(path: &str) -> String {
    std::fs::read_to_string(root().join(path)).unwrap_or_else(|error| panic!("cannot read {path}: {error}"))
}

/// The sorted paths that end in `suffix`, outside hidden directories and build directories.
pub(crate) fn paths(suffix: &str) -> Vec<String> {
    let mut found = Vec::new();
    let mut directories = vec![root()];
    while let Some(directory) = directories.pop() {
        for entry in std::fs::read_dir(&directory).unwrap() {
            let path = entry.unwrap().path();
            let name = path.strip_prefix(root()).unwrap().to_string_lossy().into_owned();
            let is_built = path.ends_with("target") || path.ends_with("node_modules");
            if name.starts_with('.') || is_built || path.join("CACHEDIR.TAG").exists() {
                continue;
            }
            if path.is_dir() {
                directories.push(path);
            } else if name.ends_with(suffix) {
                found.push(name);
            }
        }
    }
    found.sort();
    found
}

/// Fails the test with all violations of a rule, if there are any.
pub(crate) fn assert_none(violations: impl IntoIterator<Item = String>) {
    let violations: Vec<String> = violations.into_iter().collect();
    assert!(violations.is_empty(), "\n{}", violations.join("\n"));
}
