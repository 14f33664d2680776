//! Finds the commit of a release build, unless `TRILITH_GIT_SHA` gives it.
//!
//! Cargo compiles the server again whenever this script runs again. So a debug build names no commit, and a release
//! build keeps its commit until a source of the server changes.

use std::path::Path;
use std::process::Command;

const VARIABLE: &str = "TRILITH_GIT_SHA";
/// `git archive` replaces this with the commit; see `.gitattributes`.
const ARCHIVED_COMMIT: &str = "$Format:%H$";
const COMMIT_DIGITS: usize = 12;
/// The repository's root, from this package.
const ROOT: &str = "..";
/// The paths that the server is built from.
const SOURCES: [&str; 10] = [
    "Cargo.lock",
    "Cargo.toml",
    "engine",
    "lib",
    "proto",
    "raft",
    "server",
    "wal",
    ":(exclude)*/tests/*",
    ":(exclude)*.md",
];

fn main() {
    println!("cargo:rerun-if-env-changed={VARIABLE}");
    if std::env::var_os(VARIABLE).is_some() || std::env::var("PROFILE").as_deref() != Ok("release") {
        return;
    }

    if !ARCHIVED_COMMIT.starts_with('$') {
        println!("cargo:rustc-env={VARIABLE}={}", &ARCHIVED_COMMIT[..COMMIT_DIGITS]);
    } else if let Some(commit) = checked_out_commit() {
        println!("cargo:rustc-env={VARIABLE}={commit}");
    } else {
        println!("cargo:warning=git names no commit for this build; set {VARIABLE} to give one");
    }
}

/// Returns the commit, with `-dirty` if a source differs from it. Tells cargo which files can change the result.
fn checked_out_commit() -> Option<String> {
    // A copy of the sources may lie in another project's repository.
    if !Path::new(ROOT).join(".git").exists() {
        return None;
    }
    let commit = git(&["rev-parse", "HEAD"], &[])?;
    let changes = git(&["status", "--porcelain", "--untracked-files=no"], &SOURCES)?;

    let mut watched = git(&["ls-files"], &SOURCES)?;
    // Committing the changes removes the `-dirty`, but touches no source.
    if !changes.is_empty() {
        for name in ["HEAD", "refs/heads", "reftable"] {
            watched += &git(&["rev-parse", "--git-path"], &[name])?;
        }
    }
    // Cargo would take a missing file for a change at every build.
    for path in watched.lines().map(|path| Path::new(ROOT).join(path)).filter(|path| path.exists()) {
        println!("cargo:rerun-if-changed={}", path.display());
    }
    Some(format!("{}{}", commit.get(..COMMIT_DIGITS)?, if changes.is_empty() { "" } else { "-dirty" }))
}

fn git(command: &[&str], paths: &[&str]) -> Option<String> {
    let mut git = Command::new("git");
    let output = git.args(["-C", ROOT, "--no-optional-locks"]).args(command).args(paths).output().ok()?;
    String::from_utf8(output.stdout).ok().filter(|_| output.status.success())
}
