//! `/debug/vars`: the variables that etcd publishes with Go's package expvar, as far as they apply to Trilith.

use std::collections::BTreeMap;

use serde_json::{Value, json};

use crate::open_files;

/// The flag whose value is never shown.
const SECRET: &str = "-discovery-password";

/// The command line, without secrets.
pub(crate) fn arguments() -> Vec<String> {
    hide(std::env::args_os().map(|argument| argument.to_string_lossy().into_owned()))
}

fn hide(arguments: impl Iterator<Item = String>) -> Vec<String> {
    let mut is_secret = false;
    let shown = arguments.map(|argument| {
        let (name, value) = argument.split_once('=').unwrap_or((&argument, ""));
        let names_secret = name == SECRET || name.strip_prefix('-') == Some(SECRET);
        match std::mem::replace(&mut is_secret, names_secret && value.is_empty()) {
            true => "***".to_owned(),
            false if names_secret && !value.is_empty() => format!("{name}=***"),
            false => argument,
        }
    });
    shown.collect()
}

/// A JSON object with one variable per line, as in etcd. `raft_status` becomes the variable `raft.status`.
pub fn page(raft_status: Value) -> String {
    let variables = BTreeMap::from([
        ("cmdline", json!(arguments())),
        ("file_descriptor_limit", json!(open_files::limit().unwrap_or(u64::MAX))),
        ("memstats", memory(&std::fs::read_to_string("/proc/self/status").unwrap_or_default())),
        ("raft.status", raft_status),
    ]);
    let lines: Vec<String> = variables.iter().map(|(name, value)| format!("\"{name}\": {value}")).collect();
    format!("{{\n{}\n}}\n", lines.join(",\n"))
}

/// The fields of Go's `runtime.MemStats` that have a meaning without a garbage collector.
fn memory(status: &str) -> Value {
    let bytes = |name| crate::memory::size_field(status, name);
    let (used, reserved) = (bytes("RssAnon:"), bytes("VmData:"));
    json!({
        "Alloc": used, "Sys": reserved, "HeapAlloc": used, "HeapSys": reserved, "HeapInuse": used,
        "StackInuse": bytes("VmStk:"), "PauseTotalNs": 0, "NumGC": 0, "GCCPUFraction": 0, "EnableGC": false,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_password_is_not_shown() {
        let given = ["etcd", "--discovery-password=a=b", "-discovery-password", "c", "--name=d"];
        let shown = hide(given.map(str::to_owned).into_iter());
        assert_eq!(shown, ["etcd", "--discovery-password=***", "-discovery-password", "***", "--name=d"]);
    }

    #[test]
    fn memory_is_reported_in_bytes() {
        let memory = memory("VmData:\t    2048 kB\nVmStk:\t 132 kB\nRssAnon:\t    1024 kB\n");
        assert_eq!((&memory["Sys"], &memory["HeapInuse"]), (&json!(2 << 20), &json!(1 << 20)));
    }
}
