//! Dependencies point downwards: between crates, and between sibling modules at every depth.

use std::collections::{BTreeMap, BTreeSet};

use crate::lexer::{expand_path, is_word_char, paths_within_crate};
use crate::tree::{SOURCES, assert_none, paths, read};

/// The directories of our crates from the bottom up, each with the names of those that it may depend on. Tests may
/// also use `testkit`.
const CRATES: &[(&str, &[&str])] = &[
    ("tests/tidy", &[]),
    ("lib/gocompat", &[]),
    ("lib/failpoint", &["gocompat"]),
    ("lib/values", &["gocompat"]),
    ("proto", &[]),
    ("tests/testkit", &["proto"]),
    ("lib/json", &["gocompat", "proto"]),
    ("lib/load", &[]),
    ("lib/console", &[]),
    ("lib/disk", &[]),
    ("lib/tls", &[]),
    ("lib/dns", &[]),
    ("wal", &["disk", "failpoint", "proto"]),
    ("engine", &["disk", "failpoint", "proto"]),
    ("raft", &["disk", "failpoint", "proto", "wal"]),
    ("lib/telemetry", &["gocompat", "proto"]),
    ("lib/doctor", &["gocompat", "proto", "telemetry"]),
    ("lib/rpc", &["disk", "failpoint", "gocompat", "proto", "telemetry"]),
    ("server/state", &["disk", "engine", "failpoint", "gocompat", "proto", "rpc", "telemetry"]),
    ("server/watch", &["engine", "failpoint", "proto", "rpc", "state"]),
    (
        "server/member",
        &[
            "disk",
            "engine",
            "failpoint",
            "gocompat",
            "proto",
            "raft",
            "rpc",
            "state",
            "telemetry",
            "values",
            "wal",
            "watch",
        ],
    ),
    ("lib/objects", &["disk", "tls"]),
    (
        "server/backup",
        &["disk", "engine", "failpoint", "member", "objects", "proto", "rpc", "state", "telemetry", "wal"],
    ),
    ("server/process", &["disk", "gocompat", "proto", "rpc", "telemetry"]),
    ("server/net", &["disk", "dns", "gocompat", "json", "process", "proto", "rpc", "telemetry", "tls"]),
    ("server/proxy", &["dns", "gocompat", "net", "process", "proto", "rpc", "tls"]),
    ("server/membership", &["gocompat", "member", "net", "proto", "state", "tls"]),
    ("server/v2", &["gocompat", "net", "proto", "rpc", "state", "telemetry"]),
    (
        "server",
        &[
            "backup",
            "console",
            "disk",
            "dns",
            "doctor",
            "engine",
            "failpoint",
            "gocompat",
            "member",
            "membership",
            "net",
            "objects",
            "process",
            "proto",
            "proxy",
            "rpc",
            "state",
            "telemetry",
            "tls",
            "v2",
            "wal",
            "watch",
        ],
    ),
    (
        "tests/sim",
        &[
            "backup",
            "disk",
            "engine",
            "failpoint",
            "member",
            "objects",
            "proto",
            "rpc",
            "state",
            "telemetry",
            "wal",
            "watch",
        ],
    ),
    (
        "tools",
        &[
            "backup",
            "console",
            "disk",
            "dns",
            "doctor",
            "engine",
            "gocompat",
            "json",
            "load",
            "member",
            "membership",
            "net",
            "objects",
            "process",
            "proto",
            "rpc",
            "state",
            "telemetry",
            "tls",
            "v2",
            "values",
            "wal",
        ],
    ),
    ("tests/system", &["load", "proto", "testkit"]),
    ("benches", &["load", "proto", "system", "testkit"]),
    ("benches/engine", &["disk", "engine", "testkit"]),
];

/// For each module, the sibling modules that it uses.
type Graph<'a> = BTreeMap<&'a str, BTreeSet<&'a str>>;

fn crate_name(directory: &str) -> &str {
    directory.rsplit('/').next().unwrap_or(directory)
}

#[test]
fn every_crate_is_listed_after_its_dependencies() {
    let mut below = BTreeSet::new();
    for (directory, allowed) in CRATES {
        assert!(allowed.iter().all(|other| below.contains(other)), "{directory}");
        below.insert(crate_name(directory));
    }

    let manifests: BTreeSet<_> =
        CRATES.iter().map(|(directory, _)| format!("{directory}/Cargo.toml")).collect();
    assert_eq!(Vec::from_iter(manifests), paths("/Cargo.toml"));
}

#[test]
fn crates_and_their_tests_depend_downwards() {
    let mut violations = Vec::new();
    for (name, allowed) in CRATES {
        let manifest = read(&format!("{name}/Cargo.toml"));
        let mut section = "";
        for line in manifest.lines() {
            if line.starts_with('[') {
                section = line;
            }
            let Some(other) = line.strip_prefix("trilith-") else { continue };
            let other = other.split(|c| !is_word_char(c)).next().unwrap_or_default();
            // A crate depends on itself to turn on a feature for its tests.
            let is_test_support =
                section == "[dev-dependencies]" && ["testkit", crate_name(name)].contains(&other);
            if !is_test_support && !allowed.contains(&other) {
                violations.push(format!("{name} must not have {other} in {section}"));
            }
        }
    }
    assert_none(violations);
}

/// Cargo unifies features across the workspace, so the compiler alone would not notice.
#[test]
fn the_member_uses_no_runtime_and_no_sockets() {
    let simulated = ["lib/rpc/", "lib/telemetry/", "server/member/", "server/state/", "server/watch/"];
    let violations = SOURCES
        .iter()
        .filter(|source| simulated.iter().any(|name| source.path.starts_with(name)))
        .filter(|source| {
            let code = source.production_code().replace("tokio::sync", "");
            ["tokio::", "TcpStream", "TcpListener", "UdpSocket", "unix::net"]
                .iter()
                .any(|name| code.contains(name))
        });
    assert_none(violations.map(|source| format!("{} uses a runtime or a socket", source.path)));
}

#[test]
fn modules_form_no_cycles() {
    let production = SOURCES.iter().filter(|source| !source.production_code().is_empty());
    let directories: BTreeSet<&str> =
        production.filter_map(|source| Some(source.path.rsplit_once('/')?.0)).collect();
    assert!(directories.len() > 50, "found only {} directories", directories.len());

    assert_none(directories.into_iter().filter_map(|directory| {
        let cycles = cycles(module_graph(directory));
        (!cycles.is_empty()).then(|| format!("modules of {directory} use each other: {cycles:?}"))
    }));
}

/// Splits the path of a file or directory into the root of its crate and the path of its module. Each program in
/// `src/bin` is a crate.
fn crate_and_module(path: &str) -> (Vec<&str>, Vec<&str>) {
    let mut root: Vec<&str> = path.trim_end_matches(".rs").split('/').collect();
    let src = root.iter().position(|name| *name == "src").unwrap_or_default();
    let root_len = if root.get(src + 1) == Some(&"bin") { src + 3 } else { src + 1 };
    let mut module = root.split_off(root_len.min(root.len()));
    module.retain(|name| !["lib", "main", "mod"].contains(name));
    (root, module)
}

/// The module that each name comes from which a `lib.rs` or `mod.rs` imports or re-exports.
fn origins(code: &str) -> BTreeMap<&str, &str> {
    let mut imports = Vec::new();
    for (at, keyword) in code.match_indices("use ") {
        expand_path(&code[at + keyword.len()..], Vec::new(), &mut imports);
    }
    let origin = |path: &Vec<_>| path.iter().copied().find(|name| !["crate", "self"].contains(name));
    imports.iter().filter_map(|path| Some((*path.last()?, origin(path)?))).collect()
}

fn module_graph(directory: &str) -> Graph<'static> {
    let (root, parent) = crate_and_module(directory);
    let files = SOURCES.iter().filter_map(|source| {
        let (its_root, module) = crate_and_module(&source.path);
        (its_root == root && module.starts_with(&parent)).then_some((source, module))
    });
    let files: Vec<_> = files.collect();
    let parent_file = files.iter().find(|(_, module)| *module == parent);
    let origins = parent_file.map(|(source, _)| origins(source.production_code())).unwrap_or_default();

    let mut graph = Graph::new();
    for (source, module) in files {
        let Some(user) = module.get(parent.len()) else { continue };
        for path in paths_within_crate(source.production_code()) {
            let absolute = match path.iter().take_while(|name| **name == "super").count() {
                0 => path[1..].to_vec(),
                up => [&module[..module.len().saturating_sub(up)], &path[up..]].concat(),
            };
            let name =
                absolute.get(parent.len()).filter(|_| absolute.iter().zip(&parent).all(|(a, b)| a == b));
            let used = name.map(|name| origins.get(name).unwrap_or(name));
            graph.entry(user).or_default().extend(used.filter(|used| *used != user));
        }
    }
    graph
}

/// Removes modules from the top and the bottom of the graph until only cycles are left.
fn cycles(mut graph: Graph<'_>) -> Graph<'_> {
    loop {
        let before = graph.clone();
        graph.retain(|module, used| {
            used.retain(|other| before.contains_key(other));
            !used.is_empty() && before.values().any(|used| used.contains(module))
        });
        if graph == before {
            return graph;
        }
    }
}

#[test]
fn the_check_sees_imports_and_finds_a_cycle() {
    let mut graph = module_graph("tests/tidy/src");
    assert_eq!(graph["style"], BTreeSet::from(["lexer", "tree"]));
    graph.insert("lexer", BTreeSet::from(["tree"]));
    assert_eq!(Vec::from_iter(cycles(graph).into_keys()), ["lexer", "tree"]);
}
