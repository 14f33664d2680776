//! `etcdctl member replace`, which `cargo test --workspace` builds beside the server.

use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::{Command, Stdio};

use trilith_testkit::Process;

use super::join::{NAMES, voters};
use crate::support::cluster::{Cluster, MemberSpec, get, put, until};
use crate::support::{Member, block_on, spawn_command};

fn replace(cluster: &Cluster, endpoint: usize, old: &str, new: &MemberSpec) -> Command {
    let mut command = Command::new(Path::new(env!("CARGO_BIN_EXE_etcd")).with_file_name("etcdctl"));
    command.env_clear().arg(format!("--endpoints={}", cluster.client(endpoint)));
    command.args(["member", "replace", old, "--peer-urls", &new.peer_url()]);
    command
}

/// Returns standard output, followed by standard error.
#[track_caller]
fn run(command: &mut Command, code: i32) -> String {
    let output = command.output().unwrap();
    assert_eq!(output.status.code(), Some(code), "{output:?}");
    String::from_utf8([output.stdout, output.stderr].concat()).unwrap()
}

/// Runs the command until it has printed the new member's settings, kills it, and starts that member with them.
fn start_as_printed(mut command: Command, new: &MemberSpec) -> Member {
    let mut tool = command.stdout(Stdio::piped()).stderr(Stdio::null()).spawn().unwrap();
    let lines: Vec<_> =
        BufReader::new(tool.stdout.take().unwrap()).lines().take(4).map(Result::unwrap).collect();
    tool.kill().unwrap();
    tool.wait().unwrap();

    let mut member = new.command();
    for (name, value) in lines.iter().map(|line| line.split_once('=').unwrap()) {
        let flag = name.strip_prefix("ETCD_").unwrap().to_lowercase().replace('_', "-");
        member.arg(format!("--{flag}={}", value.trim_matches('"')));
    }
    let member = spawn_command(member, new.client);
    member.wait_until_ready();
    member
}

#[test]
fn a_running_leader_is_moved_although_the_tool_is_killed_at_each_step() {
    let cluster = Cluster::start("replace-move", 3, &[]);
    block_on(put(cluster.client(0), "key", "kept")).unwrap();
    let leader = block_on(cluster.leader());
    let (before, other) = (voters(cluster.client(0), &NAMES), (leader + 1) % 3);
    let new = MemberSpec::new("replace-moved", "unused");
    let command = |endpoint| replace(&cluster, endpoint, NAMES[leader], &new);

    let plan = run(command(leader).arg("--dry-run"), 0);
    let verbs: Vec<_> = plan.lines().filter_map(|line| line.split(' ').nth(1)).collect();
    assert_eq!(verbs, ["Add", "Wait", "Promote", "Move", "Remove"], "{plan}");
    for (old, urls, error) in [
        ("infra9", &new, "no member has the name or ID \"infra9\""),
        (NAMES[leader], &cluster.specs[other], "has these peer URLs"),
        (&format!("{:x}", before[leader]), &cluster.specs[leader], "is running at these peer URLs"),
    ] {
        let text = run(&mut replace(&cluster, other, old, urls), 1);
        assert!(text.contains(error), "{text}");
    }
    assert_eq!(voters(cluster.client(0), &NAMES), before);

    Process::spawn(command(leader)).wait_for("Add the new member");
    let _new = start_as_printed(command(leader), &new);
    for step in ["Move the leadership", "Remove member"] {
        Process::spawn(command(other)).wait_for(step);
    }
    run(&mut command(other), 0);

    let after = voters(new.client, &NAMES);
    assert!((0..3).all(|at| (after[at] != before[at]) == (at == leader)), "{before:?}, {after:?}");
    assert_eq!(block_on(until(async || get(new.client, "key").await.ok())).as_deref(), Some("kept"));
    assert!(run(&mut command(other), 0).contains("Nothing to do"));
}

#[test]
fn a_lost_member_is_removed_first_and_replaced_at_its_own_url() {
    let mut cluster = Cluster::start("replace-lost", 3, &[]);
    let before = voters(cluster.client(0), &NAMES);
    cluster.kill(2);
    std::fs::remove_dir_all(&*cluster.specs[2].dir).unwrap();
    voters(cluster.client(0), &NAMES);
    let command = || replace(&cluster, 0, NAMES[2], &cluster.specs[2]);

    let lines = Process::spawn(command()).wait_for("Add the new member");
    assert_eq!(lines[0], format!("Remove member {:x}", before[2]));
    let _new = start_as_printed(command(), &cluster.specs[2]);
    assert!(run(&mut command(), 0).contains("Done: member"));

    let after = voters(cluster.client(2), &NAMES);
    assert_ne!(after[2], before[2]);
    assert!(run(&mut command(), 0).contains("Nothing to do"));
    assert_eq!(voters(cluster.client(2), &NAMES), after);
}
