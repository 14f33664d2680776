//! The help texts of `etcdctl`, in the layout of etcd's tool: usage, examples and flags.

use trilith_gocompat::pflag::{Flag, describe};

use super::table::{COMMANDS, ENDPOINT_FLAGS, OWN_COMMANDS, lookup};
use crate::commands::{Usage, listing, suggestions};
use crate::global_flags::GLOBAL_FLAGS;
use crate::terminal::print_err;

/// The last line of each help text. It explains where the global flags are listed.
const OPTIONS_HINT: &str =
    "Use \"etcdctl options\" for a list of global command-line options (applies to all commands).\n";

/// A group of commands with the same first word.
struct Group {
    name: &'static str,
    help: &'static str,
    /// The flags that all commands of the group have.
    flags: &'static [Flag],
}

const fn group(name: &'static str, help: &'static str) -> Group {
    Group { name, help, flags: &[] }
}

static GROUPS: &[Group] = &[
    group("alarm", "Alarm related commands"),
    group("auth", "Enable or disable authentication"),
    group("check", "commands for checking properties of the etcd cluster"),
    group("downgrade", "Downgrade related commands"),
    Group { name: "endpoint", help: "Endpoint related commands", flags: ENDPOINT_FLAGS },
    group("lease", "Lease related commands"),
    group("member", "Membership related commands"),
    group("role", "Role related commands"),
    group(SNAPSHOT, "Manages etcd node snapshots"),
    group("user", "User related commands"),
];

/// The only group with examples.
const SNAPSHOT: &str = "snapshot";

/// The sections of the tool's main help, each with the first words of its commands.
static SECTIONS: &[(&str, &[&str])] = &[
    ("Key-value commands", &["compaction", "del", "get", "lease", "put", "txn", "undo", "watch"]),
    (
        "Cluster maintenance commands",
        &["alarm", "defrag", "downgrade", "endpoint", "member", "move-leader", "snapshot"],
    ),
    ("Concurrency commands", &["elect", "lock"]),
    ("Authentication commands", &["auth", "role", "user"]),
    ("Utility commands", &["check", "completion", "copy-v2", "help", "make-mirror", "options", "version"]),
    ("Inspection commands", &["console", "doctor", "du", "find", "history", "slow", "top", "watchers"]),
];

/// The help text for a command, for a group of commands, or (with an empty path) for the tool.
pub(super) fn help(path: &[&str]) -> String {
    let about = match path {
        [] => "A simple command line client for etcd3.",
        ["put"] => include_str!("help/put.txt"),
        ["txn"] => include_str!("help/txn.txt"),
        ["copy-v2"] => include_str!("help/copy-v2.txt"),
        ["undo"] => include_str!("help/undo.txt"),
        ["completion"] => include_str!("help/completion.txt"),
        ["endpoint", "status"] => include_str!("help/endpoint-status.txt"),
        ["member", "list"] => include_str!("help/member-list.txt"),
        ["member", "promote"] => "Promotes a non-voting learner member to a voting one in the cluster.",
        ["help"] => {
            "Help provides help for any command in the application.\n\
             Simply type etcdctl help [path to command] for full details."
        }
        _ => match lookup(path) {
            Some(command) => command.help,
            None => group_of(path).map_or("", |group| group.help),
        },
    };
    format!("{}\n\n{}{OPTIONS_HINT}", about.trim_end(), usage(path))
}

/// The part of the help that also follows an error in the command line.
pub(super) fn usage(path: &[&str]) -> String {
    let examples = match path {
        [SNAPSHOT, ..] => include_str!("help/snapshot-examples.txt"),
        _ => "",
    };

    let shared = group_flags(path);
    let mut usage = Usage { tool: "etcdctl", path, examples, ..Usage::default() };
    if let Some(command) = lookup(path) {
        let is_own = |flag: &&Flag| shared.iter().all(|shared| shared.name != flag.name);
        usage.synopsis = Some(command.usage);
        usage.flags = Some(command.flags.iter().filter(is_own).collect());
        usage.global_flags = shared;
    } else {
        usage.sections = sections(path);
        usage.flags = (!path.is_empty()).then(|| shared.iter().collect());
    }
    usage.render()
}

/// Prints the commands below `path` that resemble `word`, if there are any.
pub(super) fn suggest(path: &[&str], word: &str) {
    let below = COMMANDS.iter().filter(|command| command.path().starts_with(path));
    let names: Vec<_> = below.filter_map(|command| command.path().get(path.len()).copied()).collect();
    let text = suggestions(&names, word);
    if !text.is_empty() {
        print_err(format_args!("\nUnknown command {word:?}.{}", text.trim_end()));
    }
}

/// The output of `etcdctl options`.
pub(super) fn options() -> String {
    let list = describe(GLOBAL_FLAGS);
    format!("The following options can be passed to any command:\n\n{list}")
}

/// The flags that all commands in the group of `path` have.
pub(super) fn group_flags(path: &[&str]) -> &'static [Flag] {
    group_of(path).map_or(&[], |group| group.flags)
}

fn group_of(path: &[&str]) -> Option<&'static Group> {
    GROUPS.iter().find(|group| path.first() == Some(&group.name))
}

/// Lists the commands of a group, or all commands of the tool in sections.
fn sections(path: &[&str]) -> Vec<(&'static str, String)> {
    if let [group] = path {
        let below = COMMANDS.iter().chain(OWN_COMMANDS).filter(|command| command.path()[0] == *group);
        let mut lines: Vec<_> = below.map(|command| (command.path()[1], command.help.to_owned())).collect();
        lines.sort();
        return vec![("Available Commands:", listing(&lines))];
    }
    let line = |name: &&'static str| {
        let help = match group_of(&[name]) {
            None => lookup(&[name]).map_or("", |command| command.help).to_owned(),
            Some(group) if *name == SNAPSHOT => group.help.to_owned(),
            Some(group) => format!("{}. Use `etcdctl {name} --help` to see subcommands", group.help),
        };
        (*name, help)
    };
    SECTIONS
        .iter()
        .map(|(title, names)| (*title, listing(&names.iter().map(line).collect::<Vec<_>>())))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_command_is_in_exactly_one_section() {
        for command in COMMANDS.iter().chain(OWN_COMMANDS) {
            let sections = SECTIONS.iter().filter(|section| section.1.contains(&command.path()[0]));
            assert_eq!(sections.count(), 1, "{:?}", command.path());
            assert_eq!(command.path().len() > 1, group_of(&command.path()).is_some(), "{:?}", command.path());
            assert!(help(&command.path()).contains(&format!("  etcdctl {}", command.usage)));
        }
        assert!(help(&[]).contains("\n  del         Removes the specified key"));
        assert!(help(&["role"]).contains("\n  get               Gets detailed information of a role\n"));
    }
}
