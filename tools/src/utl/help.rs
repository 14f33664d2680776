//! The help texts of `etcdutl`, in the layout of etcd's tool.

use super::table::{COMMANDS, GLOBAL_FLAGS, GROUPS};
use crate::commands::{Usage, listing};
use crate::exit::Failure;

/// The help text for a command, for a group of commands, or (with an empty path) for the tool.
pub(super) fn help(path: &[&str]) -> String {
    let command = COMMANDS.iter().find(|command| command.path() == path);
    let (flags, global_flags) = match path {
        [] => (GLOBAL_FLAGS, &[][..]),
        _ => (command.map_or(&[][..], |command| command.flags), GLOBAL_FLAGS),
    };
    let mut usage = Usage {
        tool: "etcdutl",
        path,
        flags: Some(flags.iter().collect()),
        global_flags,
        ..Usage::default()
    };
    match command {
        Some(command) => usage.synopsis = Some(command.usage),
        None => usage.sections.push(("Available Commands:", commands(path))),
    }
    usage.render()
}

/// Lists the commands and groups below `path`.
fn commands(path: &[&str]) -> String {
    let mut lines: Vec<(&str, String)> = Vec::new();
    for command in COMMANDS.iter().filter(|command| command.path().starts_with(path)) {
        let name = command.path()[path.len()];
        let group = GROUPS.iter().find(|group| path.is_empty() && group.0 == name);
        if lines.last().is_none_or(|last| last.0 != name) {
            lines.push((name, group.map_or(command.help, |group| group.1).to_owned()));
        }
    }
    listing(&lines)
}

/// Adds the help of the command to the error of a wrong command line. As in etcd's tool, the error is repeated below
/// it.
pub(super) fn with_usage(failure: Failure, path: &[&str]) -> Failure {
    let text = failure.text;
    Failure { text: format!("{text}\n{}\nError: {text}", help(path)), ..failure }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_command_has_a_help() {
        for command in COMMANDS {
            assert!(command.usage.starts_with(&command.path().join(" ")), "{:?}", command.path());
            assert!(help(&command.path()).starts_with(&format!("Usage:\n  etcdutl {}", command.usage)));
            let in_group = GROUPS.iter().any(|group| group.0 == command.path()[0]);
            assert_eq!(command.path().len() > 1, in_group, "{:?}", command.path());
        }
        assert!(help(&["snapshot"]).contains("\n  restore     Restores an etcd member snapshot"));
        assert!(help(&[]).contains("\n  snapshot    Manages etcd node snapshots\n"));
    }
}
